//! Messages and hints for failed TLS handshakes, which would otherwise appear as "connection lost".

use std::io;

use rustls::{AlertDescription, CertificateError, Error};

use super::files::Files;
use crate::model::message::Message;

/// Why rustls has rejected a certificate that OpenSSL, and therefore mysqld, may accept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StrictRejection {
    /// The certificate has a form that rustls does not support, such as X.509 version 1.
    Unsupported,
    /// It has no subject alternative name, and rustls ignores the common name.
    NoAlternativeName,
    /// It names other hosts.
    NameMismatch,
}

impl StrictRejection {
    /// Classifies `error`. Returns `None` for any other failure, such as an expired or untrusted certificate.
    #[must_use]
    pub fn of(error: &Error) -> Option<Self> {
        let Error::InvalidCertificate(error) = error else {
            return None;
        };

        match error {
            CertificateError::Other(_) => Some(Self::Unsupported),
            CertificateError::NotValidForNameContext { presented, .. } if presented.is_empty() => {
                Some(Self::NoAlternativeName)
            }
            CertificateError::NotValidForNameContext { .. } => Some(Self::NameMismatch),
            _ => None,
        }
    }
}

/// Describes the TLS error inside `error`. Returns `None` for other errors, such as a refused connection or a timeout.
#[must_use]
pub fn of_io(error: &io::Error, name: &str, files: &Files) -> Option<Message> {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
    inner.map(|error| of(error, name, files))
}

/// Describes a TLS error on a connection to the server `name`.
#[must_use]
pub fn of(error: &Error, name: &str, files: &Files) -> Message {
    let section = files.section();
    match error {
        Error::InvalidCertificate(error) => of_certificate(error, name, section),
        Error::AlertReceived(alert) => of_alert(*alert, files),
        Error::InvalidMessage(_) => Message::new(format!("{name} does not use TLS on this port")).with_hint(PLAIN_PORT),
        Error::PeerIncompatible(why) => Message::new(format!(
            "no TLS version or cipher suite in common with {name} ({why:?})"
        ))
        .with_hint(format!("enable TLS 1.2 or 1.3 on {name}")),
        other => Message::new(format!("TLS with {name} failed: {other}")),
    }
}

/// The hint for a port that does not use TLS.
pub(super) const PLAIN_PORT: &str = "use the TLS port (ZooKeeper: secureClientPort), or remove the tls settings";

/// Describes why we rejected the certificate of the server `name`.
fn of_certificate(error: &CertificateError, name: &str, section: &str) -> Message {
    use CertificateError as CertError;
    match error {
        CertError::UnknownIssuer => Message::new(format!("the certificate of {name} is not signed by a trusted CA"))
            .with_hint(format!("add its CA to {section}.ca_file, or reissue the certificate")),
        CertError::Expired | CertError::ExpiredContext { .. } => {
            Message::new(format!("the certificate of {name} has expired ({error})"))
                .with_hint("renew the certificate, or correct this host's clock")
        }
        CertError::NotValidYet | CertError::NotValidYetContext { .. } => {
            Message::new(format!("the certificate of {name} is not valid yet ({error})"))
                .with_hint("check the clocks of both hosts")
        }
        CertError::NotValidForName | CertError::NotValidForNameContext { .. } => Message::new(format!(
            "the certificate of {name} does not match the host name ({error})"
        ))
        .with_hint(format!(
            "connect by a listed name, or add {name} as a subject alternative name (CN is ignored)"
        )),
        CertError::Revoked => {
            Message::new(format!("the certificate of {name} has been revoked")).with_hint("replace the certificate")
        }
        CertError::InvalidPurpose | CertError::InvalidPurposeContext { .. } => Message::new(format!(
            "the certificate of {name} is not a server certificate ({error})"
        ))
        .with_hint("reissue it with the serverAuth extended key usage"),
        other => {
            Message::new(format!("the certificate of {name} is invalid ({other})")).with_hint("replace the certificate")
        }
    }
}

/// Describes why the server aborted the handshake with `alert`.
fn of_alert(alert: AlertDescription, files: &Files) -> Message {
    use AlertDescription as Alert;
    let section = files.section();

    match alert {
        Alert::CertificateRequired | Alert::BadCertificate | Alert::HandshakeFailure if !files.has_identity() => {
            Message::new(format!("the server requires a client certificate ({alert:?})")).with_hint(format!(
                "set {section}.cert_file and {section}.key_file, or disable client authentication (ZooKeeper: \
                 ssl.clientAuth=none)"
            ))
        }
        Alert::CertificateRequired
        | Alert::BadCertificate
        | Alert::UnknownCA
        | Alert::CertificateUnknown
        | Alert::CertificateExpired
        | Alert::CertificateRevoked
        | Alert::UnsupportedCertificate => {
            Message::new(format!("the server rejected the client certificate ({alert:?})")).with_hint(format!(
                "check the issuer, expiry and clientAuth usage of {section}.cert_file"
            ))
        }
        other => Message::new(format!("the server aborted the TLS handshake ({other:?})"))
            .with_hint("check the server's log"),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
    use rustls::RootCertStore;
    use rustls::client::WebPkiServerVerifier;
    use rustls::client::danger::ServerCertVerifier;
    use rustls::crypto::aws_lc_rs;
    use rustls::pki_types::{ServerName, UnixTime};

    use super::*;

    /// Returns the error of rustls's own verifier when `db1` presents this trusted, self-signed certificate.
    fn verification_error(params: &CertificateParams) -> Error {
        let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(certificate.der().clone()).unwrap();

        let provider = aws_lc_rs::default_provider();
        let verifier = WebPkiServerVerifier::builder_with_provider(roots.into(), provider.into())
            .build()
            .unwrap();

        let name = ServerName::try_from("db1").unwrap();
        let in_2027 = UnixTime::since_unix_epoch(Duration::from_secs(1_800_000_000));
        verifier
            .verify_server_cert(certificate.der(), &[], &name, &[], in_2027)
            .unwrap_err()
    }

    fn valid_for(host: &str) -> CertificateParams {
        CertificateParams::new([host.to_owned()]).unwrap()
    }

    #[test]
    fn certificates_that_openssl_may_accept_are_classified() {
        let mut ca_as_server = valid_for("db1");
        ca_as_server.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);

        let mut without_names = CertificateParams::default();
        without_names.is_ca = IsCa::ExplicitNoCa;

        for (params, expected) in [
            (ca_as_server, StrictRejection::Unsupported),
            (without_names, StrictRejection::NoAlternativeName),
            (valid_for("db2"), StrictRejection::NameMismatch),
        ] {
            let error = verification_error(&params);
            assert_eq!(StrictRejection::of(&error), Some(expected), "{error:?}");
        }
    }

    #[test]
    fn other_failures_are_not_strict_rejections() {
        let mut expired = valid_for("db1");
        expired.not_after = rcgen::date_time_ymd(2000, 1, 1);

        for error in [
            verification_error(&expired),
            Error::InvalidCertificate(CertificateError::UnknownIssuer),
            Error::AlertReceived(AlertDescription::BadCertificate),
        ] {
            assert_eq!(StrictRejection::of(&error), None, "{error:?}");
        }
    }
}
