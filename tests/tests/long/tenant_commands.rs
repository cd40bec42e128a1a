//! `holdfast tenant`, and tenants in backups, on a local cluster.

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_backup::format::{Key, Manifest};
use holdfast_runtime::net::{self, BoxFuture, Listener, Net, RealNet, Stream};
use holdfast_runtime::tls::{ClientNet, ClientTls, Files};
use holdfast_tests::{Cluster, Finished, Options, scenario, until};
use holdfast_wire::v1::WhoamiRequest;
use holdfast_wire::v1::auth_client::AuthClient;
use serde_json::{Value, json};
use tonic::transport::Endpoint;

use crate::authority::{Authority, Subject};
use crate::checkout::{Checkout, PATH};

const START: &str = "holdfast local start --tls --nodes 1 --set log.level=debug \
                     --set audit.level=all && holdfast auth enable";
const STATUS: &str = "holdfast cluster wait && holdfast cluster status --timeout 30s";
/// Adds the tenant whose files [`Operator::bring_files`] has written.
const ADD_GREEN: &str = "holdfast tenant add green --server-name green.test --client-ca own/ca.pem \
                         --server-cert own/server.pem";
/// The settings with which `openssl ca` signs revocation lists and other CAs.
const OPENSSL_CA: &str = "[ca]\ndatabase=index\ncrlnumber=number\nserial=serial\npolicy=names\n\
                          default_md=sha256\nx509_extensions=usage\n[names]\nCN=supplied\n\
                          [usage]\nbasicConstraints=CA:true\n";

/// The shell of a cluster administrator.
struct Operator {
    checkout: Checkout,
    node: Arc<Resolved>,
}

/// A network in which every name resolves to one address.
#[derive(Debug)]
struct Resolved(String);

impl Net for Resolved {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        RealNet.bind(address)
    }

    fn connect<'a>(&'a self, _: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        RealNet.connect(&self.0)
    }
}

impl Operator {
    fn start(cluster: &Cluster, command: &str) -> Result<Self> {
        let node = Arc::new(Resolved(cluster.node(1).client.clone()));
        let operator = Self { checkout: Checkout::beside(cluster, &[])?, node };
        operator.ok(command)?;
        Ok(operator)
    }

    fn exits(&self, script: &str, code: i32) -> Result<Finished> {
        let finished = self.checkout.bash(&format!("{PATH}; set -e; {script}"))?;
        finished.expect_code(code).with_context(|| script.to_owned())
    }

    fn ok(&self, script: &str) -> Result<String> {
        Ok(self.exits(script, 0)?.text())
    }

    fn json(&self, command: &str) -> Result<Value> {
        self.exits(&format!("{command} -o json"), 0)?.json()
    }

    fn refused(&self, script: &str, reason: &str) -> Result<()> {
        self.says(script, 2, reason)
    }

    /// Checks the exit code, and that standard error has `text`.
    fn says(&self, script: &str, code: i32, text: &str) -> Result<()> {
        let finished = self.exits(script, code)?;
        ensure!(finished.stderr.contains(text), "{script}: {finished:?}");
        Ok(())
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) -> Result<()> {
        Ok(fs::write(self.checkout.directory.join(name), content)?)
    }

    /// Writes the files of a tenant to `own`. The `.pem` files are saved as on Windows, and each
    /// contains the server's key, which is returned.
    fn bring_files(&self, ca: &Authority) -> Result<String> {
        let hosts = &["green.test"];
        let [server, key] =
            ca.sign(&Subject { user: "etcd", hosts, is_node: true, ..<_>::default() });
        let [client, client_key] = ca.sign(&Subject { user: "app", serial: 2, ..<_>::default() });
        let saved = |public: &str| format!("\u{feff}{key}\u{feff}{public}").replace('\n', "\r\n");
        self.ok("mkdir -p own")?;
        self.write("own/ca.pem", saved(&ca.certificate))?;
        self.write("own/revoked.pem", saved(&ca.revoke(&[2])))?;
        let utf16: Vec<u8> = saved(&server).encode_utf16().flat_map(u16::to_le_bytes).collect();
        self.write("own/server.pem", utf16)?;
        self.write("own/ca.crt", &ca.certificate)?;
        self.write("own/client.crt", client)?;
        self.write("own/client.key", client_key)?;
        Ok(key)
    }

    /// Dials `host` with the files in `directory`, and returns the tenant of the connection.
    async fn dial(&self, host: &str, directory: &str) -> Result<String> {
        let file = |name| Some(self.checkout.directory.join(directory).join(name));
        let (ca, certificate, key) = (file("ca.crt"), file("client.crt"), file("client.key"));
        let tls = ClientTls::load(&Files { ca, certificate, key, revoked: None })?;
        let encrypted = Arc::new(ClientNet::new(self.node.clone(), tls));
        let endpoint = Endpoint::from_shared(format!("http://{host}:2379"))?;
        let channel = net::channel(encrypted, &endpoint, Duration::from_secs(30));
        Ok(AuthClient::new(channel).whoami(WhoamiRequest::default()).await?.into_inner().tenant)
    }

    /// Waits until [`Operator::dial`] reaches `tenant`, or fails if that is `None`.
    async fn expect(&self, host: &str, directory: &str, tenant: Option<&str>) -> Result<()> {
        until(async || {
            let found = self.dial(host, directory).await;
            ensure!(found.as_deref().ok() == tenant, "{host} with {directory}: {found:?}");
            Ok(())
        })
        .await
    }

    /// Returns the decoded users and tenants of each backup in `store`.
    fn saved(&self, store: &str, keys: &[Key]) -> Result<Vec<String>> {
        let decoded = |name: &str| {
            let content = fs::read(self.checkout.directory.join(name))?;
            let users = Manifest::decode(&content, keys, name)?.contents.users;
            Ok(String::from_utf8_lossy(&users.context("no users")?.content).into_owned())
        };
        self.ok(&format!("find {store} -iname manifest"))?.lines().map(decoded).collect()
    }
}

#[test]
fn added_tenant_works_with_the_printed_flags_and_gets_no_data_by_accident() {
    scenario(Options::nodes(1).left_empty(), async |cluster| {
        let operator = Operator::start(cluster, START)?;
        let add = "holdfast tenant add blue --dir \"blue's files\"";
        let printed = operator.ok(add)?;
        ensure!(printed.contains("quota 2GiB, history 1h, watches 10000"), "{printed}");
        ensure!(operator.ok("stat -c %a blue*/*.key")? == "600\n600\n");
        let etcdctl = printed.lines().last().context("no output")?;
        if operator.ok("command -v etcdctl").is_ok() {
            operator.ok(&format!("cd /; {etcdctl} --command-timeout=1m put owner blue"))?;
            ensure!(operator.ok("holdfast --keyspace blue get owner")? == "blue");
        } else {
            println!("SKIPPED: the printed flags, because etcdctl is not installed");
            operator.ok("holdfast --keyspace blue put owner blue")?;
        }
        let who = operator.ok("holdfast cert client app --dir blue*; holdfast auth whoami \
             --ca .cluster/certs/ca.crt --cert blue*/app/client.crt --key blue*/app/client.key")?;
        ensure!(who.contains("client of tenant blue"), "{who}");

        let state = r#"cat blue*/*.*; ls; holdfast keyspace list
            holdfast tenant list -o json | sed 's/"usage":{[^}]*}//g'"#;
        let before = operator.ok(state)?;
        ensure!(operator.json(add)?["created"] == false);
        for (arguments, reason) in [
            ("add blue", "another CA"),
            ("add blue --dir blue* --quota 1GiB", "other limits"),
            ("add red --dir blue*", "CA of its own"),
            ("add red --dir .cluster/certs", "CA of its own"),
            ("add red --dir blue*/app", "incomplete credentials"),
            ("add red --server-name 127.0.0.2", "DNS name"),
            ("add red --client-ca blue*/ca.key", "no certificate"),
            ("add red --server-cert blue*/client.crt", "key usage for servers"),
            ("add red --existing-keyspace", "does not exist"),
            ("add red --transaction-operations 10241", "10240"),
            ("add etcd", "--existing-keyspace"),
            ("add default --existing-keyspace", "not an etcd keyspace"),
            ("alter blue", "no change"),
            ("alter blue --quota 1GiB --client-ca .cluster/certs/ca.crt", "CA of its own"),
            ("alter blue --server-name a.test --ca-key .cluster/certs/ca.key", "not the key"),
            ("remove etcd --yes", "does not exist"),
        ] {
            operator.refused(&format!("holdfast tenant {arguments}"), reason)?;
        }
        operator.says("holdfast tenant add red --dir Makefile/red", 3, "cannot be written")?;
        ensure!(operator.ok(state)? == before);

        operator.ok("holdfast tenant remove blue --yes --keep-data")?;
        // The value is still in the history.
        ensure!(operator.json("holdfast --keyspace blue del owner")?["deleted"] == 1);
        operator.refused(add, "--existing-keyspace")?;
        operator.ok(&format!("{add} --existing-keyspace; holdfast tenant remove blue --yes"))?;
        // This leaves what an `add` leaves if it is interrupted before its last step.
        operator.ok(&format!("{add}; holdfast tenant remove blue --yes --keep-data"))?;
        ensure!(operator.json(add)?["created"] == true);
        Ok(())
    });
}

#[test]
fn interrupted_commands_are_completed_by_repeating_them() {
    scenario(Options::nodes(1).left_empty(), async |cluster| {
        let operator = Operator::start(cluster, &START.replace("--nodes 1", "--nodes 3"))?;
        operator
            .ok("for s in 0.05 0.1 0.2; do timeout -sINT $s holdfast tenant add t$s || true; \
             holdfast tenant add t$s; done")?;
        let twice = |add: &str| format!("{add} 2>&1 & {add} 2>&1 || true; wait; {add}");
        operator.ok("holdfast cert ca --dir own")?;
        let same = operator.ok(&twice("holdfast tenant add same --client-ca own/ca.crt"))?;
        ensure!(!same.contains("holdfast: "), "{same}");
        let raced = operator.ok(&twice("holdfast tenant add race"))?;
        ensure!(!raced.contains("--force"), "{raced}");

        operator.ok("holdfast tenant add blue --replication-factor 1")?;
        let ranges = operator.json("holdfast cluster ranges")?;
        let range = ranges.as_array().into_iter().flatten().find(|one| one["keyspace"] == "blue");
        let node = &range.context("no range")?["replicas"][0]["node"];
        operator.ok(&format!("holdfast local stop {node}"))?;
        let remove = "holdfast tenant remove blue --yes";
        until(async || {
            let finished = operator.exits(&format!("{remove} --timeout 2s"), 4)?;
            ensure!(finished.stderr.contains("the tenant was removed"), "{finished:?}");
            Ok(())
        })
        .await?;
        operator.ok(&format!("holdfast local start {node}; {remove}"))?;
        operator.refused("holdfast keyspace show blue", "does not exist")
    });
}

#[test]
fn altered_certificates_names_and_limits_take_effect() {
    scenario(Options::nodes(1).left_empty(), async |cluster| {
        let operator = Operator::start(cluster, START)?;
        let alter =
            |options: &str| operator.json(&format!("holdfast tenant alter green {options}"));
        let ca = Authority::new("green");
        operator.bring_files(&ca)?;
        ensure!(operator.json(ADD_GREEN)?["ca_file"].is_null(), "that file has a key");
        operator.write("own/marked.crt", format!("\u{feff}{}", ca.certificate))?;
        let marked = operator.ok(&ADD_GREEN.replace("ca.pem", "marked.crt"))?;
        ensure!(marked.contains("own/marked.crt has a byte order mark"), "{marked}");
        operator.refused("holdfast tenant alter green --server-name lime.test", "--ca-key")?;
        operator.write("own/revoked.der", ca.list(2, &[2]))?;
        for list in ["own/revoked.pem", "own/revoked.der"] {
            alter(&format!("--revoked {list}"))?;
            operator.expect("green.test", "own", None).await?;
            alter("--revoked /dev/null")?;
            operator.expect("green.test", "own", Some("green")).await?;
        }

        operator.write("own/older.der", ca.list(1, &[]))?;
        let revoke = "holdfast tenant alter green --revoked";
        let older = format!("{revoke} own/revoked.der; {revoke} own/older.der; {revoke} /dev/null");
        operator.says(&older, 0, "lack 1 of the certificates that were revoked")?;
        ensure!(alter("--rate 5000")?["operations_per_second"] == 5_000);
        ensure!(operator.ok("holdfast tenant show green")?.contains("5000/s"));

        operator.ok("holdfast cert ca --dir new; holdfast cert client root --dir new")?;
        operator.ok("cp new/ca.crt next.crt; cat own/ca.crt >> new/ca.crt; cp new/ca.crt own")?;
        alter("--client-ca new/ca.crt")?;
        operator.expect("green.test", "new", Some("green")).await?;
        operator.expect("green.test", "own", Some("green")).await?;
        let forgetful = "holdfast tenant alter green --client-ca next.crt";
        operator.says(forgetful, 0, "a CA that was removed")?;
        let names = "--server-name Lime.test:443 --connections 7 --watches 9";
        let altered = alter(&format!("--client-ca next.crt --ca-key new/ca.key {names}"))?;
        let settings = json!([altered["urls"], altered["connections"], altered["watches"]]);
        ensure!(settings == json!([["https://lime.test:443"], 7, 9]), "{altered}");
        operator.expect("lime.test", "new", Some("green")).await?;
        operator.expect("lime.test", "own", None).await?;
        operator.expect("green.test", "new", None).await?;
        alter("--no-server-names")?;
        operator.expect("lime.test", "new", None).await
    });
}

#[test]
fn restore_brings_tenants_back_and_only_encrypted_backups_have_their_keys() {
    scenario(Options::nodes(1).left_empty(), async |cluster| {
        let operator = Operator::start(cluster, START)?;
        let key = operator.bring_files(&Authority::new("green"))?;
        operator.ok(&format!("{ADD_GREEN}; holdfast tenant add blue --server-name blue.test"))?;
        operator.ok("holdfast --keyspace blue put owner blue")?;
        operator.write("backup.key", "5a".repeat(32))?;
        let both = json!(["blue", "green"]);
        let plain = operator.json("holdfast backup create plain")?;
        ensure!(plain["tenants_without_key"] == both, "{plain}");
        let sealed = operator.json("holdfast backup create sealed --backup-key backup.key")?;
        ensure!(sealed["tenants"] == both && sealed["tenants_without_key"] == json!([]));
        let kept = operator.json("holdfast restore plain --keyspace blue --replace --yes")?;
        ensure!(kept["tenants"]["kept"] == json!(["blue"]), "{kept}");
        operator.expect("blue.test", "tenants/blue", Some("blue")).await?;
        ensure!(!kept["warnings"].to_string().contains("owner"), "{kept}");
        let copy = kept["keyspaces"][0]["replaced"].as_str().context("nothing was replaced")?;
        operator.says("holdfast tenant remove blue --yes", 0, &format!("keyspace drop {copy}"))?;
        // An interrupted `add` leaves this, and new keyspaces now begin at a high revision.
        operator.ok("holdfast tenant add red; holdfast tenant remove red --yes --keep-data")?;
        operator.ok("holdfast tenant add red; holdfast tenant remove red --yes")?;
        operator.ok(
            "holdfast tenant add blue --dir next; holdfast backup create one --keyspace blue",
        )?;
        let restore = "holdfast restore plain --keyspace blue --replace --yes --allow-partial";
        operator.refused(restore, "whose data is that of another tenant of this name")?;
        let own = operator.json("holdfast restore one --keyspace blue --replace --dry-run")?;
        ensure!(own["tenants"]["kept"] == json!(["blue"]), "{own}");
        check_secrecy(&operator, &key)?;

        operator.ok("holdfast local wipe; holdfast local start --nodes 1")?;
        operator.refused("holdfast restore plain --yes", "requires TLS")?;
        for (store, has_keys) in [("sealed --backup-key backup.key", true), ("plain", false)] {
            operator.ok(&format!("holdfast local wipe; {START}"))?;
            let restore = format!("holdfast restore {store}");
            let alone = operator.json(&format!("{restore} --keyspace blue --dry-run"))?;
            ensure!(alone["tenants"]["left_out"] == json!(["blue"]), "{alone}");
            let restored = operator.json(&format!("{restore} --yes"))?;
            ensure!(restored["tenants"]["imported"] == both, "{restored}");
            ensure!(restored["warnings"].to_string().contains("tenant alter") != has_keys);
            if !has_keys {
                ensure!(operator.json("holdfast tenant show blue")?["state"] == "needs_key");
                operator.says(STATUS, 0, "no server key for tenants blue, green")?;
                operator.ok("holdfast tenant alter blue --ca-key tenants/blue/ca.key")?;
                operator.ok("holdfast tenant alter green --server-key own/server.pem")?;
            }
            operator.expect("blue.test", "tenants/blue", Some("blue")).await?;
            operator.expect("green.test", "own", Some("green")).await?;
            ensure!(operator.ok("holdfast --keyspace blue get owner")? == "blue");
            ensure!(operator.json("holdfast tenant show blue")?["watches"] == 10_000);
        }
        Ok(())
    });
}

#[test]
fn tenant_whose_keyspace_a_backup_lacks_does_not_silently_start_empty() {
    scenario(Options::nodes(1).left_empty(), async |cluster| {
        let operator = Operator::start(cluster, START)?;
        let add = "holdfast tenant add blue";
        operator
            .ok(&format!("{add}; holdfast --keyspace blue etcd export blue.db --suspend --yes"))?;
        operator.ok(&format!("holdfast backup create store; holdfast local wipe; {START}"))?;
        operator.ok("holdfast restore store --yes")?;
        operator.says(STATUS, 0, "the keyspace of tenant blue is missing")?;
        operator.refused(add, "its keyspace is missing")?;
        operator.ok(&format!("holdfast tenant remove blue --yes; {add}")).map(drop)
    });
}

#[test]
fn commands_explain_what_stands_in_the_way_of_a_tenant() {
    scenario(Options::nodes(1).left_empty(), async |cluster| {
        let operator = Operator::start(cluster, START)?;
        let add = "holdfast tenant add blue --server-name blue.test";
        operator.ok(&format!("{add} --days 2"))?;
        operator.says(STATUS, 0, "tenant blue expires within a week")?;
        let renewed = operator.ok("holdfast tenant alter blue --ca-key tenants/blue/ca.key")?;
        ensure!(renewed.contains(", expires 2"), "{renewed}");
        ensure!(!operator.exits(STATUS, 0)?.stderr.contains("tenant"));

        let client = "holdfast --ca .cluster/certs/ca.crt --cert tenants/blue/client.crt \
                      --key tenants/blue/client.key";
        operator.refused(&format!("{client} cluster status --timeout 30s"), "permission denied")?;
        operator.refused(&format!("{client} get owner"), "pass --keyspace blue")?;

        operator.ok("holdfast tenant add etcd --existing-keyspace")?;
        operator.refused("holdfast tenant remove etcd --yes", "--keep-data")?;
        operator.ok("holdfast tenant show etcd; holdfast tenant remove etcd --yes --keep-data")?;

        if operator.ok("command -v curl; command -v openssl").is_err() {
            println!("SKIPPED: revocation, expiry and alarms, for lack of curl or openssl");
            return Ok(());
        }
        operator.write("tenants/blue/config", OPENSSL_CA)?;
        operator.ok("cd tenants/blue; touch index; echo 01 | tee number > serial; \
             ca='openssl ca -batch -config config -name ca -cert ca.crt -keyfile ca.key'; \
             $ca -revoke client.crt; $ca -gencrl -crldays 1 -out crl; \
             openssl req -new -key client.key -subj /CN=old -out request; \
             $ca -in request -outdir . -startdate 200101000000Z -enddate 210101000000Z -out old")?;
        operator.ok("holdfast tenant alter blue --revoked tenants/blue/crl")?;
        ensure!(operator.ok(add)?.contains("The client certificate is revoked"));
        let expired = "holdfast tenant alter blue --client-ca <(cat tenants/blue/{ca.crt,old})";
        operator.says(expired, 0, "tenant blue has expired")?;
        operator.says(STATUS, 0, "tenant blue has expired")?;

        let post = |keyspace: &str, path: &str, body: Value| {
            operator.ok(&format!(
                "cd .cluster/certs; curl --fail --cacert ca.crt --cert client.crt --key client.key \
                 -H 'holdfast-keyspace: {keyspace}' -d '{body}' https://{}/v3/{path}",
                operator.node.0
            ))
        };
        // A watch from the compacted revision would get the name of the deleted key.
        operator.ok("holdfast tenant add red; holdfast tenant remove red --yes --keep-data")?;
        operator.ok("holdfast --keyspace red put secret x; holdfast --keyspace red del secret")?;
        post("red", "kv/compaction", json!({"revision": 3}))?;
        operator.refused("holdfast tenant add red", "--existing-keyspace")?;

        let alarm = json!({"action": "ACTIVATE", "memberID": "1", "alarm": "CORRUPT"});
        post("blue", "maintenance/alarm", alarm)?;
        until(async || operator.says("holdfast cluster status", 3, "has its own alarms")).await
    });
}

/// Checks that the server key of the tenant `green` is in the encrypted backup, and in nothing else
/// that an operator sees. Stops the node.
fn check_secrecy(operator: &Operator, key: &str) -> Result<()> {
    let line = key.lines().nth(2).context("the key is too short")?;
    let numbers = format!("{:?}", line.as_bytes());
    let forms = ["PRIVATE KEY", line, numbers.trim_matches(['[', ']'])];
    let has_key = |text: &String| forms.iter().any(|form| text.contains(form));
    ensure!(operator.saved("sealed", &[Key::new([0x5a; 32])])?.concat().contains(line));
    operator.ok("holdfast backup create salvaged --salvage")?;
    let saved = operator.saved("plain salvaged", &[])?;
    ensure!(
        saved.len() == 2 && saved.iter().all(|one| one.contains("CERTIFICATE") && !has_key(one))
    );
    let inspect = "holdfast inspect --dump --limit 100000";
    for (script, evidence) in [
        ("holdfast tenant show green -o json; holdfast tenant list -o json", "CERTIFICATE"),
        ("holdfast cluster status -o json || true; holdfast auth list -o json", "users"),
        ("holdfast local stop; holdfast local logs", "DEBUG"),
        ("cat .cluster/n1/data/audit.log", "green"),
        (&format!("{inspect} journal .cluster/n1/data/journal"), "(secret)"),
        (&format!("for f in $(find . -name '*.tbl'); do {inspect} table $f; done"), "(secret)"),
    ] {
        let output = operator.ok(script)?;
        ensure!(output.contains(evidence), "{script} does not print {evidence}");
        ensure!(!has_key(&output), "{script} prints a private key");
    }
    Ok(())
}
