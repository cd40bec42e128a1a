//! Tests of certificates that a client is built with.

use holdfast_client::{Client, ClientBuilder, Error};

fn refusal(builder: ClientBuilder) -> String {
    match builder.build() {
        Err(Error::Invalid(why)) => why,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn what_contradicts_itself_or_cannot_be_read_is_refused_with_the_reason() {
    let at = |endpoint: &str| Client::builder([endpoint]);
    assert!(refusal(at("https://a:1")).contains("no CA is set"));
    assert!(refusal(at("a:1").certificate("a.crt", "a.key")).contains("no CA"));
    assert!(refusal(at("http://a:1").ca("ca.crt")).contains("http://"));
    assert!(refusal(at("a:1").ca("missing/ca.crt")).contains("missing/ca.crt"));
}
