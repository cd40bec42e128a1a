//! Settings as people type them, in the file, the environment and flags.

use std::process::{Command, Output};

/// Runs `holdfastd --print-config` with these sources.
fn run(file: &[u8], variables: &[(&str, &str)], flags: &[&str]) -> Output {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("node.toml"), file).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_holdfastd"));
    command.current_dir(dir.path()).env_clear().envs(variables.iter().copied());
    command.args(["--config", "node.toml", "--print-config"]).args(flags).output().unwrap()
}

fn printed(output: Output) -> String {
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn refusal(output: Output) -> String {
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

fn of_file(text: &str) -> String {
    printed(run(text.as_bytes(), &[], &[]))
}

fn variable(key: &str) -> String {
    format!("HOLDFAST_{}", key.replace('.', "__").to_uppercase())
}

/// A key, its value in plain TOML, and other ways to write it.
const NOTATIONS: &[(&str, &str, &[&str])] = &[
    (
        "cluster.seeds",
        "['a:7411', '[::1]:7411']",
        &[
            "a:7411,[::1]:7411",
            " a:7411, [::1]:7411,\r\n",
            "\"a:7411 [::1]:7411\"",
            "http://a:7411/,tcp://[::1]:7411",
            "'[\"a:7411\", \"[::1]:7411\"]'",
            "['a:7411,[::1]:7411', '']",
        ],
    ),
    ("listen.http_names", "['kv.example.org', 'kv']", &["https://kv.example.org:443/, kv"]),
    ("peer_tls.allowed_names", "['spiffe://a/b', '*.db.org']", &["spiffe://a/b,*.db.org"]),
    ("audit.keyspaces", "{ a = 'all', b = 'off' }", &["a=all, b=OFF", r#"{"a":"all","b":"off"}"#]),
    (
        "engine.cache_bytes",
        "536870912",
        &["512MiB", "'512 Mi'\r", "0.5gib", "536_870_912", "5.36870912e+08", "0x20000000 # hex"],
    ),
    ("peers.snapshot_bytes_per_second", "2000000", &["2MB/s", "2MB"]),
    ("cluster.dead_after_ms", "600000", &["10m", "10 min", "9m60s", "\"600000\"", "+600000\n"]),
    ("cluster.balance_leaders", "false", &["no", "OFF", "0", "'False'\r"]),
    ("console.write", "true", &["yes", "on", "1"]),
    ("node.weight", "0.5", &[".5", "\"0.5\""]),
    ("listen.client", "'127.0.0.1:1'", &["http://127.0.0.1:1/", "localhost:1", "'127.0.0.1:1'\r"]),
    ("advertise.http", "'a:1'", &["https://a:1"]),
    ("audit.level", "'admin'", &["Admin", "'admin'"]),
    ("log.level", "'warn,Mod=debug'", &["WARNING,Mod=Debug"]),
];

#[test]
fn every_notation_means_the_same_in_every_source() {
    for (key, plain, others) in NOTATIONS {
        let expected = of_file(&format!("{key} = {plain}"));
        assert_ne!(expected, of_file(""), "{key}");
        for text in *others {
            assert_eq!(printed(run(b"", &[(&variable(key), text)], &[])), expected, "{text:?}");
            let set = format!("{key}={text}");
            assert_eq!(printed(run(b"", &[], &["--set", &set])), expected, "{text:?}");
            assert_eq!(of_file(&format!("{key} = {text:?}")), expected, "{text:?}");
        }
    }
}

#[test]
fn every_size_and_duration_takes_units() {
    let defaults = of_file("");
    let with_unit = |line: &str| match line.split_once(" = ") {
        Some((key, ms)) if key.ends_with("_ms") => format!("{key} = '{ms} ms'\n"),
        Some((key, bytes)) if key.contains("bytes") => format!("{key} = '{bytes} B'\n"),
        _ => format!("{line}\n"),
    };
    let file: String = defaults.lines().map(with_unit).collect();
    assert!(file.matches(" B'").count() > 20 && file.matches(" ms'").count() > 15, "{file}");
    assert_eq!(of_file(&file), defaults);
}

#[test]
fn text_that_looks_like_a_number_stays_as_it_was_written() {
    for zone in ["1", "1.10", "true", "0x10", "2024-01-02"] {
        assert!(of_file(&format!("node.zone = {zone}")).contains(&format!("zone = \"{zone}\"")));
    }
}

#[test]
fn a_file_is_read_however_it_was_saved() {
    let text = "\u{feff}[node]\r\nzone = 'zürich'\r\n";
    let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
    for bytes in [text.as_bytes(), &little, &big] {
        assert!(printed(run(bytes, &[], &[])).contains("zone = \"zürich\""));
    }
    let said = refusal(run(b"[node]\nzone = 'z\xfcrich'", &[], &[]));
    assert!(said.contains("node.toml: line 2 is not UTF-8"), "{said}");
}

#[test]
fn an_empty_variable_is_unset_unless_the_key_can_be_empty() {
    let file = "cluster.seeds = ['a:1']\nraft.heartbeat_ms = 99\nlog.level = 'warn'\n";
    let keys = ["cluster.seeds", "raft.heartbeat_ms", "log.level", "listen.peer", "console.write"];
    for (key, empty) in keys.into_iter().zip(["", " ", "\"\"", "\r", "''"]) {
        assert_eq!(printed(run(file.as_bytes(), &[(&variable(key), empty)], &[])), of_file(file));
    }
    let emptied = [("HOLDFAST_LISTEN__HTTP", ""), ("HOLDFAST_TLS__DIR", "")];
    assert_eq!(printed(run(b"tls.dir = 'a'", &emptied, &[])), of_file("listen.http = ''"));
    let said = refusal(run(b"", &[("HOLDFAST_NODE__DATA_DIR", "")], &[]));
    assert!(said.contains("must not be empty"), "{said}");
}

#[test]
fn the_variables_of_kubernetes_services_are_ignored() {
    for service in ["HOLDFAST", "HOLDFAST_PEER", "HOLDFAST_DB__A"] {
        let variables = [
            (format!("{service}_PORT"), "tcp://10.0.0.1:7401"),
            (format!("{service}_PORT_7401_TCP_ADDR"), "10.0.0.1"),
            (format!("{service}_SERVICE_HOST"), "10.0.0.1"),
            (format!("{service}_SERVICE_PORT_CLIENT"), "7401"),
        ];
        let output = run(b"", &variables.each_ref().map(|(name, text)| (&**name, *text)), &[]);
        assert!(output.stderr.is_empty(), "{output:?}");
        assert_eq!(printed(output), of_file(""));
    }
    refusal(run(b"", &[("HOLDFAST_LISTEN__CLIENT_PORT", "7401")], &[]));
}

#[test]
fn a_doubtful_setting_keeps_its_meaning_and_gets_a_warning() {
    let variables = [("HOLDFAST_NODE__DATA_DIR", "'d'"), ("HOLDFAST_CLUSTER_SEEDS", "a:1")];
    let output =
        run(b"raft.heartbeat_ms = 'overridden'", &variables, &["--set=raft.heartbeat_ms=250"]);
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(said.contains("write HOLDFAST_CLUSTER__SEEDS"), "{said}");
    assert!(said.contains("single quotes are part of `node.data_dir`"), "{said}");
    assert_eq!(printed(output), of_file("node.data_dir = \"'d'\""));
}

#[test]
fn a_refusal_has_the_source_the_key_the_value_and_a_valid_form() {
    for (key, text, form) in [
        ("engine.cache_bytes", "512M", "write 512MiB or 512MB"),
        ("engine.cache_bytes", "10m5s", "such as 512MiB"),
        ("engine.cache_bytes", "1KiB", "between 1048576 and"),
        ("cluster.dead_after_ms", "300", "in milliseconds"),
        ("cluster.check_interval_ms", "0.5ms", "such as 10m"),
        ("listen.connections_max", "10.000", "whole number such as"),
        ("node.weight", "0,5", "such as 1.5"),
        ("listen.insecure", "maybe", "true or false"),
        ("listen.client", "7401", "such as 127.0.0.1:7401"),
        ("listen.client", ":7401", "0.0.0.0:7401 is not a loopback address"),
        ("listen.client", "https://127.0.0.1:1", "set tls.dir"),
        ("cluster.seeds", "a:1,b", "such as host:7411"),
        ("audit.level", "loud", "`writes`"),
        ("log.level", "loud", "error, warn, info or debug"),
        ("etcd.auth_token_ttl_ms", "2d", "between 1000 and"),
        ("etcd.bcrypt_cost", "9999999999", "u32"),
        ("etcd.listen", "here", "such as 127.0.0.1:2379"),
    ] {
        let name = variable(key);
        for (origin, output) in [
            ("node.toml, line 2", run(format!("\n{key} = '{text}'").as_bytes(), &[], &[])),
            (name.as_str(), run(b"", &[(&name, text)], &[])),
            ("--set", run(b"", &[], &["--set", &format!("{key}={text}")])),
        ] {
            let said = refusal(output);
            let start = format!("holdfastd: {origin}: invalid value \"{text}\" for `{key}`: ");
            assert!(said.starts_with(&start) && said.contains(form), "{said}");
        }
    }
}

#[test]
fn a_mistake_in_the_file_is_refused_with_the_line_to_write() {
    for (line, remedy) in [
        ("cache_bytes = 512MiB # more", "write `cache_bytes = \"512MiB\"`"),
        ("cache_bytes: 512MiB", "write `cache_bytes = \"512MiB\"`"),
        ("seeds = [a:1, b:1]", "write `seeds = [\"a:1\", \"b:1\"]`"),
        ("\u{a0}cache_bytes = 1", "no-break spaces"),
        ("```", "Markdown code fence"),
        ("cache = '512MiB'", "did you mean `engine.cache_bytes`?"),
        ("allowed_names = []", "did you mean `peer_tls.allowed_names`?"),
    ] {
        let said = refusal(run(format!("[engine]\n{line}\n").as_bytes(), &[], &[]));
        assert!(said.contains("node.toml, line 2: ") && said.contains(remedy), "{said}");
    }
}

#[test]
fn no_refusal_repeats_a_secret() {
    for output in [
        run(b"", &[("HOLDFAST_TLS__KEY", "-----BEGIN PRIVATE KEY-----\nhunter2")], &[]),
        run(b"", &[("HOLDFAST_CLUSTER__SEEDS", "http://anna:hunter2@a:1")], &[]),
        run(b"", &[("HOLDFAST_ETCD__LISTEN", "http://anna:hunter2@a:1")], &[]),
        run(b"", &[], &["--set", "auth.token=hunter2"]),
        run(b"token = hunter2", &[], &[]),
    ] {
        let said = refusal(output);
        assert!(!said.contains("hunter2"), "{said}");
    }
}
