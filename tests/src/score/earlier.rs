//! The results in an earlier page: the only record that a new clone has of the parts it omits.

/// Returns the rows and the summary line of `part`, if `page` has a result for it. Every row names
/// the build at which it was measured.
pub(super) fn result<'a>(page: &'a str, part: &str) -> Option<(Vec<String>, &'a str)> {
    let summary = page.lines().find(|line| line.starts_with(&format!("{part} (")))?;
    let (build, _) = page.split_once("* Build: ")?.1.split_once(',')?;
    // The first row has the headings, and each part ends in the row that says how it exited.
    let rows: Vec<&str> = page.lines().filter(|line| line.starts_with("| ")).skip(1).collect();
    let exit = format!("| part {part} succeeded |");
    let mut parts = rows.split_inclusive(|row| row.starts_with("| part "));
    let own = parts.find(|rows| rows.last().is_some_and(|row| row.starts_with(&exit)))?;
    let with_build = |row: &&str| match row.strip_suffix("|  |") {
        Some(cells) => format!("{cells}| {build} |"),
        None => (*row).to_owned(),
    };
    Some((own.iter().map(with_build).collect(), summary))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::score::{Machine, Outcome, page, parts};

    #[test]
    fn parts_that_are_not_run_keep_their_results_and_builds() {
        let outcome = |commit: &str| Outcome {
            commit: commit.into(),
            is_good: commit == "one",
            lines: vec!["determinism: 4 of 4 seeds the same".into()],
            ..Outcome::default()
        };
        let write = |commit, runs: &[(&str, &str)], earlier: &str| {
            let measured = parts(Path::new("."), 1).into_iter().map(|part| {
                let run = runs.iter().find(|run| run.0 == part.name);
                (part, run.map(|run| outcome(run.1)))
            });
            page(commit, 1, &Machine::here(), &measured.collect::<Vec<_>>(), earlier)
        };
        let runs = [("determinism", "one"), ("split-steps", "one"), ("steps", "two")];
        let first = write("one", &[runs[0], runs[1], ("steps", "one")], "");
        let second = write("two", &runs[2..], &first.0.replace('\n', "\r\n"));
        assert_eq!(write("three", &[], &second.0), write("three", &runs, ""));
    }
}
