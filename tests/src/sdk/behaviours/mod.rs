//! The behaviours that every SDK must have: the list in `list.rs`, checked through the drivers.
//!
//! A *case* is one behaviour of one SDK. All cases of a [`Scene`] run at once on one cluster, and
//! wait for each other at its phases, so that each fault is injected once.
//!
//! `HOLDFAST_TEST_SDKS=go,python` selects SDKs, and `HOLDFAST_TEST_BEHAVIOUR=guard` the behaviours
//! whose names contain that text.

// The same CA as in the tests of the crate that encrypts.
#[allow(clippy::unwrap_used, dead_code)]
#[path = "../../../../crates/base/runtime/tests/all/authority.rs"]
mod authority;
mod cancellation;
mod case;
mod coordination;
mod credentials;
mod failover;
mod guards;
mod lifecycle;
mod list;
mod program;
mod replacement;
mod retries;
mod scene;
mod transactions;
mod watches;
mod writes;

use std::env;

use anyhow::{Result, ensure};
use futures_util::future::{join, join_all};

use super::{Language, Sdk};
use crate::cluster::Cluster;
use crate::scenario::scenario;
use case::{Case, Late, Round};
use list::{Behaviour, LIST};
pub use scene::Scene;
use scene::Stage;

const SDKS_VARIABLE: &str = "HOLDFAST_TEST_SDKS";
const BEHAVIOUR_VARIABLE: &str = "HOLDFAST_TEST_BEHAVIOUR";
/// Maximum number of times that a case runs while it is [`Late`].
const ROUNDS_MAX: usize = 4;

/// Checks the behaviours of `scene` for every SDK whose language is installed.
///
/// # Panics
/// If an SDK lacks a behaviour; the message names both, and has the error.
pub fn check(scene: Scene) {
    let text = env::var(BEHAVIOUR_VARIABLE).unwrap_or_default();
    let selected = LIST.iter().filter(|behaviour| behaviour.name.contains(&text));
    assert!(selected.clone().count() > 0, "{BEHAVIOUR_VARIABLE}: no name contains {text:?}");
    let behaviours: Vec<&Behaviour> = selected.filter(|it| it.scenes.contains(&scene)).collect();
    if behaviours.is_empty() {
        eprintln!("SKIPPED: {BEHAVIOUR_VARIABLE} selects no behaviour of {scene:?}");
        return;
    }
    let sdks = selected_sdks().expect("the drivers can be prepared");
    let mut failures = Vec::new();
    scenario(scene.options(), async |cluster| {
        failures = run(scene, cluster, &sdks, &behaviours).await?;
        Ok(())
    });
    assert!(failures.is_empty(), "{scene:?}: failed:\n{}", failures.join("\n"));
}

fn selected_sdks() -> Result<Vec<Sdk>> {
    let all = Language::ALL.map(|language| language.to_string()).join(",");
    let names = env::var(SDKS_VARIABLE).unwrap_or_else(|_| all.clone());
    let mut sdks = Vec::new();
    for name in names.split(',') {
        let language = Language::ALL.into_iter().find(|language| language.to_string() == name);
        ensure!(language.is_some(), "{SDKS_VARIABLE} has the unknown SDK {name:?}; use {all}");
        match language.map(Sdk::prepare).transpose()?.flatten() {
            Some(sdk) => sdks.push(sdk),
            None => eprintln!("SKIPPED: the SDK for {name} cannot be built on this machine"),
        }
    }
    Ok(sdks)
}

/// Runs all cases, and then again those that were late. Returns the errors of those that failed.
async fn run(
    scene: Scene,
    cluster: &mut Cluster,
    sdks: &[Sdk],
    behaviours: &[&Behaviour],
) -> Result<Vec<String>> {
    let stage = Stage::set_up(scene, cluster).await?;
    let of_all_sdks = behaviours.iter().flat_map(|it| (0..sdks.len()).map(move |sdk| (*it, sdk)));
    let mut due: Vec<(&Behaviour, usize)> = of_all_sdks.collect();
    let mut failures = Vec::new();
    for number in 1..=ROUNDS_MAX {
        if due.is_empty() {
            break;
        }
        let round = Round::new(&stage, sdks, number);
        let cases = due.iter().enumerate().map(|(index, (_, sdk))| Case::new(&round, *sdk, index));
        let (cases, arrivals): (Vec<_>, Vec<_>) = cases.unzip();
        let checks = cases.into_iter().zip(&due).map(|(case, (it, _))| case.run(it.check));
        let (results, directed) = join(join_all(checks), round.direct(cluster, arrivals)).await;
        for ((behaviour, sdk), result) in std::mem::take(&mut due).into_iter().zip(results) {
            let name = format!("{}: {}", sdks[sdk].language, behaviour.name);
            match result {
                Ok(()) => eprintln!("ok     {name}"),
                Err(error) if error.is::<Late>() && number < ROUNDS_MAX => {
                    eprintln!("late   {name}: {error:#}");
                    due.push((behaviour, sdk));
                }
                Err(error) => {
                    eprintln!("FAILED {name}: {error:#}");
                    failures.push(format!("{name}: {error:#}"));
                }
            }
        }
        directed?;
    }
    Ok(failures)
}
