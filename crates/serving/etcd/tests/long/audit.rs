//! The audit log of a node.

use std::path::Path;

use holdfast_wire::v1::AlterKeyspaceRequest;
use holdfast_wire::v1::cluster_client::ClusterClient;
use serde_json::Value;

use super::harness::{one, put_request, soon};
use super::users::{auth, login, of, with_users};

/// Returns the records in which these fields have these values.
fn with<'a>(records: &'a [Value], fields: &[(&str, &str)]) -> Vec<&'a Value> {
    let has = |record: &&Value| fields.iter().all(|(name, value)| record[*name] == *value);
    records.iter().filter(has).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_tells_who_did_what_and_who_tried_and_no_secrets() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("audit");
    let file = format!("audit.file={}", path.display());
    let (running, root, anna) = with_users(&["audit.level=writes", &file]).await;
    let mut kv = running.kv().await;
    let put = soon(kv.put(of(&root, put_request("z", "hidden")))).await.unwrap().into_inner();
    soon(kv.put(of(&anna, put_request("a/other", "hidden")))).await.unwrap_err();
    soon(kv.range(of(&anna, one("a")))).await.unwrap();
    soon(kv.range(of(&anna, one("z")))).await.unwrap_err();
    login(&mut auth(&running).await, "anna", "hidden").await.unwrap_err();
    let name = "etcd".to_owned();
    let alter = AlterKeyspaceRequest { name, quota_bytes: Some(1), ..Default::default() };
    soon(ClusterClient::new(running.channel().await).alter_keyspace(alter)).await.unwrap_err();
    running.stop().await;
    let text = read(&path);
    assert!(![&*root, &*anna, "hidden"].iter().any(|secret| text.contains(secret)), "{text}");
    let records: Vec<Value> =
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let only = |fields: &[(&str, &str)]| match with(&records, fields).as_slice() {
        [record] => (*record).clone(),
        found => panic!("{fields:?}: {found:?} in {text}"),
    };
    let done = only(&[("method", "put"), ("key", "z"), ("outcome", "ok")]);
    assert_eq!(done["revision"], put.header.unwrap().revision);
    assert_eq!(with(&[done], &[("user", "root"), ("proven", "token")]).len(), 1);
    only(&[("user", "anna"), ("key", "a/other"), ("outcome", "permission_denied")]);
    // Reads are not recorded at this level, unless they are refused.
    assert_eq!(only(&[("method", "get")])["key"], "z");
    let login = [("method", "log_in"), ("target", "anna")];
    let proven = only(&[login[0], login[1], ("user", "anna"), ("proven", "password")]);
    assert!(proven["address"].as_str().is_some_and(|from| from.starts_with("127.")), "{proven}");
    let failed = only(&[login[0], login[1], ("outcome", "unauthenticated")]);
    assert!(failed["user"].is_null(), "{failed}");
    only(&[("method", "add_user"), ("target", "user anna"), ("outcome", "ok")]);
    let refused = [("keyspace", "etcd"), ("outcome", "unauthenticated")];
    only(&[("method", "alter_keyspace"), refused[0], refused[1]]);
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap()
}
