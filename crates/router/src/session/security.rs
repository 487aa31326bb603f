//! The router's keys, and its trust in servers.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use aws_lc_rs::encoding::AsDer;
use aws_lc_rs::rsa::{self, OAEP_SHA1_MGF1SHA1};
use mysql_ha_topology::model::message::Message;
use mysql_ha_topology::tls::files::{Files, Material};
use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use rustls::client::UnbufferedClientConnection;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::UnbufferedServerConnection;
use rustls::{ClientConfig, DigitallySignedStruct, ServerConfig, SignatureScheme};
use zeroize::Zeroizing;

use super::tls::Side;

/// The settings of `route.keep_sessions`.
#[derive(Debug, Clone, Default)]
pub struct SessionOptions {
    /// The certificate chain and key for clients, as PEM files. Without them the router signs its own.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// The CAs that sign the servers' certificates. Without them servers are not verified.
    pub ca_file: Option<PathBuf>,
    /// For tests: moves each session to a new connection before every Nth command, where it can. 0 is off.
    pub move_every: u32,
}

pub(super) struct Security {
    identity: Option<(PathBuf, PathBuf)>,
    /// The configuration for clients. Its source is the identity that was last tried, even if that was unusable.
    for_clients: Mutex<CachedConfig<Identity, ServerConfig>>,
    rsa: rsa::OaepPrivateDecryptingKey,
    /// The RSA public key, as PEM.
    pub(super) public_key: String,
    ca: Option<Files>,
    /// The configuration for servers. Its source is the CA file.
    for_servers: Mutex<CachedConfig<Arc<Material>, ClientConfig>>,
}

type Error = Box<dyn std::error::Error>;

/// A TLS configuration, which is rebuilt when its files change.
struct CachedConfig<Source, Config> {
    /// The contents of the files, or `None` if none have been read.
    source: Option<Source>,
    config: Arc<Config>,
}

/// A certificate chain and its key, as PEM.
#[derive(PartialEq)]
struct Identity {
    chain: String,
    key: Zeroizing<String>,
}

/// A hung disk must not keep clients from logging in.
const READ_TIMEOUT: Duration = Duration::from_millis(200);

impl Security {
    /// Disables core dumps, loads the configured certificates, and generates the RSA key for passwords.
    pub(super) fn new(options: &SessionOptions) -> Result<Self, Message> {
        set_dumpable_behavior(DumpableBehavior::NotDumpable)
            .map_err(|error| format!("cannot disable core dumps: {error}"))?;
        if options.ca_file.is_none() {
            let risk = "servers are not verified, so a host that poses as one can obtain the applications' passwords";
            let message = Message::new(risk).with_hint("set mysql.tls.ca_file");
            tracing::warn!(event = "servers_unverified", "{message}");
        }

        let identity = match &options.identity {
            Some(paths) => Some(read_identity(paths).map_err(unusable_identity)?),
            None => None,
        };
        let for_clients = config_for_clients(identity.as_ref()).map_err(unusable_identity)?;

        // The agent's client certificate is left out. It would satisfy REQUIRE X509 for every client.
        let ca = options.ca_file.clone().map(|file| Files::new("mysql.tls", file, None));
        if let Some(files) = &ca {
            // Report an unusable file at startup.
            files.read()?;
        }

        let unverified = unverified_client().map_err(|error| error.to_string())?;
        let (rsa, public_key) = generate_rsa_key().map_err(|error| error.to_string())?;
        Ok(Self {
            identity: options.identity.clone(),
            for_clients: Mutex::new(CachedConfig {
                source: identity,
                config: for_clients,
            }),
            rsa,
            public_key,
            ca,
            for_servers: Mutex::new(CachedConfig {
                source: None,
                config: Arc::new(unverified),
            }),
        })
    }

    pub(super) fn verifies_servers(&self) -> bool {
        self.ca.is_some()
    }

    /// Returns the TLS state for a new client. The certificate is read again, so that a renewal needs no restart.
    pub(super) async fn accept(&self) -> io::Result<Side> {
        let identity = self.reread_identity().await;

        let mut cached = crate::metrics::locked(&self.for_clients);
        if identity.is_some() && identity != cached.source {
            match config_for_clients(identity.as_ref()).map_err(unusable_identity) {
                Ok(config) => cached.config = config,
                Err(why) => tracing::warn!(event = "tls_files", "keeping the previous certificate: {why}"),
            }
            cached.source = identity;
        }

        UnbufferedServerConnection::new(Arc::clone(&cached.config))
            .map(Side::Server)
            .map_err(io::Error::other)
    }

    /// Reads the certificate and its key. Returns `None` if none is configured, or if reading fails or times out.
    async fn reread_identity(&self) -> Option<Identity> {
        let paths = self.identity.clone()?;
        let reading = tokio::task::spawn_blocking(move || read_identity(&paths).ok());
        match tokio::time::timeout(READ_TIMEOUT, reading).await {
            Ok(Ok(identity)) => identity,
            _ => None,
        }
    }

    /// Returns the TLS state for a new connection to `address`, which is `host:port`. The CA file is read again, so
    /// that a rotation needs no restart.
    pub(super) async fn connect(&self, address: &str) -> io::Result<Side> {
        let host = address
            .rsplit_once(':')
            .map_or(address, |(host, _)| host)
            .trim_matches(['[', ']']);
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;

        let material = match &self.ca {
            Some(files) => Some(files.current().await.map_err(|bad| io::Error::other(bad.message()))?),
            None => None,
        };
        let mut cached = crate::metrics::locked(&self.for_servers);
        if let Some(material) = material
            && cached.source.as_ref() != Some(&material)
        {
            let config = material
                .client()
                .map_err(|error| io::Error::other(format!("{error:?}")))?;
            cached.source = Some(material);
            cached.config = Arc::new(config);
        }

        UnbufferedClientConnection::new(Arc::clone(&cached.config), name)
            .map(Side::Client)
            .map_err(io::Error::other)
    }

    /// Decrypts a client's NUL-terminated password. Returns `None` if it was not encrypted with [`Self::public_key`].
    pub(super) fn decrypt(&self, encrypted: &[u8], nonce: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
        let mut buffer = Zeroizing::new(vec![0; self.rsa.min_output_size()]);
        let masked = self
            .rsa
            .decrypt(&OAEP_SHA1_MGF1SHA1, encrypted, &mut buffer, None)
            .ok()?;
        Some(xor(masked, nonce))
    }
}

/// Encrypts a NUL-terminated password with a server's public key. Returns `None` if the key is invalid, or too short
/// for the password.
pub(super) fn encrypt(password: &[u8], nonce: &[u8], pem_key: &[u8]) -> Option<Vec<u8>> {
    let der_key = SubjectPublicKeyInfoDer::from_pem_slice(pem_key).ok()?;
    let rsa_key = rsa::PublicEncryptingKey::from_der(&der_key).ok()?;
    let key = rsa::OaepPublicEncryptingKey::new(rsa_key).ok()?;

    let masked = xor(password, nonce);
    let mut buffer = vec![0; key.ciphertext_size()];
    let encrypted = key.encrypt(&OAEP_SHA1_MGF1SHA1, &masked, &mut buffer, None).ok()?;
    Some(encrypted.to_vec())
}

/// Masks or unmasks `bytes` with the repeated `nonce`.
fn xor(bytes: &[u8], nonce: &[u8]) -> Zeroizing<Vec<u8>> {
    Zeroizing::new(
        bytes
            .iter()
            .zip(nonce.iter().cycle())
            .map(|(byte, mask)| byte ^ mask)
            .collect(),
    )
}

/// Returns a configuration that accepts any server certificate.
fn unverified_client() -> Result<ClientConfig, rustls::Error> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyCertificate(provider)))
        .with_no_client_auth();
    Ok(config)
}

/// Returns a new private key, and its public key as PEM.
fn generate_rsa_key() -> Result<(rsa::OaepPrivateDecryptingKey, String), Error> {
    let key = rsa::PrivateDecryptingKey::generate(rsa::KeySize::Rsa2048)?;
    let public_key = pem::Pem::new("PUBLIC KEY", key.public_key().as_der()?.as_ref());
    let private_key = rsa::OaepPrivateDecryptingKey::new(key)?;

    let encoding = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    Ok((private_key, pem::encode_config(&public_key, encoding)))
}

fn unusable_identity(error: Error) -> Message {
    Message::new(format!("route.tls: {error}")).with_hint("use a PEM certificate and its key, readable by the router")
}

fn read_identity((chain, key): &(PathBuf, PathBuf)) -> Result<Identity, Error> {
    let read = |path: &PathBuf| std::fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()));
    Ok(Identity {
        chain: read(chain)?,
        key: Zeroizing::new(read(key)?),
    })
}

/// Builds the TLS configuration that serves clients. Without an `identity`, it has a new self-signed certificate.
fn config_for_clients(identity: Option<&Identity>) -> Result<Arc<ServerConfig>, Error> {
    let (chain, key) = match identity {
        Some(Identity { chain, key }) => {
            let chain = CertificateDer::pem_slice_iter(chain.as_bytes()).collect::<Result<_, _>>()?;
            let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|error| format!("key_file: {error}"))?;
            (chain, key)
        }
        None => {
            let signed = rcgen::generate_simple_self_signed(["localhost".to_owned()])?;
            let chain = vec![signed.cert.der().clone()];
            let key = PrivateKeyDer::Pkcs8(signed.signing_key.serialize_der().into());
            (chain, key)
        }
    };

    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    Ok(Arc::new(builder.with_no_client_auth().with_single_cert(chain, key)?))
}

/// Accepts any certificate, as MySQL's clients do by default.
#[derive(Debug)]
struct AnyCertificate(Arc<CryptoProvider>);

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(
            message,
            certificate,
            signature,
            &self.0.signature_verification_algorithms,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(
            message,
            certificate,
            signature,
            &self.0.signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
