//! The logs of a node: with and without a reader, and after a signal.

use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use anyhow::ensure;
use holdfast_tests::{Options, ensure_eventually, http_get, scenario, until};

/// Number of log lines that exceeds the capacity of a pipe.
const LINES: usize = 700;

#[test]
fn a_log_that_is_not_read_holds_up_nothing_and_one_that_is_closed_ends_nothing() {
    scenario(Options::single().left_empty(), async |cluster| {
        let arguments = ["--single", "--set", "log.level=debug"];
        cluster.node_mut(1).set_arguments(arguments.map(str::to_owned).into());
        let log = cluster.node_mut(1).start_unread()?;
        cluster.answers(1).await?;
        cluster.healthy().await?;
        let client = cluster.client().await?;
        for n in 0..LINES {
            client.put(format!("logs/{n}"), "x").await?;
        }
        let alive = http_get(&cluster.node(1).http, "/livez")?;
        ensure!(alive.status == 200, "{alive:?}");
        drop(log);
        for n in 0..LINES {
            client.put(format!("logs/{n}"), "y").await?;
        }
        let status = cluster.node_mut(1).stop().await?;
        ensure!(status.success(), "{status}");
        Ok(())
    });
}

#[test]
fn a_new_log_level_is_confirmed_and_debug_tells_of_requests() {
    scenario(Options::single(), async |cluster| {
        let client = cluster.client().await?;
        let config = std::fs::read_to_string(cluster.node(1).config())?;
        for (level, tells) in [("debug", true), ("error", false)] {
            let next = format!("{config}[log]\nlevel = \"{level}\"\n");
            std::fs::write(cluster.node(1).config(), next)?;
            cluster.node(1).hang_up()?;
            let confirmed = format!("level=\"{level}\"");
            cluster.node(1).logs(&confirmed).await?;
            let before = cluster.node(1).log().len();
            client.put("logs/level", level).await?;
            if tells {
                cluster.node(1).logs("operation=\"put\"").await?;
            } else {
                ensure!(!cluster.node(1).log()[before..].contains("operation"), "still told");
            }
        }
        Ok(())
    });
}

#[test]
fn the_audit_log_goes_on_in_a_file_of_its_own_after_it_was_renamed() {
    scenario(Options::single().set("audit.level=writes"), async |cluster| {
        let (client, path) = (cluster.client().await?, cluster.node(1).data().join("audit.log"));
        let put = async |key: &'static str| {
            client.put(key, "x").await?;
            until(async || {
                let told = std::fs::read_to_string(&path)?;
                ensure!(told.contains(&format!("\"key\":\"{key}\"")), "{key} is not in {told:?}");
                Ok(())
            })
            .await
        };
        put("audit/1").await?;
        let mode = std::fs::metadata(&path)?.permissions().mode() & 0o777;
        ensure!(mode == 0o600, "{mode:o}");
        let old = path.with_extension("old");
        std::fs::rename(&path, &old)?;
        cluster.node(1).hang_up()?;
        // The node opens the new file soon, and writes on in the old one until then.
        until(async || {
            client.put("meanwhile", "x").await?;
            ensure!(path.exists(), "no new file");
            Ok(())
        })
        .await?;
        put("audit/2").await?;
        let old = std::fs::read_to_string(&old)?;
        ensure!(old.contains("audit/1") && !old.contains("audit/2"), "{old}");
        Ok(())
    });
}

#[test]
fn replicas_that_wait_for_a_dead_node_do_not_flood_the_log() {
    scenario(Options::nodes(3), async |cluster| {
        cluster.node_mut(3).kill()?;
        let client = cluster.client().await?;
        client.cluster().create_keyspace("late", 1, 0, None).await?;
        let lines = || {
            let logs = cluster.node(1).log() + &cluster.node(2).log();
            logs.matches("cannot create the replicas yet").count()
        };
        ensure_eventually!(lines() > 0, "the log does not tell it");
        // Time for many more attempts.
        tokio::time::sleep(Duration::from_secs(3)).await;
        ensure!(lines() <= 4, "{} lines", lines());
        Ok(())
    });
}
