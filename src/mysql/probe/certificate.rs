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

use crate::mysql::connection::LazyConnection;
use crate::mysql::connection::error::MysqlError;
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
    /// Returns that of the first certificate in `pem`.
    pub(crate) fn of_pem(pem: &str) -> Option<Self> {
        parse(pem).first().map(Self::of)
    }

    fn of(certificate: &Certificate) -> Self {
        let validity = certificate.tbs_certificate().validity();
        let [not_before, not_after] =
            [validity.not_before, validity.not_after].map(|time| time.to_unix_duration().as_secs().cast_signed());
        Self { not_after, not_before }
    }

    /// Tools such as cert-manager and Certbot renew when a third of the lifetime is left.
    fn is_overdue(self, now: i64) -> bool {
        self.not_after - now < NOTICE.min((self.not_after - self.not_before) / 4)
    }
}

/// The certificate that mysqld has loaded.
#[derive(Debug)]
pub(crate) struct Loaded {
    own: Validity,
    /// That of the CA above it which expires first, if the files have one.
    issuer: Option<Validity>,
    /// `ssl_ca`, `ssl_cert` and `ssl_key`.
    paths: [Option<PathBuf>; 3],
    /// Somebody has changed these variables, and a reload would apply that.
    is_reconfigured: bool,
}

impl Loaded {
    /// Returns `None` if TLS is off or the query fails.
    pub(crate) async fn read(conn: &mut LazyConnection, limit: Duration) -> Option<Self> {
        let row = conn.row(SQL, limit).await.ok()?;
        let time = |column| {
            row.number("not_after")
                .map(|_| row.number(column).unwrap_or(0).cast_signed())
        };
        let own = Validity {
            not_before: time("not_before")?,
            not_after: time("not_after")?,
        };
        let names = ["ca", "cert", "key"].map(|it| (row.text_or_empty(&format!("loaded_{it}")), row.text_or_empty(it)));
        let is_reconfigured = names.iter().any(|(loaded, configured)| loaded != configured);
        let datadir = PathBuf::from(row.text_or_empty("datadir"));
        let paths = names.map(|(name, _)| (!name.is_empty()).then(|| datadir.join(name)));
        let issuer = first_to_expire(&contents(&paths[1]).await, &contents(&paths[0]).await);
        Some(Self {
            own,
            issuer,
            paths,
            is_reconfigured,
        })
    }

    /// Returns the Unix time from which clients reject it.
    pub(crate) fn expiry(&self) -> i64 {
        self.own
            .not_after
            .min(self.issuer.map_or(i64::MAX, |issuer| issuer.not_after))
    }

    /// Reports a certificate or CA that should have been renewed by now.
    pub(crate) fn overdue(&self, now: i64) -> Option<Message> {
        let all = [
            (Some(self.own), "mysqld's certificate"),
            (self.issuer, "the CA of mysqld's certificate"),
        ];
        let overdue = all
            .into_iter()
            .filter_map(|(it, what)| Some((it.filter(|it| it.is_overdue(now))?, what)));
        let (Validity { not_after, .. }, what) = overdue.min()?;
        let hint = "renew it; for a certificate from 'init --tls', run 'mysql-ha-agent rotate'";
        let state = if not_after < now { "expired" } else { "expires" };
        Some(Message::new(format!("{what} {state} at {}", date(not_after))).with_hint(hint))
    }

    /// Identifies the present versions of the files. A change of permissions counts too.
    async fn versions(&self) -> Versions {
        let paths = self.paths.clone();
        let version = |path: Option<PathBuf>| path?.metadata().ok().map(|it| (it.ctime(), it.ctime_nsec(), it.ino()));
        tokio::task::spawn_blocking(move || paths.map(version))
            .await
            .unwrap_or_default()
    }

    /// Checks the certificate file as the other members would. `trusted` is `mysql.tls`.
    async fn check_file(&self, trusted: Option<Files>, host: &str) -> Result<(), Message> {
        let pem = contents(&self.paths[1]).await;
        let (validity, now) = (
            Validity::of_pem(&pem).ok_or("it cannot be read as PEM")?,
            Timestamp::now().as_second(),
        );
        if !(validity.not_before..=validity.not_after).contains(&now) {
            return Err(Message::new(format!(
                "it is valid from {} to {}",
                date(validity.not_before),
                date(validity.not_after)
            )));
        }
        let Some(files) = trusted else { return Ok(()) };
        let ca = files.current().await?;
        verify(&pem, &ca.ca, host)
            .map_err(|error| Message::new(format!("mysql.tls.ca_file does not verify it for {host}: {error}")))
    }
}

/// The time of the last change and the inode, for each of [`Loaded::paths`] that exists.
type Versions = [Option<(i64, i64, u64)>; 3];

/// Makes one mysqld process load its files when they change.
#[derive(Debug, Default)]
pub(crate) struct Renewal {
    /// The files that mysqld has last read, and why it refused them, if it did.
    last: Option<(Versions, Result<(), Message>)>,
}

impl Renewal {
    /// Returns whether changed files were loaded now. `trusted` is `mysql.tls`, `host` that of `mysql.advertise`, and
    /// `limit` applies to each statement.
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
            let is_unchanged = versions.iter().flatten().all(|(changed, ..)| *changed < started);
            self.last = Some((if is_unchanged { versions } else { Versions::default() }, Ok(())));
        }
        let refused = |why: &Message| {
            let file = loaded.paths[1].clone().unwrap_or_default();
            let subject = format!("mysqld keeps its certificate instead of the changed {}", file.display());
            why.clone()
                .context(subject)
                .with_hint("correct the files before mysqld restarts")
        };
        match &self.last {
            _ if loaded.is_reconfigured => return Ok(false),
            Some((last, result)) if *last == versions => return result.as_ref().map(|()| false).map_err(refused),
            _ => loaded.check_file(trusted, host).await.map_err(|why| refused(&why))?,
        }
        let result = match reload(conn, limit).await {
            Err(error) if error.code().is_none() || error.is_connection_broken() => return Ok(false),
            result => result.map_err(Message::from),
        };
        self.last = Some((versions, result.clone()));
        result.map(|()| true).map_err(|why| refused(&why))
    }
}

async fn start_time(conn: &mut LazyConnection, limit: Duration) -> Result<i64, MysqlError> {
    let now = Timestamp::now().as_second();
    let uptime = conn
        .row("SHOW GLOBAL STATUS LIKE 'Uptime'", limit)
        .await?
        .number("Value")
        .unwrap_or(0);
    Ok(now - uptime.cast_signed())
}

/// The statement is not logged, and works under `super_read_only`.
async fn reload(conn: &mut LazyConnection, limit: Duration) -> Result<(), MysqlError> {
    conn.open(limit)
        .await?
        .run("ALTER INSTANCE RELOAD TLS", limit)
        .await
        .map(drop)
}

fn date(time: i64) -> Timestamp {
    Timestamp::from_second(time).unwrap_or(Timestamp::MAX)
}

fn chain(pem: &str) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(pem.as_bytes())
        .map_while(Result::ok)
        .collect()
}

fn parse(pem: &str) -> Vec<Certificate> {
    chain(pem)
        .iter()
        .map_while(|der| Certificate::from_der(der).ok())
        .collect()
}

/// Returns the validity of the CA that expires first, among those above the first certificate of `chain`. During a
/// change of the CA, `roots` has another one, perhaps with the same name.
fn first_to_expire(chain: &str, roots: &str) -> Option<Validity> {
    let (chain, roots) = (parse(chain), parse(roots));
    let issuer = chain.last()?.tbs_certificate().issuer();
    let root = roots
        .iter()
        .filter(|root| root.tbs_certificate().subject() == issuer)
        .map(Validity::of)
        .max();
    chain[1..].iter().map(Validity::of).chain(root).min()
}

fn verify(pem: &str, ca: &str, host: &str) -> Result<(), Box<dyn std::error::Error>> {
    let (mut roots, provider) = (
        rustls::RootCertStore::empty(),
        rustls::crypto::aws_lc_rs::default_provider(),
    );
    roots.add_parsable_certificates(chain(ca));
    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::new(provider)).build()?;
    let (chain, name) = (chain(pem), ServerName::try_from(host.trim_matches(['[', ']']))?);
    let (own, intermediates) = chain.split_first().ok_or("no certificate")?;
    Ok(verifier
        .verify_server_cert(own, intermediates, &name, &[], UnixTime::now())
        .map(drop)?)
}

async fn contents(path: &Option<PathBuf>) -> String {
    let Some(path) = path else { return String::new() };
    read_pem(path).await.unwrap_or_default()
}

/// Reads a file that mysqld names. It may be a FIFO or a device.
pub(super) async fn read_pem(path: &Path) -> Option<String> {
    let path = path.to_owned();
    let read = move || {
        let flags = OFlags::NONBLOCK.bits().cast_signed();
        path.is_file().then_some(())?;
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
        assert_eq!(first_to_expire(&new, &format!("{other}{old}")), Validity::of_pem(&old));
        assert_eq!(
            first_to_expire(&new, &format!("{other}{old}{new}")),
            Validity::of_pem(&new)
        );
        assert_eq!(first_to_expire(&new, &other), None);
    }
}
