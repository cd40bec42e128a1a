//! Sessions as a client without the cluster map uses them, and requests that name a range.

use bytes::Bytes;
use futures_util::stream;
use holdfast_testnode::eventually;
use holdfast_wire::v1::cluster_client::ClusterClient;
use holdfast_wire::v1::lease_client::LeaseClient;
use holdfast_wire::v1::session_client::SessionClient;
use holdfast_wire::v1::{self, ErrorCode};
use tonic::Code;

use super::harness::{Running, put, refused};

fn client_id(client: u8) -> Bytes {
    vec![client; 16].into()
}

fn open(client: u8) -> v1::SessionOpenRequest {
    v1::SessionOpenRequest { client_id: client_id(client), ..Default::default() }
}

fn tag(client: u8) -> v1::SessionTag {
    v1::SessionTag { client_id: client_id(client), seq: 1, watermark: 1 }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_opens_in_the_range_of_a_key_or_lease() {
    let running = Running::single().await;
    let (mut kv, mut sessions) = (running.kv().await, SessionClient::new(running.channel().await));
    let mut leases = LeaseClient::new(running.channel().await);
    for (client, key) in (1..).zip(["a", "b", "c", "d"]) {
        let delta = 1;
        let session = Some(tag(client));
        let add = v1::IncrementRequest { key: key.into(), delta, session, ..Default::default() };
        let closed = kv.increment(add.clone()).await.unwrap_err();
        let info = refused(&closed, Code::FailedPrecondition, ErrorCode::SessionExpired);
        assert!(info.message.contains("is not open"), "{info:?}");
        let opened = sessions.open(v1::SessionOpenRequest { key: key.into(), ..open(client) });
        let range_id = opened.await.unwrap().into_inner().header.unwrap().range_id;
        for _ in 0..2 {
            assert_eq!(kv.increment(add.clone()).await.unwrap().into_inner().value, 1);
        }
        let client_id = client_id(client);
        let close = v1::SessionCloseRequest { range_id, client_id, ..Default::default() };
        sessions.close(close).await.unwrap();

        let grant = v1::LeaseGrantRequest { key: key.into(), ttl_ms: 60_000, ..Default::default() };
        let lease_id = leases.grant(grant).await.unwrap().into_inner().lease_id;
        sessions.open(v1::SessionOpenRequest { lease_id, ..open(100 + client) }).await.unwrap();
        let session = Some(tag(100 + client));
        let revoke = v1::LeaseRevokeRequest { lease_id, session, ..Default::default() };
        for _ in 0..2 {
            leases.revoke(revoke.clone()).await.unwrap();
        }
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_or_unknown_range_is_rejected_as_the_callers_mistake() {
    let running = Running::single().await;
    let (mut kv, mut sessions) = (running.kv().await, SessionClient::new(running.channel().await));
    let both = v1::SessionOpenRequest { key: "k".into(), range_id: 1, ..open(1) };
    for (request, got) in [(open(1), "got none"), (both, "got several")] {
        let error = sessions.open(request).await.unwrap_err();
        assert!(refused(&error, Code::InvalidArgument, ErrorCode::Invalid).message.ends_with(got));
    }
    let keep = v1::SessionKeepAliveRequest { client_id: client_id(1), ..Default::default() };
    let error = sessions.keep_alive(keep).await.unwrap_err();
    refused(&error, Code::InvalidArgument, ErrorCode::Invalid);
    let of_another = running.node.map().load().ranges_of("etcd").unwrap()[0].id.0;
    for range_id in [of_another, 9_999] {
        let text = format!("range {range_id} is not part of keyspace \"default\"");
        let error = sessions.open(v1::SessionOpenRequest { range_id, ..open(1) }).await;
        let info = refused(&error.unwrap_err(), Code::NotFound, ErrorCode::UnknownKeyspace);
        assert_eq!((&info.message, info.retryable), (&text, false));

        let scan = v1::ScanRequest { range_id, ..Default::default() };
        let error = async { kv.scan(scan).await?.into_inner().message().await }.await.unwrap_err();
        assert_eq!(refused(&error, Code::InvalidArgument, ErrorCode::Invalid).message, text);

        let create = v1::WatchCreate { key: "k".into(), range_id, ..Default::default() };
        let create = v1::WatchRequest { request: Some(v1::watch_request::Request::Create(create)) };
        let mut watch = kv.watch(stream::iter([create])).await.unwrap().into_inner();
        let info = watch.message().await.unwrap().unwrap().cancel_error.unwrap();
        assert_eq!((info.code(), info.message), (ErrorCode::Invalid, text));
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retried_transaction_without_results_is_never_reported_as_not_applied() {
    let running = Running::single().await;
    let keyspace = || "brief".to_owned();
    let history = Some(v1::History { kind: Some(v1::history::Kind::Latest(true)) });
    let create =
        v1::CreateKeyspaceRequest { name: keyspace(), ranges: 1, history, ..Default::default() };
    ClusterClient::new(running.channel().await).create_keyspace(create).await.unwrap();
    let open = v1::SessionOpenRequest { keyspace: keyspace(), key: "n".into(), ..open(1) };
    SessionClient::new(running.channel().await).open(open).await.unwrap();
    let add = v1::TxnIncrement { key: "n".into(), delta: 1 };
    let add = v1::TxnOperation { operation: Some(v1::txn_operation::Operation::Increment(add)) };
    let (success, session) = (vec![add], Some(tag(1)));
    let txn = v1::TxnRequest { keyspace: keyspace(), success, session, ..Default::default() };
    let mut kv = running.kv().await;
    let ran = kv.txn(txn.clone()).await.unwrap().into_inner();
    eventually("its results are compacted", || async {
        kv.clone().put(v1::PutRequest { keyspace: keyspace(), ..put("k", "v") }).await.unwrap();
        kv.clone().txn(txn.clone()).await.is_err()
    })
    .await;
    let info = refused(&kv.txn(txn).await.unwrap_err(), Code::Aborted, ErrorCode::OutcomeUnknown);
    assert_eq!((info.outcome_unknown, info.retryable, info.bound), (true, false, ran.revision));
    assert!(info.message.contains("already ran its success branch"), "{info:?}");
    running.stop().await;
}
