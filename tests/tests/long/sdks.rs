//! The SDKs under faults and splits: a short `make torture SDK=…`.
#![allow(clippy::print_stderr)]

use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_tests::sdk::{Defect, Fault, Language, Sdk};
use holdfast_tests::torture::run_sdk;
use holdfast_tests::{Options, scenario};

const STAND: Duration = Duration::from_millis(500);

/// Requires that the SDK passes, and that a run with `defects` fails with the finding of each.
fn passes_unless_defective(language: Language, defects: &[(Defect, &str)]) {
    let Some(mut sdk) = Sdk::prepare(language).expect("the driver can be prepared") else {
        eprintln!("SKIPPED: the SDK for {language} cannot be built on this machine");
        return;
    };
    scenario(Options::nodes(3), async |cluster| {
        sdk.faults = vec![Fault::KillUsedNode, Fault::LoseResponses, Fault::PauseDriver];
        sdk.has_splits = true;
        run_sdk(cluster, &sdk, 1, &[], STAND).await?;
        (sdk.faults, sdk.has_splits) = (Vec::new(), false);
        sdk.defects = defects.iter().map(|(defect, _)| *defect).collect();
        let failed = run_sdk(cluster, &sdk, 2, &[], STAND).await.err();
        let text = failed.context("no defect was found")?.to_string();
        for (defect, finding) in defects {
            ensure!(text.contains(finding), "{defect}: {text}");
        }
        Ok(())
    });
}

const REPEAT_INCREMENT: (Defect, &str) = (Defect::RepeatIncrement, "once: violation");
const DROP_EVENT: (Defect, &str) = (Defect::DropEvent, "watches: violation");
const DROP_GUARD: (Defect, &str) = (Defect::DropGuard, "guards: violation");

#[test]
fn python_sdk_survives_faults_and_a_repeated_increment_is_found() {
    passes_unless_defective(Language::Python, &[REPEAT_INCREMENT]);
}

#[test]
fn go_sdk_survives_faults_and_dropped_events_and_guards_are_found() {
    passes_unless_defective(Language::Go, &[DROP_EVENT, DROP_GUARD]);
}

/// These share their protocol logic with clients that other tortures cover.
mod extended {
    use super::*;

    #[test]
    fn rust_sdk_survives_faults_and_a_dropped_guard_is_found() {
        passes_unless_defective(Language::Rust, &[DROP_GUARD]);
    }

    #[test]
    fn asyncio_sdk_survives_faults_and_a_dropped_guard_is_found() {
        passes_unless_defective(Language::PythonAio, &[DROP_GUARD]);
    }
}
