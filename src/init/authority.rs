//! The cluster's certificate authority. The certificates that mysqld generates name no host and have
//! a different issuer on each server, so they cannot identify a member.

use std::path::Path;
use std::time::Duration;

use jiff::Timestamp;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_RSA_SHA256};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use crate::config::sections::Mysql;
use crate::mysql::probe::certificate::Validity;
use crate::os::mysqld::datadir;

/// In seconds.
const DAY: i64 = 24 * 60 * 60;
const CA_LIFETIME: i64 = 3650 * DAY;
/// Some clients reject server certificates that last longer than 825 days.
const LIFETIME: i64 = 730 * DAY;

/// The names under which clients reach a router on their own host.
const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// A certificate and its private key, as PEM.
#[derive(Clone)]
pub(crate) struct Identity {
    pub certificate: String,
    pub key: String,
}

/// Returns the parameters of a CA. Nothing but `name` may vary, because [`issue`] rebuilds the rest instead of parsing
/// the certificate.
fn authority(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

/// Generates an RSA key, like mysqld's own. Clients and `ssl_cipher` may allow nothing else.
fn generate_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&PKCS_RSA_SHA256)
}

/// Creates a self-signed CA.
pub(crate) fn create(cluster: &str) -> Result<Identity, rcgen::Error> {
    let key = generate_key()?;
    // A common name has at most 64 characters.
    let mut params = authority(&format!("{cluster:.61} CA"));
    set_validity(&mut params, Timestamp::now().as_second() + CA_LIFETIME);

    Ok(Identity {
        certificate: params.self_signed(&key)?.pem(),
        key: key.serialize_pem(),
    })
}

/// Makes a certificate valid up to the Unix time `until`. Its validity starts a day early, because clocks differ.
fn set_validity(params: &mut CertificateParams, until: i64) {
    let from_unix_time = |time: i64| rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(time.unsigned_abs());
    params.not_before = from_unix_time(Timestamp::now().as_second() - DAY);
    params.not_after = from_unix_time(until);
}

/// Returns the Unix time at which a certificate expires.
fn expiry(certificate: &str) -> Option<i64> {
    Validity::of_pem(certificate).map(|validity| validity.not_after)
}

/// Returns the common name of the issuer of one of our certificates. A standby's CA has the name of its source.
fn issuer_name(certificate: &str) -> Option<String> {
    // The OID of a common name, and the tag of a UTF8String. Its length follows.
    const PREFIX: [u8; 6] = [0x06, 3, 0x55, 4, 3, 0x0c];

    // The issuer precedes the subject, so the first common name is the issuer's.
    let der = CertificateDer::from_pem_slice(certificate.as_bytes()).ok()?;
    let prefix_start = der.windows(PREFIX.len()).position(|bytes| bytes == PREFIX)?;
    let (length, rest) = der[prefix_start + PREFIX.len()..].split_first()?;
    let name = rest.get(..usize::from(*length))?;
    String::from_utf8(name.to_vec()).ok()
}

fn issuer(ca: &Identity) -> Result<Issuer<'static, KeyPair>, rcgen::Error> {
    let name = issuer_name(&ca.certificate).ok_or(rcgen::Error::CouldNotParseCertificate)?;
    Ok(Issuer::new(authority(&name), KeyPair::from_pem(&ca.key)?))
}

/// Issues a certificate for `host`, `extra_names` and the loopback names. It does not outlast the CA, so its own expiry
/// is the only one to monitor.
pub(crate) fn issue(ca: &Identity, host: &str, extra_names: &[String]) -> Result<Identity, rcgen::Error> {
    let mut names = vec![host.to_owned()];
    names.extend_from_slice(extra_names);
    names.extend(LOOPBACK.map(str::to_owned));
    names.sort();
    names.dedup();

    let mut params = CertificateParams::new(names)?;
    let ca_expiry = expiry(&ca.certificate).unwrap_or(i64::MAX);
    set_validity(&mut params, ca_expiry.min(Timestamp::now().as_second() + LIFETIME));
    params
        .distinguished_name
        .push(DnType::CommonName, format!("{host:.64}"));
    params.use_authority_key_identifier_extension = true;

    let key = generate_key()?;
    Ok(Identity {
        certificate: params.signed_by(&key, &issuer(ca)?)?.pem(),
        key: key.serialize_pem(),
    })
}

/// Issues a certificate for the mysqld with `datadir`. Its chain also leads to the CA that mysqld has generated, so
/// that clients which trust that one keep working.
pub(crate) fn issue_for_mysqld(ca: &Identity, server: &Mysql, datadir: &Path) -> Result<Identity, rcgen::Error> {
    let mut identity = issue(ca, &server.advertise.host, &server.tls.extra_names)?;
    if let Some(generated) = generated_authority(datadir) {
        identity.certificate += &cross_sign(ca, &generated)?;
    }
    Ok(identity)
}

/// Returns a certificate with the name and the key of `ca`, signed by `other`.
fn cross_sign(ca: &Identity, other: &Identity) -> Result<String, rcgen::Error> {
    let name = issuer_name(&ca.certificate).ok_or(rcgen::Error::CouldNotParseCertificate)?;
    let mut params = authority(&name);
    set_validity(
        &mut params,
        expiry(&ca.certificate).ok_or(rcgen::Error::CouldNotParseCertificate)?,
    );
    Ok(params.signed_by(&KeyPair::from_pem(&ca.key)?, &issuer(other)?)?.pem())
}

/// Returns the CA that mysqld has generated in `datadir`, if it has its key and outlasts a new certificate.
pub(crate) fn generated_authority(datadir: &Path) -> Option<Identity> {
    let ca = Identity {
        certificate: datadir::pem(datadir, "ca.pem")?,
        key: datadir::pem(datadir, "ca-key.pem")?,
    };

    let is_generated = issuer_name(&ca.certificate)?.ends_with("_Auto_Generated_CA_Certificate");
    let lasts = expiry(&ca.certificate)? > Timestamp::now().as_second() + LIFETIME;
    (is_generated && lasts && issuer(&ca).is_ok()).then_some(ca)
}

/// Returns the content of mysqld's `ssl_ca`: the cluster's `cas`, and the CA that mysqld has generated. mysqld refuses
/// a client whose certificate it cannot verify, even if the account needs none.
pub(crate) fn trusted_by_mysqld(cas: &str, datadir: &Path) -> String {
    match generated_authority(datadir) {
        Some(generated) => format!("{}\n{}", cas.trim_end(), generated.certificate),
        None => cas.to_owned(),
    }
}

/// Returns whether `init` or `rotate` wrote the certificate at `path`.
pub(crate) fn is_issued(path: &str) -> bool {
    path.rsplit('/')
        .next()
        .is_some_and(|name| name.starts_with("mysql-ha-") && name.ends_with("-cert.pem"))
}

/// Returns whether mysqld generated this certificate. It then has a fixed common name.
pub(crate) fn is_auto_generated(path: &Path) -> bool {
    const NAME: &[u8] = b"_Auto_Generated_Server_Certificate";
    CertificateDer::from_pem_file(path).is_ok_and(|der| der.windows(NAME.len()).any(|bytes| bytes == NAME))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_expires_and_never_outlasts_its_ca() {
        let now = Timestamp::now().as_second();
        let days = |identity: &Identity| (expiry(&identity.certificate).unwrap() - now) / DAY;
        let mut ca = create("c").unwrap();
        assert_eq!((days(&ca), days(&issue(&ca, "db1", &[]).unwrap())), (3650, 730));
        assert_eq!(
            issuer_name(&issue(&ca, "db1", &[]).unwrap().certificate).as_deref(),
            Some("c CA")
        );
        let mut params = authority("c CA");
        set_validity(&mut params, now + 9 * DAY);
        ca.certificate = params.self_signed(&KeyPair::from_pem(&ca.key).unwrap()).unwrap().pem();
        assert_eq!(days(&issue(&ca, "db1", &[]).unwrap()), 9);
    }
}
