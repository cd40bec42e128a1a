//! Horizontal bar charts as SVG. They have a white background, so that they stay legible on a page
//! with a dark theme.

use anyhow::Result;

use crate::format::number;
use crate::results::{APPLICATIONS, LOADS, Results, WORKLOADS};

// Dimensions in pixels.
const WIDTH: f64 = 780.0;
const TOP: f64 = 64.0;
const ROW_HEIGHT: f64 = 24.0;
/// The left edge of the plot, to the right of the row labels.
const LEFT: f64 = 270.0;
/// The width of the plot, without the space for the values beside the longest bars.
const PLOT_WIDTH: f64 = 420.0;

const GREY: &str = "#8c959f";
const BLUE: &str = "#1f6feb";
const LIGHT_BLUE: &str = "#80b3ff";
const ORANGE: &str = "#c2570c";

/// A bar from the chart's axis to `end`, which is a fraction of the plot's width.
struct Bar {
    label: String,
    end: f64,
    value: String,
    colour: &'static str,
}

/// Draws Holdfast's CPU time relative to etcd's. The scale is logarithmic, so that a win and a loss
/// by the same factor have the same length.
pub(crate) fn etcd(results: &Results) -> Result<String> {
    let mut ratios = Vec::new();
    for (label, workload, clients) in WORKLOADS {
        let [_, median, _] = results.cell(workload, clients)?.cpu_ratio;
        ratios.push((label, median));
    }
    for name in APPLICATIONS {
        ratios.push((name, results.measured(&format!("{name} / etcd"))?.value));
    }
    let longest = ratios.iter().map(|(_, ratio)| ratio.ln().abs()).fold(1.0, f64::max);
    let bar = |(label, ratio): (&str, f64)| Bar {
        label: label.to_owned(),
        end: 0.55 + 0.45 * ratio.ln() / longest,
        value: format!("{}×", number(ratio)),
        colour: if ratio <= 1.0 { BLUE } else { ORANGE },
    };
    let bars: Vec<Bar> = ratios.into_iter().map(bar).collect();
    let version = &results.comparison.etcd_version;
    let title = format!("CPU time per operation, relative to {version}");
    let note = "Left of the line, Holdfast needs less CPU time than etcd. Logarithmic scale.";
    Ok(draw(&title, note, 0.55, &bars))
}

/// Draws the capacity of 6 and 12 nodes, relative to that of 3.
pub(crate) fn capacity(results: &Results) -> Result<String> {
    let mut bars = Vec::new();
    let mut add = |label, end, colour| {
        bars.push(Bar { label, end, value: format!("{}×", number(end)), colour });
    };
    add("3 nodes".to_owned(), 1.0, GREY);
    for load in LOADS {
        for (nodes, colour) in [(6, LIGHT_BLUE), (12, BLUE)] {
            let label = format!("{load}, {nodes} nodes");
            let gain = results.measured(&format!("{label} / 3 nodes"))?.value;
            add(label, gain, if gain < 1.0 { ORANGE } else { colour });
        }
    }
    let longest = bars.iter().map(|bar| bar.end).fold(4.0, f64::max);
    for bar in &mut bars {
        bar.end /= longest;
    }
    let note = "Operations per CPU second of the busiest node. Linear growth would be 2× and 4×.";
    Ok(draw("Capacity by number of nodes", note, 0.0, &bars))
}

/// Draws `bars` from a vertical line at `axis`, which is a fraction of the plot's width.
fn draw(title: &str, note: &str, axis: f64, bars: &[Bar]) -> String {
    let x = |fraction: f64| LEFT + fraction * PLOT_WIDTH;
    let mut body = String::new();
    let mut y = TOP;
    for Bar { label, end, value, colour } in bars {
        let (left, width) = (x(end.min(axis)), (end - axis).abs() * PLOT_WIDTH);
        let (anchor, offset) = if *end < axis { ("end", -6.0) } else { ("start", 6.0) };
        let (baseline, value_x) = (y + 15.0, x(*end) + offset);
        body += &format!(
            "<text x=\"16\" y=\"{baseline}\">{label}</text>\n\
             <rect x=\"{left:.1}\" y=\"{y}\" width=\"{width:.1}\" height=\"20\" \
             fill=\"{colour}\"/>\n\
             <text x=\"{value_x:.1}\" y=\"{baseline}\" text-anchor=\"{anchor}\">{value}</text>\n"
        );
        y += ROW_HEIGHT;
    }
    let (height, axis_x, axis_top) = (y + 8.0, x(axis), TOP - 8.0);
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{WIDTH}\" height=\"{height}\" \
         viewBox=\"0 0 {WIDTH} {height}\" font-family=\"sans-serif\" font-size=\"14\" \
         fill=\"#1f2328\" role=\"img\">\n<title>{title}</title>\n\
         <rect width=\"100%\" height=\"100%\" fill=\"#fff\"/>\n\
         <text x=\"16\" y=\"24\" font-size=\"16\" font-weight=\"bold\">{title}</text>\n\
         <text x=\"16\" y=\"44\" font-size=\"13\" fill=\"#59636e\">{note}</text>\n{body}\
         <path d=\"M{axis_x:.1} {axis_top}V{y}\" stroke=\"#1f2328\"/>\n</svg>\n"
    )
}
