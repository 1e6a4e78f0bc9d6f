//! What `sslmode` and `sslrootcert` mean in libpq (PostgreSQL manual, "SSL Support"), as a configuration of rustls.

use std::path::PathBuf;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use tokio_postgres::config::SslMode;
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::url::UrlError;

/// The TLS settings of a connection string.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Tls {
    pub(super) mode: SslMode,
    /// As in libpq, naming this file turns on the check of the issuer in every mode that uses TLS.
    roots: Option<PathBuf>,
    checks_name: bool,
}

impl Tls {
    pub(super) fn new(sslmode: Option<&str>, sslrootcert: Option<String>) -> Result<Self, UrlError> {
        let invalid = |why: &str| Err(UrlError(why.into()));
        let mode = match (sslmode, sslrootcert.as_deref()) {
            (_, Some("system")) | (Some("verify-ca" | "verify-full"), None) => {
                return invalid(
                    "set sslrootcert to a file with the certificates to trust, such as /etc/ssl/certs/ca-certificates.crt",
                );
            }
            (Some("disable"), _) => SslMode::Disable,
            (Some("prefer") | None, _) => SslMode::Prefer,
            (Some("require" | "verify-ca" | "verify-full"), _) => SslMode::Require,
            _ => return invalid("sslmode must be disable, prefer, require, verify-ca or verify-full"),
        };
        let roots = sslrootcert.filter(|_| mode != SslMode::Disable).map(PathBuf::from);
        Ok(Self { mode, roots, checks_name: sslmode == Some("verify-full") })
    }

    /// Builds the TLS connector. It reads the file each time, so that replacing the file needs no restart.
    pub(super) fn load(&self) -> Result<MakeRustlsConnect, String> {
        #[allow(deprecated, reason = "ring lacks post-quantum key exchange, but builds much faster than aws-lc")]
        let provider = rustls::crypto::ring::default_provider();
        let algorithms = provider.signature_verification_algorithms;
        let verifier = Verifier { roots: self.read_roots()?, checks_name: self.checks_name, algorithms };
        let builder = ClientConfig::builder_with_provider(Arc::new(provider)).with_safe_default_protocol_versions();
        let builder = builder.map_err(|error| error.to_string())?.dangerous();
        Ok(MakeRustlsConnect::new(builder.with_custom_certificate_verifier(Arc::new(verifier)).with_no_client_auth()))
    }

    fn read_roots(&self) -> Result<Option<RootCertStore>, String> {
        let Some(path) = &self.roots else { return Ok(None) };
        let certificates = CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
        let mut roots = RootCertStore::empty();
        let certificates = certificates.map_err(|error| format!("cannot read {}: {error}", path.display()))?;
        roots.add_parsable_certificates(certificates);
        if roots.is_empty() { Err(format!("{} contains no certificate", path.display())) } else { Ok(Some(roots)) }
    }
}

/// Checks the issuer and the host name, each only if asked to. The verifier of rustls always checks both.
#[derive(Debug)]
struct Verifier {
    roots: Option<RootCertStore>,
    checks_name: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let certificate = ParsedCertificate::try_from(certificate)?;
        if let Some(roots) = &self.roots {
            verify_server_cert_signed_by_trust_anchor(&certificate, roots, intermediates, now, self.algorithms.all)?;
        }
        if self.checks_name {
            verify_server_name(&certificate, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    // The signatures are checked in every mode. SCRAM's channel binding relies on the server having the certificate's
    // key.
    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
