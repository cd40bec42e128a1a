//! The lists in `tests/released`, and their comparison with the current interfaces.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use holdfast_e2e::keep;

/// The features of an interface, one per line.
pub type Surface = BTreeSet<String>;

/// Returns the features of the releases from the list `name`.
pub fn released(name: &str) -> Result<Surface> {
    let path = Path::new(holdfast_e2e::ROOT).join("tests/released").join(name);
    let text = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
    Ok(text.lines().map(str::to_owned).collect())
}

/// Returns the features in the list `name` that `present` lacks.
pub fn missing(name: &str, present: &Surface) -> Result<Vec<String>> {
    let released = released(name)?;
    ensure!(!released.is_empty(), "{name} lists nothing");
    Ok(released.difference(present).cloned().collect())
}

/// Requires that `present` lacks nothing from the list `name`. Keeps `present` in a file, which is
/// the list for the next release.
pub fn is_whole(name: &str, present: &Surface) -> Result<()> {
    let lines: String = present.iter().map(|line| format!("{line}\n")).collect();
    let kept = keep(&format!("surface-{name}"), lines.as_bytes())?;
    let missing = missing(name, present)?;
    let place = kept.display();
    ensure!(missing.is_empty(), "released, and gone or of another type: {missing:#?}\nsee {place}");
    Ok(())
}

/// Returns the entries of a help page under all headings that end with `section`, each on one line.
pub fn entries(help: &str, section: &str) -> Vec<String> {
    let is_wanted = |heading: &str| heading.to_lowercase().ends_with(&section.to_lowercase());
    let sections = help.split("\n\n").filter_map(|part| part.split_once('\n'));
    let lines = sections.filter(|(heading, _)| is_wanted(heading)).flat_map(|part| part.1.lines());
    let mut entries: Vec<String> = Vec::new();
    for line in lines {
        let text = line.trim_start();
        let is_first = match line.len() - text.len() {
            2 => true,
            6 => text.starts_with("--"),
            _ => false,
        };
        match entries.last_mut() {
            Some(entry) if !is_first => {
                // The first double space ends the names and values of an option.
                let gap = if entry.contains("  ") { " " } else { "  " };
                *entry = format!("{entry}{gap}{text}");
            }
            _ => entries.push(text.to_owned()),
        }
    }
    entries
}
