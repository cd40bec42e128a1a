//! Stores in a bucket. Every endpoint, also that of the metadata service, is the mock.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_backup::store::{Store, StoreError};
use holdfast_stores::{Access, Credentials, Error, StoreArgs};

use crate::contract;
use crate::mock::{Fault, INSTANCE_KEY_ID, Mock};

pub const KEYS: [(&str, &str); 2] =
    [("AWS_ACCESS_KEY_ID", "static-id"), ("AWS_SECRET_ACCESS_KEY", "very-secret")];

pub fn open(
    mock: &Mock,
    location: &str,
    args: StoreArgs,
    variables: &[(&str, &str)],
) -> Result<Arc<dyn Store>, Error> {
    let args = StoreArgs { store_endpoint: args.store_endpoint.or(Some(mock.url.clone())), ..args };
    let metadata = ["AWS_METADATA_ENDPOINT", "IDENTITY_ENDPOINT"].map(|name| (name, &*mock.url));
    let variables = variables.iter().copied().chain(metadata).collect();
    holdfast_stores::open_with(location, &args, Access::Write, variables)
}

fn s3(mock: &Mock) -> Arc<dyn Store> {
    open(mock, "s3://bucket/in/here", StoreArgs::default(), &KEYS).unwrap()
}

#[tokio::test]
async fn a_directory_in_a_bucket_is_a_store() {
    let mock = Mock::start();
    mock.state().objects.insert("in/hereafter/x".into(), Vec::new());
    contract::check(&*s3(&mock)).await;
    contract::check_that_names_stay_inside(&*s3(&mock)).await;
    assert!(mock.state().objects.contains_key("in/here/c/b/2"));
}

#[tokio::test]
async fn temporary_failures_are_retried() {
    let mock = Mock::start();
    let store = s3(&mock);
    let faults = [
        Fault::Status(500, "InternalError"),
        Fault::Status(503, "SlowDown"),
        Fault::Status(429, "TooManyRequests"),
        Fault::Status(400, "RequestTimeout"),
        Fault::Hangup,
        Fault::Truncate,
    ];
    for fault in faults {
        let inject = || mock.state().faults.push_back(fault);
        inject();
        store.put("a", Bytes::from("0123456789")).await.unwrap();
        inject();
        assert_eq!(store.get("a", 0..99).await.unwrap(), "0123456789", "{fault:?}");
        inject();
        assert_eq!(store.list("").await.unwrap().objects.len(), 1, "{fault:?}");
        inject();
        store.delete("a").await.unwrap();
        assert!(mock.state().objects.is_empty());
    }
}

#[tokio::test]
async fn retries_end() {
    let mock = Mock::start();
    let args = StoreArgs { store_retry_for: Duration::from_millis(100), ..Default::default() };
    let store = open(&mock, "s3://bucket", args, &KEYS).unwrap();
    mock.state().faults.extend([Fault::Status(503, "SlowDown"); 20]);
    let error = store.put("a", Bytes::new()).await.unwrap_err().to_string();
    assert!(error.contains("s3://bucket/a") && error.contains("gave up"), "{error}");
}

#[tokio::test]
async fn a_permanent_failure_is_reported_at_once_with_its_remedy() {
    let mock = Mock::start();
    let store = s3(&mock);
    for (fault, remedy) in [
        (Fault::Status(507, "StorageFull"), "no space is left"),
        (Fault::Status(403, "QuotaExceeded"), "no space is left"),
        (Fault::Status(403, "SignatureDoesNotMatch"), "check the credentials"),
        (Fault::Status(403, "InvalidObjectState"), "is archived; restore it"),
        (Fault::Status(409, "BlobArchived"), "is archived; restore it"),
        (Fault::Status(400, "ExpiredToken"), "have expired"),
        (Fault::Status(400, "BadDigest of x-amz-checksum-sha256"), "BadDigest"),
        (Fault::Status(403, "RetentionPolicyNotMet"), "is locked"),
        (Fault::Status(404, "NoSuchBucket"), "create the bucket"),
    ] {
        mock.state().faults.push_back(fault);
        let error = store.put("a", Bytes::new()).await.unwrap_err().to_string();
        assert!(error.contains(remedy), "{error}");
        assert!(!error.contains("very-secret") && !error.contains('\n'), "{error}");
    }
    mock.state().faults.push_back(Fault::Status(404, "NoSuchBucket"));
    assert!(matches!(store.get("a", 0..1).await, Err(StoreError::Failed { .. })));
}

#[tokio::test]
async fn only_the_chosen_credentials_are_used() {
    let mock = Mock::start();
    let file = tempfile::NamedTempFile::new().unwrap();
    let text = "[default]\r\naws_access_key_id = file-id\r\naws_secret_access_key = s\r\n";
    std::fs::write(&file, text).unwrap();
    let of_file = StoreArgs { credentials_file: Some(file.path().into()), ..Default::default() };
    let of_instance = StoreArgs { credentials: Credentials::Instance, ..Default::default() };
    let variables = [KEYS[0], KEYS[1], ("AWS_SESSION_TOKEN", "static-token")];
    for (args, id) in
        [(StoreArgs::default(), "static-id"), (of_file, "file-id"), (of_instance, INSTANCE_KEY_ID)]
    {
        open(&mock, "s3://bucket", args, &variables).unwrap().put("a", Bytes::new()).await.unwrap();
        let requests = std::mem::take(&mut mock.state().requests);
        let put = requests.last().unwrap();
        assert!(put.contains(&format!("Credential={id}/")), "{put}");
        assert_eq!(put.contains("static-token"), id == "static-id", "{put}");
        assert_eq!(requests.len() > 1, id == INSTANCE_KEY_ID, "{requests:?}");
    }
}

/// Opening sends no request, so this test sends none even if it fails.
#[test]
fn a_store_without_credentials_is_refused() {
    let mock = Mock::start();
    let variables = [KEYS[0], ("AWS_SECRET_ACCESS_KEY", ""), ("AZURE_STORAGE_ACCOUNT", "account")];
    for location in ["s3://bucket", "gs://bucket", "az://bucket"] {
        let error = open(&mock, location, StoreArgs::default(), &variables).err().unwrap();
        assert!(error.to_string().contains("--credentials instance"), "{error}");
    }
}

#[tokio::test]
async fn the_other_providers_get_authorized_requests() {
    let mock = Mock::start();
    let variables = [
        ("GOOGLE_BEARER_TOKEN", "token"),
        ("AZURE_STORAGE_ACCOUNT", "account"),
        ("AZURE_STORAGE_KEY", "c2VjcmV0"),
    ];
    for (location, authorization) in
        [("gs://bucket/g", "Bearer token"), ("az://bucket/a", "SharedKey account:")]
    {
        let store = open(&mock, location, StoreArgs::default(), &variables).unwrap();
        store.put("x/y", Bytes::from(location)).await.unwrap();
        let request = mock.state().requests.pop().unwrap();
        assert!(request.contains(authorization), "{request}");
    }
    assert_eq!(mock.state().objects["g/x/y"], b"gs://bucket/g");
    assert_eq!(mock.state().objects["a/x/y"], b"az://bucket/a");
}

#[tokio::test]
async fn an_error_does_not_show_a_signature_of_the_url() {
    let mock = Mock::start();
    let variables =
        [("AZURE_STORAGE_ACCOUNT", "account"), ("AZURE_STORAGE_SAS_TOKEN", "sig=very-secret")];
    let args = StoreArgs { store_retry_for: Duration::ZERO, ..Default::default() };
    let store = open(&mock, "az://bucket", args, &variables).unwrap();
    for fault in [Fault::Hangup, Fault::Status(403, "Denied")] {
        mock.state().faults.extend([fault; 3]);
        let put = store.put("a", Bytes::new()).await.unwrap_err();
        let get = store.get("a", 0..1).await.unwrap_err();
        let list = store.list("").await.unwrap_err();
        let errors = format!("{put} {get} {list}");
        assert!(!errors.contains("very-secret"), "{errors}");
    }
}

#[tokio::test]
async fn uploads_have_the_checksum_that_object_lock_requires() {
    let mock = Mock::start();
    mock.state().is_locked = true;
    s3(&mock).put("a", Bytes::from("abc")).await.unwrap();
    let request = mock.state().requests.pop().unwrap();
    assert!(request.contains("ungWv48Bz+pBQUDeXa4iI7ADYaOWF3qctBD/YfIAFa0="), "{request}");

    let variables = [KEYS[0], KEYS[1], ("AWS_CHECKSUM_ALGORITHM", "none")];
    let store = open(&mock, "s3://bucket", StoreArgs::default(), &variables).unwrap();
    let error = store.put("a", Bytes::new()).await.unwrap_err().to_string();
    assert!(error.contains("set AWS_CHECKSUM_ALGORITHM=sha256"), "{error}");
}

#[tokio::test]
async fn a_server_that_lacks_checksums_gets_only_one() {
    for fault in [Fault::Status(501, "NotImplemented"), Fault::Status(400, "InvalidArgument")] {
        let mock = Mock::start();
        mock.state().refused = Some(("x-amz-checksum", fault));
        let store = s3(&mock);
        store.put("a", Bytes::new()).await.unwrap();
        store.put("b", Bytes::new()).await.unwrap();
        assert_eq!(mock.state().requests.len(), 3);
    }
}

#[tokio::test]
async fn a_failed_fallback_does_not_hide_the_first_error() {
    let mock = Mock::start();
    let store = s3(&mock);
    for second in [Fault::Status(400, "Second"), Fault::Status(404, "Second")] {
        mock.state().faults.extend([Fault::Status(400, "InvalidArgument"), second].repeat(2));
        let get = store.get("a", 0..1).await.unwrap_err().to_string();
        let put = store.put("a", Bytes::new()).await.unwrap_err().to_string();
        assert!(get.contains("InvalidArgument") && put.contains("InvalidArgument"), "{get} {put}");
    }
    mock.state().is_locked = true;
    store.put("a", Bytes::new()).await.unwrap();
}

#[tokio::test]
async fn rotated_credentials_are_read_after_a_refusal() {
    for (location, lines, fault) in [
        (
            "s3://bucket",
            "AWS_SECRET_ACCESS_KEY=s\nAWS_ACCESS_KEY_ID",
            Fault::Status(400, "ExpiredToken"),
        ),
        ("gs://bucket", "GOOGLE_BEARER_TOKEN", Fault::Status(401, "ExpiredKey")),
        (
            "az://bucket",
            "AZURE_STORAGE_ACCOUNT=a\nAZURE_STORAGE_TOKEN",
            Fault::Status(403, "ExpiredKey"),
        ),
    ] {
        let mock = Mock::start();
        let file = tempfile::NamedTempFile::new().unwrap();
        let rotate = |secret| std::fs::write(&file, format!("{lines}={secret}")).unwrap();
        rotate("first-secret");
        let args = StoreArgs { credentials_file: Some(file.path().into()), ..Default::default() };
        let store = open(&mock, location, args, &[]).unwrap();
        store.put("a", Bytes::from("1")).await.unwrap();

        mock.state().refused = Some(("first-secret", fault));
        let error = store.get("a", 0..1).await.unwrap_err().to_string();
        assert!(error.contains("Expired"), "{error}");
        assert_eq!(mock.state().requests.len(), 2);

        rotate("second-secret\nhalf a line");
        let error = store.get("a", 0..1).await.unwrap_err().to_string();
        assert!(error.contains("Expired") && error.contains("cannot reload"), "{error}");

        rotate("second-secret");
        let (read, written) = tokio::join!(store.get("a", 0..1), store.put("b", Bytes::new()));
        assert_eq!((read, written), (Ok(Bytes::from("1")), Ok(())));
    }
}

#[tokio::test]
async fn a_rotation_does_not_move_a_store_to_another_server() {
    let (mock, other) = (Mock::start(), Mock::start());
    let file = tempfile::NamedTempFile::new().unwrap();
    let write = |url: &str| {
        let text = format!("AWS_ACCESS_KEY_ID=i\nAWS_SECRET_ACCESS_KEY=s\nAWS_ENDPOINT_URL={url}");
        std::fs::write(&file, text).unwrap();
    };
    write(&mock.url);
    let args = StoreArgs { credentials_file: Some(file.path().into()), ..Default::default() };
    let variables = ["AWS_METADATA_ENDPOINT", "AWS_ENDPOINT"].map(|name| (name, &*mock.url));
    let variables = variables.into_iter().collect();
    let store = holdfast_stores::open_with("s3://bucket", &args, Access::Write, variables).unwrap();
    write(&other.url);
    mock.state().faults.push_back(Fault::Status(403, "AccessDenied"));
    let error = store.put("a", Bytes::new()).await.unwrap_err().to_string();
    assert!(error.contains("another endpoint"), "{error}");
    assert_eq!(store.server(), Some(mock.url.clone()));
}
