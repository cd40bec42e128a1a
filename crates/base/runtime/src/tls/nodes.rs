//! The subject alternative names that distinguish the certificate of a node from that of a user.

use std::fmt;

use super::certificate::Certificate;

/// The name that makes a certificate one of a node, unless others are configured.
pub const NODE_URI: &str = "holdfast://node";

/// The names that make a certificate one of a node: URIs, host names and addresses. A `*` as the
/// first label of a host name matches any one label.
///
/// By default it is [`NODE_URI`]. CAs that cannot put it into certificates need others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeNames(Vec<String>);

impl Default for NodeNames {
    fn default() -> Self {
        Self(vec![NODE_URI.to_owned()])
    }
}

impl NodeNames {
    /// Checks `names`.
    ///
    /// # Errors
    /// Returns the problem, for the error message of the setting.
    pub fn new(names: &[String]) -> Result<Self, String> {
        if names.is_empty() {
            return Err(format!(
                "must contain at least one name, such as {NODE_URI}, or no node can connect"
            ));
        }
        match names.iter().find(|name| !is_name(name)) {
            None => Ok(Self(names.to_vec())),
            Some(bad) => Err(format!(
                "must contain only URIs and host names such as *.db.example.org, not {bad:?}"
            )),
        }
    }

    /// Whether a certificate has one of them. The common name does not count: users have one, too.
    pub(super) fn include(&self, certificate: &Certificate) -> bool {
        self.0.iter().any(|allowed| match allowed.contains("://") {
            true => certificate.uris.contains(allowed),
            false => certificate.names.iter().any(|host| matches_host(allowed, host)),
        })
    }
}

impl fmt::Display for NodeNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.as_slice() {
            [only] if only == NODE_URI => write!(f, "the URI {only}"),
            names => write!(f, "a name from peer_tls.allowed_names ({})", names.join(", ")),
        }
    }
}

fn is_name(name: &str) -> bool {
    let is_text = |text: &str| !text.is_empty() && text.chars().all(|c| c.is_ascii_graphic());
    match name.split_once("://") {
        Some((scheme, rest)) => is_text(scheme) && is_text(rest),
        None => {
            let host = name.strip_prefix("*.").unwrap_or(name);
            is_text(host) && !host.contains(['*', '/', '@', ','])
        }
    }
}

/// Whether `host` is the host name `allowed`, or matches that wildcard.
fn matches_host(allowed: &str, host: &str) -> bool {
    match (allowed.strip_prefix("*."), host.split_once('.')) {
        (Some(all), Some((label, rest))) => !label.is_empty() && rest.eq_ignore_ascii_case(all),
        (Some(_), None) => false,
        (None, _) => host.eq_ignore_ascii_case(allowed),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(names: &[&str]) -> Vec<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn a_star_stands_for_one_label_and_only_names_of_hosts_ignore_case() {
        let spiffe = "spiffe://example.org/db";
        let allowed = NodeNames::new(&names(&["*.db.example.org", "n1", spiffe])).unwrap();
        let of_host = |host: &str| Certificate { names: names(&[host]), ..Certificate::default() };
        for host in ["a.db.example.org", "A.DB.example.org", "*.db.example.org", "N1"] {
            assert!(allowed.include(&of_host(host)), "{host}");
        }
        for host in ["db.example.org", ".db.example.org", "a.b.db.example.org", "n1.example.org"] {
            assert!(!allowed.include(&of_host(host)), "{host}");
        }
        let of_uri = |uri: &str| Certificate { uris: names(&[uri]), ..Certificate::default() };
        assert!(allowed.include(&of_uri(spiffe)));
        for uri in ["spiffe://example.org/DB", "n1", NODE_URI] {
            assert!(!allowed.include(&of_uri(uri)), "{uri}");
        }
        let user = Certificate { user: "n1".to_owned(), ..Certificate::default() };
        assert!(!allowed.include(&user), "a common name is that of a user");
    }

    #[test]
    fn names_that_no_certificate_can_have_are_refused() {
        for bad in ["", "*", "*.", "a.*", "a b", "://x", "a,b", "db/x"] {
            let problem = NodeNames::new(&names(&["a.example.org", bad])).unwrap_err();
            assert!(problem.ends_with(&format!("not {bad:?}")), "{problem}");
        }
        assert!(NodeNames::new(&[]).is_err());
        assert_eq!(NodeNames::new(&names(&[NODE_URI])), Ok(NodeNames::default()));
    }
}
