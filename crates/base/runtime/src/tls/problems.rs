//! Turns the errors of `rustls` into messages that tell an operator what is wrong and how to fix
//! it.

use std::io;
use std::sync::Arc;

use rustls::{AlertDescription, CertificateError, Error, ExtendedKeyPurpose, OtherError};

use super::certificate::date;
use super::unsupported::Unsupported;

/// The command that issues the certificate of a node.
pub(super) const FOR_NODE: &str = "holdfast cert node NAME ADDRESS…";
/// The command that issues the certificate of a user.
pub(super) const FOR_CLIENT: &str = "holdfast cert client USER";

/// The problems for which `rustls` has only the name that its verifier gives them.
const NAMED: [(&str, &str); 3] = [
    ("EndEntityUsedAsCa", "is signed by a certificate that lacks basicConstraints=CA:TRUE"),
    ("PathLenConstraintViolated", "has more intermediate CAs than one of its CAs allows"),
    ("NameConstraintViolation", "has a name that the name constraints of its CA exclude"),
];

/// Describes what is wrong with a certificate, as the rest of a sentence that starts with its name.
pub(super) fn of_certificate(error: &Error) -> String {
    let problem = match error {
        Error::InvalidCertificate(problem) => problem,
        Error::InvalidCertRevocationList(_) => {
            return "cannot be checked, because a revocation list of its CA has a wrong or \
                    unsupported signature, or that CA may not sign lists"
                .to_owned();
        }
        _ => return format!("cannot be used: {error}"),
    };
    match problem {
        CertificateError::ExpiredContext { not_after, .. } => {
            format!("expired at {}", date(not_after.as_secs()))
        }
        CertificateError::NotValidYetContext { not_before, .. } => {
            format!("is not valid before {}; check the system clocks", date(not_before.as_secs()))
        }
        CertificateError::NotValidForNameContext { expected, presented } => {
            let expected = expected.to_str();
            match names(presented) {
                Some(names) => format!("is valid for {names}, but not for {expected}"),
                None => format!(
                    "is not valid for {expected}: it has no host among its subject alternative \
                     names, and the common name does not count"
                ),
            }
        }
        // The last two mean that a trusted CA has the issuer's name, but another key. The verifier
        // has ruled out that the key or the signature is of an unsupported kind.
        CertificateError::UnknownIssuer
        | CertificateError::BadSignature
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            "is signed by a CA that is not trusted".to_owned()
        }
        CertificateError::Revoked => "is revoked".to_owned(),
        CertificateError::InvalidPurposeContext { required, .. } => {
            let purpose = match required {
                ExtendedKeyPurpose::ClientAuth => "clients",
                ExtendedKeyPurpose::ServerAuth => "servers",
                _ => "this purpose",
            };
            format!("lacks the extended key usage for {purpose}")
        }
        CertificateError::BadEncoding => "is corrupt".to_owned(),
        CertificateError::Other(OtherError(other)) => {
            let text = other.to_string();
            match NAMED.iter().find(|(name, _)| *name == text) {
                Some((_, problem)) => (*problem).to_owned(),
                None if other.is::<super::Error>() || other.is::<Unsupported>() => text,
                None => format!("is not accepted: {text}"),
            }
        }
        other => format!("is not accepted: {other}"),
    }
}

/// Returns the reason within an error if a certificate is of an unsupported kind.
pub(super) fn unsupported(error: &Error) -> Option<&Unsupported> {
    match error {
        Error::InvalidCertificate(CertificateError::Other(other)) => other.0.downcast_ref(),
        _ => None,
    }
}

/// Does the same as [`of_certificate`], and adds the remedy for an unsupported kind.
fn with_remedy(error: &Error, command: &str) -> String {
    unsupported(error).map_or_else(|| of_certificate(error), |kind| kind.with_remedy(command))
}

/// Replaces an error that an unsupported kind of certificate can cause with the reason, if
/// `examine` finds one. The other end then gets an alert that does not blame its CA.
pub(super) fn explained(error: Error, examine: impl FnOnce() -> Option<Unsupported>) -> Error {
    let may_be_of_kind = matches!(
        error,
        Error::InvalidCertificate(
            CertificateError::BadSignature
                | CertificateError::BadEncoding
                | CertificateError::UnsupportedSignatureAlgorithmContext { .. }
                | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. }
                | CertificateError::Other(_)
        )
    );
    match may_be_of_kind.then(examine).flatten() {
        Some(kind) => CertificateError::Other(OtherError(Arc::new(kind))).into(),
        None => error,
    }
}

/// Returns the error for a valid certificate that is not accepted here. `problem` continues a
/// sentence that starts with its name.
pub(super) fn refusal(problem: String) -> Error {
    CertificateError::Other(OtherError(Arc::new(super::Error(problem)))).into()
}

/// Lists the host names and addresses among names as `rustls` prints them, like `DnsName("a")`.
fn names(printed: &[String]) -> Option<String> {
    let hosts = printed.iter().filter_map(|name| {
        let inner = name.strip_prefix("DnsName(").or_else(|| name.strip_prefix("IpAddress("))?;
        Some(inner.trim_end_matches(')').trim_matches('"'))
    });
    let hosts: Vec<&str> = hosts.collect();
    (!hosts.is_empty()).then(|| hosts.join(", "))
}

/// Describes why the other end has refused a connection. `own` is what is known to be unsupported
/// in our certificate, which an alert cannot express.
fn of_refusal(alert: AlertDescription, own: Option<&str>) -> String {
    let is_vague = matches!(
        alert,
        AlertDescription::DecryptError
            | AlertDescription::BadCertificate
            | AlertDescription::CertificateUnknown
    );
    if let Some(own) = own
        && is_vague
    {
        return format!("our certificate {own}");
    }
    let problem = match alert {
        AlertDescription::CertificateRequired | AlertDescription::NoCertificate => {
            "it requires a client certificate; create one with `holdfast cert client USER`"
        }
        AlertDescription::UnknownCA => "it does not trust the CA that signed our certificate",
        // Also the alert for a CA that has the name of a trusted one.
        AlertDescription::DecryptError => {
            "it cannot verify the signature of our certificate: its CA of that name has another \
             key, or it does not support the algorithm"
        }
        AlertDescription::HandshakeFailure => {
            "it supports none of our algorithms; its certificate may have a key that is not \
             supported, such as ECDSA P-521, Ed448 or RSA-PSS"
        }
        AlertDescription::CertificateExpired => "our certificate has expired or is not valid yet",
        AlertDescription::CertificateRevoked => "our certificate is revoked",
        AlertDescription::BadCertificate
        | AlertDescription::UnsupportedCertificate
        | AlertDescription::CertificateUnknown
        | AlertDescription::AccessDenied => "it rejected our certificate; its log has the reason",
        AlertDescription::NoApplicationProtocol => "it serves a different protocol at this address",
        AlertDescription::ProtocolVersion => "it supports none of our TLS versions",
        other => return format!("it sent the TLS alert {other:?}"),
    };
    problem.to_owned()
}

/// The error of `rustls` within an error of a connection.
fn cause(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

/// Whether a handshake failed because the other end does not speak TLS, as far as can be
/// determined.
pub(super) fn is_plain(error: &io::Error) -> bool {
    let is_broken_off = matches!(
        error.kind(),
        io::ErrorKind::UnexpectedEof
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::ConnectionAborted
            | io::ErrorKind::BrokenPipe
    );
    is_broken_off || matches!(cause(error), Some(Error::InvalidMessage(_)))
}

/// Describes why a client was refused; `command` issues the certificates of such clients.
pub(super) fn of_client(error: &io::Error, command: &str) -> String {
    match cause(error) {
        Some(problem @ (Error::InvalidCertificate(_) | Error::InvalidCertRevocationList(_))) => {
            format!("its certificate {}", with_remedy(problem, command))
        }
        Some(Error::NoCertificatesPresented) => format!(
            "it did not present a certificate: it has none, or one of another CA, or one with a \
             key that is not supported, such as ECDSA P-521, Ed448 or RSA-PSS; create one with \
             `{command}`"
        ),
        Some(Error::AlertReceived(alert)) => {
            format!("it does not accept the certificate of this node ({alert:?})")
        }
        _ => error.to_string(),
    }
}

/// Describes why a handshake with the server at `address` failed.
pub(super) fn of_server(address: &str, error: io::Error, own: Option<&str>) -> io::Error {
    let text = match cause(&error) {
        Some(problem @ Error::InvalidCertificate(_)) => {
            format!("the certificate of {address} {}", with_remedy(problem, FOR_NODE))
        }
        Some(Error::AlertReceived(alert)) => {
            format!("{address} refused the connection: {}", of_refusal(*alert, own))
        }
        _ if is_plain(&error) => {
            format!("{address} does not appear to use TLS: {error}")
        }
        _ => format!("cannot establish a TLS connection to {address}: {error}"),
    };
    io::Error::new(error.kind(), text)
}

/// Converts an error that was met while reading from an encrypted connection.
///
/// Without a closing message the connection has ended all the same: HTTP shows by itself whether a
/// message is whole. In TLS 1.3, a server's refusal of a client certificate arrives in place of its
/// first response.
pub(super) fn end_of_reading(error: io::Error, own: Option<&str>) -> io::Result<()> {
    match cause(&error) {
        None if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
        Some(Error::AlertReceived(alert)) => {
            let text =
                format!("the remote side closed the connection: {}", of_refusal(*alert, own));
            Err(io::Error::new(error.kind(), text))
        }
        _ => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rustls::pki_types::UnixTime;

    use super::*;

    fn met(error: impl Into<Error>) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, error.into())
    }

    #[test]
    fn an_expired_certificate_is_named_with_its_server_and_its_date() {
        let at = |days: u64| UnixTime::since_unix_epoch(Duration::from_secs(days * 86_400));
        let expired = CertificateError::ExpiredContext { time: at(20_001), not_after: at(20_000) };
        assert_eq!(
            of_server("db-2:7401", met(expired), None).to_string(),
            "the certificate of db-2:7401 expired at 2024-10-04 00:00 UTC"
        );
        let early = CertificateError::NotValidYetContext { time: at(1), not_before: at(2) };
        let told = of_client(&met(early), FOR_CLIENT);
        assert_eq!(
            told,
            "its certificate is not valid before 1970-01-03 00:00 UTC; check the system clocks"
        );
    }

    #[test]
    fn a_connection_that_ends_without_a_farewell_has_ended_and_a_refusal_is_an_error() {
        assert!(end_of_reading(io::ErrorKind::UnexpectedEof.into(), None).is_ok());
        assert!(end_of_reading(io::ErrorKind::ConnectionReset.into(), None).is_err());
        let refused =
            end_of_reading(met(Error::AlertReceived(AlertDescription::AccessDenied)), None);
        assert!(refused.unwrap_err().to_string().contains("rejected our certificate"));
    }
}
