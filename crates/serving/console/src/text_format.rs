//! Content negotiation for `/metrics`. The node renders OpenMetrics, and this module converts it to
//! Prometheus's older text format unless the client prefers OpenMetrics.

/// Content type of a page in OpenMetrics.
pub(crate) const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
/// Content type of a page in the text format.
pub(crate) const TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Whether a client that sends the header `accept` prefers OpenMetrics to text.
pub(crate) fn prefers_open_metrics(accept: &str) -> bool {
    let wanted = weight(accept, "application/openmetrics-text");
    wanted > 0.0 && wanted >= weight(accept, "text/plain")
}

/// Returns the weight that `accept` gives to a media type of any version; 0 if it names none.
fn weight(accept: &str, media_type: &str) -> f32 {
    let weights = accept.split(',').filter_map(|part| {
        let mut fields = part.split(';').map(str::trim);
        let is_meant = fields.next()?.eq_ignore_ascii_case(media_type);
        let given = fields.find_map(|field| field.strip_prefix("q="));
        is_meant.then(|| given.map_or(1.0, |q| q.parse().unwrap_or(0.0)))
    });
    weights.fold(0.0, f32::max)
}

/// Converts the page `open_metrics` into the text format, which describes a metric under the name
/// of its samples and has names for fewer types.
pub fn to_text(open_metrics: &str) -> String {
    let mut text = String::with_capacity(open_metrics.len());
    let mut help = None;
    for line in open_metrics.lines() {
        if let Some(named) = line.strip_prefix("# HELP ") {
            help = named.split_once(' ');
        } else if let Some((name, kind)) =
            line.strip_prefix("# TYPE ").and_then(|named| named.split_once(' '))
        {
            let (suffix, kind) = match kind {
                "counter" => ("_total", "counter"),
                "info" => ("_info", "gauge"),
                "stateset" => ("", "gauge"),
                "unknown" => ("", "untyped"),
                same => ("", same),
            };
            if let Some((_, help)) = help.take().filter(|(of, _)| *of == name) {
                text.extend(["# HELP ", name, suffix, " ", help, "\n"]);
            }
            text.extend(["# TYPE ", name, suffix, " ", kind, "\n"]);
        } else if !line.starts_with('#') {
            text.extend([line, "\n"]);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_metrics_is_for_those_who_ask_for_it() {
        let prometheus = "application/openmetrics-text;version=1.0.0;q=0.5,\
             application/openmetrics-text;version=0.0.1;q=0.4,text/plain;version=0.0.4;q=0.3,\
             */*;q=0.2";
        for (accept, expected) in [
            ("", false),
            ("*/*", false),
            ("text/plain", false),
            ("application/openmetrics-text", true),
            ("application/openmetrics-text; q=0", false),
            ("text/plain;version=0.0.4;q=0.5, application/openmetrics-text;q=0.4", false),
            (prometheus, true),
        ] {
            assert_eq!(prefers_open_metrics(accept), expected, "{accept}");
        }
    }

    #[test]
    fn names_and_types_are_those_of_the_text_format() {
        let page = "# HELP a Requests.\n# TYPE a counter\na_total{b=\"c\"} 1\n\
             # HELP d Build.\n# TYPE d info\nd_info{e=\"f\"} 1\n\
             # HELP g_seconds Time.\n# TYPE g_seconds histogram\n# UNIT g_seconds seconds\n\
             g_seconds_bucket{le=\"+Inf\"} 1\n# EOF\n";
        let expected = "# HELP a_total Requests.\n# TYPE a_total counter\na_total{b=\"c\"} 1\n\
             # HELP d_info Build.\n# TYPE d_info gauge\nd_info{e=\"f\"} 1\n\
             # HELP g_seconds Time.\n# TYPE g_seconds histogram\n\
             g_seconds_bucket{le=\"+Inf\"} 1\n";
        assert_eq!(to_text(page), expected);
    }
}
