//! The clusters on which behaviours are checked, and what happens to them.

use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_client::Client;
use holdfast_runtime::net::RealNet;
use holdfast_runtime::tls::{ClientNet, ClientTls, Files};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::authority::{Authority, Subject, write};
use crate::cluster::{Cluster, Options};
use crate::wait::PATIENCE;

/// Time for which the drivers' certificate does not match their key.
const MISMATCH: Duration = Duration::from_secs(1);

/// A cluster, and the change that it undergoes. Drivers use node 1 at first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scene {
    /// Nothing happens to the cluster.
    Healthy,
    /// All nodes are cut off from each other.
    NoQuorum,
    /// Node 1 is cut off from the other nodes.
    CutOffNode,
    /// Node 1 is paused.
    FrozenNode,
    /// The only node loses its data, and bootstraps another cluster.
    ReplacedCluster,
    /// The drivers' certificate is revoked and renewed. Afterwards, the CA is replaced.
    RenewedCertificate,
    /// The drivers' API key is replaced and deleted. Afterwards, the node restarts.
    RenewedToken,
}

/// A point at which the cases of a scene wait for each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    /// All drivers are connected, so the change follows soon.
    Before,
    /// The change has happened.
    During,
    /// A fault has ended.
    After,
}

impl Scene {
    pub(super) fn options(self) -> Options {
        match self {
            // Only the audit log shows sessions.
            Self::Healthy => Options::nodes(3).set("audit.level=all"),
            Self::NoQuorum | Self::CutOffNode => Options::nodes(3).linked(),
            Self::FrozenNode => Options::nodes(3),
            Self::ReplacedCluster | Self::RenewedToken => Options::single(),
            Self::RenewedCertificate => Options::single().left_empty(),
        }
    }
}

/// A scene that is set up.
pub(super) struct Stage {
    scene: Scene,
    pub endpoints: Vec<String>,
    /// The data directories of the nodes.
    pub data: Vec<PathBuf>,
    /// A client that goes through neither a driver nor a balancer.
    pub client: Client,
    /// The last argument of every driver.
    pub settings: Option<Value>,
    /// The API keys that the drivers have had.
    pub tokens: RefCell<Vec<String>>,
    certificates: Option<Certificates>,
}

impl Stage {
    pub async fn set_up(scene: Scene, cluster: &mut Cluster) -> Result<Self> {
        let mut builder = Client::builder(cluster.endpoints()).deadline(PATIENCE);
        let (mut settings, mut certificates, mut tokens) = (None, None, Vec::new());
        if scene == Scene::RenewedCertificate {
            let made = Certificates::start(cluster).await?;
            let [ca, cert, key] = made.files("root");
            builder = builder.ca(ca).certificate(cert, key);
            let [ca, cert, key] = made.files("app");
            settings = Some(json!({"ca": ca, "cert": cert, "key": key}));
            certificates = Some(made);
        } else if scene == Scene::RenewedToken {
            cluster.cli().ok("auth user add root")?;
            let token = cluster.cli().ok("auth key add root")?.text();
            write(&cluster.folder().join("root"), &token);
            builder = builder.token(token.trim());
            cluster.cli().ok("auth enable")?;
            tokens.push(new_token(cluster)?);
            settings = Some(json!({"token_file": cluster.folder().join("token")}));
        }
        let client = builder.connect().await?;
        let data = (1..=cluster.size()).map(|i| cluster.node(i).data()).collect();
        let (endpoints, tokens) = (cluster.endpoints(), RefCell::new(tokens));
        Ok(Self { scene, endpoints, data, client, settings, tokens, certificates })
    }

    /// Brings the cluster into `phase`.
    pub async fn enter(&self, phase: Phase, cluster: &mut Cluster) -> Result<()> {
        let is_during = phase == Phase::During;
        match (self.scene, phase, &self.certificates) {
            // The status of its node would need a token.
            (Scene::RenewedToken, Phase::Before, _) => drop(self.client.get("ready").await?),
            (_, Phase::Before, _) => cluster.healthy().await?,
            (Scene::NoQuorum, ..) => (1..=2).for_each(|node| cluster.cut_off(node, is_during)),
            (Scene::CutOffNode, ..) => cluster.cut_off(1, is_during),
            (Scene::FrozenNode, Phase::During, _) => cluster.node(1).pause()?,
            (Scene::FrozenNode, Phase::After, _) => cluster.node(1).resume()?,
            (Scene::ReplacedCluster, Phase::During, _) => {
                cluster.kill([1])?;
                cluster.node(1).lose_data()?;
                cluster.start_node(1).await?;
                cluster.healthy().await?;
            }
            (Scene::RenewedToken, Phase::During, _) => self.renew_token(cluster).await?,
            (Scene::RenewedToken, Phase::After, _) => {
                cluster.kill([1])?;
                cluster.node_mut(1).start()?;
            }
            (_, Phase::During, Some(certificates)) => certificates.renew(cluster).await?,
            (_, Phase::After, Some(certificates)) => {
                cluster.kill([1])?;
                certificates.restart_with_another_ca(cluster).await?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Gives the drivers another API key, and waits until the node refuses the previous one.
    async fn renew_token(&self, cluster: &Cluster) -> Result<()> {
        let previous = self.tokens.borrow().last().cloned().context("there is a token")?;
        let root = cluster.cli().with_token(&root_token(cluster)?);
        let list = root.json("auth list")?;
        let keys = list["users"][0]["keys"].as_array().into_iter().flatten();
        let id = keys.filter_map(|key| key["id"].as_str()).find(|id| previous.contains(id));
        self.tokens.borrow_mut().push(new_token(cluster)?);
        root.ok(&format!("auth key delete {}", id.with_context(|| format!("no key in {list}"))?))?;
        let stale = cluster.cli().with_token(&previous);
        crate::until(async || stale.exits("auth list", 2).map(drop)).await
    }
}

fn root_token(cluster: &Cluster) -> Result<String> {
    Ok(std::fs::read_to_string(cluster.folder().join("root"))?.trim().to_owned())
}

/// Creates an API key, and writes it to the drivers' file.
fn new_token(cluster: &Cluster) -> Result<String> {
    let token = cluster.cli().with_token(&root_token(cluster)?).ok("auth key add root")?.text();
    write(&cluster.folder().join("token"), &token);
    Ok(token.trim().to_owned())
}

/// The TLS files of the node, of the user `root`, and of the drivers, which are the user `app`.
struct Certificates {
    directory: PathBuf,
    authority: RefCell<Authority>,
    /// The serial number of the drivers' certificate.
    serial: Cell<u8>,
}

impl Certificates {
    async fn start(cluster: &mut Cluster) -> Result<Self> {
        let authority = RefCell::new(Authority::new("ca"));
        let made = Self { directory: cluster.folder(), authority, serial: Cell::new(10) };
        let directory = made.directory.display();
        cluster.node_mut(1).set_arguments(vec![
            "--single".to_owned(),
            format!("--set=tls.dir={directory}/node"),
            format!("--set=tls.revoked={directory}/revoked"),
        ]);
        made.restart_with_another_ca(cluster).await?;
        Ok(made)
    }

    /// Returns the paths of the CA, the certificate and the key.
    fn files(&self, user: &str) -> [PathBuf; 3] {
        ["ca.crt", "node.crt", "node.key"].map(|name| self.directory.join(user).join(name))
    }

    fn connect_as(&self, user: &str, cluster: &mut Cluster) -> Result<()> {
        let tls = ClientTls::load(&Files::of_node(&self.directory.join(user)))?;
        cluster.connects_over(Some(Arc::new(ClientNet::new(Arc::new(RealNet), tls))));
        Ok(())
    }

    /// Replaces all files, and starts the node, which must be stopped.
    async fn restart_with_another_ca(&self, cluster: &mut Cluster) -> Result<()> {
        self.authority.replace(Authority::new(&format!("ca {}", self.serial.get())));
        let host = cluster.node(1).client.split(':').next().unwrap_or_default().to_owned();
        // The balancers are on another loopback address than the node.
        let hosts = &[host.as_str(), "127.0.0.1"];
        for (user, serial) in [("node", 1), ("root", 2), ("app", self.serial.get())] {
            let subject = Subject { user, hosts, is_node: user == "node", serial, not_after_s: 0 };
            self.authority.borrow().fill(&self.directory.join(user), &subject);
        }
        write(&self.directory.join("revoked"), "");
        self.connect_as("root", cluster)?;
        cluster.start_node(1).await?;
        cluster.healthy().await
    }

    /// Revokes the drivers' certificate, which closes their connections. At that time, the next
    /// certificate is in place, but not yet its key.
    async fn renew(&self, cluster: &mut Cluster) -> Result<()> {
        let [_, certificate_path, key_path] = self.files("app");
        let previous = self.directory.join("previous");
        crate::copy_directory(&self.directory.join("app"), &previous)?;
        self.connect_as("previous", cluster)?;
        cluster.status(1).await?;
        let revoked = self.serial.replace(self.serial.get() + 1);
        let subject = Subject { user: "app", serial: self.serial.get(), ..Subject::default() };
        let [certificate, key] = self.authority.borrow().sign(&subject);
        write(&certificate_path, &certificate);
        write(&self.directory.join("revoked"), &self.authority.borrow().revoke(&[revoked]));
        crate::ensure_eventually!(cluster.status(1).await.is_err(), "it is not revoked");
        sleep(MISMATCH).await;
        write(&key_path, &key);
        self.connect_as("root", cluster)?;
        ensure!(cluster.status(1).await.is_ok(), "the node refuses other certificates too");
        Ok(())
    }
}
