//! Turns PEM files into rustls configurations.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ParsedCertificate};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, CipherSuite, ClientConfig, Error, RootCertStore, ServerConfig};
use triune_member::storage::text;

use super::error::TlsError;
use super::subject::{Validity, validity};

/// The contents of some files at one moment.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Files(BTreeMap<PathBuf, Result<Vec<u8>, String>>);

impl Files {
    /// Reads the files. An unreadable one is reported when it is used.
    pub(super) fn read(paths: Vec<&Path>) -> Self {
        let read = |path: &Path| (path.to_owned(), text::read(path).map_err(|error| error.to_string()));
        Self(paths.into_iter().map(read).collect())
    }

    /// Returns the certificates in `ca`, which is one of these files.
    pub(super) fn roots(&self, ca: &Path) -> Result<Arc<RootCertStore>, TlsError> {
        let mut roots = RootCertStore::empty();
        for certificate in self.certificates(ca)? {
            roots.add(certificate).map_err(|error| TlsError::InvalidCa(ca.into(), error.into()))?;
        }
        Ok(Arc::new(roots))
    }

    /// Returns the certificate chain in `cert` with its private `key`, if they match and the chain is valid now.
    pub(super) fn identity(&self, cert: &Path, key: &Path) -> Result<Arc<CertifiedKey>, TlsError> {
        let chain = self.certificates(cert)?;
        let secret =
            PrivateKeyDer::from_pem_slice(self.contents(key)?).map_err(|_| TlsError::NoPrivateKey(key.into()))?;
        let identity = CertifiedKey::from_der(chain, secret, &provider()).map_err(|source| match source {
            Error::InconsistentKeys(_) => TlsError::KeyMismatch { cert: cert.into(), key: key.into() },
            Error::InvalidCertificate(_) => TlsError::InvalidCertificate(cert.into(), source.into()),
            _ => TlsError::UnsupportedKey(key.into()),
        })?;
        check_dates(identity.end_entity_cert()?, cert)?;
        Ok(Arc::new(identity))
    }

    /// Returns the dates of the certificate in the chain `cert` that expires first. The chain is useless from then on.
    pub(super) fn chain_validity(&self, cert: &Path) -> Option<Validity> {
        self.validities(cert).min_by_key(|validity| validity.not_after_s)
    }

    /// Returns the dates of the certificate in `ca` that expires last. An older one may be left over from a change of CA.
    pub(super) fn ca_validity(&self, ca: &Path) -> Option<Validity> {
        self.validities(ca).max_by_key(|validity| validity.not_after_s)
    }

    fn validities(&self, path: &Path) -> impl Iterator<Item = Validity> {
        self.certificates(path).into_iter().flatten().filter_map(|certificate| validity(&certificate))
    }

    fn certificates(&self, path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        match CertificateDer::pem_slice_iter(self.contents(path)?).collect::<Result<Vec<_>, _>>() {
            Ok(certificates) if !certificates.is_empty() => Ok(certificates),
            _ => Err(TlsError::NoCertificates(path.into())),
        }
    }

    fn contents(&self, path: &Path) -> Result<&[u8], TlsError> {
        let contents = self.0.get(path).expect("the caller lists every path that it uses");
        contents.as_deref().map_err(|error| TlsError::Unreadable { path: path.into(), cause: error.clone() })
    }
}

/// Creates the settings of a server. It never resumes a session, so each connection is checked against the current
/// files.
pub(super) fn server_config(
    identity: Arc<CertifiedKey>,
    clients: Arc<dyn ClientCertVerifier>,
) -> Result<ServerConfig, Error> {
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(clients)
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
    config.ignore_client_order = true;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

/// The PEM files with which a client authenticates itself.
#[derive(Clone, Copy, Debug)]
pub struct ClientIdentity<'a> {
    /// The client's certificate chain.
    pub cert: &'a Path,
    /// The private key of `cert`.
    pub key: &'a Path,
}

/// Reads the settings of a client that trusts the CA certificates in `ca`.
///
/// # Errors
/// If a file cannot be read or used. The error names the file.
pub fn read_client_config(ca: &Path, identity: Option<ClientIdentity<'_>>) -> Result<ClientConfig, TlsError> {
    let files = Files::read(match identity {
        Some(ClientIdentity { cert, key }) => vec![ca, cert, key],
        None => vec![ca],
    });
    let identity = identity.map(|ClientIdentity { cert, key }| files.identity(cert, key)).transpose()?;
    Ok(client_config(files.roots(ca)?, identity)?)
}

/// Reads the settings of a client that trusts the CA certificates of the operating system.
///
/// # Errors
/// If the system has none.
pub fn system_client_config() -> Result<ClientConfig, TlsError> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if roots.is_empty() {
        return Err(TlsError::NoSystemRoots);
    }
    Ok(client_config(Arc::new(roots), None)?)
}

/// Creates the settings of a client that trusts `roots`, and presents `identity`.
pub(super) fn client_config(
    roots: Arc<RootCertStore>,
    identity: Option<Arc<CertifiedKey>>,
) -> Result<ClientConfig, Error> {
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
    let builder = builder.with_root_certificates(roots);
    let mut config = match identity {
        Some(identity) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))),
        None => builder.with_no_client_auth(),
    };
    config.resumption = Resumption::disabled();
    Ok(config)
}

/// The library's algorithms, with the fastest cipher first, as in Go.
pub(super) fn provider() -> Arc<CryptoProvider> {
    #[allow(deprecated, reason = "ring lacks post-quantum key exchange, but builds much faster than aws-lc")]
    let mut provider = rustls::crypto::ring::default_provider();
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
}

/// Fails if the certificate has expired or is not valid yet. Its issuer may be unknown here, but verification checks the
/// dates before it looks for one.
fn check_dates(certificate: &CertificateDer<'_>, path: &Path) -> Result<(), TlsError> {
    let invalid = |error: Error| TlsError::InvalidCertificate(path.into(), error.into());
    let parsed = ParsedCertificate::try_from(certificate).map_err(invalid)?;
    match verify_server_cert_signed_by_trust_anchor(&parsed, &RootCertStore::empty(), &[], UnixTime::now(), &[]) {
        Err(
            error @ Error::InvalidCertificate(
                CertificateError::ExpiredContext { .. } | CertificateError::NotValidYetContext { .. },
            ),
        ) => Err(invalid(error)),
        _ => Ok(()),
    }
}
