//! The REST API as shell scripts use it: with curl.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use holdfast_client::{Client, Operation, Revision};
use holdfast_e2e::{Options, Running, ensure_eventually, http_get, http_post, scenario, until};
use serde_json::Value;

/// The address of the node in the documentation.
const ADDRESS: &str = "127.0.0.1:7421";
/// Printed after each example.
const END: &str = "\n-- end of the answer --\n";
/// Numbers in answers that depend on what else has happened.
const UNSTABLE: [&str; 3] = ["revision", "fencing_token", "ttl_ms"];
/// Writes of each of two shells.
const ADDITIONS: usize = 10;
/// Maximum number of times that they begin until one is faster than the other.
const ROUNDS_MAX: usize = 50;
/// Writes during which the node of a watch is killed.
const WRITES: usize = 300;
/// Replaces `curl -N`, because a watch does not end by itself.
const FOLLOW: &str = r#"follow() {
    for limit in 1 4 16 60; do curl -N -m $limit "$@" | grep 'event: progress' && break; done
}"#;

/// Prepares a shell script that is run in the root folder of the repository.
fn script(text: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", text]).current_dir(holdfast_e2e::ROOT);
    // Nodes are asked directly.
    command.env("no_proxy", "*");
    command
}

fn run(text: &str) -> Result<String> {
    Ok(Running::start(script(text), b"")?.finish()?.expect_code(0)?.text())
}

/// A command of a page, and the answer that is shown for it.
#[derive(Debug, Default)]
struct Example {
    command: String,
    answer: String,
}

/// Returns the examples in the `sh` code blocks.
fn examples(page: &str) -> Vec<Example> {
    let mut examples: Vec<Example> = Vec::new();
    let blocks = page.split("```").skip(1).step_by(2);
    for line in blocks.filter_map(|block| block.strip_prefix("sh\n")).flat_map(str::lines) {
        let (text, answer) = line.rsplit_once(" # ").unwrap_or((line, ""));
        let text = text.trim_end();
        let is_open = |example: &&mut Example| example.command.matches('\'').count() % 2 == 1;
        match examples.last_mut().filter(|last| text.is_empty() || is_open(last)) {
            Some(last) => {
                last.command = format!("{}\n{text}", last.command);
                last.answer.push_str(answer);
            }
            None => examples.push(Example { command: text.to_owned(), answer: answer.to_owned() }),
        }
    }
    examples
}

/// Leaves out the numbers that are different each time.
fn stable(text: &str) -> String {
    UNSTABLE.iter().fold(text.to_owned(), |text, name| {
        let field = format!("\"{name}\":");
        let mut parts = text.split(&field);
        let mut stable = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            stable.push_str(&field);
            stable.push_str(part.trim_start_matches(|c: char| c.is_ascii_digit()));
        }
        stable
    })
}

/// Whether `answer` is the one that is shown, where `…` stands for any text.
fn is_as_shown(shown: &str, answer: &str) -> bool {
    crate::support::is_as_shown(&stable(shown), &stable(answer))
}

#[test]
fn an_answer_is_compared_with_the_parts_that_are_shown() {
    assert!(is_as_shown("{…,\"revision\":2,…}", "{\"a\":1,\"revision\":7,\"b\":2}"));
    assert!(is_as_shown("hello", "hello") && is_as_shown("[…]", "[]"));
    for wrong in ["{\"a\":1}", "{\"revision\":7}", "{\"a\":1,\"revision\":7,\"b\":2"] {
        assert!(!is_as_shown("{…,\"revision\":2,…}", wrong), "{wrong}");
    }
}

#[test]
fn every_command_of_the_page_answers_as_it_says() {
    scenario(Options::single(), async |cluster| {
        let http = &cluster.node(1).http;
        ensure_eventually!(http_get(http, "/readyz")?.status == 200);
        let page = Path::new(holdfast_e2e::ROOT).join("docs/reference/rest.md");
        let page = fs::read_to_string(page)?;
        ensure!(page.contains(ADDRESS), "the page names no address");
        let page = page.replace("curl -N ", "follow ");
        let examples = examples(&page.replace(ADDRESS, http));
        let ended = |example: &Example| format!("{}\nprintf '{END}'\n", example.command);
        let text: String = examples.iter().map(ended).collect();
        let printed = run(&format!("{FOLLOW}\n{text}"))?;
        let answers: Vec<&str> = printed.split(END).collect();
        ensure!(answers.len() == examples.len() + 1, "{printed}");
        for (Example { command, answer: shown }, answer) in examples.iter().zip(answers) {
            let answer = answer.trim_end();
            let is_right = match command.contains("follow ") {
                true => answer.contains("event: progress"),
                false => is_as_shown(shown, answer),
            };
            ensure!(is_right, "{command}\nshown  {shown}\nanswer {answer}");
        }
        let shown = examples.iter().filter(|example| !example.answer.is_empty()).count();
        ensure!(shown >= 20, "only {shown} answers are shown");
        Ok(())
    });
}

#[test]
fn two_shells_that_add_to_a_value_lose_nothing() {
    scenario(Options::nodes(3).slow_elections(), async |cluster| {
        let url = |i: usize| format!("http://{}/v1/keys/rest/sum", cluster.node(i).http);
        run(&format!("curl -s -X PUT -d 0 {}", url(1)))?;
        // Prints how often the other shell was faster.
        let adding = |i: usize| {
            let text = format!(
                r#"
                done=0 lost=0
                while [ $done -lt {ADDITIONS} ]; do
                    set -- $(curl -s -w ' %header{{etag}}' {url})
                    status=$(curl -s -o /dev/null -w '%{{http_code}}' \
                        -X PUT -H "If-Match: $2" -d $(($1 + 1)) {url})
                    case $status in
                        200) done=$((done + 1)) ;;
                        412) lost=$((lost + 1)) ;;
                        *) echo "status $status" >&2; exit 1 ;;
                    esac
                done
                echo $lost"#,
                url = url(i)
            );
            Running::start(script(&text), b"")
        };
        for round in 1..=ROUNDS_MAX {
            let mut lost = 0;
            for shell in [adding(1)?, adding(2)?] {
                lost += shell.finish()?.expect_code(0)?.text().trim().parse::<usize>()?;
            }
            let sum = run(&format!("curl -s {}", url(3)))?;
            ensure!(sum == (round * 2 * ADDITIONS).to_string(), "{sum} after round {round}");
            if lost > 0 {
                return Ok(());
            }
        }
        bail!("no shell has ever lost against the other")
    });
}

#[test]
fn a_named_write_happens_once_whichever_nodes_it_is_sent_to() {
    scenario(Options::nodes(3).slow_elections(), async |cluster| {
        let add = |i: usize| {
            let url = format!("http://{}/v1/increment/rest/once", cluster.node(i).http);
            run(&format!("curl -sf -X POST -H 'Idempotency-Key: rest-once' {url}"))
        };
        let first = add(1)?;
        for i in [2, 3, 1] {
            let again = add(i)?;
            ensure!(again == first, "node 1: {first}\nnode {i}: {again}");
        }
        let sum = run(&format!("curl -sf http://{}/v1/keys/rest/once", cluster.node(2).http))?;
        ensure!(sum == "1", "{sum}");
        Ok(())
    });
}

#[test]
fn an_error_has_the_name_that_the_sdk_gives_it() {
    scenario(Options::nodes(1), async |cluster| {
        let (client, http) = (cluster.client().await?, &cluster.node(1).http);
        client.put("rest/text", "x").await?;
        let get = |path: &str| http_get(http, &format!("/v1/keys/{path}"));
        let (long, later) = ("x".repeat(5_000), 1 << 40);
        let at_later = client.get("rest/text").at_revision(Revision(later));
        let twice = client.txn().then(Operation::put("rest/2", "a"));
        let twice = twice.then(Operation::put("rest/2", "b"));
        let put = r#"{"put": {"key": "rest/2", "value": "a"}}"#;
        let steps = format!("{{\"then\": [{put}, {put}]}}");
        let failures = [
            (client.keyspace("rest-none").get("k").await.err(), get("k?keyspace=rest-none")?),
            (client.get(long.clone()).await.err(), get(&long)?),
            (at_later.await.err(), get(&format!("rest/text?revision={later}"))?),
            (
                client.increment("rest/text", 1).await.err(),
                http_post(http, "/v1/increment/rest/text", "")?,
            ),
            (twice.await.err(), http_post(http, "/v1/txn", &steps)?),
        ];
        for (error, answer) in failures {
            let error = format!("{:?}", error.context("the SDK reports no error")?);
            let problem: Value = serde_json::from_str(&answer.body)?;
            let name = error.split(|c: char| !c.is_alphanumeric()).next();
            ensure!(problem["code"].as_str() == name, "{error}\n{problem}");
        }
        Ok(())
    });
}

#[test]
fn bytes_come_back_unchanged_and_entries_have_the_form_of_the_command_line() {
    scenario(Options::nodes(1), async |cluster| {
        let all: Vec<u8> = (0..=255).collect();
        let key: String = all.iter().map(|byte| format!("%{byte:02X}")).collect();
        let url = format!("http://{}/v1/keys/rest/{key}", cluster.node(1).http);
        let put = script(&format!("curl -sf -X PUT --data-binary @- '{url}?ttl=1h'"));
        Running::start(put, &all)?.finish()?.expect_code(0)?;
        let got = Running::start(script(&format!("curl -sf '{url}'")), b"")?.finish()?;
        ensure!(got.expect_code(0)?.stdout == all, "the value has changed");
        let entry = run(&format!("curl -sf -H 'accept: application/json' '{url}'"))?;
        let escaped: String = all.iter().map(|byte| format!("\\x{byte:02x}")).collect();
        let escaped = format!("rest/{escaped}");
        let cli = cluster.cli().start(["-o", "json", "get", "--escaped", &escaped])?;
        let printed = cli.finish()?.expect_code(0)?.text();
        let [entry, printed] = [entry, printed].map(|text| serde_json::from_str::<Value>(&text));
        let (mut entry, mut printed) = (entry?, printed?);
        ensure!(entry["key_base64"].is_string(), "{entry}");
        // Both convert the end to wall time, each by its own clock.
        let [end, printed_end] = [&mut entry, &mut printed].map(|one| one["expires_at_ms"].take());
        ensure!(end.is_u64() && printed_end.is_u64(), "{end} {printed_end}");
        ensure!(entry == printed, "{entry}\n{printed}");
        Ok(())
    });
}

/// Writes `count` numbered values to a few keys.
async fn write(client: Client, count: usize) -> Result<Vec<(String, String)>> {
    let mut written = Vec::new();
    for n in 0..count {
        let (key, value) = (format!("rest/{}", n % 7), n.to_string());
        client.put(key.clone(), value.clone()).await?;
        written.push((key, value));
    }
    Ok(written)
}

/// Returns the changes in a stream of events, and sets `last` to the id of the last event. One that
/// was cut off does not count.
fn told(stream: &str, last: &mut String) -> Result<Vec<(String, String)>> {
    let (complete, _) = stream.rsplit_once("\n\n").unwrap_or_default();
    let mut changes = Vec::new();
    for event in complete.split("\n\n") {
        let field = |name: &str| event.lines().find_map(|line| line.strip_prefix(name));
        if let Some(id) = field("id: ") {
            id.clone_into(last);
        }
        if field("event: ") == Some("put") {
            let data: Value = serde_json::from_str(field("data: ").context("no data")?)?;
            let text = |name: &str| data[name].as_str().unwrap_or_default().to_owned();
            changes.push((text("key"), text("value")));
        }
    }
    Ok(changes)
}

#[test]
fn a_watch_goes_on_at_another_node_after_the_death_of_its_own() {
    scenario(Options::nodes(3), async |cluster| {
        let url = |i: usize| format!("http://{}/v1/watch?prefix=rest/", cluster.node(i).http);
        let (first, second) = (url(1), url(2));
        let ask = format!("curl -sf -o /dev/null -w '%header{{last-event-id}}' '{first}&wait=0'");
        let mut last = until(async || run(&ask)).await?;
        let watch = |url: &str, id: &str, options: &str| {
            let text = format!("curl -sN {options} -H 'Last-Event-ID: {id}' '{url}'");
            Running::start(script(&text), b"")
        };
        let file = cluster.node(2).folder().join("events");
        let watching = watch(&first, &last, &format!("--max-time 60 -o '{}'", file.display()))?;
        let client = cluster.client().await?;
        let writing = tokio::spawn(write(client.clone(), WRITES));
        until(async || {
            let changes = told(&fs::read_to_string(&file)?, &mut String::new())?;
            ensure!(changes.len() >= 10, "the first node has told only {changes:?}");
            Ok(())
        })
        .await?;
        cluster.node_mut(1).kill()?;
        watching.finish()?;
        let mut changes = told(&fs::read_to_string(&file)?, &mut last)?;
        // Only the second node can tell this.
        client.put("rest/later", "x").await?;
        // On a busy machine, a stream may end before it has told anything.
        let mut short_streams = 0;
        while short_streams < 10 {
            let was_over = writing.is_finished();
            let stream = watch(&second, &last, "--max-time 3")?.finish()?.text();
            changes.extend(told(&stream, &mut last)?);
            if was_over && changes.len() > WRITES {
                break;
            }
            short_streams += usize::from(was_over);
        }
        let mut written = writing.await??;
        written.push(("rest/later".to_owned(), "x".to_owned()));
        changes.sort();
        written.sort();
        ensure!(changes == written, "told {changes:?}\nwritten {written:?}");
        Ok(())
    });
}

#[test]
fn a_node_that_has_not_joined_yet_is_unavailable_under_its_advertised_name() {
    let options = Options::nodes(1).left_empty().set("advertise.http=n1.example.org:7421");
    scenario(options, async |cluster| {
        cluster.start_node(1).await?;
        let http = &cluster.node(1).http;
        let get = |host: &str| run(&format!("curl -s -H 'Host: {host}' http://{http}/v1/keys/k"));
        // Until the node has started, it gives 503 under every name.
        until(async || {
            let foreign = get("other.example.org:7421")?;
            ensure!(foreign.contains(r#""status":403"#), "{foreign}");
            Ok(())
        })
        .await?;
        let own: Value = serde_json::from_str(&get("n1.example.org:7421")?)?;
        ensure!(own["status"] == 503 && own["retry"] == "safe", "{own}");
        Ok(())
    });
}
