//! The cluster's certificate authority, for `init --tls`. The certificates that mysqld generates name no host and have
//! a different issuer on each server, so they cannot identify a member.
//!
//! Nothing renews these certificates, so they do not expire.

use std::path::Path;

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_RSA_SHA256};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

/// A certificate and its private key, as PEM.
#[derive(Clone)]
pub(super) struct Identity {
    pub certificate: String,
    pub key: String,
}

/// The CA's name must not change: [`issue`] rebuilds it instead of parsing the certificate.
fn authority(cluster: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params.distinguished_name.push(DnType::CommonName, format!("{cluster:.61} CA"));
    params
}

/// RSA, like mysqld's own keys. Clients and `ssl_cipher` may allow nothing else.
fn generate_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&PKCS_RSA_SHA256)
}

/// Creates a self-signed CA.
pub(super) fn create(cluster: &str) -> Result<Identity, rcgen::Error> {
    let key = generate_key()?;
    Ok(Identity { certificate: authority(cluster).self_signed(&key)?.pem(), key: key.serialize_pem() })
}

/// Issues a certificate for `host`, a name or an IP address.
pub(super) fn issue(cluster: &str, ca: &Identity, host: &str) -> Result<Identity, rcgen::Error> {
    let issuer = Issuer::new(authority(cluster), KeyPair::from_pem(&ca.key)?);
    let mut params = CertificateParams::new([host.to_owned()])?;
    params.distinguished_name.push(DnType::CommonName, format!("{host:.64}"));
    params.use_authority_key_identifier_extension = true;
    let key = generate_key()?;
    Ok(Identity { certificate: params.signed_by(&key, &issuer)?.pem(), key: key.serialize_pem() })
}

/// Returns whether mysqld generated this certificate. It then has a fixed common name.
pub(super) fn is_auto_generated(path: &Path) -> bool {
    const NAME: &[u8] = b"_Auto_Generated_Server_Certificate";
    CertificateDer::from_pem_file(path).is_ok_and(|der| der.windows(NAME.len()).any(|bytes| bytes == NAME))
}
