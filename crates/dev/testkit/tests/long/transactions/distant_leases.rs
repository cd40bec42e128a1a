//! The error for a key that has another `{tag}` than its lease, at cluster version 6.

use holdfast_client::{Client, Error, LeaseId, Operation};

use super::requests::{A, B, C, Key};
use super::scene::{PATIENCE, play_at};

/// Returns the errors of a put, of a batch item, and of transactions of one and of two ranges.
async fn errors(client: &Client, key: Key, lease: LeaseId) -> [String; 4] {
    let put = || Operation::put(key, "x").lease(lease);
    let mut batch = client.batch().put(C, "1").push(put()).send().await.unwrap();
    assert!(batch[0].is_ok());
    let errors = [
        client.put(key, "x").lease(lease).await.unwrap_err(),
        batch.remove(1).unwrap_err(),
        client.txn().then(put()).await.unwrap_err(),
        client.txn().then(Operation::put(C, "2")).then(put()).await.unwrap_err(),
    ];
    assert!(errors.iter().all(|error| matches!(error, Error::LeaseNotFound(_))), "{errors:?}");
    errors.map(|error| error.to_string())
}

#[test]
fn error_names_the_tag_only_while_the_lease_is_alive() {
    play_at(6, |scene| {
        scene.ask(async |client| {
            let lease = client.grant_lease(A, PATIENCE).await.unwrap();
            let id = lease.id();
            for key in [A.sibling(), B] {
                for error in errors(&client, key, id).await {
                    assert!(error.contains("{tag}") && error.contains(&key.name()), "{error}");
                }
            }
            lease.revoke().await.unwrap();
            for error in errors(&client, B, id).await {
                assert!(error.ends_with("the lease does not exist or has expired"), "{error}");
            }
        });
        assert_eq!(scene.values(), [1, 1, 1]);
    });
}
