//! Why certificates cannot be loaded. Errors name a file and never quote it, because it may hold a key.

use std::io;
use std::path::PathBuf;

use rustls::server::VerifierBuilderError;
use triune_transport::tls_errors::Explained;

/// Which of a member's [`Certificates`](super::Certificates) cannot be loaded.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LoadError {
    /// Those of the client ports.
    #[error("TLS for clients")]
    Clients(#[source] TlsError),
    /// Those of the peer port.
    #[error("TLS between members")]
    Peers(#[source] TlsError),
}

/// Why PEM files do not make a TLS configuration. Correct the files or the settings, and retry.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum TlsError {
    #[error("cannot read {path}: {cause}")]
    Unreadable { path: PathBuf, cause: String },
    #[error("{0} is incomplete or does not contain certificates in PEM format; convert other formats with openssl")]
    NoCertificates(PathBuf),
    #[error("{0} contains an invalid certificate")]
    InvalidCa(PathBuf, #[source] Explained),
    #[error("{0} does not contain an unencrypted private key in PEM format; `openssl pkey` decrypts and converts one")]
    NoPrivateKey(PathBuf),
    #[error("{key} is not the key of the certificate in {cert}")]
    KeyMismatch { cert: PathBuf, key: PathBuf },
    #[error("the key in {0} is malformed or unsupported; use RSA with at least 2048 bits, P-256, P-384 or Ed25519")]
    UnsupportedKey(PathBuf),
    #[error("cannot use {0}")]
    InvalidCertificate(PathBuf, #[source] Explained),
    #[error("the operating system has no CA certificates")]
    NoSystemRoots,
    #[error("members that trust {ca} would reject {cert}")]
    RejectedByPeers { ca: PathBuf, cert: PathBuf, source: Explained },
    #[error("{0} lacks the DNS name that marks a member; add it, or change --tls-peer-name")]
    MissingPeerName(PathBuf, #[source] Explained),
    #[error(
        "clients and members share a CA, so any client could act as a member; set --tls-peer-name, or use a separate \
         --tls-peer-ca"
    )]
    SharedCa,
    #[error(transparent)]
    InvalidPeerAddress(io::Error),
    #[error(transparent)]
    Verifier(#[from] VerifierBuilderError),
    #[error(transparent)]
    Rustls(#[from] rustls::Error),
}
