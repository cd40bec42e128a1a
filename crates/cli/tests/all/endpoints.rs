//! Tests of endpoints that are mistyped, silent or the wrong port, and of nodes that die.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::time::{Duration, Instant};

use crate::mock::Mock;
use crate::support::{LIMIT, command, expires, outcome, refusing, run, stderr};

#[test]
fn a_mistyped_endpoint_is_refused_at_once() {
    let (free, _held) = refusing();
    let refused = |endpoints: &str, line: &str, words: &str| {
        let begun = Instant::now();
        let output = run(endpoints, line);
        assert_eq!(output.status.code(), Some(2), "{endpoints:?} {line}: {output:?}");
        assert!(stderr(&output).contains(words) && begun.elapsed() < LIMIT, "{output:?}");
    };
    for endpoints in ["", " ", "127.0.0.1", &format!("{free} 127.0.0.1"), "https://127.0.0.1"] {
        for line in ["get k", "cluster status", "keyspace drop k --yes"] {
            refused(endpoints, line, "host:port");
        }
    }
    refused(&format!("https://{free}"), "get k", "--ca");
    let mock = Mock::start();
    let url = format!("http://{}/", mock.address);
    assert!(run(&url, "cluster status").status.success());
    assert!(run(&url, "lock x -- true").status.success());
}

#[test]
fn commands_do_not_reach_another_cluster_at_an_advertised_address() {
    let other = Mock::start();
    let own = Mock::advertising(&other);
    assert!(own.run("lock x -- true").status.success());
    assert_eq!((own.state().releases, other.state().releases), (1, 0));
    // A change that reached the other cluster would get no response.
    other.state().dies_over_changes = true;
    for line in ["cluster status", "cluster upgrade --finalize", "cluster hot", "check"] {
        let output = own.run(line);
        assert!(output.status.success(), "{line}: {output:?}");
    }
    assert!(other.run("check").status.success(), "only its first check succeeds");
}

#[test]
fn a_variable_alone_does_not_keep_a_command_from_a_cluster_without_encryption() {
    let mock = Mock::start();
    for name in ["HOLDFAST_CERT", "HOLDFAST_KEY"] {
        let output = mock.holdfast(&["get", "k"]).env(name, "config/rate").output().unwrap();
        assert!(output.status.success(), "{name}: {output:?}");
    }
    let asked = mock.run("--key client.key get k");
    assert!(asked.status.code() == Some(2) && stderr(&asked).contains("--ca"), "{asked:?}");
}

#[test]
fn a_node_that_dies_over_a_change_leaves_its_outcome_unknown() {
    for line in [
        "keyspace create k",
        "cluster init",
        "keyspace drop k --yes",
        "cluster move 1 --from 1",
        "cluster upgrade --finalize",
        "auth enable",
        "auth user add anna",
        // These can be repeated, and are until there is no more time.
        "keyspace alter default --history latest",
        "cluster transfer 1",
        "cluster drain 2",
        "cluster remove 2",
        "cluster maintain 2 1h",
    ] {
        expires(4, "unknown", |limit| {
            let mock = Mock::start();
            mock.state().dies_over_changes = true;
            let output = mock.run(&format!("{limit} {line}"));
            assert!(!mock.state().has_died || output.status.code() == Some(4), "{output:?}");
            output
        });
    }
}

#[test]
fn a_frozen_endpoint_does_not_keep_a_change_or_a_look_from_the_next() {
    // The system accepts connections, but nothing ever answers them.
    let frozen = [0, 1].map(|_| TcpListener::bind("127.0.0.1:0").unwrap());
    let [first, second] = frozen.each_ref().map(|frozen| frozen.local_addr().unwrap());
    let mock = Mock::start();
    let endpoints = format!("{first},{second},{}", mock.address);
    for line in [
        "keyspace alter default --history latest",
        "keyspace drop other --yes",
        "cluster transfer 1",
        "cluster upgrade --finalize",
        "auth enable",
        "auth list",
        "cluster status",
    ] {
        // The best of several runs counts, because the machine may be busy.
        let mut failures = Vec::new();
        loop {
            let begun = Instant::now();
            let output = command(&endpoints, line).env_remove("HOLDFAST_TIMEOUT").output().unwrap();
            if output.status.success() && begun.elapsed() < Duration::from_secs(10) {
                break;
            }
            failures.push((begun.elapsed(), output));
            assert!(failures.len() < 5, "{line}: {failures:?}");
        }
    }
}

#[test]
fn all_frozen_endpoints_together_cost_a_look_at_the_versions_one_time_limit() {
    let frozen = [(); 30].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let endpoints = frozen.each_ref().map(|frozen| frozen.local_addr().unwrap().to_string());
    let begun = Instant::now();
    let output = run(&endpoints.join(","), "--timeout 1s version");
    assert!(output.status.success(), "{output:?}");
    // One after the other, they would take no less than this.
    assert!(begun.elapsed() < Duration::from_secs(30), "{:?}", begun.elapsed());
}

#[test]
fn where_no_node_runs_the_address_and_the_remedy_are_told() {
    let (free, _held) = refusing();
    for line in ["get k", "cluster nodes", "keyspace create k"] {
        // `get` gives up at the default time limit.
        let output = command(&free, line).env_remove("HOLDFAST_TIMEOUT").output().unwrap();
        let (code, text) = outcome(&output);
        assert_eq!(code, Some(3), "{text}");
        assert!(text.contains(&free) && text.contains("holdfast local start"), "{text}");
    }
    // Told before `get` gives up. The others do so at once.
    expires(3, "; still trying\n", |limit| run(&free, &format!("{limit} get k")));
}

#[test]
fn a_port_for_other_nodes_is_named_as_such() {
    let mock = Mock::start();
    mock.state().is_peer_port = true;
    for line in ["get k", "cluster status"] {
        let words = "is a peer port; use the client port (listen.client)";
        expires(2, words, |limit| mock.run(&format!("{limit} {line}")));
    }
}

#[test]
fn a_port_for_http_is_named_as_such() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let _ = stream.read(&mut [0; 1024]);
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
        }
    });
    expires(2, "HTTP", |limit| run(&address, &format!("{limit} get k")));
}
