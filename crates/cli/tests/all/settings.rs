//! Tests of options and variables as env files and mounted secrets leave them.

use crate::mock::Mock;
use crate::support::stderr;

#[test]
fn variables_work_with_quotes_spaces_and_line_ends_or_empty() {
    let mock = Mock::start();
    let address = &mock.address;
    let lists = [format!("\"{address}, {address}\"\r"), format!("tcp://{address} {address}\n")];
    let values = [
        ("HOLDFAST_TOKEN", "secret\r\n"),
        ("HOLDFAST_KEYSPACE", "'default'\r"),
        ("HOLDFAST_TIMEOUT", "\"30 s\"\r"),
        ("HOLDFAST_OUTPUT", "JSON\r"),
        ("HOLDFAST_CA", "\"\"\r"),
    ];
    for list in lists {
        let mut command = mock.holdfast(&["get", "k"]);
        let output = command.env("HOLDFAST_ENDPOINTS", list).envs(values).output().unwrap();
        assert!(output.status.success() && output.stdout.starts_with(b"{"), "{output:?}");
    }
    let output = mock.holdfast(&["get", "k"]).envs(values.map(|(n, _)| (n, ""))).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn a_refused_variable_is_named_with_a_valid_form_and_without_secrets() {
    let mock = Mock::start();
    for (name, value, form) in [
        ("HOLDFAST_TIMEOUT", "soon", "\"soon\" is not a duration like 30s"),
        ("HOLDFAST_OUTPUT", "yaml\n", "possible values: "),
        ("HOLDFAST_ENDPOINTS", "a", "\"a\" has no port; use host:port"),
        ("HOLDFAST_ENDPOINTS", "", "unset it"),
        (
            "HOLDFAST_ENDPOINTS",
            format!("http://anna:secret@{}", mock.address).as_str(),
            "host:port",
        ),
        ("HOLDFAST_TOKEN", "secret\nsecret", "one line"),
    ] {
        let output = mock.holdfast(&["get", "k"]).env(name, value).output().unwrap();
        let said = stderr(&output);
        assert_eq!(output.status.code(), Some(2), "{said}");
        assert!(said.contains(name) && said.contains(form) && !said.contains("secret"), "{said}");
    }
}
