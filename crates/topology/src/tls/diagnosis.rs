//! Messages and hints for failed TLS handshakes, which would otherwise appear as "connection lost".

use std::io;

use rustls::{AlertDescription, CertificateError, Error};

use super::files::Files;

/// Describes the TLS error inside `error`. Returns `None` for other errors, such as a refused connection or a timeout.
#[must_use]
pub fn of_io(error: &io::Error, name: &str, files: &Files) -> Option<String> {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
    inner.map(|error| of(error, name, files))
}

/// Describes a TLS error on a connection to the server `name`.
#[must_use]
pub fn of(error: &Error, name: &str, files: &Files) -> String {
    let section = files.section();
    match error {
        Error::InvalidCertificate(error) => of_certificate(error, name, section),
        Error::AlertReceived(alert) => of_alert(*alert, files),
        Error::InvalidMessage(_) => format!("{name} does not use TLS on this port; hint: {PLAIN_PORT}"),
        Error::PeerIncompatible(why) => {
            format!(
                "no TLS version or cipher suite in common with {name} ({why:?}); hint: enable TLS 1.2 or 1.3 on {name}"
            )
        }
        other => format!("TLS with {name} failed: {other}"),
    }
}

/// The hint for a port that does not use TLS.
pub(super) const PLAIN_PORT: &str = "use the TLS port (ZooKeeper: secureClientPort), or remove the tls settings";

fn of_certificate(error: &CertificateError, name: &str, section: &str) -> String {
    use CertificateError as CertError;
    match error {
        CertError::UnknownIssuer => format!(
            "the certificate of {name} is not signed by a trusted CA; \
             hint: add its CA to {section}.ca_file, or reissue the certificate"
        ),
        CertError::Expired | CertError::ExpiredContext { .. } => {
            format!(
                "the certificate of {name} has expired ({error}); \
                 hint: renew the certificate, or correct this host's clock"
            )
        }
        CertError::NotValidYet | CertError::NotValidYetContext { .. } => {
            format!("the certificate of {name} is not valid yet ({error}); hint: check the clocks of both hosts")
        }
        CertError::NotValidForName | CertError::NotValidForNameContext { .. } => format!(
            "the certificate of {name} does not match the host name ({error}); \
             hint: connect by a listed name, or add {name} as a subject alternative name (CN is ignored)"
        ),
        CertError::Revoked => format!("the certificate of {name} has been revoked; hint: replace the certificate"),
        CertError::InvalidPurpose | CertError::InvalidPurposeContext { .. } => {
            format!(
                "the certificate of {name} is not a server certificate ({error}); \
                 hint: reissue it with the serverAuth extended key usage"
            )
        }
        other => format!("the certificate of {name} is invalid ({other}); hint: replace the certificate"),
    }
}

fn of_alert(alert: AlertDescription, files: &Files) -> String {
    use AlertDescription as Alert;
    let section = files.section();
    match alert {
        Alert::CertificateRequired | Alert::BadCertificate | Alert::HandshakeFailure if !files.has_identity() => {
            format!(
                "the server requires a client certificate ({alert:?}); \
                 hint: set {section}.cert_file and {section}.key_file, or disable client authentication (ZooKeeper: \
                 ssl.clientAuth=none)"
            )
        }
        Alert::CertificateRequired
        | Alert::BadCertificate
        | Alert::UnknownCA
        | Alert::CertificateUnknown
        | Alert::CertificateExpired
        | Alert::CertificateRevoked
        | Alert::UnsupportedCertificate => format!(
            "the server rejected the client certificate ({alert:?}); \
             hint: check the issuer, expiry and clientAuth usage of {section}.cert_file"
        ),
        other => format!("the server aborted the TLS handshake ({other:?}); hint: check the server's log"),
    }
}
