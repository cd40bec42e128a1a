//! The packages of the workspace, as reported by cargo.

use std::collections::BTreeMap;
use std::process::Command;

use serde_json::Value;

use crate::root;

/// Prefix of the packages of this workspace.
const OWN_PREFIX: &str = "holdfast-";

/// A dependency as written in a manifest.
#[derive(Clone, Debug)]
pub struct Dependency {
    /// The package.
    pub name: String,
    /// `normal`, `dev` or `build`.
    pub kind: String,
    /// Features the manifest asks for.
    pub features: Vec<String>,
    /// Whether it gets its default features as well.
    pub has_default_features: bool,
}

/// A package of the workspace.
#[derive(Clone, Debug)]
pub struct Package {
    /// Its name.
    pub name: String,
    /// Its dependencies, all kinds.
    pub dependencies: Vec<Dependency>,
    /// Its features, each with those that it enables.
    pub features: BTreeMap<String, Vec<String>>,
    /// Names of its integration-test binaries, and whether a plain `cargo test` runs them.
    pub tests: Vec<(String, bool)>,
}

impl Package {
    /// Returns the name without the prefix of this workspace; `None` for other packages.
    pub fn own_name(&self) -> Option<&str> {
        self.name.strip_prefix(OWN_PREFIX)
    }

    /// Returns the crates of this workspace that it depends on, dev-dependencies included.
    pub fn own_dependencies(&self) -> impl Iterator<Item = &str> {
        self.dependencies.iter().filter_map(|dependency| dependency.name.strip_prefix(OWN_PREFIX))
    }
}

/// The output of `cargo metadata`.
#[derive(Clone, Debug)]
pub struct Workspace {
    /// The packages of this repository.
    pub members: Vec<Package>,
}

impl Workspace {
    /// Runs cargo, offline.
    ///
    /// # Panics
    /// If cargo fails.
    pub fn load() -> Self {
        let output = cargo(&["metadata", "--offline", "--no-deps", "--format-version=1"]);
        let metadata: Value = serde_json::from_str(&output).expect("cargo writes JSON");
        Self { members: list(&metadata["packages"]).map(package).collect() }
    }
}

/// Runs cargo in the root of the repository, and returns its output.
///
/// # Panics
/// If cargo fails.
pub fn cargo(arguments: &[&str]) -> String {
    let output = Command::new(env!("CARGO")).args(arguments).current_dir(root()).output();
    let output = output.expect("cargo can be started");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn package(value: &Value) -> Package {
    let feature = |(name, on): (&String, &Value)| (name.clone(), list(on).map(string).collect());
    let features = value["features"].as_object().into_iter().flatten().map(feature).collect();
    let is_test = |target: &&Value| list(&target["kind"]).any(|kind| kind == "test");
    let test = |target: &Value| (string(&target["name"]), target["test"] == true);
    Package {
        name: string(&value["name"]),
        dependencies: list(&value["dependencies"]).map(dependency).collect(),
        features,
        tests: list(&value["targets"]).filter(is_test).map(test).collect(),
    }
}

fn dependency(value: &Value) -> Dependency {
    Dependency {
        name: string(&value["name"]),
        kind: value["kind"].as_str().unwrap_or("normal").to_owned(),
        features: list(&value["features"]).map(string).collect(),
        has_default_features: value["uses_default_features"] == true,
    }
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn string(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}
