//! TTLs that apply only if the write creates the key, through gRPC.

use holdfast_node::versions::NEWEST;
use holdfast_wire::v1::batch_write_item::Operation as Item;
use holdfast_wire::v1::txn_operation::Operation;
use holdfast_wire::v1::{self, ErrorCode};
use tonic::{Code, Status};

use super::harness::{Running, put, refused};
use super::messages::{Caller, leased, store};
use super::transacting::bytes;

const HOUR_MS: u64 = 3_600_000;
/// The ways to write a key. Each is also the name of a key.
const FORMS: [&str; 6] =
    ["put", "increment", "txn put", "txn increment", "batch put", "batch increment"];

/// Writes the key `form` in that way, with these two TTL fields.
async fn write(
    caller: &Caller,
    form: &str,
    ttl_ms: u64,
    initial_ttl_ms: u64,
) -> Result<(), Status> {
    let add = v1::TxnExpiringIncrement { key: bytes(form), delta: 1, ttl_ms, initial_ttl_ms };
    let (key, ttl_ms) = (bytes(form), Some(ttl_ms));
    let step = v1::TxnPut { ttl_ms, initial_ttl_ms, ..leased(form, 0) };
    match form {
        "put" => {
            drop(caller.put(v1::PutRequest { ttl_ms, initial_ttl_ms, ..put(key, "1") }).await?)
        }
        "increment" => {
            let add = v1::IncrementRequest { key, delta: 1, ttl_ms, ..<_>::default() };
            caller.increment(v1::IncrementRequest { initial_ttl_ms, ..add }).await?;
        }
        "txn put" => drop(caller.txn([], [store("a"), store("b"), Operation::Put(step)]).await?),
        "txn increment" => drop(caller.txn([], [Operation::ExpiringIncrement(add)]).await?),
        "batch put" => assert!(caller.batch([Item::Put(step)]).await?[0].applied),
        _ => assert!(caller.batch([Item::ExpiringIncrement(add)]).await?[0].applied),
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn initial_ttl_applies_only_to_the_write_that_creates_the_key() {
    let node = Running::at_version(NEWEST).await;
    let caller = Caller::new(&node, "default").await;
    for form in FORMS {
        let mut entries = Vec::new();
        for (ttl_ms, initial_ttl_ms) in [(0, HOUR_MS), (0, 9 * HOUR_MS), (9 * HOUR_MS, 0)] {
            write(&caller, form, ttl_ms, initial_ttl_ms).await.unwrap();
            entries.push(caller.get(form).await.unwrap());
        }
        let [created, kept, renewed] = [0, 1, 2].map(|at| entries[at].expires_at_ms);
        assert_eq!((kept, entries[1].version), (created, 2), "{form}");
        assert_eq!((renewed - created) / HOUR_MS, 8, "{form}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn initial_ttl_cannot_be_combined_with_another_expiry() {
    let node = Running::at_version(NEWEST).await;
    let caller = Caller::new(&node, "default").await;
    let message =
        |error: Status| refused(&error, Code::InvalidArgument, ErrorCode::Invalid).message;
    for form in FORMS {
        let error = write(&caller, form, HOUR_MS, HOUR_MS).await.unwrap_err();
        assert!(message(error).contains("cannot combine ttl_ms with initial_ttl_ms"), "{form}");
        assert!(write(&caller, form, 0, u64::MAX).await.is_err(), "{form}");
        assert_eq!(caller.get(form).await, None);
    }
    let initial = v1::PutRequest { initial_ttl_ms: HOUR_MS, ..put("k", "v") };
    for (request, text) in [
        (v1::PutRequest { lease_id: 7, ..initial.clone() }, "initial_ttl_ms with lease_id"),
        (v1::PutRequest { keep_expiry: true, ..initial }, "keeps the expiry cannot also set a TTL"),
    ] {
        assert!(message(caller.put(request).await.unwrap_err()).contains(text), "{text}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_at_version_6_refuses_an_initial_ttl() {
    let node = Running::at_version(6).await;
    let caller = Caller::new(&node, "default").await;
    for form in FORMS {
        let error = write(&caller, form, 0, HOUR_MS).await.unwrap_err();
        let info = refused(&error, Code::FailedPrecondition, ErrorCode::FailedPrecondition);
        assert!(info.message.contains("only on creation requires cluster version 7"), "{error}");
        assert_eq!(caller.get(form).await, None);
    }
    node.stop().await;
}
