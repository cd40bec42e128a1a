//! The expiry of this node's certificates.

use std::time::Duration;

use holdfast_health::count;

use crate::deps::CertificateExpiry;

/// The configuration section of the certificate that clients see. A node is not ready once that has
/// expired.
pub(super) const CLIENTS: &str = "tls";
/// The section of the certificate that only other nodes see. Its expiry does not make a node
/// unready: open connections outlast it, and all nodes would leave a load balancer at once.
pub(super) const PEERS: &str = "peer_tls";
/// Time before the expiry of a certificate from which the status warns of it.
const WARNING_S: u64 = 7 * DAY_S;
const DAY_S: u64 = 24 * HOUR_S;
const HOUR_S: u64 = 3_600;

/// Describes the certificate in `section` if it has expired at the wall-clock time `now`.
pub(super) fn expired(
    certificates: &[CertificateExpiry],
    section: &str,
    now: Duration,
) -> Option<String> {
    certificates.iter().find(|(of, not_after_s)| *of == section && *not_after_s < now.as_secs())?;
    Some(format!("the certificate in [{section}] has expired, so new connections fail; replace it"))
}

/// Describes the certificates that expire soon after `now`.
pub(super) fn expiring(certificates: &[CertificateExpiry], now: Duration) -> Vec<String> {
    let describe = |(section, not_after_s): &CertificateExpiry| {
        let left = match not_after_s.checked_sub(now.as_secs())? {
            WARNING_S.. => return None,
            left @ DAY_S.. => count((left / DAY_S) as usize, "day"),
            left @ HOUR_S.. => count((left / HOUR_S) as usize, "hour"),
            _ => "less than an hour".to_owned(),
        };
        Some(format!("the certificate in [{section}] expires in {left}; replace it"))
    };
    certificates.iter().filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_valid_through_its_last_second_and_announced_a_week_before() {
        let certificates = [("tls", WARNING_S)];
        let at = |seconds| {
            let now = Duration::from_secs(seconds);
            (expiring(&certificates, now).concat(), expired(&certificates, CLIENTS, now).is_some())
        };
        assert_eq!(at(0), (String::new(), false));
        assert_eq!(at(1).0, "the certificate in [tls] expires in 6 days; replace it");
        assert!(at(WARNING_S - HOUR_S).0.contains("in 1 hour;"));
        assert!(at(WARNING_S).0.contains("less than an hour") && !at(WARNING_S).1);
        assert_eq!(at(WARNING_S + 1), (String::new(), true));
    }

    #[test]
    fn the_certificate_for_other_nodes_does_not_concern_clients() {
        let (certificates, now) = ([(CLIENTS, 9), (PEERS, 1)], Duration::from_secs(5));
        assert_eq!(expired(&certificates, CLIENTS, now), None);
        assert!(expired(&certificates, PEERS, now).is_some_and(|text| text.contains("[peer_tls]")));
    }
}
