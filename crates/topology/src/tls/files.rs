//! Loads the files named in `zookeeper.tls` and `mysql.tls`.
//!
//! Each new connection rereads them, so a renewed certificate needs no restart or reload. The last valid contents are
//! cached, because half-written files or a hung disk must not keep a lease holder from reaching ZooKeeper.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use rustls::client::WantsClientCert;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ConfigBuilder, RootCertStore};
use tokio::time::timeout;
use tracing::warn;

use crate::model::message::Message;

/// Read timeout, after which the cached contents are used.
const READ_TIMEOUT: Duration = Duration::from_millis(200);

/// The contents of the files. `Debug` hides the key.
#[derive(Clone, PartialEq, Eq)]
pub struct Material {
    /// The only trusted CA certificates, as PEM.
    pub ca: String,
    /// The client certificate chain and its key, as PEM.
    pub identity: Option<(String, String)>,
}

impl fmt::Debug for Material {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Material({} bytes of ca, own certificate: {})",
            self.ca.len(),
            self.identity.is_some()
        )
    }
}

impl Material {
    /// Builds a client configuration that verifies the server's certificate and host name.
    ///
    /// # Errors
    /// One of the files is invalid.
    pub fn client(&self) -> Result<ClientConfig, Unusable> {
        let mut roots = RootCertStore::empty();
        for certificate in certificates(&self.ca).map_err(|error| Unusable::Ca(error.to_string()))? {
            roots
                .add(certificate)
                .map_err(|error| Unusable::Ca(error.to_string()))?;
        }

        let builder = trusting(roots);
        let Some((chain, key)) = &self.identity else {
            return Ok(builder.with_no_client_auth());
        };

        let chain = certificates(chain).map_err(|error| Unusable::Certificate(error.to_string()))?;
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
            .map_err(|error| Unusable::Key(format!("contains no PEM private key ({error})")))?;
        builder
            .with_client_auth_cert(chain, key)
            .map_err(|error| Unusable::Key(format!("does not match the certificate ({error})")))
    }
}

/// Returns a builder that trusts only `roots`. Uses the default crypto provider, or aws-lc-rs as the client crates do.
pub(super) fn trusting(roots: RootCertStore) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    let default = CryptoProvider::get_default().cloned();
    let provider = default.unwrap_or_else(|| Arc::new(aws_lc_rs::default_provider()));
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    builder
        .expect("the crypto provider supports TLS 1.2 or 1.3")
        .with_root_certificates(roots)
}

/// Which file cannot be used, and why.
#[derive(Debug)]
pub enum Unusable {
    /// `ca_file`.
    Ca(String),
    /// `cert_file`.
    Certificate(String),
    /// `key_file`.
    Key(String),
}

/// Why a file yields no certificates.
#[derive(Debug, thiserror::Error)]
enum PemError {
    #[error("contains no PEM certificate (-----BEGIN CERTIFICATE-----)")]
    NoCertificate,
    #[error("is not valid PEM ({0})")]
    Invalid(pem::Error),
}

/// Parses all certificates in `pem`. Fails if there are none.
fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, PemError> {
    let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    match parsed {
        Ok(parsed) if parsed.is_empty() => Err(PemError::NoCertificate),
        Ok(parsed) => Ok(parsed),
        Err(error) => Err(PemError::Invalid(error)),
    }
}

/// An unusable file, with its configuration key, the problem and a hint.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.message())]
pub struct BadFile {
    key: String,
    file: PathBuf,
    what: String,
    hint: &'static str,
}

impl BadFile {
    /// Returns the problem and its hint.
    pub fn message(&self) -> Message {
        let text = format!("{}: {} {}", self.key, self.file.display(), self.what);
        Message::new(text).with_hint(self.hint)
    }
}

impl From<BadFile> for Message {
    fn from(error: BadFile) -> Self {
        error.message()
    }
}

/// TLS file paths and their cached contents. Clones are cheap and share the cache.
#[derive(Clone)]
pub struct Files {
    paths: Arc<Paths>,
    last: Arc<Mutex<Option<Arc<Material>>>>,
}

/// The configured paths.
#[derive(Debug, PartialEq, Eq)]
struct Paths {
    /// `zookeeper.tls` or `mysql.tls`.
    section: &'static str,
    ca: PathBuf,
    identity: Option<(PathBuf, PathBuf)>,
}

impl fmt::Debug for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.paths.fmt(f)
    }
}

impl PartialEq for Files {
    fn eq(&self, other: &Self) -> bool {
        self.paths == other.paths
    }
}

impl Eq for Files {}

impl Files {
    /// Takes the `ca_file`, `cert_file` and `key_file` of the configuration's `section`. Does not open them.
    #[must_use]
    pub fn new(section: &'static str, ca: PathBuf, identity: Option<(PathBuf, PathBuf)>) -> Self {
        Self {
            paths: Arc::new(Paths { section, ca, identity }),
            last: Arc::default(),
        }
    }

    /// Returns the name of the configuration section.
    #[must_use]
    pub fn section(&self) -> &'static str {
        self.paths.section
    }

    /// Returns whether a client certificate is configured.
    #[must_use]
    pub fn has_identity(&self) -> bool {
        self.paths.identity.is_some()
    }

    /// Returns the path of the client key.
    #[must_use]
    pub fn key_file(&self) -> Option<&Path> {
        self.paths.identity.as_ref().map(|(_, key)| key.as_path())
    }

    /// Returns each path with its MySQL client option name.
    pub fn named(&self) -> impl Iterator<Item = (&'static str, &Path)> {
        let mut options = vec![("ssl-ca", self.paths.ca.as_path())];
        if let Some((chain, key)) = &self.paths.identity {
            options.push(("ssl-cert", chain.as_path()));
            options.push(("ssl-key", key.as_path()));
        }
        options.into_iter()
    }

    /// Reads and validates the files.
    ///
    /// # Errors
    /// The first [`BadFile`].
    pub fn read(&self) -> Result<Material, BadFile> {
        let paths = &self.paths;
        let identity = match &paths.identity {
            Some((cert_file, key_file)) => {
                let chain = paths.read_file("cert_file", cert_file)?;
                let key = paths.read_file("key_file", key_file)?;
                Some((chain, key))
            }
            None => None,
        };
        let ca = paths.read_file("ca_file", &paths.ca)?;

        // Building a client configuration validates the contents.
        let material = Material { ca, identity };
        match material.client() {
            Ok(_) => Ok(material),
            Err(problem) => Err(paths.unusable_file(problem)),
        }
    }

    /// Returns the current contents, or the last valid ones if the files are unusable.
    ///
    /// # Errors
    /// The files are unusable and nothing is cached.
    pub async fn current(&self) -> Result<Arc<Material>, BadFile> {
        let read = self.read_with_timeout().await;

        let mut cache = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        match read {
            Ok(material) => {
                let material = Arc::new(material);
                *cache = Some(material.clone());
                Ok(material)
            }
            Err(error) => {
                let Some(previous) = cache.clone() else {
                    return Err(error);
                };
                warn!(event = "tls_files", %error, "cannot reload the TLS files; using the previous certificates");
                Ok(previous)
            }
        }
    }

    /// Runs [`Self::read`] on another thread. A hung disk must not block the thread that renews the lease.
    async fn read_with_timeout(&self) -> Result<Material, BadFile> {
        let files = self.clone();
        let task = tokio::task::spawn_blocking(move || files.read());

        let problem = match timeout(READ_TIMEOUT, task).await {
            Ok(Ok(read)) => return read,
            Ok(Err(error)) => format!("cannot be read: {error}"),
            Err(_) => format!("cannot be read within {} ms", READ_TIMEOUT.as_millis()),
        };
        Err(self.paths.bad_file("ca_file", &self.paths.ca, problem, READABLE_HINT))
    }
}

const READABLE_HINT: &str = "check that the file exists and the agent's user can read it";
const PEM_HINT: &str = "check the path, or convert the file to PEM";
const KEY_HINT: &str = "use the certificate's private key, in PEM format and without a passphrase";

impl Paths {
    /// Reads `file`, which is the value of the configuration key `key`.
    fn read_file(&self, key: &str, file: &Path) -> Result<String, BadFile> {
        std::fs::read_to_string(file)
            .map_err(|error| self.bad_file(key, file, format!("cannot be read: {error}"), READABLE_HINT))
    }

    /// Returns the error that names the file with this `problem`.
    fn unusable_file(&self, problem: Unusable) -> BadFile {
        match (problem, &self.identity) {
            (Unusable::Certificate(what), Some((chain, _))) => self.bad_file("cert_file", chain, what, PEM_HINT),
            (Unusable::Key(what), Some((_, key))) => self.bad_file("key_file", key, what, KEY_HINT),
            (Unusable::Ca(what) | Unusable::Certificate(what) | Unusable::Key(what), _) => {
                self.bad_file("ca_file", &self.ca, what, PEM_HINT)
            }
        }
    }

    fn bad_file(&self, key: &str, file: &Path, what: String, hint: &'static str) -> BadFile {
        BadFile {
            key: format!("{}.{key}", self.section),
            file: file.to_owned(),
            what,
            hint,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A self-signed certificate and its key, as PEM.
    fn certificate() -> (String, String) {
        let generated = rcgen::generate_simple_self_signed(vec!["db1".to_owned()]).unwrap();
        (generated.cert.pem(), generated.signing_key.serialize_pem())
    }

    fn files(dir: &Path) -> Files {
        Files::new("mysql.tls", dir.join("ca"), Some((dir.join("cert"), dir.join("key"))))
    }

    #[test]
    fn unusable_file_is_reported_with_its_key_and_a_hint() {
        let dir = tempfile::tempdir().unwrap();
        let put = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
        let message = || files(dir.path()).read().unwrap_err().to_string();
        let ((cert, key), (ca, other)) = (certificate(), certificate());
        assert!(
            message().contains("mysql.tls.cert_file") && message().contains("cannot be read"),
            "{}",
            message()
        );
        put("cert", &cert);
        assert!(message().contains("mysql.tls.key_file"), "{}", message());
        put("key", &other);
        assert!(message().contains("mysql.tls.ca_file"), "{}", message());
        put("ca", "no PEM");
        assert!(message().contains("no PEM certificate"), "{}", message());
        put("ca", &ca);
        assert!(
            message().contains("key_file") && message().contains("does not match"),
            "{}",
            message()
        );
        put("key", &cert);
        assert!(message().contains("no PEM private key"), "{}", message());
        put("key", &key);
        assert!(files(dir.path()).read().is_ok());
        let bad = format!("{:?}", files(dir.path()).read().unwrap());
        assert!(!bad.contains("PRIVATE"), "{bad}");
    }

    #[tokio::test]
    async fn a_renewed_certificate_is_used_and_a_half_written_one_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let files = Files::new("zookeeper.tls", dir.path().join("ca"), None);
        assert!(files.current().await.is_err(), "nothing is cached yet");
        let (first, _) = certificate();
        let (second, _) = certificate();
        std::fs::write(dir.path().join("ca"), &first).unwrap();
        assert_eq!(files.current().await.unwrap().ca, first);
        std::fs::write(dir.path().join("ca"), &second[..second.len() / 2]).unwrap();
        assert_eq!(files.clone().current().await.unwrap().ca, first);
        std::fs::write(dir.path().join("ca"), &second).unwrap();
        assert_eq!(files.current().await.unwrap().ca, second);
    }
}
