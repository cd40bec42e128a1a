//! Build profiles: production is optimized throughout, and both workspaces share their libraries.

use holdfast_tidy::root;

use crate::none;

fn manifest() -> String {
    std::fs::read_to_string(root().join("Cargo.toml")).expect("the workspace has a manifest")
}

fn campaigns() -> String {
    let manifest = std::fs::read_to_string(root().join("tests/campaigns/Cargo.toml"));
    manifest.expect("the campaigns have a workspace of their own")
}

/// Returns the settings in a table of the manifest, one a line.
fn table<'a>(manifest: &'a str, name: &str) -> Vec<&'a str> {
    let head = format!("[{name}]");
    let lines = manifest.lines().skip_while(|line| *line != head).skip(1);
    let lines = lines.take_while(|line| !line.starts_with('['));
    lines.filter(|line| !line.is_empty() && !line.starts_with('#')).collect()
}

/// Libraries with the same settings are compiled once for both workspaces.
#[test]
fn tests_and_campaigns_are_built_alike() {
    let campaigns = campaigns();
    let manifest = manifest();
    let quick = table(&manifest, "profile.quick");
    assert!(quick.contains(&"opt-level = 1"), "{quick:?}");
    assert_eq!(table(&campaigns, "profile.quick"), quick);
}

#[test]
fn openraft_checks_its_invariants_in_every_test_profile() {
    for (manifest, profile) in [(manifest(), "test"), (manifest(), "quick"), (campaigns(), "quick")]
    {
        let packages = table(&manifest, &format!("profile.{profile}.package"));
        for setting in ["openraft.debug-assertions = true", "validit.debug-assertions = true"] {
            assert!(packages.contains(&setting), "{setting} is not in {packages:?}");
        }
    }
}

#[test]
fn production_is_optimized_throughout() {
    let manifest = manifest();
    let dist = table(&manifest, "profile.dist");
    // It would inherit what `release` says of single packages.
    for setting in [r#"inherits = "dev""#, "opt-level = 3", "debug-assertions = false"] {
        assert!(dist.contains(&setting), "{setting} is not in {dist:?}");
    }
    let starts = ["[profile.dev.", "[profile.dist."];
    let found = manifest.lines().filter(|line| starts.iter().any(|start| line.starts_with(start)));
    none(found.map(str::to_owned).collect(), "`dist` would treat some packages differently:");
}
