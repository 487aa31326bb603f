//! Plans mysqld's certificate from the cluster's CA.

use std::path::{Path, PathBuf};

use super::input::{Input, Tls};
use super::role::Role;
use super::steps::{Action, Plan};
use crate::init::authority::{self, Identity};
use crate::mysql::admin::rotation::CA_FILE;
use mysql_ha_core::model::message::Message;

/// The names of mysqld's first certificate and key, in the data directory.
pub(crate) const CERT_FILE: &str = "mysql-ha-cert.pem";
pub(crate) const KEY_FILE: &str = "mysql-ha-key.pem";

impl Plan {
    /// Gives mysqld a certificate from the cluster's CA, if it needs one. The files go next to those that mysqld
    /// generates, where AppArmor and SELinux let it read them.
    pub(super) fn install_certificate(&mut self, input: &Input<'_>) -> Result<(), Message> {
        let Some(tls) = &input.tls else {
            return check_needs_no_ca_key(input, self.role);
        };
        if !needs_certificate(input, tls, self.role)? {
            return Ok(());
        }

        let host = &input.config.mysql.advertise.host;
        let Identity { certificate, key } = tls.identity.clone();
        self.write("mysqld's private key", in_datadir(input, KEY_FILE), key, 0o600);
        self.write(
            &format!("a certificate for {host}"),
            in_datadir(input, CERT_FILE),
            certificate,
            0o644,
        );
        self.write(
            "the cluster's CA",
            in_datadir(input, CA_FILE),
            tls.server_cas.clone(),
            0o644,
        );
        self.add("use that certificate for new TLS connections", Action::UseCertificate);
        Ok(())
    }
}

/// Fails if an interrupted join has written `agent.yaml`, but no certificate. Issuing one takes the CA's key, which
/// only the secrets file has.
fn check_needs_no_ca_key(input: &Input<'_>, role: Role) -> Result<(), Message> {
    let our_ca_file = input.path.with_extension("ca.pem");
    let uses_our_ca = input.config.mysql.tls().is_some_and(|tls| tls.ca_file == our_ca_file);

    if uses_our_ca && role != Role::Member && !authority::is_issued(&input.server.certificate) {
        let clone = if input.args.clone { " --clone" } else { "" };
        let hint = format!("run 'mysql-ha-agent init --join FILE{clone}' with the cluster's agent.secrets");
        return Err(Message::new("this server has no certificate from the cluster's CA yet").with_hint(hint));
    }
    Ok(())
}

/// Returns whether mysqld needs a new certificate.
///
/// # Errors
/// This host trusts another CA, or clients may rely on the server's current certificates.
fn needs_certificate(input: &Input<'_>, tls: &Tls, role: Role) -> Result<bool, Message> {
    let has_our_certificate = authority::is_issued(&input.server.certificate);
    let trusts_ca = agent_trusts_ca(input, tls);

    // A member may have moved to another CA since the secrets file was written, or may be about to.
    let has_moved_to_other_ca = tls.has_certificate && !(has_our_certificate && trusts_ca);
    if role == Role::Member && (has_moved_to_other_ca || input.unfinished_rotation().is_some()) {
        return Ok(false);
    }

    if !trusts_ca {
        return Err(
            Message::new("the CA in the secrets file is not this host's mysql.tls.ca_file")
                .with_hint("use the secrets file with which this host was set up"),
        );
    }
    if has_our_certificate {
        return Ok(!is_fully_installed(input, tls));
    }

    if tls.has_certificate || input.server.verifies_clients {
        let hint = if input.args.join.is_some() {
            "return this server to the certificate that mysqld generated, or see \"Your own certificates\" in \
             docs/guides/tls.md"
        } else {
            "use those instead of --tls, with --set mysql.tls.ca_file=PATH --set mysql.replication.tls=true"
        };
        return Err(
            Message::new("the cluster's CA would replace certificates that this server's clients may rely on")
                .with_hint(hint),
        );
    }
    Ok(true)
}

/// Returns whether `mysql.tls.ca_file` contains the cluster's CA, or is yet to be written.
fn agent_trusts_ca(input: &Input<'_>, tls: &Tls) -> bool {
    let Some(files) = input.config.mysql.tls() else {
        return false;
    };
    (input.read)(&files.ca_file).is_none_or(|bundle| contains_ca(&bundle, tls))
}

/// Returns whether an earlier run on this host has written and persisted the certificate in use, along with the CA.
fn is_fully_installed(input: &Input<'_>, tls: &Tls) -> bool {
    let certificate = &input.server.certificate;
    // On a new host, the files came with a copy of another member's data directory.
    let is_new_host = input.agent_yaml.is_some();
    if is_new_host || !input.file_exists(Path::new(certificate)) {
        return false;
    }

    let file_name = certificate.rsplit('/').next().unwrap_or_default();
    let persisted_variables = (input.read)(&in_datadir(input, "mysqld-auto.cnf"));
    let is_persisted = persisted_variables.is_some_and(|text| text.contains(file_name));

    is_persisted && (input.read)(&in_datadir(input, CA_FILE)).is_some_and(|bundle| contains_ca(&bundle, tls))
}

/// Returns whether the text of a CA file includes the cluster's CA. The file has several CAs during a rotation.
fn contains_ca(bundle: &str, tls: &Tls) -> bool {
    bundle.contains(tls.ca.trim())
}

fn in_datadir(input: &Input<'_>, name: &str) -> PathBuf {
    Path::new(input.server.variable("datadir")).join(name)
}
