//! The users of a cluster that is being upgraded.
//!
//! The workloads and nemeses do not authenticate, so users are enabled only between their runs.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_wire::v1::change_users_request::Change;
use holdfast_wire::v1::{self, auth_client::AuthClient};

use crate::cli::Cli;
use crate::cluster::Cluster;
use crate::wait::eventually;

/// The first cluster version that has users.
pub(super) const FIRST_VERSION: u32 = 4;
/// Number of users without credentials: their migration takes several transactions.
const FILLERS: usize = 300;
/// The password of `root`.
const PASSWORD: &str = "upgrade";
/// Longest time until a change has reached every node.
const CHANGE_LIMIT: Duration = Duration::from_secs(20);
/// The exit code of a command that is refused.
const REFUSED: i32 = 2;

/// The users that the cluster must have. All but `root` may read the keys below `open/`.
pub(super) struct Users {
    /// The API key of each user that was added by [`Users::change`], in order. All users but the
    /// last were deleted.
    keys: Vec<String>,
}

impl Users {
    /// Creates the users; returns `None` if the cluster's version has none.
    pub(super) async fn create(cluster: &Cluster) -> Result<Option<Self>> {
        if cluster.status(1).await?.cluster_version < FIRST_VERSION {
            return Ok(None);
        }
        let cli = cluster.cli();
        cli.run_with("auth user add root --password", PASSWORD.as_bytes())?.expect_code(0)?;
        cli.run("auth role add readers")?.expect_code(0)?;
        cli.run("auth role grant readers read default --prefix open/")?.expect_code(0)?;
        cli.run("put open/door yes")?.expect_code(0)?;
        let mut auth = AuthClient::new(cluster.rpc(1).await?.channel());
        for number in 0..FILLERS {
            let (name, roles) = (format!("filler-{number}"), vec!["readers".to_owned()]);
            let change = Some(Change::AddUser(v1::AddUser { name, roles, ..Default::default() }));
            auth.change(v1::ChangeUsersRequest { change }).await?;
        }
        Ok(Some(Self { keys: Vec::new() }))
    }

    /// Enables the users, changes them, checks them at every node, and disables them again.
    pub(super) async fn change_and_check(&mut self, cluster: &Cluster) -> Result<()> {
        let root = enable(cluster)?;
        self.change(cluster, &root)?;
        eventually(CHANGE_LIMIT, async || self.check(cluster, &root)).await?;
        disable(cluster, &root).await
    }

    /// Runs `finalize` while users are enabled, and checks them during and after their migration,
    /// which only the first version with users needs. Returns a description.
    pub(super) async fn migrate(
        &mut self,
        cluster: &Cluster,
        finalize: fn(&Cli) -> Result<String>,
    ) -> Result<String> {
        let needs_migration = cluster.status(1).await?.cluster_version == FIRST_VERSION;
        let root = enable(cluster)?;
        let before = eventually(CHANGE_LIMIT, async || self.check(cluster, &root)).await?;
        let finalized = finalize(&cluster.cli().with_token(&root))?;
        let migrated =
            async { if needs_migration { cluster.users_migrated().await } else { Ok(()) } };
        tokio::pin!(migrated);
        // The wait has a limit. The last check begins after the migration.
        let mut is_migrated = false;
        while !is_migrated {
            let waited = tokio::time::timeout(Duration::ZERO, &mut migrated).await;
            is_migrated = waited.ok().transpose()?.is_some();
            ensure!(self.check(cluster, &root)? == before, "the migration has changed the users");
        }
        self.change(cluster, &root)?;
        eventually(CHANGE_LIMIT, async || self.check(cluster, &root)).await?;
        disable(cluster, &root).await?;
        Ok(format!("{finalized}; {} users are unchanged", FILLERS + 2))
    }

    /// Replaces the user with an API key by another one, each time through another node.
    fn change(&mut self, cluster: &Cluster, root: &str) -> Result<()> {
        let number = self.keys.len();
        let cli = cluster.cli_at(number % cluster.size() + 1).with_token(root);
        cli.run(&format!("auth user add reader-{number} --role readers"))?.expect_code(0)?;
        let key = cli.run(&format!("auth key add reader-{number}"))?.expect_code(0)?;
        self.keys.push(key.text().trim().to_owned());
        if let Some(previous) = number.checked_sub(1) {
            cli.run(&format!("auth user delete reader-{previous}"))?.expect_code(0)?;
        }
        Ok(())
    }

    /// Checks what every node allows; returns the list of users that all of them show.
    fn check(&self, cluster: &Cluster, root: &str) -> Result<String> {
        let (key, deleted) = self.keys.split_last().context("a user has a key")?;
        let mut lists = Vec::new();
        for i in 1..=cluster.size() {
            let cli = cluster.cli_at(i);
            cli.run("--direct get open/door")?.expect_code(REFUSED).context("without a token")?;
            cli.with_token(key).run("--direct get open/door")?.expect_code(0)?;
            cli.with_token(key)
                .run("--direct get other")?
                .expect_code(REFUSED)
                .context("another key")?;
            if let Some(key) = deleted.last() {
                let refused =
                    cli.with_token(key).run("--direct get open/door")?.expect_code(REFUSED);
                refused.context("as a deleted user")?;
            }
            lists.push(
                cli.with_token(root).run("--direct -o json auth list")?.expect_code(0)?.text(),
            );
        }
        lists.dedup();
        ensure!(lists.len() == 1, "the nodes list different users");
        let list = lists.remove(0);
        ensure!(list.matches("\"filler-").count() == FILLERS, "users are missing: {list}");
        Ok(list)
    }
}

/// Enables the users; returns a token of `root`.
fn enable(cluster: &Cluster) -> Result<String> {
    cluster.cli().run("auth enable")?.expect_code(0)?;
    cluster.cli().login("root", PASSWORD)
}

/// Disables the users, and waits until every node serves callers without a token.
async fn disable(cluster: &Cluster, root: &str) -> Result<()> {
    cluster.cli().with_token(root).run("auth disable --yes")?.expect_code(0)?;
    cluster.healthy().await
}
