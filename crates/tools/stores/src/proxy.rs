//! Chooses the HTTP proxy for each request to an object store or to its token service.
//!
//! The HTTP library sends loopback requests to the proxy too, ignores wildcards and ports in
//! `NO_PROXY`, and does not report what it chose. So this module makes the choice, and each of the
//! library's clients is fixed to one proxy or to direct connections.

use std::cell::Cell;
use std::fmt;
use std::sync::OnceLock;

use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};
use object_store::{ClientConfigKey, ClientOptions};
use reqwest::Url;

use crate::{Error, Variables, no_proxy};

/// The hosts that are never proxied, because a proxy would resolve them to its own machine: the
/// loopback addresses and the metadata service.
const LOCAL: &str = "localhost,127.0.0.0/8,::1,0.0.0.0,169.254.0.0/16,fe80::/10,fd00:ec2::/32,\
                     metadata.google.internal";

tokio::task_local! {
    /// The route of the task's latest request. The library's errors cannot carry it.
    static ROUTE: Cell<Option<Route>>;
}

/// The proxy that a request used, for error messages.
pub(crate) struct Route {
    /// The proxy without its credentials, and the variable that chose it.
    pub(crate) proxy: String,
    pub(crate) remedy: String,
}

/// The proxy settings, from which the library gets its HTTP clients.
#[derive(Clone)]
pub(crate) struct Connector {
    http: Option<Proxy>,
    https: Option<Proxy>,
    exceptions: String,
    /// The variable to which an exception must be added.
    exceptions_name: &'static str,
}

#[derive(Clone)]
struct Proxy {
    variable: &'static str,
    url: Url,
    /// It is built on first use, since that loads the system's certificates.
    client: OnceLock<Result<HttpClient, Error>>,
}

/// An HTTP client that chooses the route of each request.
struct Router {
    settings: Connector,
    options: ClientOptions,
    direct: HttpClient,
}

/// Runs `work`, and also returns the route of its last request if that used a proxy.
pub(crate) async fn traced<T>(work: impl Future<Output = T>) -> (T, Option<Route>) {
    ROUTE.scope(Cell::new(None), async { (work.await, ROUTE.with(Cell::take)) }).await
}

impl Connector {
    pub(crate) fn new(environment: &Variables) -> Self {
        let get = |name: &'static str| environment.get(name).map(|value| (name, value));
        // In a CGI script, the sender of the request controls `HTTP_PROXY`.
        let is_trusted = get("REQUEST_METHOD").is_none();
        let proxy = |names: [&'static str; 2]| {
            let mut set = names.into_iter().chain(["ALL_PROXY", "all_proxy"]).filter_map(get);
            set.find_map(|(name, value)| Proxy::parse(name, value)).filter(|_| is_trusted)
        };
        let (name, list) = get("NO_PROXY").or(get("no_proxy")).unwrap_or(("NO_PROXY", ""));
        Self {
            http: proxy(["HTTP_PROXY", "http_proxy"]),
            https: proxy(["HTTPS_PROXY", "https_proxy"]),
            exceptions: format!("{LOCAL},{list}"),
            exceptions_name: name,
        }
    }

    /// Returns the settings of a provider's own variables, such as `AWS_PROXY_URL`.
    fn of_provider(url: &str, options: &ClientOptions) -> object_store::Result<Self> {
        let proxy = Proxy::parse("the provider's PROXY_URL", url).ok_or_else(|| {
            let source = "the provider's PROXY_URL must be a URL such as http://proxy:3128".into();
            object_store::Error::Generic { store: "proxy", source }
        })?;
        let exceptions = options.get_config_value(&ClientConfigKey::ProxyExcludes);
        Ok(Self {
            http: Some(proxy.clone()),
            https: Some(proxy),
            exceptions: exceptions.unwrap_or_default(),
            exceptions_name: "the provider's PROXY_EXCLUDES",
        })
    }

    fn choose(&self, is_tls: bool, host: &str, port: Option<u16>) -> Option<(&Proxy, Route)> {
        let (proxy, usual_port) = if is_tls { (&self.https, 443) } else { (&self.http, 80) };
        let port = port.unwrap_or(usual_port);
        let proxy = proxy.as_ref().filter(|_| !no_proxy::covers(&self.exceptions, host, port))?;
        let address = proxy.url.authority().rsplit('@').next().unwrap_or_default();
        let list = self.exceptions_name;
        let route = Route {
            proxy: format!("{}://{address} (from {})", proxy.url.scheme(), proxy.variable),
            remedy: format!("check that the proxy permits {host}:{port}, or add {host} to {list}"),
        };
        Some((proxy, route))
    }
}

impl Proxy {
    fn parse(variable: &'static str, text: &str) -> Option<Self> {
        let scheme = if text.contains("://") { "" } else { "http://" };
        let url = Url::parse(&format!("{scheme}{text}")).ok()?;
        let is_known = ["http", "socks"].iter().any(|known| url.scheme().starts_with(known));
        // An environment file may have left the quotes of an empty value.
        let is_valid = is_known && !url.host_str()?.contains(['"', '\'']);
        is_valid.then(|| Self { variable, url, client: OnceLock::new() })
    }

    fn client(&self, options: &ClientOptions) -> Result<HttpClient, HttpError> {
        let client = self.client.get_or_init(|| {
            client(options, self.url.as_str(), "")
                .map_err(|_| Error("the proxy's URL or CA certificate is not supported".into()))
        });
        client.clone().map_err(|error| HttpError::new(HttpErrorKind::Connect, error))
    }
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let settings = match options.get_config_value(&ClientConfigKey::ProxyUrl) {
            Some(url) => Self::of_provider(&url, options)?,
            None => self.clone(),
        };
        // Only an explicit proxy makes the library ignore the environment. This one serves no host.
        let direct = client(options, "http://127.0.0.1:0", "*,0.0.0.0/0,::/0")?;
        Ok(HttpClient::new(Router { settings, options: options.clone(), direct }))
    }
}

#[async_trait::async_trait]
impl HttpService for Router {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let uri = request.uri();
        let is_tls = uri.scheme_str() == Some("https");
        let chosen = self.settings.choose(is_tls, uri.host().unwrap_or_default(), uri.port_u16());
        let (proxy, route) = chosen.unzip();
        let _ = ROUTE.try_with(|latest| latest.set(route));
        match proxy {
            Some(proxy) => proxy.client(&self.options)?.execute(request).await,
            None => self.direct.execute(request).await,
        }
    }
}

// The URL of a proxy can contain a password.
impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connector").finish_non_exhaustive()
    }
}

impl fmt::Debug for Router {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Router").finish_non_exhaustive()
    }
}

fn client(options: &ClientOptions, proxy: &str, except: &str) -> object_store::Result<HttpClient> {
    let options = options.clone().with_proxy_url(proxy).with_proxy_excludes(except);
    ReqwestConnector::default().connect(&options)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_choose_the_proxy_by_scheme_host_and_port() {
        let connector = Connector::new(&Variables::from_iter([
            ("https_proxy", "user:secret@tls.test:3128"),
            ("HTTP_PROXY", "\"\""),
            ("ALL_PROXY", "http://all.test"),
            ("no_proxy", "*.corp.test,s3.test:443"),
        ]));
        let proxy = |is_tls, host| connector.choose(is_tls, host, None).map(|(_, way)| way.proxy);
        assert_eq!(proxy(true, "a.test").unwrap(), "http://tls.test:3128 (from https_proxy)");
        assert_eq!(proxy(false, "s3.test").unwrap(), "http://all.test (from ALL_PROXY)");
        for host in ["s3.test", "a.corp.test", "localhost", "b.localhost", "127.1.2.3", "[::1]"] {
            assert_eq!(proxy(true, host), None, "{host}");
        }
    }
}
