//! Build profiles: production is optimized throughout, and tests check openraft's invariants.

use holdfast_tidy::root;

use crate::none;

fn manifest() -> String {
    std::fs::read_to_string(root().join("Cargo.toml")).expect("the workspace has a manifest")
}

/// Returns the settings in a table of the manifest, one a line.
fn table<'a>(manifest: &'a str, name: &str) -> Vec<&'a str> {
    let head = format!("[{name}]");
    let lines = manifest.lines().skip_while(|line| *line != head).skip(1);
    let lines = lines.take_while(|line| !line.starts_with('['));
    lines.filter(|line| !line.is_empty() && !line.starts_with('#')).collect()
}

#[test]
fn openraft_checks_its_invariants_in_every_test_profile() {
    let manifest = manifest();
    let packages = table(&manifest, "profile.dev.package");
    for setting in ["openraft.debug-assertions = true", "validit.debug-assertions = true"] {
        assert!(packages.contains(&setting), "{setting} is not in {packages:?}");
    }
    assert!(!manifest.contains("[profile.test"), "tests share the build of `cargo build`");
}

#[test]
fn production_is_optimized_throughout() {
    let manifest = manifest();
    let dist = table(&manifest, "profile.dist");
    assert_eq!(dist, [r#"inherits = "release""#, "opt-level = 3", r#"lto = "fat""#]);
    let mut found = table(&manifest, "profile.release.package");
    let undone = table(&manifest, "profile.dist.package");
    found.retain(|setting| !undone.contains(&setting.replace(" = 0", " = 3").as_str()));
    found.extend(undone);
    found.retain(|setting| !setting.ends_with(".opt-level = 3"));
    let starts = ["[profile.release.package.", "[profile.dist.package."];
    found.extend(manifest.lines().filter(|line| starts.iter().any(|s| line.starts_with(s))));
    none(found.into_iter().map(str::to_owned).collect(), "`dist` would optimize less:");
}
