//! What `sslmode` and `sslrootcert` mean in libpq (PostgreSQL manual, "SSL Support"), as a configuration of rustls.

use std::path::PathBuf;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use tokio_postgres::config::SslMode;
use tokio_postgres_rustls::MakeRustlsConnect;
use triune_storage::text;
use webpki::RawPublicKeyEntity;

use crate::url::UrlError;

/// The TLS settings of a connection string.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Tls {
    pub(super) mode: SslMode,
    /// As in libpq, naming them turns on the check of the issuer in every mode that uses TLS.
    roots: Option<Roots>,
    checks_name: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Roots {
    System,
    File(PathBuf),
}

impl Tls {
    pub(super) fn new(sslmode: Option<&str>, sslrootcert: Option<String>) -> Result<Self, UrlError> {
        let invalid = |why: &str| Err(UrlError(why.into()));
        let mode = match (sslmode, sslrootcert.as_deref()) {
            // A public CA signs for anybody, so only the name identifies the server.
            (None | Some("verify-full"), Some("system")) => {
                return Ok(Self { mode: SslMode::Require, roots: Some(Roots::System), checks_name: true });
            }
            (_, Some("system")) => return invalid("sslrootcert=system needs sslmode=verify-full"),
            (Some("verify-ca" | "verify-full"), None) => {
                return invalid("set sslrootcert to a file with the certificates to trust, or to system");
            }
            (Some("disable"), _) => SslMode::Disable,
            // `allow` differs only in which it tries first.
            (Some("allow" | "prefer") | None, _) => SslMode::Prefer,
            (Some("require" | "verify-ca" | "verify-full"), _) => SslMode::Require,
            _ => return invalid("sslmode must be disable, allow, prefer, require, verify-ca or verify-full"),
        };
        let roots = sslrootcert.filter(|_| mode != SslMode::Disable).map(|path| Roots::File(path.into()));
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
        let (certificates, place) = match &self.roots {
            None => return Ok(None),
            Some(Roots::System) => (rustls_native_certs::load_native_certs().certs, "the system's trust store".into()),
            Some(Roots::File(path)) => {
                let pem = text::read(path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
                let certificates = CertificateDer::pem_slice_iter(&pem).collect::<Result<_, _>>();
                (certificates.unwrap_or_default(), path.display().to_string())
            }
        };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates);
        if roots.is_empty() {
            return Err(format!("{place} is incomplete or contains no certificate in PEM format"));
        }
        Ok(Some(roots))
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
        // Without a check, the certificate need not be one that rustls can parse.
        let Some(roots) = &self.roots else { return Ok(ServerCertVerified::assertion()) };
        let certificate = ParsedCertificate::try_from(certificate)?;
        verify_server_cert_signed_by_trust_anchor(&certificate, roots, intermediates, now, self.algorithms.all)?;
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
        // rustls has no such function for a bare key in TLS 1.2, where one scheme can stand for several algorithms.
        let key = public_key(certificate)?;
        let key = RawPublicKeyEntity::try_from(&key).or(Err(CertificateError::BadEncoding))?;
        let schemes = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signature.scheme);
        let mut algorithms = schemes.flat_map(|(_, algorithms)| *algorithms);
        if algorithms.any(|algorithm| key.verify_signature(*algorithm, message, signature.signature()).is_ok()) {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature_with_raw_key(message, &public_key(certificate)?, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Finds the key of a certificate. Only the parser of trust anchors accepts X.509 version 1.
fn public_key(certificate: &CertificateDer<'_>) -> Result<SubjectPublicKeyInfoDer<'static>, CertificateError> {
    let anchor = webpki::anchor_from_trusted_cert(certificate).or(Err(CertificateError::BadEncoding))?;
    Ok(webpki::spki_for_anchor(&anchor))
}
