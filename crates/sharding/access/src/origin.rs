//! Rejects HTTP requests from foreign web pages (cross-site request forgery and DNS rebinding).
//!
//! A browser sends the requests of any page, even to a server on its own machine. Programs (curl,
//! Patroni, etcd clients) send no `Origin` or `Referer`. Browsers identify the requesting page in
//! these headers, at least with every method but GET and HEAD, and this server must have served
//! that page. The host name in the request must also be one of the server's own. Otherwise, the
//! owner of a foreign page could make its domain resolve to this server, and the page would seem to
//! come from here.
//!
//! A reverse proxy may replace `Host`, so that it differs from the address of the page. The browser
//! must then confirm that both have the same origin. It does so with `Sec-Fetch-Site`, which it
//! sends only over HTTPS and to localhost, or by letting the page set `Holdfast-Same-Origin`, which
//! for another origin requires a CORS preflight that no node grants. The host name in the page's
//! address is then checked as well. Over HTTPS that is unnecessary: no proxy has a certificate for
//! a foreign name.
//!
//! The content type matters little: only the one that nothing but HTML forms send is rejected. The
//! types that `curl -d` and Node.js's `fetch` send may come from pages as well.

use std::net::IpAddr;

use http::{HeaderMap, Uri, header};
use tonic::Status;

/// Header, sent by browsers alone, that relates the requesting page to this server.
const FETCH_SITE: &str = "sec-fetch-site";
/// Header that a page can add only to requests to its own origin. Its value is ignored.
const SAME_ORIGIN: &str = "holdfast-same-origin";
/// Headers, sent by browsers alone, that name the requesting page.
const PAGE_HEADERS: [&str; 2] = ["origin", "referer"];
/// Content type of a form with files.
const FORM: &[u8] = b"multipart/form-data";
/// Domains that cannot be registered.
const LOCAL_DOMAINS: [&str; 4] = [".localhost", ".local", ".internal", ".home.arpa"];

/// The reason why a request is rejected because of its origin.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OriginError {
    /// It has the content type of a form, which no program needs here.
    #[error("multipart/form-data is not supported; send JSON")]
    Form,
    /// A page of another server sent it.
    #[error("cross-origin requests from web pages are not allowed")]
    Page,
    /// A page sent it whose address is not the one in `Host`, and nothing shows that a proxy is the
    /// reason.
    #[error(
        "cross-origin requests from web pages are not allowed: the page is at {page:?}, but Host \
         is {host:?}; a reverse proxy must preserve that header (nginx: `proxy_set_header Host \
         $http_host;`)"
    )]
    Host {
        /// The host and port of the page.
        page: String,
        /// The host and port of the request.
        host: String,
    },
    /// It names this server in a way that a foreign page could.
    #[error(
        "host name {0:?} is not allowed; use an IP address, or add the name to listen.http_names"
    )]
    Name(String),
}

impl From<OriginError> for Status {
    fn from(foreign: OriginError) -> Self {
        match foreign {
            OriginError::Form => Self::invalid_argument(foreign.to_string()),
            OriginError::Page | OriginError::Host { .. } | OriginError::Name(_) => {
                Self::permission_denied(foreign.to_string())
            }
        }
    }
}

/// Rejects requests that foreign pages make a browser send, whatever their method: a page under a
/// foreign host name can send a GET without identifying itself. `has_name` tests for a configured
/// host name.
///
/// # Errors
/// [`OriginError`]: respond with status 415 for a form, and otherwise with 403.
pub fn check(
    headers: &HeaderMap,
    uri: &Uri,
    has_name: impl Fn(&str) -> bool,
) -> Result<(), OriginError> {
    if let Some(host) = host_of(headers, uri) {
        check_name(name_of(host), &has_name)?;
    }
    check_posted(headers, uri, has_name)
}

/// Like [`check`], for an API that only takes POST. Browsers always identify the page then, so
/// programs may use any host name.
///
/// # Errors
/// As [`check`].
pub fn check_posted(
    headers: &HeaderMap,
    uri: &Uri,
    has_name: impl Fn(&str) -> bool,
) -> Result<(), OriginError> {
    let kind = headers.get(header::CONTENT_TYPE).map_or(&b""[..], |kind| kind.as_bytes());
    if kind.get(..FORM.len()).is_some_and(|kind| kind.eq_ignore_ascii_case(FORM)) {
        return Err(OriginError::Form);
    }
    let site = headers.get(FETCH_SITE).map(|site| site.as_bytes());
    let mut pages = PAGE_HEADERS.iter().flat_map(|name| headers.get_all(*name)).peekable();
    if site.is_none() && pages.peek().is_none() {
        return Ok(());
    }
    if site.is_some_and(|site| site != b"same-origin" && site != b"none") {
        return Err(OriginError::Page);
    }
    let host = host_of(headers, uri).ok_or(OriginError::Page)?;
    let is_same_origin = site.is_some_and(|site| site == b"same-origin");
    for page in pages {
        let page = Uri::try_from(page.as_bytes()).map_err(|_| OriginError::Page)?;
        let (Some(scheme @ ("http" | "https")), Some(page)) = (page.scheme_str(), page.authority())
        else {
            return Err(OriginError::Page);
        };
        if page == host || is_same_origin && scheme == "https" {
            continue;
        }
        if !is_same_origin && !headers.contains_key(SAME_ORIGIN) {
            return Err(OriginError::Host { page: page.to_string(), host: host.to_owned() });
        }
        check_name(name_of(page.as_str()), &has_name)?;
    }
    check_name(name_of(host), &has_name)
}

fn host_of<'a>(headers: &'a HeaderMap, uri: &'a Uri) -> Option<&'a str> {
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok());
    host.or_else(|| uri.authority().map(|authority| authority.as_str()))
}

fn check_name(name: &str, has_name: &impl Fn(&str) -> bool) -> Result<(), OriginError> {
    let is_own = is_local(name) || has_name(name);
    if is_own { Ok(()) } else { Err(OriginError::Name(name.to_owned())) }
}

/// The name or address in `host:port`, without brackets, and without the dot that an absolute name
/// may end with.
pub fn name_of(host: &str) -> &str {
    if let Some((address, _)) = host.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        return address;
    }
    let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
    name.strip_suffix('.').unwrap_or(name)
}

/// Whether a name cannot belong to a foreign page: an address, a name without a domain, or one in a
/// domain that cannot be registered.
fn is_local(name: &str) -> bool {
    let is_in = |domain: &&str| {
        let at = name.len().checked_sub(domain.len());
        at.and_then(|at| name.get(at..)).is_some_and(|end| end.eq_ignore_ascii_case(domain))
    };
    name.parse::<IpAddr>().is_ok() || !name.contains('.') || LOCAL_DOMAINS.iter().any(is_in)
}

#[cfg(test)]
mod tests {
    use http::HeaderName;

    use super::*;

    type Check = fn(&HeaderMap, &Uri, fn(&str) -> bool) -> Result<(), OriginError>;

    fn ask_by(check: Check, headers: &[(&'static str, &str)]) -> Result<(), OriginError> {
        let uri = Uri::from_static("/v3/kv/put");
        let headers = headers
            .iter()
            .map(|(name, value)| (HeaderName::from_static(name), value.parse().unwrap()));
        check(&headers.collect(), &uri, |name| name == "db.example.org")
    }

    fn ask(headers: &[(&'static str, &str)]) -> Result<(), OriginError> {
        let posted = ask_by(check_posted, headers);
        // A request that is refused for one method is refused for every other.
        assert!(posted.is_ok() || ask_by(check, headers) == posted, "{headers:?}");
        posted
    }

    #[test]
    fn programs_that_post_are_served_under_any_name_with_any_type() {
        for host in ["127.0.0.1:7421", "db:7421", "kv.example.com:2379"] {
            assert_eq!(ask(&[("host", host)]), Ok(()));
            for kind in ["application/json", "application/x-www-form-urlencoded", "text/plain"] {
                assert_eq!(ask(&[("host", host), ("content-type", kind)]), Ok(()), "{kind}");
            }
        }
    }

    #[test]
    fn a_page_of_another_server_is_refused_whatever_names_it() {
        let host = ("host", "127.0.0.1:7421");
        let foreign = [
            ("origin", "http://evil.example"),
            ("origin", "http://127.0.0.1:3000"),
            ("origin", "null"),
            ("referer", "http://evil.example/page"),
            ("sec-fetch-site", "cross-site"),
            ("sec-fetch-site", "same-site"),
        ];
        for page in foreign {
            let refused = ask(&[host, page]);
            assert!(
                matches!(refused, Err(OriginError::Page | OriginError::Host { .. })),
                "{page:?}"
            );
        }
        let form = ("content-type", "Multipart/Form-Data; boundary=x");
        assert_eq!(ask(&[host, form]), Err(OriginError::Form));
    }

    #[test]
    fn an_own_page_is_served_under_names_that_cannot_be_somebody_elses() {
        let own = |host: &str| {
            let (origin, page) = (format!("http://{host}"), format!("http://{host}/console?x=1"));
            let site = ("sec-fetch-site", "same-origin");
            ask(&[("host", host), ("origin", &origin), ("referer", &page), site])
        };
        let known = ["127.0.0.1:7421", "[::1]:7421", "localhost:7421", "db:7421", "x.localhost"];
        for host in known.into_iter().chain(["db.example.org:7421", "db.example.org.:7421"]) {
            assert_eq!(own(host), Ok(()), "{host}");
        }
        // Its owner can make it resolve to any address, even that of this machine.
        for host in ["evil.example:7421", "127.0.0.1.evil.example", "evil.example."] {
            assert!(matches!(own(host), Err(OriginError::Name(_))), "{host}");
        }
    }

    #[test]
    fn behind_a_proxy_that_replaces_host_the_browser_must_vouch_for_the_page() {
        let (site, marked) = (("sec-fetch-site", "same-origin"), (SAME_ORIGIN, "1"));
        for host in ["127.0.0.1:7421", "holdfast_nodes", "db.example.org"] {
            let from = |page, auth_method| ask(&[("host", host), ("origin", page), auth_method]);
            for page in ["https://kv.example.com", "http://localhost:8080"] {
                assert_eq!(from(page, site), Ok(()), "{page}");
            }
            for page in ["http://10.0.0.5:8080", "http://db.example.org:8080", "http://kv"] {
                assert_eq!(from(page, marked), Ok(()), "{page}");
                let remedy = from(page, ("accept", "*/*")).unwrap_err().to_string();
                assert!(remedy.contains("proxy_set_header Host $http_host;"), "{remedy}");
            }
            for page in ["null", "chrome-extension://abc"] {
                assert_eq!(from(page, marked), Err(OriginError::Page), "{page}");
            }
        }
        let page = ("origin", "https://db.example.org");
        for other in ["same-site", "cross-site"] {
            let headers = [("host", "kv"), page, marked, ("sec-fetch-site", other)];
            assert_eq!(ask(&headers), Err(OriginError::Page));
        }
    }

    #[test]
    fn a_rebound_name_is_refused_behind_a_proxy_too() {
        let rebound = Err(OriginError::Name("evil.example".into()));
        for auth_method in [("sec-fetch-site", "same-origin"), (SAME_ORIGIN, "1")] {
            for name in PAGE_HEADERS {
                assert_eq!(
                    ask(&[("host", "kv"), (name, "http://evil.example:80/"), auth_method]),
                    rebound
                );
            }
            let page = ("origin", "https://evil.example");
            assert_eq!(ask(&[("host", "evil.example"), page, auth_method]), rebound);
        }
    }

    #[test]
    fn a_page_that_only_reads_is_known_by_the_name_of_the_server_alone() {
        let read = |host| ask_by(check, &[("host", host)]);
        let known = ["127.0.0.1:7421", "db.example.org", "kv.prod.svc.Cluster.Local:80", "kv"];
        for host in known {
            assert_eq!(read(host), Ok(()), "{host}");
        }
        for host in ["evil.example:7421", "evil.local.example", "local.example"] {
            assert!(matches!(read(host), Err(OriginError::Name(_))), "{host}");
        }
        assert_eq!(ask_by(check, &[]), Ok(()), "browsers always name the server");
    }
}
