//! The SDKs for Python and Go under faults and splits: a short `make torture SDK=…`.
#![allow(clippy::print_stderr)]

use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_tests::sdk::{Defect, Fault, Language, Sdk};
use holdfast_tests::torture::run_sdk;
use holdfast_tests::{Options, scenario};

const STAND: Duration = Duration::from_millis(500);

/// Requires that the SDK passes, and that a run with `defect` fails with one of `findings`.
fn passes_unless_defective(language: Language, defect: Defect, findings: &[&str]) {
    let Some(mut sdk) = Sdk::prepare(language).expect("the driver can be prepared") else {
        eprintln!("SKIPPED: the SDK for {language} cannot be built on this machine");
        return;
    };
    scenario(Options::nodes(3), async |cluster| {
        sdk.faults = vec![Fault::KillUsedNode, Fault::LoseResponses, Fault::PauseDriver];
        sdk.has_splits = true;
        run_sdk(cluster, &sdk, 1, &[], STAND).await?;
        (sdk.faults, sdk.has_splits, sdk.defect) = (Vec::new(), false, Some(defect));
        let failed = run_sdk(cluster, &sdk, 2, &[], STAND).await.err();
        let text = failed.with_context(|| format!("{defect} was not found"))?.to_string();
        ensure!(findings.iter().any(|finding| text.contains(finding)), "{defect}: {text}");
        Ok(())
    });
}

#[test]
fn python_sdk_survives_faults_and_a_repeated_increment_is_found() {
    passes_unless_defective(Language::Python, Defect::RepeatIncrement, &["once: violation"]);
}

#[test]
fn go_sdk_survives_faults_and_a_dropped_event_is_found() {
    let findings = ["watches: violation: reliable", "watches: violation: continuous"];
    passes_unless_defective(Language::Go, Defect::DropEvent, &findings);
}
