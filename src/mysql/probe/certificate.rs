//! mysqld's TLS certificate: when it expires, and loading a renewed one
//! (`docs/guides/tls.md#renew-your-own-certificates`).
//!
//! mysqld reads its files only at the start and for `ALTER INSTANCE RELOAD TLS`. That statement refuses files that it
//! cannot parse, but accepts an expired or untrusted certificate.

use std::io::Read;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use mysql_ha_topology::tls::files::Files;
use rustix::fs::OFlags;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use x509_cert::Certificate;
use x509_cert::der::Decode;

use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{LazyConnection, Row};
use mysql_ha_core::model::message::Message;

/// The largest certificate or key file that is read.
const MAX_PEM_BYTES: u64 = 1 << 20;

/// The earliest warning of an expiry, in seconds.
const NOTICE: i64 = 60 * 24 * 60 * 60;

const SQL: &str = "WITH tls AS (SELECT PROPERTY AS name, VALUE AS value FROM performance_schema.tls_channel_status \
         WHERE CHANNEL = 'mysql_main'), \
     dates AS (SELECT name, TIMESTAMPDIFF(SECOND, '1970-01-01', STR_TO_DATE(value, '%b %e %H:%i:%s %Y GMT')) AS value \
         FROM tls WHERE name LIKE 'Ssl_server_not_%') \
     SELECT (SELECT value FROM dates WHERE name = 'Ssl_server_not_before') AS not_before, \
     (SELECT value FROM dates WHERE name = 'Ssl_server_not_after') AS not_after, \
     (SELECT value FROM tls WHERE name = 'Current_tls_ca') AS loaded_ca, @@ssl_ca AS ca, \
     (SELECT value FROM tls WHERE name = 'Current_tls_cert') AS loaded_cert, @@ssl_cert AS cert, \
     (SELECT value FROM tls WHERE name = 'Current_tls_key') AS loaded_key, @@ssl_key AS `key`, @@datadir AS datadir";

/// A certificate's period of validity, in Unix time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Validity {
    pub not_after: i64,
    not_before: i64,
}

impl Validity {
    /// Returns the validity of the first certificate in `pem`, or `None` if it cannot be parsed.
    pub(crate) fn of_pem(pem: &str) -> Option<Self> {
        parse(pem).first().map(Self::of)
    }

    /// Returns the validity that ends first, among the certificates of `chain` and their CA in the PEM text `roots`.
    pub(crate) fn of_chain(chain: &[CertificateDer<'_>], roots: &str) -> Option<Self> {
        let chain = Vec::from_iter(chain.iter().map_while(|der| Certificate::from_der(der).ok()));
        let own = Self::of(chain.first()?);
        Some(first_to_expire(&chain, roots).map_or(own, |issuer| issuer.min(own)))
    }

    /// Says that `what` has expired, or when it will.
    pub(crate) fn describe_expiry(self, what: &str, now: i64) -> Message {
        let state = if self.not_after < now { "expired" } else { "expires" };
        Message::new(format!("{what} {state} at {}", date(self.not_after)))
    }

    fn of(certificate: &Certificate) -> Self {
        let validity = certificate.tbs_certificate().validity();
        Self {
            not_after: validity.not_after.to_unix_duration().as_secs().cast_signed(),
            not_before: validity.not_before.to_unix_duration().as_secs().cast_signed(),
        }
    }

    /// Returns whether the certificate should have been renewed by `now`. Tools such as cert-manager and Certbot renew
    /// when a third of the lifetime is left.
    pub(crate) fn is_overdue(self, now: i64) -> bool {
        let lifetime = self.not_after - self.not_before;
        let remaining = self.not_after - now;
        remaining < NOTICE.min(lifetime / 4)
    }
}

/// The certificate that mysqld has loaded.
#[derive(Debug)]
pub(crate) struct Loaded {
    own: Validity,
    /// The validity of the issuing CA that expires first, if the files have one.
    issuer: Option<Validity>,
    /// The loaded `ssl_ca`, if any.
    ca_file: Option<PathBuf>,
    /// The loaded `ssl_cert`, if any.
    cert_file: Option<PathBuf>,
    /// The loaded `ssl_key`, if any.
    key_file: Option<PathBuf>,
    /// Somebody has changed these variables, and a reload would apply that.
    is_reconfigured: bool,
}

impl Loaded {
    /// Asks mysqld which certificate it has loaded. Returns `None` if TLS is off or the query fails.
    pub(crate) async fn read(conn: &mut LazyConnection, limit: Duration) -> Option<Self> {
        let row = conn.subqueries(SQL, limit).await.ok()?;
        let own = Validity {
            not_before: row.number("not_before").unwrap_or(0).cast_signed(),
            not_after: row.number("not_after")?.cast_signed(),
        };
        let is_reconfigured = row.text_or_empty("loaded_ca") != row.text_or_empty("ca")
            || row.text_or_empty("loaded_cert") != row.text_or_empty("cert")
            || row.text_or_empty("loaded_key") != row.text_or_empty("key");

        let ca_file = file_path(&row, "loaded_ca");
        let cert_file = file_path(&row, "loaded_cert");
        let key_file = file_path(&row, "loaded_key");
        let issuer = first_to_expire(&parse(&contents(&cert_file).await), &contents(&ca_file).await);

        Some(Self {
            own,
            issuer,
            ca_file,
            cert_file,
            key_file,
            is_reconfigured,
        })
    }

    /// Returns the Unix time from which clients reject it.
    pub(crate) fn expiry(&self) -> i64 {
        match self.issuer {
            Some(issuer) => self.own.not_after.min(issuer.not_after),
            None => self.own.not_after,
        }
    }

    /// Reports a certificate or CA that should have been renewed by now. Of two, it reports the first to expire.
    pub(crate) fn overdue(&self, now: i64) -> Option<Message> {
        let mut overdue = Vec::new();
        if self.own.is_overdue(now) {
            overdue.push((self.own, "mysqld's certificate"));
        }
        if let Some(issuer) = self.issuer
            && issuer.is_overdue(now)
        {
            overdue.push((issuer, "the CA of mysqld's certificate"));
        }
        let (validity, what) = overdue.into_iter().min()?;

        let hint = "renew it; for a certificate from 'init', run 'mysql-ha-agent rotate'";
        Some(validity.describe_expiry(what, now).with_hint(hint))
    }

    /// Identifies the present versions of the files. A change of permissions counts too.
    async fn versions(&self) -> Versions {
        let paths = [self.ca_file.clone(), self.cert_file.clone(), self.key_file.clone()];
        let read_versions = move || paths.map(|path| path.as_deref().and_then(FileVersion::of));
        tokio::task::spawn_blocking(read_versions).await.unwrap_or_default()
    }

    /// Checks the certificate file as the other members would. `trusted` is `mysql.tls`.
    async fn check_file(&self, trusted: Option<Files>, host: &str) -> Result<(), Message> {
        let pem = contents(&self.cert_file).await;
        let validity = Validity::of_pem(&pem).ok_or("it cannot be read as PEM")?;

        let now = Timestamp::now().as_second();
        if !(validity.not_before..=validity.not_after).contains(&now) {
            return Err(Message::new(format!(
                "it is valid from {} to {}",
                date(validity.not_before),
                date(validity.not_after)
            )));
        }

        let Some(files) = trusted else { return Ok(()) };
        let material = files.current().await?;
        verify(&pem, &material.ca, host)
            .map_err(|error| Message::new(format!("mysql.tls.ca_file does not verify it for {host}: {error}")))
    }

    /// Returns the warning that mysqld does not use the changed files, because of `why`.
    fn not_renewed(&self, why: Message) -> Message {
        let file = self.cert_file.clone().unwrap_or_default();
        let subject = format!("mysqld keeps its certificate instead of the changed {}", file.display());
        why.context(subject)
            .with_hint("correct the files before mysqld restarts")
    }
}

/// Returns the path of the file that a column of [`SQL`] names, or `None` if the column is empty.
fn file_path(row: &Row, column: &str) -> Option<PathBuf> {
    let name = row.text_or_empty(column);
    if name.is_empty() {
        return None;
    }
    Some(Path::new(&row.text_or_empty("datadir")).join(name))
}

/// The versions of the CA, certificate and key files, for those that exist.
type Versions = [Option<FileVersion>; 3];

/// The metadata that shows whether a file has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct FileVersion {
    /// The Unix time of the last change.
    changed_at: i64,
    nanoseconds: i64,
    inode: u64,
}

impl FileVersion {
    fn of(path: &Path) -> Option<Self> {
        let metadata = path.metadata().ok()?;
        Some(Self {
            changed_at: metadata.ctime(),
            nanoseconds: metadata.ctime_nsec(),
            inode: metadata.ino(),
        })
    }
}

/// An attempt by mysqld to load its TLS files.
#[derive(Debug)]
struct LoadAttempt {
    versions: Versions,
    /// Why mysqld refused the files, if it did.
    refusal: Option<Message>,
}

impl LoadAttempt {
    /// Infers what mysqld loaded when it `started`. If a file has changed since then, the versions are left unknown.
    fn at_startup(current: Versions, started: i64) -> Self {
        let is_unchanged = current.iter().flatten().all(|file| file.changed_at < started);
        Self {
            versions: if is_unchanged { current } else { Versions::default() },
            refusal: None,
        }
    }
}

/// Makes one mysqld process load its files when they change.
#[derive(Debug, Default)]
pub(crate) struct Renewal {
    /// The latest attempt. `None` until mysqld's start time is known.
    last: Option<LoadAttempt>,
}

impl Renewal {
    /// Makes mysqld load its files if they have changed, and returns whether it did. `trusted` is `mysql.tls`, `host`
    /// is the host of `mysql.advertise`, and `limit` applies to each statement.
    ///
    /// # Errors
    /// Why mysqld keeps the previous certificate.
    pub(crate) async fn step(
        &mut self,
        conn: &mut LazyConnection,
        loaded: &Loaded,
        trusted: Option<Files>,
        host: &str,
        limit: Duration,
    ) -> Result<bool, Message> {
        let versions = loaded.versions().await;
        if self.last.is_none() {
            let Ok(started) = start_time(conn, limit).await else {
                return Ok(false);
            };
            self.last = Some(LoadAttempt::at_startup(versions, started));
        }

        if loaded.is_reconfigured {
            return Ok(false);
        }
        if let Some(last) = &self.last
            && last.versions == versions
        {
            return match &last.refusal {
                Some(why) => Err(loaded.not_renewed(why.clone())),
                None => Ok(false),
            };
        }

        if let Err(why) = loaded.check_file(trusted, host).await {
            return Err(loaded.not_renewed(why));
        }

        let refusal = match reload(conn, limit).await {
            Ok(()) => None,
            // Such an error says nothing about the files, so the next call tries again.
            Err(error) if error.code().is_none() || error.is_connection_broken() => return Ok(false),
            Err(error) => Some(error.message()),
        };
        self.last = Some(LoadAttempt {
            versions,
            refusal: refusal.clone(),
        });

        match refusal {
            Some(why) => Err(loaded.not_renewed(why)),
            None => Ok(true),
        }
    }
}

/// Returns the Unix time at which mysqld started.
async fn start_time(conn: &mut LazyConnection, limit: Duration) -> Result<i64, MysqlError> {
    let now = Timestamp::now().as_second();
    let row = conn.row("SHOW GLOBAL STATUS LIKE 'Uptime'", limit).await?;
    let uptime = row.number("Value").unwrap_or(0);
    Ok(now - uptime.cast_signed())
}

/// Makes mysqld read its TLS files again. The statement is not logged, and works under `super_read_only`.
async fn reload(conn: &mut LazyConnection, limit: Duration) -> Result<(), MysqlError> {
    let connection = conn.open(limit).await?;
    connection.run("ALTER INSTANCE RELOAD TLS", limit).await
}

fn date(time: i64) -> Timestamp {
    Timestamp::from_second(time).unwrap_or(Timestamp::MAX)
}

/// Returns the certificates in `pem` in DER form, up to the first malformed one.
fn chain(pem: &str) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(pem.as_bytes())
        .map_while(Result::ok)
        .collect()
}

/// Parses the certificates in `pem`, up to the first malformed one.
fn parse(pem: &str) -> Vec<Certificate> {
    chain(pem)
        .iter()
        .map_while(|der| Certificate::from_der(der).ok())
        .collect()
}

/// Returns the validity of the CA that expires first, among those above the first certificate of `chain`. During a
/// change of the CA, `roots` has another one, perhaps with the same name.
fn first_to_expire(chain: &[Certificate], roots: &str) -> Option<Validity> {
    let root_name = chain.last()?.tbs_certificate().issuer();
    let longest_valid_root = parse(roots)
        .iter()
        .filter(|root| root.tbs_certificate().subject() == root_name)
        .map(Validity::of)
        .max();

    let intermediates = chain[1..].iter().map(Validity::of);
    intermediates.chain(longest_valid_root).min()
}

/// Verifies the chain in `pem` as a client would that trusts `ca` and connects to `host`.
pub(crate) fn verify(pem: &str, ca: &str, host: &str) -> Result<(), Box<dyn std::error::Error>> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(chain(ca));
    let provider = rustls::crypto::aws_lc_rs::default_provider();
    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::new(provider)).build()?;

    let name = ServerName::try_from(host.trim_matches(['[', ']']))?;
    let chain = chain(pem);
    let (leaf, intermediates) = chain.split_first().ok_or("no certificate")?;

    verifier.verify_server_cert(leaf, intermediates, &name, &[], UnixTime::now())?;
    Ok(())
}

/// Returns a PEM file's text, or an empty string if there is no readable file.
async fn contents(path: &Option<PathBuf>) -> String {
    let Some(path) = path else { return String::new() };
    read_pem(path).await.unwrap_or_default()
}

/// Reads a file that mysqld names. Returns `None` if it is unreadable or not a regular file, such as a FIFO.
pub(super) async fn read_pem(path: &Path) -> Option<String> {
    let path = path.to_owned();
    let read = move || {
        if !path.is_file() {
            return None;
        }

        let flags = OFlags::NONBLOCK.bits().cast_signed();
        let file = std::fs::File::options()
            .read(true)
            .custom_flags(flags)
            .open(path)
            .ok()?;
        std::io::read_to_string(file.take(MAX_PEM_BYTES)).ok()
    };
    tokio::task::spawn_blocking(read).await.ok()?
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 24 * 60 * 60;

    #[test]
    fn a_certificate_is_overdue_only_after_the_usual_time_to_renew_it() {
        let is_overdue = |days: i64, left: i64| {
            Validity {
                not_before: 0,
                not_after: days * DAY,
            }
            .is_overdue((days - left) * DAY)
        };
        assert_eq!(
            [is_overdue(90, 30), is_overdue(90, 22), is_overdue(1, 1)],
            [false, true, false]
        );
        assert_eq!(
            [is_overdue(730, 61), is_overdue(730, 59), is_overdue(730, -1)],
            [false, true, true]
        );
    }

    #[test]
    fn only_the_issuing_ca_of_a_bundle_counts() {
        let ca = |name: &str, year| {
            let mut params = rcgen::CertificateParams::default();
            params.distinguished_name.push(rcgen::DnType::CommonName, name);
            params.not_after = rcgen::date_time_ymd(year, 1, 1);
            params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().pem()
        };
        let (other, old, new) = (ca("other", 2030), ca("ours", 2031), ca("ours", 2060));
        // A self-signed certificate stands in for one that this CA has issued.
        assert_eq!(
            first_to_expire(&parse(&new), &format!("{other}{old}")),
            Validity::of_pem(&old)
        );
        assert_eq!(
            first_to_expire(&parse(&new), &format!("{other}{old}{new}")),
            Validity::of_pem(&new)
        );
        assert_eq!(first_to_expire(&parse(&new), &other), None);
    }
}
