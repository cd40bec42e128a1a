//! Serves the static files of the console, which are in the directory `pages`.
//!
//! They are embedded in the binary: there is no build step, and nothing is loaded from elsewhere. A
//! content security policy makes browsers run no other script, send nothing to another server, and
//! show the console in no frame of another site.

use std::hash::{DefaultHasher, Hasher};
use std::sync::LazyLock;

use axum::extract::Path;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};

/// The policy that browsers apply to the pages. Trusted types forbid turning text into markup. The
/// hash is that of the script in `index.html`.
const POLICY: &str = "default-src 'none'; script-src 'self' \
                      'sha256-YDGwP4WKPZDoCSWieXqLRFlYKpC3zAP39cWYjDUpirQ='; \
                      style-src 'self'; img-src 'self'; \
                      connect-src 'self'; base-uri 'none'; form-action 'none'; \
                      frame-ancestors 'none'; require-trusted-types-for 'script'";

const HTML: &str = "text/html; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";
const STYLE: &str = "text/css; charset=utf-8";
const IMAGE: &str = "image/svg+xml";

/// Declares files by name and content type.
macro_rules! files {
    ($($name:literal: $kind:ident),* $(,)?) => {
        [$(($name, $kind, include_str!(concat!("../pages/", $name)))),*]
    };
}

/// Name, content type and content of every file.
const FILES: [(&str, &str, &str); 18] = files! {
    "index.html": HTML,
    "console.css": STYLE,
    "icon.svg": IMAGE,
    "app.js": SCRIPT,
    "dom.js": SCRIPT,
    "format.js": SCRIPT,
    "data.js": SCRIPT,
    "rest.js": SCRIPT,
    "overview.js": SCRIPT,
    "latencies.js": SCRIPT,
    "usage.js": SCRIPT,
    "ring.js": SCRIPT,
    "ranges.js": SCRIPT,
    "keys.js": SCRIPT,
    "entry.js": SCRIPT,
    "locks.js": SCRIPT,
    "hot.js": SCRIPT,
    "connect.js": SCRIPT,
};

/// One ETag for all files, so that a page and its scripts always come from the same binary.
static TAG: LazyLock<String> = LazyLock::new(|| {
    let mut hasher = DefaultHasher::new();
    FILES.iter().for_each(|(_, _, text)| hasher.write(text.as_bytes()));
    format!("\"{:016x}\"", hasher.finish())
});

/// Returns the page that loads the others.
pub(crate) async fn index(request_headers: HeaderMap) -> Response {
    file("index.html", &request_headers)
}

/// Returns one of the other files.
pub(crate) async fn named(Path(name): Path<String>, request_headers: HeaderMap) -> Response {
    file(&name, &request_headers)
}

fn file(name: &str, request_headers: &HeaderMap) -> Response {
    let Some(&(_, kind, text)) = FILES.iter().find(|(known, ..)| *known == name) else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let mut headers = HeaderMap::new();
    for (name, value) in security_headers() {
        headers.insert(name, HeaderValue::from_static(value));
    }
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    // Cached, but revalidated at every use, because an upgrade does not change the URL.
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    if let Ok(tag) = HeaderValue::from_str(&TAG) {
        // A proxy that compresses makes the tag weak, or appends the coding to it.
        let mut known =
            request_headers.get_all(header::IF_NONE_MATCH).iter().flat_map(HeaderValue::to_str);
        let is_known = known.any(|tags| tags.contains(TAG.trim_end_matches('"')));
        headers.insert(header::ETAG, tag);
        if is_known {
            return (StatusCode::NOT_MODIFIED, headers).into_response();
        }
    }
    (headers, text).into_response()
}

/// The headers that limit what a page can do, and what others can do with it.
fn security_headers() -> [(HeaderName, &'static str); 5] {
    [
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "same-origin"),
        (HeaderName::from_static("cross-origin-opener-policy"), "same-origin"),
        (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
    ]
}

#[cfg(test)]
mod tests {
    use base64::prelude::{BASE64_STANDARD, Engine};
    use sha2::{Digest, Sha256};

    use super::*;

    /// Maximum size of all files together in bytes: the console opens at once, even over a slow
    /// link.
    const BYTES_MAX: usize = 150_000;

    #[test]
    fn the_console_is_small_and_needs_no_other_server() {
        let bytes: usize = FILES.iter().map(|(_, _, text)| text.len()).sum();
        assert!(bytes < BYTES_MAX, "{bytes} bytes");
        for (name, _, text) in FILES {
            for word in [" src=\"http", "@import", "url(http", "eval(", "innerHTML", "onclick=\""] {
                assert!(!text.contains(word), "{name}: {word}");
            }
        }
    }

    #[test]
    fn the_policy_allows_the_script_in_the_page() {
        let (_, rest) = FILES[0].2.split_once("<script>").unwrap();
        let (script, _) = rest.split_once("</script>").unwrap();
        let source = format!("'sha256-{}'", BASE64_STANDARD.encode(Sha256::digest(script)));
        assert!(POLICY.contains(&source), "the policy must contain {source}");
    }

    #[test]
    fn every_module_that_is_imported_is_served() {
        for (name, _, text) in FILES {
            let imported =
                text.lines().filter(|line| line.starts_with("import ") && line.ends_with("\";"));
            for line in imported {
                let module = line.rsplit_once("\"./").and_then(|(_, rest)| rest.split_once('"'));
                let module = module.map(|(module, _)| module).unwrap_or_default();
                let is_served = FILES.iter().any(|(known, ..)| *known == module);
                assert!(is_served, "{name}: {line}");
            }
        }
    }
}
