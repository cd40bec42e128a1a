//! A store in a directory.

use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_backup::store::{Store, StoreError};
use holdfast_stores::{Access, Error, StoreArgs};

use crate::contract;

fn open(path: &Path, access: Access) -> Result<Arc<dyn Store>, Error> {
    holdfast_stores::open(path.to_str().unwrap(), &StoreArgs::default(), access)
}

#[tokio::test]
async fn a_directory_is_a_store_that_only_its_owner_can_read() {
    let temporary = tempfile::tempdir().unwrap();
    let root = temporary.path().join("new/my backups");
    let store = open(&root, Access::Write).unwrap();
    contract::check(&*store).await;
    contract::check_that_names_stay_inside(&*store).await;
    let mode = |name| root.join(name).metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!((mode("c/b"), mode("c/b/2")), (0o700, 0o600));
}

#[test]
fn only_a_writer_creates_the_directory() {
    let temporary = tempfile::tempdir().unwrap();
    let root = temporary.path().join("typo");
    assert!(open(&root, Access::Read).err().unwrap().to_string().ends_with("does not exist"));
    std::fs::write(&root, "").unwrap();
    assert!(open(&root, Access::Write).err().unwrap().to_string().contains("not a directory"));
}

#[test]
fn an_endpoint_without_a_url_does_not_back_up_to_the_local_disk() {
    let temporary = tempfile::tempdir().unwrap();
    let root = temporary.path().join("bucket");
    let args =
        StoreArgs { store_endpoint: Some("http://127.0.0.1:1".into()), ..Default::default() };
    let error = holdfast_stores::open(root.to_str().unwrap(), &args, Access::Write).err().unwrap();
    assert!(error.to_string().contains("--store-endpoint applies only"), "{error}");
    assert!(!root.exists());
}

#[tokio::test]
async fn a_directory_that_has_disappeared_is_neither_empty_nor_created_again() {
    let temporary = tempfile::tempdir().unwrap();
    let root = temporary.path().join("mount");
    let store = open(&root, Access::Write).unwrap();
    std::fs::remove_dir(&root).unwrap();
    assert!(store.list("").await.is_err());
    assert!(matches!(store.get("a/b", 0..1).await, Err(StoreError::Failed { .. })));
    assert!(store.put("a/b", Bytes::new()).await.is_err());
    assert!(!root.exists());
}

#[tokio::test]
async fn root_gives_its_files_to_the_owner_of_the_store_and_follows_no_link() {
    let (root, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (root, outside) = (root.path(), outside.path());
    let store = open(root, Access::Write).unwrap();
    symlink(outside, root.join("link")).unwrap();
    // The owner's own links are followed.
    store.put("link/kept", Bytes::from("kept")).await.unwrap();
    if chown(root, Some(4321), Some(8765)).is_err() {
        eprintln!("SKIPPED: the rest of this test must run as root");
        return;
    }
    let owner = |path: &Path| path.metadata().map(|found| (found.uid(), found.gid())).unwrap();
    symlink(outside.join("kept"), root.join("file")).unwrap();
    store.put("a/b/c", Bytes::new()).await.unwrap();
    store.put("file", Bytes::new()).await.unwrap();
    for name in ["a", "a/b", "a/b/c", "file"] {
        assert_eq!(owner(&root.join(name)), (4321, 8765), "{name}");
    }
    for result in [store.put("link/a/b", Bytes::new()).await, store.delete("link/kept").await] {
        assert!(result.unwrap_err().to_string().contains("follows no symbolic link"));
    }
    assert_eq!(std::fs::read_dir(outside).unwrap().count(), 1);
    assert_eq!(std::fs::read(outside.join("kept")).unwrap(), b"kept");
    assert_eq!((owner(outside).0, owner(&outside.join("kept")).0), (0, 0));
}
