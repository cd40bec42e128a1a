//! The library of the shell scripts, and the verdict of `make release-check`.

use std::path::Path;
use std::process::Command;

use holdfast_tidy::{root, sources};

use crate::none;

/// Runs `script` after `tests/lib.sh`, with an empty target directory. Returns its exit code and
/// all its output.
fn shell(script: &str) -> (Option<i32>, String) {
    let script = format!(
        "exec 2>&1; export CARGO_TARGET_DIR=$(mktemp -d); trap 'rm -r \"$CARGO_TARGET_DIR\"' EXIT
        source tests/lib.sh; {script}"
    );
    let mut bash = Command::new("bash");
    bash.args(["-c", &script]).current_dir(root()).env("CARGO", "false").env_remove("ONLY");
    let output = bash.output().expect("bash is installed");
    (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned())
}

#[test]
fn check_passes_only_if_it_runs_in_full() {
    const FAILED: &str = "1 passed, 1 failed, 0 skipped\n";
    const SKIPPED: &str = "1 passed, 0 failed, 1 skipped\n";
    for (command, expected, reason, counts) in [
        ("echo 9 passed, 0 failed, 0 skipped", 0, "", "2 passed, 0 failed, 0 skipped\n"),
        ("false; true", 1, "", FAILED),
        ("exit 3", 1, "", FAILED),
        ("skipped no Java; false", 1, "no Java", FAILED),
        ("cargo=echo; cargo_test test result: ok. 0 passed, 0 failed", 1, "", FAILED),
        ("skip no Go; false", 3, "no Go", SKIPPED),
        ("skipped no Java >&2; echo ok", 3, "no Java", SKIPPED),
        ("echo 9 passed, 0 failed, 10 skipped", 3, "10 skipped", SKIPPED),
        ("micromamba() { false; }; need_tool absent absent=1; false", 3, "absent=1", SKIPPED),
    ] {
        let (code, text) = shell(&format!("run_checks \"$target\" first '{command}' second true"));
        assert_eq!(code, Some(expected), "{command}: {text}");
        let (_, summary) = text.split_once("== summary").expect(&text);
        assert!(summary.contains(reason) && summary.ends_with(counts), "{command}: {text}");
    }
}

#[test]
fn release_check_does_not_pass_with_a_selection() {
    // The selection must not reach a check that has parts of its own.
    let cargo = "fake() { [[ ! -v ONLY ]]; }; export -f fake; CARGO=fake";
    let (code, text) = shell(&format!("{cargo} ONLY=rustdoc tests/release-check"));
    assert_eq!(code, Some(3), "{text}");
    let others = shell("tests/release-check --list").1.lines().count() - 1;
    assert_eq!(text.matches("not selected").count(), others, "{text}");
    assert!(text.ends_with(&format!("\n1 passed, 0 failed, {others} skipped\n")), "{text}");
}

#[test]
fn invalid_settings_are_rejected_before_anything_runs() {
    for (script, message) in [
        ("ONLY=rustdoc,typo tests/release-check", "ONLY contains the unknown check \"typo\""),
        ("HOLDFAST_BINARY=absent; build_binaries release", "HOLDFAST_BINARY must be holdfast"),
        ("RELEASES_DIR=absent tests/released/build", "RELEASES_DIR lacks"),
    ] {
        let (code, text) = shell(script);
        assert_eq!(code, Some(2), "{text}");
        assert!(text.starts_with(&format!("error: {message}")), "{text}");
    }
}

#[test]
fn every_test_script_is_in_the_release_check() {
    let (_, checks) = shell("tests/release-check --list");
    let is_test = |path: &String| {
        let path = Path::new(path);
        path.starts_with("tests") && path.ends_with("run") && !path.starts_with("tests/campaigns")
    };
    let scripts = sources().into_iter().map(|file| file.path).filter(is_test);
    none(scripts.filter(|path| !checks.contains(path)).collect(), "scripts that nothing runs:");
}

#[test]
fn size_counts_neither_comments_nor_tests() {
    let script = r#"cd "$target"; mkdir -p tests crates/base/a/src/cases
        cp "$root"/tests/{size,lib.sh,target-dir} tests
        cd crates/base/a/src; echo 'fn one() {}' >lib.rs; git init --quiet "$target"; git add .
        git -c user.name=test -c user.email=test@example.org commit --quiet --no-gpg-sign -m first
        printf '%s\n' '' '/// Two.' '#[cfg(test)]' 'mod cases;' '#[cfg(test)]' 'mod tests {' \
          '    fn test() {' '    }' '}' 'fn two() {' '}' >>lib.rs
        echo 'fn case() {}' | tee cases/mod.rs >cases/more.rs; "$target/tests/size""#;
    let (code, text) = shell(script);
    let words: Vec<&str> = text.split_whitespace().skip(3).collect();
    assert_eq!((code, &words[..]), (Some(0), &["a", "3", "+2", "total", "3", "+2"][..]), "{text}");
}
