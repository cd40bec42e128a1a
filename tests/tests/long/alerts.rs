//! The alert rules fire when they should, and only then. The cases are in `tests/alerts.yml`.

use std::io::ErrorKind;
use std::process::Command;

use anyhow::{Result, ensure};

const RULES: &str = include_str!("../../../config/alerts.yml");
const CASES: &str = include_str!("../../alerts.yml");

#[test]
fn every_alert_fires_in_a_case() {
    let alerts: Vec<_> =
        RULES.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    assert!(alerts.len() > 20, "found only {alerts:?}");
    for alert in alerts {
        assert!(CASES.contains(&format!("{{alertname=\"{alert}\"}}")), "no case for {alert}");
    }
}

#[test]
fn promtool_passes_all_cases() -> Result<()> {
    let mut promtool = Command::new("promtool");
    promtool.args(["test", "rules", "alerts.yml"]).current_dir(env!("CARGO_MANIFEST_DIR"));
    let output = match promtool.output() {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            eprintln!("SKIPPED: this test needs promtool (Prometheus), which is not installed");
            return Ok(());
        }
        output => output?,
    };
    let said = [output.stdout, output.stderr].concat();
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&said));
    Ok(())
}
