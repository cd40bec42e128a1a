//! The steps that change users and tenants, and the rule for what each credential reads.
//!
//! Each tenant has one key, whose value names it. If it has etcd users, the cluster's roles read
//! nothing there. One is a namesake of the cluster's user [`MONITOR`], who has no role.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use holdfast_wire::v1::GetRequest;
use serde_json::json;

use super::model::{Holder, Readings, SHOP, Source, TENANT, newest_readings};
use super::world::{PATIENCE, STORE, World};
use crate::eventually;
use crate::fleet::Dialer;

/// The names of the users that come and go. Each has a role of its name.
pub(super) const USERS: [&str; 2] = ["ann", "bob"];
pub(super) const MONITOR: &str = "monitor";
/// The keyspace that a tenant's data is restored into, next to the live one.
const COPY: &str = "copy";
const SECRET: &str = "secret";
/// The end of the secret of a tenant that has etcd users.
const WITH_USERS: &str = ", with users";
/// The time in which every node learns of a change of the users, on a busy machine.
const PROPAGATION: Duration = Duration::from_secs(30);

pub(super) struct Credential {
    holder: Holder,
    dialer: Dialer,
    api_key: Option<String>,
}

impl World {
    pub(super) fn issue_certificates(&mut self) -> Result<()> {
        let address = &self.cluster.node(1).client;
        let host = address.rsplit_once(':').context("an address has no port")?.0;
        let cli = self.cluster.cli().within(&self.certificates);
        for what in
            ["ca", "client root", &format!("client {MONITOR}"), &format!("node node {host}")]
        {
            cli.ok(&format!("cert {what} --dir ."))?;
        }
        let dialer = self.dialer(&self.certificates.join(MONITOR))?;
        self.credentials.push(Credential { holder: (MONITOR, 0), dialer, api_key: None });
        Ok(())
    }

    /// Returns a client of the nodes that has the certificate in `directory`.
    fn dialer(&self, directory: &Path) -> Result<Dialer> {
        let read = |name| fs::read_to_string(directory.join(name));
        let trusted = fs::read_to_string(self.certificates.join("ca.crt"))?;
        Dialer::new(&trusted, Some(&[read("client.crt")?, read("client.key")?]))
    }

    /// Gives the name `user` to a new user, whose API key may read `keyspace`.
    pub(super) async fn grant(&mut self, user: &'static str, keyspace: &'static str) -> Result<()> {
        self.revoke(user).await?;
        let secret = self.live.secret().filter(|_| keyspace == TENANT);
        let keyspace = if secret.is_some() { TENANT } else { SHOP };
        self.must(&format!("auth role add {user}")).await?;
        self.must(&format!("auth role grant {user} read {keyspace}")).await?;
        self.must(&format!("auth user add {user} --role {user}")).await?;
        let added = self.must(&format!("auth key add {user}")).await?;
        let api_key = Some(added["key"].as_str().context("no API key")?.to_owned());
        let (holder, dialer) = ((user, self.live.step), self.credentials[0].dialer.clone());
        self.credentials.push(Credential { holder, dialer, api_key });
        if !secret.as_ref().is_some_and(|secret| secret.ends_with(WITH_USERS)) {
            self.live.readings.insert((holder, keyspace, secret));
        }
        self.count("grants");
        Ok(())
    }

    pub(super) async fn revoke(&mut self, user: &str) -> Result<()> {
        if self.client().await?.backups().list_users().await?.users.iter().any(|it| it.name == user)
        {
            self.must(&format!("auth user delete {user}")).await?;
            self.must(&format!("auth role delete {user}")).await?;
        }
        self.live.readings.retain(|(holder, ..)| holder.0 != user);
        Ok(())
    }

    /// Gives the name [`TENANT`] to a new tenant.
    pub(super) async fn add_tenant(&mut self, has_users: bool) -> Result<()> {
        self.remove_tenant(false).await?;
        self.drop_keyspace(TENANT).await?;
        let holder = (TENANT, self.live.step);
        let directory = format!("tenant-{}", holder.1);
        let secret = format!("of step {}{}", holder.1, if has_users { WITH_USERS } else { "" });
        self.must(&format!("tenant add {TENANT} --dir {directory} --replication-factor 3")).await?;
        self.client().await?.keyspace(TENANT).put(SECRET, secret.clone()).await?;
        let dialer = self.dialer(&self.cluster.folder().join(directory))?;
        let (address, header) = (&self.endpoints()[0], format!("holdfast-keyspace: {TENANT}\r\n"));
        let requests = ["root", MONITOR].into_iter().flat_map(|name| {
            [
                ("user/add", json!({"name": name, "options": {"no_password": true}})),
                ("user/grant", json!({"user": name, "role": "root"})),
            ]
        });
        for (path, body) in requests.chain([("enable", json!({}))]).filter(|_| has_users) {
            let (what, body) = (format!("POST /v3/auth/{path}"), body.to_string());
            eventually(PATIENCE, async || {
                let response = dialer.https(address, &what, &header, &body).await?;
                let is_done = response.status == 200 || response.body.contains("already exists");
                ensure!(is_done, "{what}: {}", response.body);
                Ok(())
            })
            .await?;
        }
        self.credentials.push(Credential { holder, dialer, api_key: None });
        self.live.readings.insert((holder, TENANT, Some(secret)));
        self.count("tenants");
        Ok(())
    }

    pub(super) async fn remove_tenant(&mut self, keeps_data: bool) -> Result<()> {
        if !self.client().await?.backups().tenants().await?.is_empty() {
            let flag = if keeps_data { "--keep-data" } else { "" };
            self.must(&format!("tenant remove {TENANT} --yes {flag}")).await?;
            self.has_dropped |= !keeps_data;
        }
        self.live.readings.retain(|(_, keyspace, _)| *keyspace != TENANT);
        Ok(())
    }

    async fn drop_keyspace(&mut self, name: &str) -> Result<()> {
        let map = self.client().await?.backups().current_map().await?;
        if map.keyspaces.iter().any(|keyspace| keyspace.name == name) {
            self.must(&format!("keyspace drop {name} --yes")).await?;
            self.has_dropped = true;
        }
        Ok(())
    }

    /// Restores the last backup of any tenant. Whatever the outcome, nobody gains or loses access.
    pub(super) async fn copy_tenant(&mut self, is_in_place: bool) -> Result<()> {
        let mut flag = "--replace".to_owned();
        if !is_in_place || self.live.secret().is_none() {
            self.drop_keyspace(COPY).await?;
            flag = format!("--as {COPY}");
        }
        let line = format!("--keyspace {TENANT} restore {STORE} {flag} --yes --allow-partial");
        if self.run(&line).await?.code == 0 {
            self.count("copies of tenants");
        }
        Ok(())
    }

    /// Removes the users and the tenant, after a partial result has left them unknown.
    pub(super) async fn revoke_all(&mut self) -> Result<()> {
        for user in USERS {
            self.revoke(user).await?;
        }
        self.remove_tenant(true).await
    }

    /// Waits until the credentials read at one node what `sources` grant, and returns that.
    pub(super) async fn check_readings(
        &self,
        address: &str,
        sources: Vec<Source<'_>>,
        is_complete: bool,
    ) -> Result<Readings> {
        eventually(PROPAGATION, async || {
            let all =
                try_join_all(self.credentials.iter().map(|one| one.readings(address))).await?;
            let found = all.into_iter().flatten().collect();
            newest_readings(sources.clone(), &found, is_complete).map(|()| found)
        })
        .await
    }
}

impl Credential {
    async fn readings(&self, address: &str) -> Result<Readings> {
        let (rpc, mut readings) = (self.dialer.rpc(address)?, Readings::new());
        for keyspace in [SHOP, TENANT, COPY] {
            let get =
                GetRequest { keyspace: keyspace.into(), key: SECRET.into(), ..<_>::default() };
            let mut request = tonic::Request::new(get);
            request.set_timeout(PROPAGATION);
            if let Some(key) = &self.api_key {
                request.metadata_mut().insert("authorization", format!("Bearer {key}").parse()?);
            }
            if let Ok(response) = rpc.kv().get(request).await {
                let entry = response.into_inner().entry;
                let secret = entry.map(|entry| String::from_utf8_lossy(&entry.value).into_owned());
                readings.insert((self.holder, keyspace, secret));
            }
        }
        Ok(readings)
    }
}
