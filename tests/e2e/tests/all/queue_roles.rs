//! Semaphores and elections of a user whose role is limited to a prefix.

use anyhow::{Context, ensure};
use holdfast_client::{Client, Error};
use holdfast_e2e::{Options, PATIENCE, scenario, until};
use tokio::time::timeout;

#[test]
fn a_role_with_a_prefix_shares_the_semaphores_and_elections_with_that_prefix() {
    scenario(Options::single(), async |cluster| {
        let cli = cluster.cli();
        let mut keys = Vec::new();
        // A node that has just started refuses this until it has read the users.
        until(async || cli.ok("auth role add team")).await?;
        cli.ok("auth role grant team all default --prefix a/")?;
        for (user, role) in [("root", "root"), ("anna", "team")] {
            cli.ok(&format!("auth user add {user} --role {role}"))?;
            let key = cli.ok(&format!("auth key add {user}"))?.text();
            keys.push(key.trim().to_owned());
        }
        cli.ok("auth enable")?;
        let connect = |key| Client::builder(cluster.endpoints()).deadline(PATIENCE).token(key);
        let root = connect(&keys[0]).connect().await?;
        let anna = connect(&keys[1]).connect().await?;

        for name in ["a/x", "a/{tag}x"] {
            let held = root.semaphore(name, 1).acquire().await?;
            ensure!(anna.semaphore(name, 1).try_acquire().await?.is_err(), "two hold one permit");
            let release = async {
                while root.semaphore(name, 1).inspect().await?.waiters == 0 {}
                held.release().await
            };
            let both = async { tokio::try_join!(anna.semaphore(name, 1).acquire(), release) };
            timeout(PATIENCE, both).await??.0.release().await?;

            let mut leaders = anna.election(name).observe();
            ensure!(leaders.next().await?.is_none());
            let leadership = anna.election(name).campaign("anna").await?;
            let leader = timeout(PATIENCE, leaders.next()).await??.context("no leader")?;
            ensure!(leader.fencing_token == leadership.fencing_token());
        }

        let denied =
            cli.with_token(&keys[1]).run("lock b/x --permits 2 -- true")?.expect_code(2)?;
        let text = denied.stderr;
        ensure!(text.contains("semaphore/{b/x}/") && text.contains("auth role grant"), "{text}");
        let denied = anna.election("b/x").leader().await;
        let Err(Error::PermissionDenied(text)) = denied else { anyhow::bail!("{denied:?}") };
        ensure!(text.contains("election/{b/x}/"), "{text}");
        ensure!(anna.scan("election/").collect().await.is_err(), "all elections can be read");
        Ok(())
    });
}

#[test]
fn guard_needs_the_permission_for_its_grant_and_none_to_read_the_key() {
    scenario(Options::single(), async |cluster| {
        let cli = cluster.cli();
        until(async || cli.ok("auth role add team")).await?;
        cli.ok("auth role grant team all default --prefix a/")?;
        cli.ok("auth role grant team write default --prefix out/")?;
        cli.ok("auth user add root --role root")?;
        cli.ok("auth user add anna --role team")?;
        let key = |user| anyhow::Ok(cli.ok(&format!("auth key add {user}"))?.text());
        let keys = [key("root")?, key("anna")?];
        cli.ok("auth enable")?;
        let connect = |key| Client::builder(cluster.endpoints()).deadline(PATIENCE).token(key);
        let root = connect(keys[0].trim()).connect().await?;
        let anna = connect(keys[1].trim()).connect().await?;

        let (lock, foreign) = (anna.lock("a/x").acquire().await?, root.lock("b").acquire().await?);
        let leadership = anna.election("a/x").campaign("anna").await?;
        for guard in [lock.guard(), leadership.guard()] {
            anna.put("out/k", "secret").guard(guard.clone()).await?;
            let put = anna.put("out/k", "v").guard(guard.clone()).await?;
            ensure!(put.previous.is_none(), "{put:?}");
            let revealing = anna.put("out/k", "v").guard(guard.clone()).if_absent().await;
            ensure!(matches!(revealing, Err(Error::PermissionDenied(_))), "{revealing:?}");
            let elsewhere = anna.put("b/k", "v").guard(guard).await;
            ensure!(matches!(elsewhere, Err(Error::PermissionDenied(_))), "{elsewhere:?}");
        }
        let probing = anna.put("out/k", "v").guard(foreign.guard()).await;
        ensure!(matches!(probing, Err(Error::PermissionDenied(_))), "{probing:?}");
        Ok(())
    });
}
