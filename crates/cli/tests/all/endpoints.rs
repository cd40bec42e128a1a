//! Tests of endpoints that are mistyped, silent or the wrong port, and of nodes that die.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::process::Output;
use std::time::{Duration, Instant};

use crate::mock::{Mock, holdfast, refusing};

fn run(endpoints: &str, line: &str) -> Output {
    let words: Vec<&str> = line.split(' ').collect();
    holdfast(endpoints, &words).output().unwrap()
}

fn told(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn a_mistyped_endpoint_is_refused_at_once() {
    let begun = Instant::now();
    for endpoints in ["", " ", "127.0.0.1", "127.0.0.1:1 127.0.0.1", "https://127.0.0.1"] {
        for line in ["--timeout 30s get k", "--timeout 30s cluster status", "keyspace drop k --yes"]
        {
            let output = run(endpoints, line);
            assert_eq!(output.status.code(), Some(2), "{endpoints:?} {line}: {output:?}");
            assert!(told(&output).contains("host:port"), "{output:?}");
        }
    }
    let encrypted = run("https://127.0.0.1:1", "--timeout 30s get k");
    assert!(encrypted.status.code() == Some(2) && told(&encrypted).contains("--ca"));
    assert!(begun.elapsed() < Duration::from_secs(30), "{:?}", begun.elapsed());
    let mock = Mock::start();
    let url = format!("http://{}/", mock.address);
    assert!(run(&url, "cluster status").status.success());
    assert!(run(&url, "lock x -- true").status.success());
}

#[test]
fn commands_do_not_reach_another_cluster_at_an_advertised_address() {
    let other = Mock::start();
    let own = Mock::advertising(&other);
    assert!(run(&own.address, "lock x -- true").status.success());
    assert_eq!((own.releases(), other.releases()), (1, 0));
    // A change that reached the other cluster would get no response.
    other.die_over_changes();
    for line in ["cluster status", "cluster upgrade --finalize", "cluster hot", "check"] {
        let output = run(&own.address, line);
        assert!(output.status.success(), "{line}: {output:?}");
    }
    assert!(run(&other.address, "check").status.success(), "only its first check succeeds");
}

#[test]
fn a_variable_alone_does_not_keep_a_command_from_a_cluster_without_encryption() {
    let mock = Mock::start();
    for name in ["HOLDFAST_CERT", "HOLDFAST_KEY"] {
        let output = mock.holdfast(&["get", "k"]).env(name, "config/rate").output().unwrap();
        assert!(output.status.success(), "{name}: {output:?}");
    }
    let asked = run(&mock.address, "--key client.key get k");
    assert!(asked.status.code() == Some(2) && told(&asked).contains("--ca"), "{asked:?}");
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
        "--timeout 1s keyspace alter default --history latest",
        "--timeout 1s cluster transfer 1",
        "--timeout 1s cluster drain 2",
        "--timeout 1s cluster remove 2",
        "--timeout 1s cluster maintain 2 1h",
    ] {
        let mock = Mock::start();
        mock.die_over_changes();
        let output = run(&mock.address, line);
        assert_eq!(output.status.code(), Some(4), "{line}: {output:?}");
        assert!(told(&output).contains("unknown"), "{output:?}");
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
        let begun = Instant::now();
        let output = run(&endpoints, line);
        assert!(output.status.success(), "{line}: {output:?}");
        assert!(begun.elapsed() < Duration::from_secs(10), "{line}: {:?}", begun.elapsed());
    }
}

#[test]
fn all_frozen_endpoints_together_cost_a_look_at_the_versions_one_time_limit() {
    let frozen = [(); 30].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let endpoints = frozen.each_ref().map(|frozen| frozen.local_addr().unwrap().to_string());
    let begun = Instant::now();
    let output = run(&endpoints.join(","), "--timeout 2s version");
    assert!(output.status.success(), "{output:?}");
    // One after the other, they would take no less than this.
    assert!(begun.elapsed() < Duration::from_secs(60), "{:?}", begun.elapsed());
}

#[test]
fn where_no_node_runs_the_address_and_the_remedy_are_told() {
    let (free, _held) = refusing();
    for line in ["--timeout 3s get k", "cluster nodes", "keyspace create k"] {
        let output = run(&free, line);
        assert_eq!(output.status.code(), Some(3), "{output:?}");
        let text = told(&output);
        assert!(text.contains(&free) && text.contains("holdfast local start"), "{text}");
        // Told before `get` gives up. The others do so at once.
        assert!(text.contains("; still trying\n") || !line.contains("get"), "{text}");
    }
}

#[test]
fn a_port_for_other_nodes_is_named_as_such() {
    let mock = Mock::for_peers();
    for line in ["--timeout 20s get k", "cluster status"] {
        let output = run(&mock.address, line);
        assert_eq!(output.status.code(), Some(2), "{output:?}");
        let text = told(&output);
        assert!(text.contains("is a peer port") && text.contains("listen.client"));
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
    let output = run(&address, "--timeout 20s get k");
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    assert!(told(&output).contains("HTTP"), "{output:?}");
}
