//! Generates certificate authorities and valid or expired certificates for tests.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose, date_time_ymd};

/// A certificate authority.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    /// The CA certificate, for use as a `ca_file`.
    pub pem: String,
}

/// A certificate and its key, as PEM.
pub struct Signed {
    pub certificate: String,
    pub key: String,
}

impl Authority {
    /// Creates a self-signed CA.
    pub fn new(name: &str) -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
        params.distinguished_name.push(DnType::CommonName, name);

        let key = KeyPair::generate().unwrap();
        let pem = params.self_signed(&key).unwrap().pem();
        Self {
            issuer: Issuer::new(params, key),
            pem,
        }
    }

    /// Issues a certificate for these names and addresses that is valid for a year.
    pub fn sign(&self, names: &[&str]) -> Signed {
        self.sign_until(names, SystemTime::now() + Duration::from_hours(365 * 24))
    }

    /// Issues an expired certificate.
    pub fn sign_expired(&self, names: &[&str]) -> Signed {
        self.sign_until(names, SystemTime::now() - Duration::from_hours(24))
    }

    /// Issues a certificate that expires at `end`.
    pub fn sign_until(&self, names: &[&str], end: SystemTime) -> Signed {
        let mut params = CertificateParams::new(names.iter().map(ToString::to_string).collect::<Vec<_>>()).unwrap();
        params.distinguished_name.push(DnType::CommonName, names[0]);
        params.not_before = date_time_ymd(2000, 1, 1);
        params.not_after = end.into();

        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap().pem();
        Signed {
            certificate,
            key: key.serialize_pem(),
        }
    }
}

impl Signed {
    /// Concatenates key and certificate, as ZooKeeper's PEM key store expects.
    pub fn together(&self) -> String {
        format!("{}{}", self.key, self.certificate)
    }

    /// Writes `<name>-cert.pem` and `<name>-key.pem`, and returns their paths.
    pub fn write(&self, folder: &Path, name: &str) -> (PathBuf, PathBuf) {
        let certificate = write(folder, &format!("{name}-cert.pem"), &self.certificate);
        let key = write(folder, &format!("{name}-key.pem"), &self.key);
        (certificate, key)
    }
}

/// Writes a file and returns its path.
pub fn write(folder: &Path, name: &str, text: &str) -> PathBuf {
    let path = folder.join(name);
    std::fs::write(&path, text).unwrap();
    path
}
