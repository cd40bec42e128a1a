//! Entity tags identify one value of one keyspace.

use holdfast_wire::v1::DropKeyspaceRequest;

use super::harness::Running;

const GET: &str = "GET /v1/keys/k?keyspace=shop";
const PUT: &str = "PUT /v1/keys/k?keyspace=shop";
const DELETE: &str = "DELETE /v1/keys/k?keyspace=shop";
const JSON: (&str, &str) = ("accept", "application/json");

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tag_of_a_dropped_keyspace_matches_nothing_in_its_successor() {
    let running = Running::start().await;
    running.at_newest_version().await;
    running.create_lone("shop").await;
    let old = running.ask(PUT, "old").await.expect(200);
    let old_json = running.ask_with(GET, &[JSON], "").await.expect(200);
    let request = DropKeyspaceRequest { name: "shop".to_owned(), force: false, id: 0 };
    running.gateway().change(&running.call(), request).await.unwrap();
    running.create_lone("shop").await;
    let new = running.ask(PUT, "new").await.expect(200);
    assert_eq!(new.json()["revision"], old.json()["revision"]);
    for tag in [old.header("etag"), old_json.header("etag")] {
        running.ask_with(GET, &[("if-none-match", tag)], "").await.expect(200);
        running.ask_with(GET, &[("if-none-match", tag), JSON], "").await.expect(200);
        for what in [PUT, DELETE, &format!("{PUT}&keep_ttl=true")] {
            let refused = running.ask_with(what, &[("if-match", tag)], "lost").await.expect(412);
            assert_eq!(refused.json()["revision"], new.json()["revision"]);
        }
    }
    let tag = new.header("etag");
    assert_eq!(running.ask(GET, "").await.header("etag"), tag);
    running.ask_with(GET, &[("if-none-match", tag)], "").await.expect(304);
    let next = running.ask_with(PUT, &[("if-match", tag)], "next").await.expect(200);
    let keeping = format!("{PUT}&keep_ttl=true");
    let last = running.ask_with(&keeping, &[("if-match", next.header("etag"))], "last").await;
    // Scripts build tags from revisions.
    let built = format!("\"{}\"", last.expect(200).json()["revision"]);
    running.ask_with(GET, &[("if-none-match", &built)], "").await.expect(304);
    running.ask_with(DELETE, &[("if-match", &built)], "").await.expect(200);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_tag_in_a_permanent_keyspace_is_the_revision_in_both_representations() {
    let running = Running::start().await;
    running.at_newest_version().await;
    let revision = running.put("k", "v").await;
    let get = "GET /v1/keys/k";
    let raw = running.ask(get, "").await;
    assert_eq!(raw.header("etag"), format!("\"{revision}\""));
    let json = running.ask_with(get, &[JSON], "").await;
    let tag = json.header("etag");
    assert_eq!((tag, json.header("vary")), (raw.header("etag"), "accept"));
    running.ask_with(get, &[("if-none-match", tag), JSON], "").await.expect(304);
    running.ask_with("PUT /v1/keys/k", &[("if-match", tag)], "w").await.expect(200);
    running.ask_with("PUT /v1/keys/k", &[("if-match", tag)], "x").await.expect(412);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn weak_tags_and_lists_match_the_current_value_and_no_other() {
    let running = Running::start().await;
    running.at_newest_version().await;
    running.create_lone("shop").await;
    let forms = [r#"W/"TAG""#, r#""TAG-gzip""#, r#""999", "other", W/"TAG""#];
    for (form, what) in forms.into_iter().flat_map(|form| [(form, PUT), (form, DELETE)]) {
        let read = running.ask(PUT, "read").await.expect(200);
        let tags = form.replace("TAG", read.header("etag").trim_matches('"'));
        let condition = [("if-match", tags.as_str())];
        assert_eq!(running.ask_with(GET, &condition, "").await.expect(200).body, "read");
        running.ask_with(GET, &[("if-none-match", &tags)], "").await.expect(304);
        running.ask_with(what, &condition, "swapped").await.expect(200);
        let later = running.ask(PUT, "later").await.expect(200).json();
        for what in [what, GET] {
            let refused = running.ask_with(what, &condition, "").await.expect(412).json();
            assert_eq!(refused["revision"], later["revision"], "{what} {tags}");
        }
    }
    running.ask_with(PUT, &[("if-match", r#""other""#)], "lost").await.expect(412);
    assert_eq!(running.ask_with(GET, &[("if-match", "*")], "").await.expect(200).body, "later");
    running.stop().await;
}
