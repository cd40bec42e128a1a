//! The Rust SDK and the command line on keys of several ranges.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use holdfast_client::{Client, Entry, Error, Operation, ReadLevel, Splits, Txn};
use holdfast_e2e::{Cluster, Options, http_post, scenario};
use tokio::task::JoinSet;

const ACCOUNTS: usize = 6;
const MINUTE: Duration = Duration::from_secs(60);

/// Creates a keyspace that may split, and returns a client of it.
async fn create(cluster: &Cluster, name: &str, ranges: u32) -> Result<Client> {
    let client = cluster.client().await?.with_deadline(MINUTE)?;
    client.cluster().splits(Splits::Manual).create_keyspace(name, ranges, 0, None).await?;
    Ok(client.keyspace(name))
}

fn account(number: usize) -> String {
    format!("bank/{}", number % ACCOUNTS)
}

fn total<'a>(entries: impl IntoIterator<Item = &'a Entry>) -> Result<i64> {
    entries.into_iter().map(|entry| Ok(str::from_utf8(&entry.value)?.parse::<i64>()?)).sum()
}

/// Makes ten transfers with plain puts, so that an undetected conflict would change the total.
async fn transfer(client: Client, first: usize) -> Result<()> {
    for from in first..first + 10 {
        let transfer = client.transact(|mut tx| async move {
            for (key, delta) in [(account(from), -7), (account(from + 1), 7)] {
                let balance = tx.get(key.clone()).await?.unwrap_or_default();
                tx.put(key, (str::from_utf8(&balance)?.parse::<i64>()? + delta).to_string());
            }
            anyhow::Ok(())
        });
        transfer.await?;
        let accounts = client.get_together((0..ACCOUNTS).map(account)).await?;
        ensure!(total(accounts.iter().flatten())? == 600, "{accounts:?}");
    }
    Ok(())
}

#[test]
fn readers_see_the_same_total_during_concurrent_transfers() {
    scenario(Options::nodes(3), async |cluster| {
        let client = create(cluster, "wide", 4).await?;
        client.put(account(0), "0").await?;
        let puts = (0..ACCOUNTS).map(|number| Operation::put(account(number), "100"));
        let opened = puts.fold(client.txn(), Txn::then).send_detailed().await?;
        ensure!(opened.points.len() > 1, "{opened:?}");
        let scan = client.scan("bank/").level(ReadLevel::Follower);
        let read = opened.points.iter().fold(scan, |scan, at| scan.at_least(*at)).collect().await?;
        ensure!(read.iter().map(|entry| entry.revision).eq(opened.revisions), "{read:?}");
        let mut states = client.follow("bank/");
        let follow = async {
            loop {
                let state = states.next().await?;
                if state.is_empty() {
                    return Ok(());
                }
                ensure!(total(&state)? == 600, "{state:?}");
            }
        };
        let write = async {
            let writers: JoinSet<_> = (0..4).map(|first| transfer(client.clone(), first)).collect();
            writers.join_all().await.into_iter().collect::<Result<()>>()?;
            ensure!(client.delete_prefix("bank/").atomic().await? == ACCOUNTS as u64);
            Ok(())
        };
        tokio::try_join!(follow, write).map(drop)
    });
}

#[test]
fn closure_sees_its_own_writes_and_commits_none_after_an_error() {
    scenario(Options::single(), async |cluster| {
        let client = create(cluster, "wide", 4).await?;
        client.put("a", "5").ttl(60 * MINUTE).await?;
        client.put("b", "+1").await?;
        for fails in [true, false] {
            let result = client.transact(|mut tx| async move {
                ensure!(tx.increment("a", 1).await? == 6 && tx.increment("a", 2).await? == 8);
                ensure!(matches!(tx.increment("b", 1).await, Err(Error::NotANumber(_))));
                tx.delete("b");
                tx.put("c", "1");
                tx.increment("c", 1).await?;
                let values = tx.get_many(["a", "b", "c", "d", "d"]).await?;
                ensure!(values == [Some("8".into()), None, Some("2".into()), None, None]);
                if fails { bail!("declined") } else { Ok(()) }
            });
            let error = result.await.err().map(|error| error.to_string());
            ensure!(error.as_deref() == fails.then_some("declined"), "{error:?}");
        }
        let all = client.txn().then(Operation::get_prefix("", 0)).await?.results.remove(0).entries;
        ensure!(all.iter().map(|entry| &entry.value).eq(["8", "2"]), "{all:?}");
        ensure!(all[0].expires_at_ms.is_some());
        Ok(())
    });
}

#[test]
fn interval_covers_all_ranges_of_a_keyspace_that_never_splits() {
    scenario(Options::nodes(1), async |cluster| {
        let client = cluster.client().await?.with_deadline(MINUTE)?;
        let puts = (0..40).map(|number| Operation::put(format!("k/{number}"), "v"));
        puts.fold(client.txn(), Txn::then).await?;
        let count = async |step| anyhow::Ok(client.txn().then(step).await?.results[0].count);
        ensure!(count(Operation::get_prefix("k/", 0)).await? == 40);
        ensure!(count(Operation::get_interval("k/", "", 0)).await? == 40);
        // The earlier form keeps its documented meaning.
        ensure!(count(Operation::get_range("k/", "k0", 0)).await? < 40);
        let body = r#"{"then": [{"get_range": {"prefix": "k/"}}]}"#;
        let read = http_post(&cluster.node(1).http, "/v1/txn", body)?;
        ensure!(read.body.contains(r#""count":40"#), "{read:?}");
        ensure!(count(Operation::delete_prefix("k/")).await? == 40);
        Ok(())
    });
}

/// The differential test leaves out these sizes, which are too slow to simulate.
#[test]
fn size_limit_of_results_is_the_same_with_one_range_and_many() {
    scenario(Options::single(), async |cluster| {
        let mut responses = Vec::new();
        for (name, ranges) in [("narrow", 1), ("wide", 4)] {
            let client = create(cluster, name, ranges).await?;
            for number in 0..ACCOUNTS {
                client.put(account(number), vec![7; 3 << 20]).await?;
            }
            for txn in [client.txn(), client.txn().then(Operation::put("k", "v"))] {
                let read = txn.clone().then(Operation::get(account(0)));
                let read = read.then(Operation::get_prefix("bank/", 0)).await?.results.pop();
                let read = read.map(|result| (result.count, result.more));
                ensure!(read == Some((4, true)), "{name}: {read:?}");
                let gets = (0..ACCOUNTS).map(account).map(Operation::get);
                responses.push(gets.fold(txn, Txn::then).await.err());
            }
            responses.push(client.get_together((0..ACCOUNTS).map(account)).await.err());
        }
        ensure!(matches!(responses[0], Some(Error::Invalid(_))), "{responses:?}");
        ensure!(responses[..3] == responses[3..], "{responses:?}");
        Ok(())
    });
}

#[test]
fn command_line_reads_and_deletes_atomically_and_undoes_only_that_deletion() {
    scenario(Options::single(), async |cluster| {
        create(cluster, "wide", 8).await?;
        let cli = cluster.cli();
        let run = |line: &str, code| cli.exits(&format!("--keyspace wide {line}"), code);
        let txn = |script: &str| {
            cli.run_with("--keyspace wide -o json txn", script.as_bytes())?.expect_code(0)?.json()
        };
        txn(&(0..10).map(|number| format!("put k/{number} v\n")).collect::<String>())?;
        let ran = txn("del-range k/2 k/9\ndel-prefix k/9\nget-prefix k/ 1\nget-range k/1 l")?;
        let field = |name| [0, 1, 2, 3].map(|step| ran["results"][step][name].clone());
        ensure!(field("count") == [7, 1, 1, 1] && field("more") == [false, false, true, false]);
        ensure!(field("revision").map(|revision| revision == 0) == [false, false, true, true]);
        // In the ranges that this leaves unchanged, the newest revision is the deletion above.
        ensure!(run("del --prefix k/ --atomic", 0)?.text().trim() == "deleted 2");
        run("mget --atomic k/0 k/1", 1)?;
        run("undelete --yes", 0)?;
        for line in ["scan --snapshot", "dump --snapshot", "mget --atomic k/0 k/1"] {
            let read = run(line, 0)?;
            ensure!(read.text().trim() == "k/0\tv\nk/1\tv", "{line}: {read:?}");
        }
        for line in ["scan --snapshot --read lease", "mget k --atomic --read follower"] {
            ensure!(run(line, 2)?.stderr.contains("linearizable"));
        }
        run("del k/0 --atomic", 2).map(drop)
    });
}

#[test]
fn command_line_watches_from_the_token_of_a_scan() {
    scenario(Options::single(), async |cluster| {
        create(cluster, "wide", 4).await?;
        let cli = cluster.cli().within(cluster.folder());
        let run = |line: &str, code| cli.exits(&format!("--keyspace wide {line}"), code);
        run("mset k/a=old k/b=old k/c=old k/{t}=old k/{t}=old", 0)?;
        run("scan k/ --watch-token token", 0)?;
        run("mset k/a=new k/b=new k/c=new k/d=new", 0)?;
        // As an editor on Windows saves it.
        let token = std::fs::read_to_string(cluster.folder().join("token"))?;
        std::fs::write(cluster.folder().join("saved"), format!("\u{feff}{}\r\n", token.trim()))?;
        run("watch k/ --after saved --limit 1", 0)?;
        let watched = run("watch k/ --after token --limit 4", 0)?;
        ensure!(watched.text().matches("\tnew").count() == 4, "{watched:?}");
        for wrong in ["other/ --after token", "k/ --after missing", "k/ --after /dev/null"] {
            run(&format!("watch {wrong}"), 2)?;
        }
        ensure!(run("watch k/ --from 100", 2)?.stderr.contains("--after"));
        ensure!(!run("watch k/{t} --from 2 --limit 1", 0)?.stderr.contains("warning"));
        Ok(())
    });
}
