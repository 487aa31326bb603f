//! `container certificates`: does for Compose what the chart's templates do in Kubernetes.

use jiff::Timestamp;

use super::environment;
use super::files::{self, PRIVATE, PUBLIC, SECRETS};
use crate::init::authority::{self, Identity};
use crate::mysql::probe::certificate::{Validity, verify};
use mysql_ha_core::model::message::Message;

/// The volume of the router, which gets no secret.
const PUBLIC_VOLUME: &str = "/volumes/ca";
const ZOOKEEPER_VOLUME: &str = "/volumes/zookeeper";
const ZOOKEEPER_HOST: &str = "zookeeper";
/// The name under which other containers reach the members.
const ROUTER_HOST: &str = "router";

/// Creates the CA and the certificates that are missing, and renews those that are about to expire.
///
/// The servers' users are not known here, so only their volumes protect their keys.
pub(crate) fn generate() -> Result<(), Message> {
    let ca = read_or_create_ca()?;
    files::write(format!("{PUBLIC_VOLUME}/ca.crt"), &ca.certificate, PUBLIC)?;

    let mut names = environment::members()?;
    names.push(ROUTER_HOST.to_owned());
    let certificate = format!("{SECRETS}/tls.crt");
    if let Some(identity) = issue_unless_valid(&ca, &certificate, &names)? {
        // The certificate goes last, so that an interrupted run is repeated.
        files::write(format!("{SECRETS}/tls.key"), &identity.key, PUBLIC)?;
        files::write(certificate, &identity.certificate, PUBLIC)?;
    }

    let key_store = format!("{ZOOKEEPER_VOLUME}/server.pem");
    if let Some(identity) = issue_unless_valid(&ca, &key_store, &[ZOOKEEPER_HOST.to_owned()])? {
        files::write(key_store, &(identity.key + &identity.certificate), PUBLIC)?;
    }
    Ok(())
}

fn read_or_create_ca() -> Result<Identity, Message> {
    let certificate_file = format!("{SECRETS}/ca.crt");
    let key_file = format!("{SECRETS}/ca.key");
    if let Some(certificate) = files::read_optional(&certificate_file)? {
        let key = files::read(key_file)?;
        return Ok(Identity { certificate, key });
    }

    let ca = authority::create("mysql-ha").map_err(|error| format!("cannot create a CA: {error}"))?;
    files::write(key_file, &ca.key, PRIVATE)?;
    files::write(certificate_file, &ca.certificate, PUBLIC)?;
    Ok(ca)
}

/// Returns a new certificate for `names`, unless the one at `path` has them all and is not due for renewal.
fn issue_unless_valid(ca: &Identity, path: &str, names: &[String]) -> Result<Option<Identity>, Message> {
    let current = files::read_optional(path)?.unwrap_or_default();
    let lasts = Validity::of_pem(&current).is_some_and(|validity| !validity.is_overdue(Timestamp::now().as_second()));
    if lasts && names.iter().all(|name| verify(&current, &ca.certificate, name).is_ok()) {
        return Ok(None);
    }

    let issued = authority::issue(ca, &names[0], names);
    Ok(Some(
        issued.map_err(|error| format!("cannot issue a certificate: {error}"))?,
    ))
}
