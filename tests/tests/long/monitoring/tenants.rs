//! Only those with access to a tenant read or move its metrics.

use anyhow::{Result, ensure};
use holdfast_tests::{Dialer, Fleet, Options, ensure_eventually, http_get, http_post, scenario};
use holdfast_wire::etcd::etcdserverpb::kv_client::KvClient;

use super::{Page, spare_address};
use crate::support::etcd::put;

async fn scrape(dialer: &Dialer, address: &str, path: &str, headers: &str) -> Result<Page> {
    Page::of(dialer.https(address, &format!("GET {path}"), headers, "").await?)
}

#[test]
fn metrics_of_a_tenant_need_credentials_or_a_port_that_names_it() {
    scenario(Options::nodes(1).left_empty(), async |cluster| {
        let (named, unnamed) = (spare_address(cluster, 1)?, spare_address(cluster, 2)?);
        let settings = vec![
            "tls.client_certificates=optional".to_owned(),
            "etcd.keyspace=amber".to_owned(),
            format!("etcd.listen_metrics=http://{named}=amber,{unnamed}"),
        ];
        let fleet = Fleet::bootstrap(cluster, |_| settings.clone()).await?;
        let amber = fleet.add("amber", "--quota 1MiB --quota-retained 1MiB").await?;
        let beryl = fleet.add("beryl", "--connections 1").await?;
        fleet.cli.ok("auth user add prometheus")?;
        let key = fleet.cli.ok("auth key add prometheus")?.text();
        let key = format!("authorization: Bearer {}\r\n", key.trim());
        let read = |path| std::fs::read_to_string(fleet.directory.join(path));
        let anyone = Dialer::new(&(read("certs/ca.crt")? + &read("tenants/amber/ca.crt")?), None)?;
        let stranger = anyone.naming(Some("amber.test"));
        let (client, http) = (&cluster.node(1).client, &cluster.node(1).http);

        let connections = [amber.rpc(client)?, beryl.rpc(client)?, stranger.rpc(client)?];
        for (rpc, is_allowed) in connections.iter().zip([true, false, false]) {
            let mut request = tonic::Request::new(put("k", "v"));
            request.metadata_mut().insert("holdfast-keyspace", "amber".parse()?);
            ensure!(KvClient::new(rpc.channel()).put(request).await.is_ok() == is_allowed);
        }
        ensure!(KvClient::new(beryl.rpc(client)?.channel()).put(put("k", "v")).await.is_err());
        for page in [
            scrape(&amber, client, "/metrics", "").await?,
            scrape(&stranger, client, "/metrics", &key).await?,
            Page::of(http_get(&named, "/metrics")?)?,
        ] {
            page.expect(&[
                ("grpc_server_started_total", 1),
                ("grpc_server_handled_total", 1),
                ("etcd_server_quota_backend_bytes", 1 << 20),
            ])?;
        }
        ensure!(stranger.https(client, "GET /metrics", "", "").await?.status == 403);
        ensure!(stranger.https(client, "GET /readyz", "", "").await?.status == 200);
        ensure!(http_get(&unnamed, "/metrics")?.status == 403);
        for (path, status) in
            [("/readyz", 200), ("/health", 200), ("/metrics/etcd", 404), ("/", 404)]
        {
            ensure!(http_get(&named, path)?.status == status, "{path}");
        }
        ensure!(http_post(&named, "/v3/kv/range", "")?.status == 404);
        http_port_hides_tenants(&anyone, http, &key).await?;
        let root = Dialer::of_directory(&fleet.directory.join("certs"))?;
        let console = scrape(&root, http, "/console/api/overview", "").await?.0;
        ensure!(console.contains(r#""beryl","connections":1,"connections_max":1,"refused":1"#));

        fleet.cli.ok("tenant alter amber --quota-keys 1")?;
        ensure_eventually!(scrape(&anyone, http, "/readyz", &key).await?.0.contains("rejecting"));
        let public = scrape(&anyone, http, "/readyz", "").await?.0;
        ensure!(public.contains("present credentials") && !public.contains("range"), "{public}");
        Ok(())
    });
}

async fn http_port_hides_tenants(anyone: &Dialer, http: &str, key: &str) -> Result<()> {
    let all = scrape(anyone, http, "/metrics", key).await?;
    all.expect(&[
        ("holdfast_tenants_hidden", 0),
        ("holdfast_keyspace_request_duration_seconds_count amber write", 1),
        ("holdfast_keyspace_request_errors_total amber", 0),
        ("holdfast_tenant_connections beryl", 1),
        ("holdfast_tenant_connections_limit beryl", 1),
        ("holdfast_tenant_refused_connections_total beryl", 1),
    ])?;
    let days = all.sum("holdfast_tenant_certificate_left_seconds amber").map(|left| left / 86_400);
    ensure!(matches!(days, Some(364..=365)), "{days:?}");
    scrape(anyone, http, "/metrics/etcd", key).await?.expect(&[("etcd_server_has_leader", 3)])?;
    let ranges = |page: &Page| page.0.matches("holdfast_range_revision{").count();
    for headers in ["", "authorization: Bearer hfk_0_wrong\r\n"] {
        let mut public = scrape(anyone, http, "/metrics", headers).await?;
        public.0 += &scrape(anyone, http, "/metrics/etcd", headers).await?.0;
        public.expect(&[("holdfast_tenants_hidden", 1), ("etcd_server_has_leader", 1)])?;
        ensure!(!public.0.contains("amber") && !public.0.contains("beryl"), "{public:?}");
        ensure!(ranges(&public) + 2 == ranges(&all), "{public:?}");
    }
    Ok(())
}
