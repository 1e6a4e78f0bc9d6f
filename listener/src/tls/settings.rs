//! The files that TLS is configured with. All are in PEM format.

use std::path::PathBuf;

use rustls::pki_types::ServerName;

use crate::host_port::HostPort;

/// TLS on all client ports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientTls {
    /// The member's certificate chain.
    pub cert: PathBuf,
    /// The private key of `cert`.
    pub key: PathBuf,
    /// Whether clients present certificates.
    pub client_auth: ClientAuth,
}

/// Whether a client presents a certificate that `ca` has signed. Its common name is then the client's user.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names say it")]
pub enum ClientAuth {
    Off,
    Optional { ca: PathBuf },
    Required { ca: PathBuf },
}

/// Mutual TLS between members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerTls {
    /// The CA that signs the certificates of all members.
    pub ca: PathBuf,
    /// This member's certificate chain.
    pub cert: PathBuf,
    /// The private key of `cert`.
    pub key: PathBuf,
    /// If set, only a certificate with this DNS name belongs to a member.
    pub name: Option<ServerName<'static>>,
    /// The CA of the clients. Without `name`, it must differ from `ca`.
    pub client_ca: Option<PathBuf>,
    /// The address that this member advertises to the others.
    pub advertise: HostPort,
}
