//! The OpenAPI description and the API, which must not contradict each other.

use std::collections::{BTreeMap, BTreeSet};

use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode};
use holdfast_rest::{Api, DESCRIPTION, ROUTES, Route};
use serde_json::Value;
use tower::ServiceExt;

use super::harness::Running;

/// Names, parameters and times that no client would send on purpose.
const ODD: [&str; 8] = ["", "0", "-1", "a/b//", "%00%FF", "%", "%zz", "99999999999999999999"];
/// Bodies that are no request, or an empty or wrong one.
const BODIES: [&str; 10] = [
    "",
    "\0",
    "{}",
    "null",
    "[[[[",
    r#"{"keys": [{}, ""]}"#,
    r#"{"keys": ["k", "k"]}"#,
    r#"{"entries": [{"key": "k", "value": "v", "ttl": "0"}]}"#,
    r#"{"then": [{"put": {"key": "", "value": ""}}]}"#,
    r#"{"owner": "", "fencing_token": -1}"#,
];

fn description() -> Value {
    serde_json::from_str(DESCRIPTION).unwrap()
}

/// Follows `value` if it is a reference.
fn resolved<'a>(description: &'a Value, value: &'a Value) -> &'a Value {
    match value["$ref"].as_str() {
        Some(place) => description.pointer(place.strip_prefix('#').unwrap()).unwrap(),
        None => value,
    }
}

/// Returns the parameters in the query of each operation.
fn declared(description: &Value) -> BTreeMap<(String, String), BTreeSet<String>> {
    let mut found = BTreeMap::new();
    for (path, item) in description["paths"].as_object().unwrap() {
        for (method, operation) in item.as_object().unwrap() {
            if method == "parameters" {
                continue;
            }
            let lists = [&item["parameters"], &operation["parameters"]];
            let parameters = lists.into_iter().filter_map(Value::as_array).flatten();
            let parameters = parameters.map(|parameter| resolved(description, parameter));
            let in_query = parameters.filter(|parameter| parameter["in"] == "query");
            let names = in_query.map(|parameter| parameter["name"].as_str().unwrap().to_owned());
            found.insert((method.to_uppercase(), path.clone()), names.collect());
        }
    }
    found
}

#[test]
fn the_description_has_every_route_with_its_parameters_and_no_other() {
    let routes = ROUTES.iter().map(|route| {
        let names = route.parameters.iter().map(|name| (*name).to_owned());
        ((route.method.to_owned(), route.path.to_owned()), names.collect::<BTreeSet<_>>())
    });
    assert_eq!(declared(&description()), routes.collect::<BTreeMap<_, _>>());
}

/// Returns the declared answer with this status. The default one stands only for those it lists.
fn answer_with<'a>(
    description: &'a Value,
    answers: &'a Value,
    status: StatusCode,
) -> Option<&'a Value> {
    if let Some(answer) = answers.get(status.as_str()) {
        return Some(resolved(description, answer));
    }
    let default = resolved(description, &answers["default"]);
    let statuses = default["x-statuses"].as_array().unwrap();
    statuses.contains(&status.as_u16().into()).then_some(default)
}

#[tokio::test]
async fn the_description_is_served_as_it_is() {
    let request = Request::get("/v1/openapi.json").body(Body::empty()).unwrap();
    let response = Api::new(1).router().oneshot(request).await.unwrap();
    assert_eq!(response.status(), 200);
    assert_eq!(response.headers()["content-type"], "application/json");
    assert_eq!(to_bytes(response.into_body(), usize::MAX).await.unwrap(), DESCRIPTION);
}

/// Sends a request, whose answer must be a declared one.
async fn check(running: &Running, description: &Value, route: &Route, path: &str, body: &str) {
    let (method, json) = (route.method, "application/json");
    let operation = &description["paths"][route.path][method.to_lowercase()];
    let answers = &operation["responses"];
    let kinds: [&[(&str, &str)]; 2] = [&[], &[("accept", json), ("content-type", json)]];
    for headers in kinds {
        let what = format!("{method} {path}");
        // The answer of a watch has no end.
        let response = running.open(&what, headers, body.to_owned()).await;
        let status = response.status();
        let kind = response.headers().get("content-type").map(|kind| kind.to_str().unwrap());
        assert_ne!(status, 500, "{what} {body}");
        let answer = answer_with(description, answers, status);
        let answer = answer.unwrap_or_else(|| panic!("{what} {body}: {status} is not declared"));
        let kinds = answer["content"].as_object();
        let is_declared = match kind {
            Some(kind) => kinds.is_some_and(|kinds| kinds.contains_key(kind)),
            None => kinds.is_none(),
        };
        assert!(is_declared, "{what} {body}: {status} as {kind:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_that_nobody_means_get_a_declared_answer() {
    let running = Running::start().await;
    let description = description();
    for route in &ROUTES {
        let path = |name: &str| route.path.replace("{key}", name).replace("{name}", name);
        for name in ODD.iter().filter(|_| route.path.contains('{')) {
            check(&running, &description, route, &path(name), "").await;
        }
        for parameter in route.parameters {
            for value in ODD {
                let path = format!("{}?{parameter}={value}", path("k"));
                check(&running, &description, route, &path, "").await;
            }
        }
        for body in BODIES {
            check(&running, &description, route, &path("k"), body).await;
        }
    }
    running.stop().await;
}
