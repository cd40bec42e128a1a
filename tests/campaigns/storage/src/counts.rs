//! The results of a program in this workspace, for the runner `campaign`.

/// Writes `counts` as JSON to the file in `HOLDFAST_COUNTS`, if that is set. Names must be ASCII.
pub fn write(counts: &[(&str, u64)]) {
    let Some(path) = std::env::var_os("HOLDFAST_COUNTS") else { return };
    let pairs: Vec<_> = counts.iter().map(|(name, count)| format!("[{name:?},{count}]")).collect();
    std::fs::write(path, format!("[{}]", pairs.join(","))).expect("the runner created the file");
}
