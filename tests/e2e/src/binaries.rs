//! The binaries and examples that tests start, built in the profile of the running program.

use std::path::PathBuf;
use std::process::Command;
use std::sync::LazyLock;

/// Set to 1 by callers that have just built all programs, and may use cargo while the tests run.
const BUILT_VARIABLE: &str = "HOLDFAST_TEST_BUILT";

/// Returns the folder of the build profile, such as `target/debug`.
fn profile_folder() -> PathBuf {
    let mut path = std::env::current_exe().expect("a running program has a path");
    path.pop();
    if path.ends_with("deps") || path.ends_with("examples") {
        path.pop();
    }
    path
}

/// Builds the programs of the workspace, so that no test runs a missing or stale one.
fn build() -> Result<(), String> {
    if std::env::var_os(BUILT_VARIABLE).is_some_and(|value| value == "1") {
        return Ok(());
    }
    let folder = profile_folder();
    let mut cargo = Command::new(env!("CARGO"));
    cargo.current_dir(env!("CARGO_MANIFEST_DIR"));
    cargo.args(["build", "--quiet", "--workspace", "--bins", "--examples"]);
    cargo.arg("--target-dir").args(folder.parent());
    if !folder.ends_with("debug") {
        cargo.arg("--profile").args(folder.file_name());
    }
    // Cargo has set these for this program. Build scripts that watch them would run again.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(&name);
        }
    }
    match cargo.status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("cargo ended with {status}")),
        Err(error) => Err(format!("cannot start cargo: {error}")),
    }
}

/// Returns the folder for files that tests write.
pub fn scratch() -> PathBuf {
    let profile = profile_folder();
    profile.parent().unwrap_or(&profile).join("tmp")
}

/// Keeps `text` in a file called `name` in the build folder, for the analysis of a failed test.
///
/// # Errors
/// If the file cannot be written.
pub fn keep(name: &str, text: &[u8]) -> std::io::Result<PathBuf> {
    let folder = scratch();
    std::fs::create_dir_all(&folder)?;
    let path = folder.join(name);
    std::fs::write(&path, text)?;
    Ok(path)
}

/// Returns the path of the binary `name`. The first call of a process builds all programs.
///
/// # Panics
/// If it cannot be built.
pub fn binary(name: &str) -> PathBuf {
    static BUILT: LazyLock<Result<(), String>> = LazyLock::new(build);
    if let Err(error) = &*BUILT {
        panic!("cannot build {name}: {error}");
    }
    let path = profile_folder().join(name);
    assert!(path.is_file(), "{} is missing: unset {BUILT_VARIABLE} to build it", path.display());
    path
}

/// Like [`binary`], for the example program `name`.
pub fn example(name: &str) -> PathBuf {
    binary(&format!("examples/{name}"))
}
