//! Validates a configured address that other nodes or clients will connect to.

use std::net::{IpAddr, Ipv6Addr};

/// Longest name in DNS.
const NAME_BYTES_MAX: usize = 253;

/// Checks that `text` is `host:port` and that others can connect to it, as far as its form shows.
/// The host is a name, an IPv4 address or an IPv6 address in brackets.
///
/// # Errors
/// Returns the problem, for the error message of the setting.
pub fn check_reachable(text: &str) -> Result<(), String> {
    let refused =
        |problem: &str| format!("must be {problem}, such as host:7411 or [::1]:7411, not {text:?}");
    let (host, port) = text.rsplit_once(':').ok_or_else(|| refused("an address with a port"))?;
    if !port.parse::<u16>().is_ok_and(|port| port > 0) {
        return Err(refused("an address with a port from 1 to 65535"));
    }
    let ip = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(inner) => {
            let ip = inner.parse::<Ipv6Addr>();
            Some(IpAddr::V6(ip.map_err(|_| refused("an IPv6 address in brackets"))?))
        }
        None if is_name(host) => host.parse().ok(),
        None => return Err(refused("a host name or IP address with a port")),
    };
    if ip.is_some_and(|ip| ip.is_unspecified()) {
        return Err(refused("an address that others can connect to"));
    }
    Ok(())
}

fn is_name(host: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    (1..=NAME_BYTES_MAX).contains(&host.len()) && host.chars().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_can_be_connected_to_is_taken() {
        for good in ["a:1", "127.0.0.1:7411", "[::1]:7411", "node-1.example.org:65535", "a_b:7"] {
            assert_eq!(check_reachable(good), Ok(()), "{good}");
        }
        for bad in [
            "",
            "a",
            ":1",
            "a:",
            "a:0",
            "a:65536",
            "a:x",
            "http://a:1",
            "a b:1",
            "::1:7411",
            "[::1]",
            "[a]:1",
            "0.0.0.0:7401",
            "[::]:7401",
            "a:1/x",
            "a,b:1",
        ] {
            let problem = check_reachable(bad).unwrap_err();
            assert!(problem.ends_with(&format!(", not {bad:?}")), "{problem}");
        }
    }
}
