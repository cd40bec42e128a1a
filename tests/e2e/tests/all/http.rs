//! The HTTP port: health endpoints and metrics.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use holdfast_e2e::{Cluster, Options, ensure_eventually, http_get, http_post, scenario};

/// Returns the sum of all series of the metric `name` whose labels contain `label`.
fn sum(text: &str, name: &str, label: &str) -> f64 {
    let series = text.lines().filter(|line| !line.starts_with('#'));
    let named = series.filter(|line| {
        let end = line.find(['{', ' ']).unwrap_or(line.len());
        line.get(..end) == Some(name) && line.contains(label)
    });
    named.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
}

fn metrics(cluster: &Cluster, i: usize) -> Result<String> {
    let answer = http_get(&cluster.node(i).http, "/metrics")?;
    ensure!(answer.status == 200, "{answer:?}");
    Ok(answer.body)
}

#[test]
fn a_serving_node_is_live_and_ready() {
    scenario(Options::nodes(3), async |cluster| {
        for i in 1..=3 {
            for path in ["/livez", "/readyz"] {
                ensure_eventually!(http_get(&cluster.node(i).http, path)?.status == 200, "{path}");
            }
            let unknown = http_get(&cluster.node(i).http, "/nothing-here")?;
            ensure!(unknown.status == 404, "{unknown:?}");
        }
        Ok(())
    });
}

/// The thread that answers `/livez` must not wait for a long document. These threads exist only
/// once they have been given one.
#[test]
fn documents_are_translated_on_threads_that_answer_no_health_check() {
    scenario(Options::nodes(1), async |cluster| {
        let node = cluster.node(1);
        let process = node.pid().context("node 1 does not run")?;
        let asked = [
            ("/v3/kv/range", r#"{"key":"bm9uZQ=="}"#, "json-0"),
            ("/v1/mget", r#"{"keys":["none"]}"#, "rest-0"),
        ];
        for (path, body, thread) in asked {
            let answer = http_post(&node.http, path, body)?;
            ensure!(answer.status == 200, "{path}: {answer:?}");
            let names: BTreeSet<String> = thread_names(process)?.collect();
            ensure!(names.contains(thread), "{path} did not start {thread}: {names:?}");
        }
        Ok(())
    });
}

fn thread_names(process: impl std::fmt::Display) -> Result<impl Iterator<Item = String>> {
    let threads = std::fs::read_dir(format!("/proc/{process}/task"))?.flatten();
    // A thread may end meanwhile.
    let names = threads.flat_map(|task| std::fs::read_to_string(task.path().join("comm")));
    Ok(names.map(|name| name.trim().to_owned()))
}

#[test]
fn threads_grow_with_the_reactors() {
    scenario(Options::nodes(1).set("runtime.reactors=12"), async |cluster| {
        let process = cluster.node(1).pid().context("node 1 does not run")?;
        for (kind, least) in [("reactor", 12), ("http", 12), ("apply-reads", 48), ("reads", 24)] {
            let is_of_kind = |name: &String| name.starts_with(kind);
            ensure_eventually!(
                thread_names(process)?.filter(is_of_kind).count() >= least,
                "{kind}"
            );
        }
        let answer = http_post(&cluster.node(1).http, "/v1/mget", r#"{"keys":["none"]}"#)?;
        ensure!(answer.status == 200, "{answer:?}");
        Ok(())
    });
}

#[test]
fn threads_for_clients_have_a_lower_priority_than_reactors_and_the_journal() {
    scenario(Options::nodes(1), async |cluster| {
        let process = cluster.node(1).pid().context("node 1 does not run")?;
        let nice = |name: &str| -> Result<i32> {
            let threads = std::fs::read_dir(format!("/proc/{process}/task"))?.flatten();
            let mut stats =
                threads.flat_map(|task| std::fs::read_to_string(task.path().join("stat")));
            let stat =
                stats.find(|stat| stat.contains(&format!("({name})"))).context(name.to_owned())?;
            Ok(stat.split(' ').nth(18).context("no nice value")?.parse()?)
        };
        // The tests themselves may run at a low priority.
        let own = nice("holdfastd")?;
        ensure!([nice("reactor-0")?, nice("journal")?] == [own; 2]);
        ensure!([nice("http")?, nice("reads-0")?] == [own.max(5); 2]);
        Ok(())
    });
}

#[test]
fn an_empty_node_is_live_and_not_ready() {
    scenario(Options::nodes(1).left_empty(), async |cluster| {
        cluster.start_node(1).await?;
        let http = cluster.node(1).http.clone();
        ensure!(http_get(&http, "/livez")?.status == 200, "not live");
        let ready = http_get(&http, "/readyz")?;
        ensure!(ready.status == 503, "{ready:?}");
        cluster.found().await?;
        ensure_eventually!(http_get(&http, "/readyz")?.status == 200);
        Ok(())
    });
}

#[test]
fn metrics_count_what_is_asked_and_name_the_build() {
    scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?;
        let count = |what: &str| -> Result<f64> {
            let mut total = 0.0;
            for i in 1..=3 {
                let text = metrics(cluster, i)?;
                total += sum(&text, "holdfast_request_duration_seconds_count", what);
            }
            Ok(total)
        };
        let (puts, gets) = (count("\"put\"")?, count("\"get\"")?);
        for n in 0..20 {
            client.put(format!("metrics/{n}"), "x").await?;
            client.get(format!("metrics/{n}")).await?.context("missing")?;
        }
        let (puts, gets) = (count("\"put\"")? - puts, count("\"get\"")? - gets);
        ensure!(puts >= 20.0 && gets >= 20.0, "counted {puts} puts and {gets} gets of 20 each");
        let text = metrics(cluster, 1)?;
        ensure!(sum(&text, "holdfast_build_info", "version") > 0.0, "no holdfast_build_info");
        Ok(())
    });
}
