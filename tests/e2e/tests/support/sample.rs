//! Input files for `holdfast load`, made of records from Debian's package index; see
//! `tests/data/README.md`.

use std::fs;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use holdfast_e2e::{Cluster, Finished, SAMPLE};

/// Returns the records of the sample, `copies` times under different keys, and the expected dump.
pub fn records(copies: usize) -> (String, String) {
    let mut lines = Vec::new();
    for copy in 0..copies {
        for line in SAMPLE.lines() {
            lines.push(if copies == 1 { line.to_owned() } else { format!("{copy:03}/{line}") });
        }
    }
    let file = lines.iter().map(|line| format!("{line}\n")).collect();
    // Compares only the keys, which end at the TAB.
    lines.sort_unstable_by(|a, b| a.split('\t').next().cmp(&b.split('\t').next()));
    (file, lines.iter().map(|line| format!("{line}\n")).collect())
}

pub fn write(cluster: &Cluster, name: &str, text: &str) -> Result<PathBuf> {
    let path = cluster.node(1).folder().join(name);
    fs::write(&path, text)?;
    Ok(path)
}

pub fn same(dump: &Finished, expected: &str) -> Result<()> {
    let difference = dump.text().lines().zip(expected.lines()).position(|(a, b)| a != b);
    ensure!(
        dump.stdout == expected.as_bytes(),
        "{} bytes instead of {}, first difference in line {difference:?}",
        dump.stdout.len(),
        expected.len()
    );
    Ok(())
}
