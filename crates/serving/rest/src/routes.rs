//! The table of routes, and the matching of a request to its route.
//!
//! Paths are written as in the OpenAPI description; a test compares the two. The *subject* of a
//! request is the key or lock name in its path.

use axum::http::Method;
use bytes::Bytes;

use crate::parameters::{Parameters, decoded, not_encoded};
use crate::problem::Problem;

/// The handler of a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Endpoint {
    ReadKey,
    WriteKey,
    DeleteKey,
    ListKeys,
    Increment,
    Transaction,
    ReadMany,
    WriteMany,
    Watch,
    History,
    ListLocks,
    ReadLock,
    AcquireLock,
    RenewLock,
    ReleaseLock,
    ListLeases,
    Describe,
}

/// A method of a path.
#[derive(Clone, Copy, Debug)]
pub struct Route {
    /// The method. HEAD is served wherever GET is.
    pub method: &'static str,
    /// The path; a name in braces stands for the rest of it, slashes included.
    pub path: &'static str,
    /// The parameters of the query.
    pub parameters: &'static [&'static str],
    pub(crate) endpoint: Endpoint,
}

const fn route(
    method: &'static str,
    path: &'static str,
    endpoint: Endpoint,
    parameters: &'static [&'static str],
) -> Route {
    Route { method, path, parameters, endpoint }
}

/// All routes. If two match, the first wins.
pub const ROUTES: [Route; 17] = [
    route(
        "GET",
        "/v1/keys/{key}",
        Endpoint::ReadKey,
        &["key", "revision", "read", "max_staleness", "keyspace", "timeout"],
    ),
    route(
        "PUT",
        "/v1/keys/{key}",
        Endpoint::WriteKey,
        &["key", "ttl", "initial_ttl", "keep_ttl", "guard", "keyspace", "timeout"],
    ),
    route(
        "DELETE",
        "/v1/keys/{key}",
        Endpoint::DeleteKey,
        &["key", "guard", "keyspace", "timeout"],
    ),
    route(
        "GET",
        "/v1/keys",
        Endpoint::ListKeys,
        &[
            "prefix",
            "delimiter",
            "limit",
            "page",
            "keys_only",
            "reverse",
            "snapshot",
            "read",
            "max_staleness",
            "keyspace",
            "timeout",
        ],
    ),
    route(
        "POST",
        "/v1/increment/{key}",
        Endpoint::Increment,
        &["key", "by", "ttl", "initial_ttl", "guard", "keyspace", "timeout"],
    ),
    route("POST", "/v1/txn", Endpoint::Transaction, &["guard", "keyspace", "timeout"]),
    route(
        "POST",
        "/v1/mget",
        Endpoint::ReadMany,
        &["atomic", "read", "max_staleness", "keyspace", "timeout"],
    ),
    route("POST", "/v1/mset", Endpoint::WriteMany, &["keyspace", "timeout"]),
    route(
        "GET",
        "/v1/watch",
        Endpoint::Watch,
        &["prefix", "key", "from", "after", "wait", "keys_only", "previous", "keyspace", "timeout"],
    ),
    route(
        "GET",
        "/v1/history",
        Endpoint::History,
        &["key", "limit", "read", "max_staleness", "keyspace", "timeout"],
    ),
    route(
        "GET",
        "/v1/locks",
        Endpoint::ListLocks,
        &["prefix", "limit", "page", "keyspace", "timeout"],
    ),
    route(
        "GET",
        "/v1/locks/{name}",
        Endpoint::ReadLock,
        &["read", "max_staleness", "keyspace", "timeout"],
    ),
    route("POST", "/v1/locks/{name}/renew", Endpoint::RenewLock, &["keyspace", "timeout"]),
    route(
        "POST",
        "/v1/locks/{name}",
        Endpoint::AcquireLock,
        &["ttl", "wait", "keyspace", "timeout"],
    ),
    route("DELETE", "/v1/locks/{name}", Endpoint::ReleaseLock, &["keyspace", "timeout"]),
    route("GET", "/v1/leases", Endpoint::ListLeases, &["limit", "page", "keyspace", "timeout"]),
    route("GET", "/v1/openapi.json", Endpoint::Describe, &[]),
];

/// Returns the route of a request, and the part of the path that stands for the name in braces,
/// still encoded.
pub(crate) fn find<'a>(
    method: &Method,
    path: &'a str,
) -> Result<(&'static Route, &'a str), Problem> {
    let method = if *method == Method::HEAD { "GET" } else { method.as_str() };
    let mut allowed = Vec::new();
    for route in &ROUTES {
        let Some(subject) = subject(route.path, path) else { continue };
        if route.method == method {
            return Ok((route, subject));
        }
        if !allowed.contains(&route.method) {
            allowed.push(route.method);
            allowed.extend((route.method == "GET").then_some("HEAD"));
        }
    }
    Err(if allowed.is_empty() {
        Problem::no_route(path)
    } else {
        Problem::no_method(&allowed.join(", "))
    })
}

/// Returns the key or name of a request, given the part of its path that [`find`] has returned.
///
/// Clients and proxies normalize paths, but leave queries alone. So the key may be given as a
/// parameter, with `-` in its place in the path.
pub(crate) fn subject_of(in_path: &str, parameters: &Parameters) -> Result<Bytes, Problem> {
    match (in_path, parameters.bytes("key")) {
        ("", _) | (_, None) => decoded(in_path, false).ok_or_else(|| not_encoded("the path")),
        ("-", Some(key)) => Ok(key.clone()),
        (_, Some(_)) => Err(Problem::invalid(
            "the key is given both in the path and as a parameter; write - in the path",
        )),
    }
}

/// Returns the part of `path` that stands for the name in braces of `template`; `None` if the path
/// does not have its form.
fn subject<'a>(template: &str, path: &'a str) -> Option<&'a str> {
    let Some((before, rest)) = template.split_once('{') else {
        return (template == path).then_some("");
    };
    let (_, after) = rest.split_once('}')?;
    path.strip_prefix(before)?.strip_suffix(after).filter(|subject| !subject.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_taken_apart_at_the_name_and_slashes_belong_to_it() {
        let found = |method: &str, path: &'static str| {
            let method = Method::from_bytes(method.as_bytes()).unwrap();
            let found = find(&method, path);
            found.map(|(route, subject)| (route.endpoint, subject)).map_err(|p| p.status().as_u16())
        };
        assert_eq!(found("GET", "/v1/keys/a/b"), Ok((Endpoint::ReadKey, "a/b")));
        assert_eq!(found("HEAD", "/v1/keys/a"), Ok((Endpoint::ReadKey, "a")));
        assert_eq!(found("GET", "/v1/keys"), Ok((Endpoint::ListKeys, "")));
        assert_eq!(found("POST", "/v1/locks/a/b/renew"), Ok((Endpoint::RenewLock, "a/b")));
        assert_eq!(found("POST", "/v1/locks/renew"), Ok((Endpoint::AcquireLock, "renew")));
        assert_eq!(found("DELETE", "/v1/locks/a/renew"), Ok((Endpoint::ReleaseLock, "a/renew")));
        assert_eq!(found("PATCH", "/v1/keys/a"), Err(405));
        for path in ["/v1/keys/", "/v1/nothing", "/v1/keysa"] {
            assert_eq!(found("GET", path), Err(404), "{path}");
        }
    }
}
