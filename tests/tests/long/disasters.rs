//! The short form of `make disasters`: random backups, damage, losses and repairs match a model.

use anyhow::ensure;
use holdfast_tests::trials::disasters;
use holdfast_tests::{Options, scenario};

/// Runs the first steps of a seed, which must check results of the given kinds.
fn matches_model(seed: u64, steps: usize, kinds: &[&str]) {
    // The run starts its own clusters, with the settings that a scenario selects for tests.
    scenario(Options::single().left_empty(), async |_| {
        let counts = disasters(seed, steps).await?;
        ensure!(kinds.iter().all(|kind| counts.contains_key(kind)), "{counts:?}");
        Ok(())
    });
}

#[test]
fn random_steps_with_a_recovery_match_the_model() {
    matches_model(187, 16, &["stale survivors", "tenants", "salvages", "restores", "recoveries"]);
}

#[test]
fn random_steps_with_damage_and_a_setback_match_the_model() {
    matches_model(97, 24, &["splits", "damaged backups", "verifications", "setbacks"]);
}
