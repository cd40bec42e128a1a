//! Errors of TLS, worded for the people who have to fix them.

use std::io;
use std::sync::Arc;

use rustls::{AlertDescription, CertificateError, Error, ExtendedKeyPurpose, OtherError};

use super::certificate::date;

/// The name by which `rustls` reports that an authority's certificate was used as its own.
const AUTHORITY: &str = "CaUsedAsEndEntity";

/// Says what is wrong with a certificate; follows a name for it.
pub(super) fn of_certificate(error: &Error) -> String {
    let Error::InvalidCertificate(problem) = error else {
        return format!("cannot be used: {error}");
    };
    match problem {
        CertificateError::ExpiredContext { not_after, .. } => {
            format!("expired at {}", date(not_after.as_secs()))
        }
        CertificateError::NotValidYetContext { not_before, .. } => {
            format!("is not valid before {}; check the system clocks", date(not_before.as_secs()))
        }
        CertificateError::NotValidForNameContext { expected, presented } => {
            format!("is valid for {}, but not for {}", names(presented), expected.to_str())
        }
        // The second one: an authority of the same name, but with another key.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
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
        CertificateError::Other(other) if other.to_string() == AUTHORITY => {
            "is a CA certificate, which cannot identify a node or a user".to_owned()
        }
        CertificateError::Other(other) => other.to_string(),
        other => format!("is not accepted: {other}"),
    }
}

/// Returns the error for a certificate that is good, but not here; `problem` follows a name for it.
pub(super) fn refusal(problem: String) -> Error {
    CertificateError::Other(OtherError(Arc::new(super::Error(problem)))).into()
}

/// Lists the host names and addresses among names as `rustls` prints them, like `DnsName("a")`.
fn names(printed: &[String]) -> String {
    let hosts = printed.iter().filter_map(|name| {
        let inner = name.strip_prefix("DnsName(").or_else(|| name.strip_prefix("IpAddress("))?;
        Some(inner.trim_end_matches(')').trim_matches('"'))
    });
    let hosts: Vec<&str> = hosts.collect();
    if hosts.is_empty() { "no host".to_owned() } else { hosts.join(", ") }
}

/// Says why the other end has refused a connection.
fn of_refusal(alert: AlertDescription) -> String {
    let problem = match alert {
        AlertDescription::CertificateRequired | AlertDescription::NoCertificate => {
            "it requires a client certificate; create one with `holdfast cert client USER`"
        }
        AlertDescription::UnknownCA | AlertDescription::DecryptError => {
            "it does not trust the CA that signed our certificate"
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

/// Whether a handshake failed because the other end does not speak TLS, as far as can be told.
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

/// Says why a client was refused.
pub(super) fn of_client(error: &io::Error) -> String {
    match cause(error) {
        Some(problem @ Error::InvalidCertificate(_)) => {
            format!("its certificate {}", of_certificate(problem))
        }
        Some(Error::NoCertificatesPresented) => "it did not present a certificate".to_owned(),
        Some(Error::AlertReceived(alert)) => {
            format!("it does not accept the certificate of this node ({alert:?})")
        }
        _ => error.to_string(),
    }
}

/// Says why a handshake with the server at `address` failed.
pub(super) fn of_server(address: &str, error: io::Error) -> io::Error {
    let text = match cause(&error) {
        Some(problem @ Error::InvalidCertificate(_)) => {
            format!("the certificate of {address} {}", of_certificate(problem))
        }
        Some(Error::AlertReceived(alert)) => {
            format!("{address} refused the connection: {}", of_refusal(*alert))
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
/// first answer.
pub(super) fn end_of_reading(error: io::Error) -> io::Result<()> {
    match cause(&error) {
        None if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
        Some(Error::AlertReceived(alert)) => {
            let text = format!("the remote side closed the connection: {}", of_refusal(*alert));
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
            of_server("db-2:7401", met(expired)).to_string(),
            "the certificate of db-2:7401 expired at 2024-10-04 00:00 UTC"
        );
        let early = CertificateError::NotValidYetContext { time: at(1), not_before: at(2) };
        let told = of_client(&met(early));
        assert_eq!(
            told,
            "its certificate is not valid before 1970-01-03 00:00 UTC; check the system clocks"
        );
    }

    #[test]
    fn a_connection_that_ends_without_a_farewell_has_ended_and_a_refusal_is_an_error() {
        assert!(end_of_reading(io::ErrorKind::UnexpectedEof.into()).is_ok());
        assert!(end_of_reading(io::ErrorKind::ConnectionReset.into()).is_err());
        let refused = end_of_reading(met(Error::AlertReceived(AlertDescription::AccessDenied)));
        assert!(refused.unwrap_err().to_string().contains("rejected our certificate"));
    }
}
