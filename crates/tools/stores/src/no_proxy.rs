//! The syntax of `NO_PROXY`, the list of the hosts that are reached without a proxy.

use std::net::IpAddr;

/// Whether an entry of `list` covers a host and a port. Entries that are not understood cover
/// nothing, because other programs read the same variable.
pub(crate) fn covers(list: &str, host: &str, port: u16) -> bool {
    let host = bare(host).to_ascii_lowercase();
    let list = list.to_ascii_lowercase();
    let mut entries = list.split(|c: char| c.is_whitespace() || ",;|\"'".contains(c));
    entries.any(|entry| {
        let (pattern, only_port) = split_port(entry);
        only_port.is_none_or(|only| only.parse() == Ok(port)) && matches(bare(pattern), &host)
    })
}

/// Returns the hosts and the port of an entry, which may be written as a URL.
fn split_port(entry: &str) -> (&str, Option<&str>) {
    let entry = entry.split_once("://").map_or(entry, |(_, rest)| rest).trim_end_matches('/');
    match entry.rsplit_once(':') {
        Some((host, port)) if host.ends_with(']') || !host.contains(':') => (host, Some(port)),
        _ => (entry, None),
    }
}

/// Returns a host without the brackets of IPv6 and the final period of an absolute name.
fn bare(host: &str) -> &str {
    host.trim_start_matches('[').trim_end_matches([']', '.'])
}

fn matches(pattern: &str, host: &str) -> bool {
    let address = host.parse::<IpAddr>();
    if pattern.contains('*') {
        // `10.*` stands for addresses, and not for the name `10.example.com`.
        let is_numeric = pattern != "*" && !pattern.contains(char::is_alphabetic);
        return (address.is_ok() || !is_numeric) && matches_wildcards(pattern, host).is_some();
    }
    if let Ok(address) = address {
        return is_in_network(pattern, address.to_canonical()) == Some(true);
    }
    let below = host.strip_suffix(pattern.trim_start_matches('.'));
    below.is_some_and(|below| below.is_empty() || below.ends_with('.'))
}

fn matches_wildcards(pattern: &str, host: &str) -> Option<()> {
    let mut parts = pattern.split('*');
    let middle = host.strip_prefix(parts.next()?)?.strip_suffix(parts.next_back()?)?;
    parts.try_fold(middle, |rest, part| Some(rest.split_once(part)?.1)).map(drop)
}

/// Returns `None` if `network` is not an address or a CIDR block of the family of `address`.
fn is_in_network(network: &str, address: IpAddr) -> Option<bool> {
    let Some((first, bits)) = network.split_once('/') else {
        return Some(network.parse::<IpAddr>().ok()?.to_canonical() == address);
    };
    let common_bits = match (bare(first).parse().ok()?, address) {
        (IpAddr::V4(a), IpAddr::V4(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
        (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
        _ => return None,
    };
    Some(common_bits >= bits.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_cover_their_hosts_and_no_others() {
        for (host, covering, others) in [
            (
                "S3.eu.corp.test.",
                "* corp.test .corp.test *.CORP.test s3.*.corp.* s3.eu.corp.test. corp.test:9000 \
                 *.corp.test:9000 *:9000 https://s3.eu.corp.test:9000/",
                ". : orp.test corp corp.test:443 corp.test:x *.s3.eu.corp.test s4.* 0.0.0.0/0",
            ),
            (
                "192.0.2.130",
                "* 192.0.2.130 192.0.2.130:9000 192.0.2.128/25 0.0.0.0/0 192.0.*",
                "2.130 192.0.2.13 192.0.2.0/25 192.0.2.130/33 192.0.2.130/x 192.0.2.130:1 ::/0",
            ),
            (
                "[2001:db8::1]",
                "* 2001:db8:0::1 [2001:db8::1] [2001:db8::1]:9000 2001:db8::/32",
                "2001:db8::2 [2001:db8::1]:1 2001:db8:1::/48 0.0.0.0/0",
            ),
            ("192.corp.test", "*.test", "192.*"),
        ] {
            for entry in covering.split(' ') {
                assert!(covers(&format!("a.test, {entry};b.test"), host, 9000), "{entry}");
            }
            for entry in others.split(' ') {
                assert!(!covers(&format!("{entry},,"), host, 9000), "{entry}");
            }
        }
    }
}
