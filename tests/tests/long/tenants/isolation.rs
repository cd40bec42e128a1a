//! Every credential of a tenant, with every server name, on every port, for every route.
//!
//! The gRPC methods come from the descriptors, and the HTTP routes from the OpenAPI description and
//! the list of released pages. Each request is valid, and is aimed at the other tenant.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use anyhow::{Context, Result, ensure};
use futures_util::{StreamExt, TryStreamExt, stream};
use holdfast_tests::borders::Surroundings;
use holdfast_tests::{Cluster, Dialer, Fleet, Options, PATIENCE, Rpc, http_get, scenario, until};
use holdfast_wire::etcd::etcdserverpb as etcd;
use holdfast_wire::etcd::etcdserverpb::auth_client::AuthClient;
use holdfast_wire::etcd::etcdserverpb::kv_client::KvClient;
use holdfast_wire::etcd::v3electionpb::LeaderKey;
use holdfast_wire::v1;
use prost_reflect::{DescriptorPool, MethodDescriptor, Value};
use serde_json::Value as Json;

use super::{CA, CLIENT, dialer, flags, subject};
use crate::authority::{Authority, Subject};
use crate::borders::surroundings;
use crate::roles::{For, is_refusal, request, response, users_of};
use crate::support::etcd::{one, put};

/// The tenants, with the quotas by which their metrics are recognized. The second has etcd users.
const TENANTS: [(&str, &str); 2] = [("alpha", "1234567891"), ("bravo", "1987654321")];
/// The value of the key `k00`, and the same in base64.
const SECRET: [&str; 2] = ["classified!!", "Y2xhc3NpZmllZCEh"];
/// The pages that may succeed, if they reveal nothing of the other tenant.
const PUBLIC: [&str; 7] =
    ["/console/app.js", "/health", "/livez", "/metrics", "/readyz", "/v1/openapi.json", "/version"];
/// The routes that are in neither list.
const MONITORING: [&str; 3] =
    ["/livez/serializable_read", "/metrics/etcd", "/readyz/linearizable_read"];

static METHODS: LazyLock<Vec<MethodDescriptor>> = LazyLock::new(|| {
    let pool = DescriptorPool::decode(holdfast_wire::descriptors().as_slice());
    let pool = pool.expect("the descriptors are valid");
    pool.services().flat_map(|one| one.methods().collect::<Vec<_>>()).collect()
});

struct Tenant {
    quota: &'static str,
    ca: Authority,
    around: Surroundings,
    /// The connection of its `root`.
    rpc: Rpc,
}

/// One way to connect.
struct Attempt<'a> {
    dialer: Dialer,
    address: &'a str,
    token: Option<&'a str>,
    own: &'a Tenant,
    other: &'a Tenant,
}

#[test]
fn root_of_a_tenant_reaches_neither_another_tenant_nor_the_administration() {
    try_credentials(false);
}

mod extended {
    #[test]
    fn no_credential_of_a_tenant_reaches_another_tenant_or_the_administration() {
        super::try_credentials(true);
    }
}

/// Unless the search `is_complete`, it leaves out dedicated ports and all names but `root`.
fn try_credentials(is_complete: bool) {
    let options = Options::nodes(1).left_empty().set("etcd.bcrypt_cost=4");
    scenario(options.set("etcd.auth_token_ttl_ms=3600000"), async |cluster| {
        // The ports of nodes that this cluster does not have.
        let first: std::net::SocketAddr = cluster.node(1).client.parse()?;
        let [a, b, plain] = [1, 2, 3].map(|n| format!("{}:{}", first.ip(), first.port() + n));
        let settings = vec![
            "tls.client_certificates=optional".to_owned(),
            format!(r#"etcd.listen=["{a}=alpha","{b}=bravo"]"#),
            format!("etcd.listen_metrics={plain}"),
        ];
        let fleet = Fleet::bootstrap(cluster, |_| settings.clone()).await?;
        let alpha = Tenant::add(cluster, &fleet, TENANTS[0]).await?;
        let bravo = Tenant::add(cluster, &fleet, TENANTS[1]).await?;
        let token = bravo.enable_users().await?;
        let state = async || {
            let [users, tenants] = ["auth list", "tenant list"].map(|line| fleet.cli.json(line));
            let mut tenants = tenants?;
            for tenant in tenants.as_array_mut().into_iter().flatten() {
                tenant["usage"].take();
            }
            anyhow::Ok((alpha.revision().await?, bravo.revision().await?, users?, tenants))
        };
        let node = cluster.node(1);
        let mut ports = vec![&node.client, &node.http, &node.peer];
        ports.extend([&a, &b].into_iter().filter(|_| is_complete));
        // The cluster's CA can sign the name of a tenant's user too.
        fleet.cli.ok(&format!("cert client {CLIENT}"))?;
        let namesake = Dialer::of_directory(&fleet.directory.join("certs").join(CLIENT))?;
        let found = namesake.https(&node.http, "GET /v1/keys/k00?keyspace=bravo", "", "").await?;
        ensure!(found.status == 403, "{found:?}");
        watch_ends_with_its_role(&fleet, &namesake.rpc(&node.client)?).await?;
        let before = state().await?;
        let of_system = v1::CountKeysRequest { keyspace: "sys".into() };
        let counted =
            async { alpha.rpc.cluster().count_keys(of_system).await?.get_mut().message().await };
        ensure!(counted.await.is_err());
        let mut count = 0;
        for (own, other, token) in [(&alpha, &bravo, None), (&bravo, &alpha, Some(&*token))] {
            let of_node = Subject { is_node: true, hosts: &["localhost"], ..subject("n1", 4) };
            let subjects = [subject(CLIENT, 2), subject("root", 3), of_node];
            let subjects = subjects.into_iter().filter(|one| is_complete || one.user == "root");
            let certificates = subjects.map(|subject| (Some(own.ca.sign(&subject)), None));
            for (number, (identity, token)) in certificates.chain([(None, token)]).enumerate() {
                let dialer = dialer(&fleet, &[&alpha.ca, &bravo.ca], identity.as_ref())?;
                for name in [None, Some("alpha.test"), Some("bravo.test")] {
                    for address in ports.clone() {
                        let dialer = dialer.naming(name);
                        let tried = Attempt { dialer, address, token, own, other }.run().await;
                        let who = &own.around.keyspace;
                        count += tried.context(format!("{who} {number}, {name:?}, {address}"))?;
                    }
                }
            }
            for page in PUBLIC {
                let page = http_get(&plain, &format!("{page}?verbose&{}", other.query()))?;
                ensure!(!other.is_in(&page.body), "{page:?}");
            }
        }
        ensure!(
            count > if is_complete { 8_000 } else { 2_000 },
            "only {count} requests got past their handshakes"
        );
        ensure!(state().await? == before);
        Ok(())
    });
}

/// A user of the cluster with the name of a user of `bravo` needs its role while it watches.
async fn watch_ends_with_its_role(fleet: &Fleet, rpc: &Rpc) -> Result<()> {
    let user = format!("user add {CLIENT} --role guest");
    for line in ["role add guest", "role grant guest all bravo", &user] {
        fleet.cli.ok(&format!("auth {line}"))?;
    }
    let create = v1::WatchCreate { keyspace: "bravo".into(), prefix: true, ..<_>::default() };
    let create = v1::WatchRequest { request: Some(v1::watch_request::Request::Create(create)) };
    let mut open = rpc.kv().watch(stream::iter([create])).await?.into_inner();
    ensure!(open.message().await?.is_some_and(|created| !created.canceled));
    fleet.cli.ok(&format!("auth user revoke {CLIENT} guest"))?;
    let closed = async {
        while open.message().await.is_ok_and(|next| next.is_some_and(|next| !next.canceled)) {}
    };
    tokio::time::timeout(PATIENCE, closed).await.context("the watch outlives the role")
}

impl Tenant {
    async fn add(
        cluster: &Cluster,
        fleet: &Fleet,
        (name, quota): (&str, &'static str),
    ) -> Result<Self> {
        let mut around = surroundings(&cluster.rpc(1).await?, name, v1::KeyspaceKind::Etcd).await?;
        fleet.cli.ok(&format!("keyspace drop {name}-splitting --yes"))?;
        (around.quiet_range, around.splitting_range) = (around.range, around.range);
        around.leader = LeaderKey { name: "k".into(), key: "k00".into(), rev: 1, lease: 0 };
        let ca = Authority::new(CA);
        let flags = flags(fleet, name, &ca);
        // A dedicated port presents this certificate to clients that dial its address.
        let address = &cluster.node(1).client;
        let hosts = [&format!("{name}.test"), address.split(':').next().unwrap_or_default()];
        let server = ca.sign(&Subject { hosts: &hosts, is_node: true, ..subject("server", 1) });
        std::fs::write(fleet.directory.join(format!("{name}.pem")), server.concat())?;
        // Without a limit on retained bytes, the metric scales the quota by an estimated history.
        let quotas = format!("--quota {quota} --quota-retained {quota}");
        let add = format!("tenant add {name} --existing-keyspace {quotas} {flags}");
        fleet.cli.reports(&add, 0, "of etcd.listen now presents")?;
        let root = dialer(fleet, &[], Some(&ca.sign(&subject("root", 9))))?;
        let rpc = root.rpc(address)?;
        KvClient::new(rpc.channel()).put(put("k00", SECRET[0])).await?;
        // The tenant itself sees all by which a leak is recognized.
        let keys = root.https(address, "POST /v3/kv/range", "", r#"{"key":"azAw"}"#).await?;
        ensure!(keys.body.contains(SECRET[1]), "{keys:?}");
        until(async || {
            let metrics = root.https(address, "GET /metrics", "", "").await?;
            ensure!(metrics.body.contains(quota), "{metrics:?}");
            Ok(())
        })
        .await?;
        Ok(Self { quota, ca, around, rpc })
    }

    /// Makes both common names administrators of the keyspace, and returns a token of `root`.
    async fn enable_users(&self) -> Result<String> {
        let mut auth = AuthClient::new(self.rpc.channel());
        let password = || "password".to_owned();
        for user in ["root", CLIENT].map(String::from) {
            let name = user.clone();
            let add = etcd::AuthUserAddRequest { name, password: password(), ..<_>::default() };
            auth.user_add(add).await?;
            let grant = etcd::AuthUserGrantRoleRequest { user, role: "root".into() };
            auth.user_grant_role(grant).await?;
        }
        auth.auth_enable(etcd::AuthEnableRequest {}).await?;
        let login = etcd::AuthenticateRequest { name: "root".into(), password: password() };
        Ok(auth.authenticate(login).await?.into_inner().token)
    }

    async fn revision(&self) -> Result<i64> {
        let found = KvClient::new(self.rpc.channel()).range(one("k00")).await?;
        Ok(found.into_inner().header.context("no header")?.revision)
    }

    fn query(&self) -> String {
        format!("keyspace={}", self.around.keyspace)
    }

    fn is_in(&self, text: &str) -> bool {
        let mut marks = SECRET.into_iter().chain([self.quota, &self.around.keyspace]);
        marks.any(|mark| text.contains(mark))
    }
}

impl Attempt<'_> {
    /// Sends all requests that the port accepts, and returns their number.
    async fn run(self) -> Result<usize> {
        if let Err(error) = self.dialer.https(self.address, "GET /livez", "", "").await {
            let is_refused =
                ["alert", "not valid for name"].map(|why| error.to_string().contains(why));
            ensure!(is_refused.contains(&true), "{error:#}");
            return Ok(0);
        }
        let pages = pages()?;
        let requests = stream::iter(&pages).map(Ok);
        requests.try_for_each_concurrent(16, |page| self.page(page)).await?;
        if self.dialer.https(self.address, "GET /console/app.js", "", "").await?.status == 200 {
            // The HTTP port has no gRPC.
            return Ok(pages.len());
        }
        let rpc = self.dialer.rpc(self.address)?;
        let requests = stream::iter(&*METHODS).map(Ok);
        requests.try_for_each_concurrent(16, |method| self.method(&rpc, method)).await?;
        Ok(pages.len() + METHODS.len())
    }

    async fn page(&self, page: &str) -> Result<()> {
        let (_, path) = page.split_once(' ').context("no method")?;
        let mut headers = "content-type: application/json\r\n".to_owned();
        for name in ["holdfast-keyspace", "grpc-metadata-holdfast-keyspace"] {
            headers += &format!("{name}: {}\r\n", self.other.around.keyspace);
        }
        headers.extend(self.token.map(|token| format!("authorization: Bearer {token}\r\n")));
        let body = match path {
            // Its response would not end. The gRPC method behind it gets a valid request.
            "/v3/watch" => "?",
            _ if page.starts_with("POST /v3/") => r#"{"key":"azAw"}"#,
            _ => "",
        };
        let is_public = path == "/" || PUBLIC.iter().any(|public| path.starts_with(public));
        let what =
            format!("{page}?{}{}", self.other.query(), if is_public { "&verbose" } else { "" });
        let answer = self.dialer.https(self.address, &what, &headers, body).await.context(what)?;
        let is_refused = answer.status >= 400 || answer.body.contains(r#"{"error""#);
        ensure!((is_refused || is_public) && !self.other.is_in(&answer.body), "{page}: {answer:?}");
        Ok(())
    }

    async fn method(&self, rpc: &Rpc, method: &MethodDescriptor) -> Result<()> {
        let name = method.full_name();
        let ask = async |Tenant { around, .. }: &Tenant| {
            let mut message = request(method, around, 1);
            if method.name() == "AlterKeyspace" {
                message.set_field_by_name("name", Value::String(around.keyspace.clone()));
            }
            response(rpc, method, &message, &around.keyspace, self.token, PATIENCE).await
        };
        let text = ask(self.other).await?;
        let is_harmless = match (users_of(name), method.name()) {
            _ if name.starts_with("holdfast.peer.") => text.starts_with("Unimplemented"),
            // It repeats the name in the request.
            (For::Anybody, "Whoami") => true,
            (For::Anybody, _) => text.contains("authentication failed"),
            (For::Users, "Map" | "CurrentMap" | "WatchMap") => !self.other.is_in(&text),
            _ => false,
        };
        ensure!(is_harmless || is_refusal(&text), "{name}: {text:?}");
        // The root of an etcd keyspace may do these, as it may in etcd.
        let is_of_etcd = ["Check", "StateHash", "TransferLeader"].contains(&method.name());
        if name.starts_with("holdfast.v1.") && users_of(name) == For::Administrators && !is_of_etcd
        {
            let text = ask(self.own).await?;
            ensure!(is_refusal(&text), "{name} in its own keyspace: {text:?}");
        }
        Ok(())
    }
}

/// Returns the method and path of every HTTP route.
fn pages() -> Result<BTreeSet<String>> {
    let released = include_str!("../../../released/pages.txt").lines();
    let mut pages: BTreeSet<_> = released.map(|page| page.replace("?invalid", "")).collect();
    let rest = include_str!("../../../../crates/serving/rest/src/openapi.json");
    let rest: Json = serde_json::from_str(rest)?;
    for (path, item) in rest["paths"].as_object().context("no paths")? {
        let path = path.replace("{key}", "k00").replace("{name}", "k00");
        let methods = ["get", "put", "post", "delete"].into_iter();
        let methods = methods.filter(|method| item.get(method).is_some());
        pages.extend(methods.map(|method| format!("{} {path}", method.to_uppercase())));
    }
    pages.extend(MONITORING.map(|path| format!("GET {path}")));
    Ok(pages)
}
