//! The behavior that every store has.

use bytes::Bytes;
use holdfast_backup::store::{Listing, MemoryStore, ObjectInfo, Store, StoreError};

pub async fn check(store: &dyn Store) {
    assert_eq!(store.list("").await.unwrap(), Listing::default());
    for (name, content) in
        [("c/b/2", "old"), ("c/b/2", "0123456789"), ("c/b/1", ""), ("c/a/1", "x")]
    {
        store.put(name, Bytes::from(content)).await.unwrap();
    }
    for (range, expected) in [(0..10, "0123456789"), (2..4, "23"), (8..99, "89"), (10..11, "")] {
        assert_eq!(store.get("c/b/2", range).await.unwrap(), expected);
    }
    assert_eq!(store.get("c/b/1", 0..9).await.unwrap(), "");
    assert!(matches!(store.get("c/b/3", 0..1).await, Err(StoreError::Missing { .. })));

    assert_eq!(store.list("").await.unwrap().directories, ["c"]);
    assert_eq!(store.list("c").await.unwrap().directories, ["a", "b"]);
    let objects =
        [("1", 0), ("2", 10)].map(|(name, bytes)| ObjectInfo { name: name.into(), bytes });
    assert_eq!(store.list("c/b").await.unwrap().objects, objects);
    assert_eq!(store.list("none").await.unwrap(), Listing::default());

    store.delete("c/a/1").await.unwrap();
    store.delete("c/a/1").await.unwrap();
    assert_eq!(store.list("c").await.unwrap().directories, ["b"]);
}

pub async fn check_that_names_stay_inside(store: &dyn Store) {
    for name in ["../x", "a/../../x", "/x", "a//x"] {
        let error = store.put(name, Bytes::new()).await.unwrap_err();
        assert!(error.to_string().contains("not a path inside the store"), "{error}");
        assert!(matches!(store.get(name, 0..1).await, Err(StoreError::Failed { .. })));
        assert!(store.delete(name).await.is_err());
    }
}

#[tokio::test]
async fn the_store_of_simulations_behaves_like_the_real_ones() {
    check(&MemoryStore::default()).await;
}
