//! Tests of tokens that change while a client runs.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use holdfast_client::Error;
use holdfast_runtime::sleep;
use holdfast_wire::v1::ErrorCode;
use parking_lot::Mutex;

use crate::mock::{Call, Cluster, Reply, refusal};

#[tokio::test(start_paused = true)]
async fn each_request_has_the_token_that_the_function_returns_then_or_is_not_sent() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    let file = Arc::new(Mutex::new(Some("first")));
    let read = file.clone();
    let token = move || read.lock().map(str::to_owned).ok_or(io::Error::other("no file"));
    let client = cluster.builder().token_with(token).connect().await.unwrap();
    assert_eq!(cluster.take_shown(), [Some("first".to_owned())].into());
    for (contents, reason) in [(None, "no file"), (Some("\n"), "empty"), (Some("a\nb"), "one line")]
    {
        *file.lock() = contents;
        let error = client.put("k", "v").await.unwrap_err();
        assert!(error.is_retryable() && error.to_string().contains(reason), "{error}");
    }
    assert_eq!(cluster.take_shown(), [].into());
    *file.lock() = Some("second\n");
    client.put("k", "v").await.unwrap();
    assert_eq!(cluster.take_shown(), [Some("second".to_owned())].into());
    assert!(matches!(client.set_token("a\nb"), Err(Error::Invalid(_))));
}

#[tokio::test(start_paused = true)]
async fn locks_and_leases_survive_a_token_that_is_replaced_a_moment_too_late() {
    let cluster = Cluster::start(|_, call, before| match (call, before) {
        (Call::LockAlive(_) | Call::LeaseAlive(_), 0) => refusal(ErrorCode::Unauthenticated, 0),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let lock = client.lock("l").acquire().await.unwrap();
    let lease = client.grant_lease("k", Duration::from_secs(10)).await.unwrap().keep_alive();
    sleep(Duration::from_secs(30)).await;
    assert!(!lock.is_lost() && !lease.is_lost());
}

#[tokio::test(start_paused = true)]
async fn a_refused_request_is_repeated_only_if_its_token_was_replaced_meanwhile() {
    let file = Arc::new(Mutex::new("first"));
    let (read, written) = (file.clone(), file.clone());
    let cluster = Cluster::start(move |_, _, _| {
        *written.lock() = "second";
        refusal(ErrorCode::Unauthenticated, 0)
    })
    .await;
    let builder = cluster.builder().token_with(move || Ok((*read.lock()).to_owned()));
    let waited = builder.connect().await.unwrap().lock("l").acquire().await;
    assert!(matches!(waited, Err(Error::Unauthenticated(_))), "{waited:?}");
    assert_eq!(cluster.log.lock().len(), 2);
}
