//! Object stores behind a proxy. Both are mocks on loopback.

use std::time::Duration;

use bytes::Bytes;
use holdfast_backup::store::StoreError;
use holdfast_stores::StoreArgs;

use crate::cloud::{KEYS, open};
use crate::mock::{Fault, Mock};

/// The location of a store at each provider, and the prefix of the provider's variables.
const PROVIDERS: [(&str, &str); 3] =
    [("s3://bucket", "AWS"), ("gs://bucket", "GOOGLE"), ("az://bucket", "AZURE")];

async fn put(
    store: &Mock,
    location: &str,
    url: &str,
    variables: &[(&str, &str)],
) -> Result<(), StoreError> {
    let others = [
        ("GOOGLE_BEARER_TOKEN", "t"),
        ("AZURE_STORAGE_ACCOUNT", "a"),
        ("AZURE_STORAGE_KEY", "c2VjcmV0"),
    ];
    let args = StoreArgs {
        store_endpoint: Some(url.into()),
        store_retry_for: Duration::ZERO,
        ..Default::default()
    };
    let variables = [variables, &KEYS, &others].concat();
    open(store, location, args, &variables).unwrap().put("a", Bytes::new()).await
}

#[tokio::test]
async fn only_remote_hosts_without_an_exception_use_the_proxy() {
    for (location, prefix) in PROVIDERS {
        let (store, proxy) = (Mock::start(), Mock::start());
        let counts = || (store.state().requests.len(), proxy.state().requests.len());
        let usual = [("HTTP_PROXY", &*proxy.url)];
        put(&store, location, &store.url, &usual).await.unwrap();
        assert_eq!(counts(), (1, 0));
        put(&store, location, "http://store.test", &usual).await.unwrap();
        assert_eq!(counts(), (1, 1));

        // The provider's own variables apply to loopback too.
        let (url, excludes) = (format!("{prefix}_PROXY_URL"), format!("{prefix}_PROXY_EXCLUDES"));
        let address = store.url.trim_start_matches("http://");
        for (list, expected) in [("127.0.0.1:1", (1, 2)), (address, (2, 2)), ("127.*", (3, 2))] {
            put(&store, location, &store.url, &[(&url, &proxy.url), (&excludes, list)])
                .await
                .unwrap();
            assert_eq!(counts(), expected, "{location} {list}");
        }
    }
}

#[tokio::test]
async fn an_error_reports_the_proxy_without_its_password() {
    let (store, proxy) = (Mock::start(), Mock::start());
    let with_password = proxy.url.replace("//", "//user:very-secret@");
    for (location, _) in PROVIDERS {
        for (url, fault, remedy) in [
            ("http://store.test", Fault::Page(403), "add store.test to NO_PROXY"),
            ("http://store.test", Fault::Page(407), "add store.test to NO_PROXY"),
            ("https://store.test", Fault::Page(403), "add store.test to NO_PROXY"),
            ("http://store.test", Fault::Status(403, "AccessDenied"), "and their permissions"),
        ] {
            proxy.state().faults.push_back(fault);
            let error = put(&store, location, url, &[("ALL_PROXY", &with_password)]).await;
            let error = error.unwrap_err().to_string();
            assert!(error.contains(&format!("proxy {} (from ALL_PROXY)", proxy.url)), "{error}");
            assert!(error.ends_with(remedy) && !error.contains("very-secret"), "{error}");
            let request = proxy.state().requests.pop().unwrap().to_lowercase();
            assert!(request.contains("proxy-authorization: basic"), "{request}");
        }
    }
}
