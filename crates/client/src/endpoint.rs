//! Parsing of endpoints as users write them.

use http::uri::Authority;

use crate::error::Error;

/// Returns whether an endpoint requires TLS: `Some(true)` for `https://host:port`, `Some(false)`
/// for `http://host:port`, and `None` otherwise.
pub fn wants_encryption(endpoint: &str) -> Option<bool> {
    let (scheme, _) = endpoint.split_once("://")?;
    let is = |name| scheme.eq_ignore_ascii_case(name);
    if is("https") { Some(true) } else { is("http").then_some(false) }
}

/// Returns the `host:port` of an endpoint that is written as `host:port`, `http://host:port` or
/// `https://host:port`.
///
/// # Errors
/// Returns [`Error::Invalid`] if the endpoint is malformed. The message describes the mistake.
pub fn parse_endpoint(text: &str) -> Result<String, Error> {
    let refuse = |why: &str| Err(Error::Invalid(format!("endpoint {text:?} {why}")));
    if text.is_empty() {
        return Err(Error::Invalid("an endpoint is empty; use host:port".to_owned()));
    }
    if text.contains(char::is_whitespace) {
        return refuse("contains a space; use host:port, and separate endpoints with commas");
    }
    let address = match text.split_once("://") {
        Some((_, rest)) if wants_encryption(text).is_some() => {
            rest.strip_suffix('/').unwrap_or(rest)
        }
        Some(_) => return refuse("is not host:port"),
        None => text,
    };
    let is_plain = !address.contains(['/', '@']) && address.parse::<Authority>().is_ok();
    let (host, port) = match address.rsplit_once(':') {
        // The last group of an IPv6 address is not a port.
        Some((host, port)) if is_plain && (!host.contains(':') || host.ends_with(']')) => {
            (host, port)
        }
        None if is_plain => return refuse("has no port; use host:port, such as 127.0.0.1:7401"),
        _ => return refuse("is not host:port"),
    };
    let is_port = port.bytes().all(|b| b.is_ascii_digit()) && port.parse().unwrap_or(0u16) > 0;
    match (host.is_empty(), is_port) {
        (true, _) => refuse("has no host; use host:port"),
        (false, false) => refuse("has no port from 1 to 65535"),
        (false, true) => Ok(address.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_and_its_url_are_the_same_endpoint() {
        for (text, address) in [
            ("127.0.0.1:7401", "127.0.0.1:7401"),
            ("http://127.0.0.1:7401", "127.0.0.1:7401"),
            ("HTTP://node-1.example:7401/", "node-1.example:7401"),
            ("[::1]:7401", "[::1]:7401"),
            ("http://[::1]:7401", "[::1]:7401"),
            ("https://[::1]:7401/", "[::1]:7401"),
        ] {
            assert_eq!(parse_endpoint(text).as_deref(), Ok(address));
        }
    }

    #[test]
    fn the_scheme_of_an_endpoint_says_whether_to_encrypt() {
        for (endpoint, wish) in [
            ("https://a:1", Some(true)),
            ("HTTP://a:1", Some(false)),
            ("a:1", None),
            ("ftp://a:1", None),
        ] {
            assert_eq!(wants_encryption(endpoint), wish, "{endpoint}");
        }
    }

    #[test]
    fn an_endpoint_that_can_never_be_reached_is_refused_with_its_mistake() {
        for (text, mistake) in [
            ("", "empty"),
            (" ", "space"),
            ("127.0.0.1:7401 127.0.0.1:7402", "space"),
            (" 127.0.0.1:7401", "space"),
            ("127.0.0.1", "no port"),
            ("localhost", "no port"),
            ("http://localhost", "no port"),
            ("localhost:", "no port"),
            ("localhost:0", "no port"),
            ("localhost:70000", "no port"),
            ("localhost:+1", "no port"),
            (":7401", "host"),
            ("::1", "not host:port"),
            ("a:1,b:2", "not host:port"),
            ("127.0.0.1:7401/", "not host:port"),
            ("http://127.0.0.1:7401/v3", "not host:port"),
            ("user@host:7401", "not host:port"),
            ("https://127.0.0.1", "no port"),
            ("tcp://127.0.0.1:7401", "not host:port"),
        ] {
            match parse_endpoint(text) {
                Err(Error::Invalid(why)) => assert!(why.contains(mistake), "{text:?}: {why}"),
                other => panic!("{text:?}: {other:?}"),
            }
        }
    }
}
