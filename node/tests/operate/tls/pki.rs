//! Certificates for the tests, and TLS endpoints that share no configuration code with the server.

#![allow(deprecated, reason = "ring is the only provider in this build, so the default is unambiguous")]

use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;
use std::sync::Arc;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig, StreamOwned};
use triune_transport::tcp::{PeerTls, Security, server_name};

use crate::harness::TIMEOUT;

pub struct Ca(pub CertifiedIssuer<'static, KeyPair>);

pub struct Leaf {
    pub cert: rcgen::Certificate,
    pub key: KeyPair,
}

impl Ca {
    pub fn new(name: &str) -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    pub fn member(&self) -> Leaf {
        self.issue(&["127.0.0.1", "triune-member"], 3000)
    }

    /// Differs from a member's certificate only in the name that marks members.
    pub fn client(&self) -> Leaf {
        self.issue(&["127.0.0.1"], 3000)
    }

    pub fn expired(&self) -> Leaf {
        self.issue(&["127.0.0.1", "triune-member"], 2001)
    }

    /// A member's certificate without `clientAuth`, as public CAs issue them.
    pub fn server_only(&self) -> Leaf {
        let mut params = CertificateParams::new(["127.0.0.1", "triune-member"].map(String::from)).unwrap();
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        let key = KeyPair::generate().unwrap();
        Leaf { cert: params.signed_by(&key, &self.0).unwrap(), key }
    }

    pub fn issue(&self, hosts: &[&str], expiry_year: i32) -> Leaf {
        let mut params = CertificateParams::new(hosts.iter().map(ToString::to_string).collect::<Vec<_>>()).unwrap();
        params.distinguished_name.push(DnType::CommonName, "root");
        params.distinguished_name.push(DnType::OrganizationName, "Example");
        params.not_after = rcgen::date_time_ymd(expiry_year, 1, 1);
        let key = KeyPair::generate().unwrap();
        Leaf { cert: params.signed_by(&key, &self.0).unwrap(), key }
    }

    /// Connects as a client that trusts this CA. The handshake runs with the first request.
    pub fn connect(&self, addr: &str, leaf: Option<&Leaf>, alpn: &[&str]) -> Client {
        let mut config = self.client_config(leaf);
        config.alpn_protocols = alpn.iter().map(|&name| name.into()).collect();
        let session = ClientConnection::new(config.into(), server_name(addr).unwrap()).unwrap();
        Client(StreamOwned::new(session, plain(addr)))
    }

    /// A peer that presents `leaf` and accepts every certificate of this CA.
    pub fn peer(&self, leaf: &Leaf) -> Security {
        let verifier = WebPkiClientVerifier::builder(self.roots()).build().unwrap();
        let server = ServerConfig::builder().with_client_cert_verifier(verifier);
        let server = server.with_single_cert(vec![leaf.cert.der().clone()], leaf.secret()).unwrap();
        Security::Tls(Arc::new(Peer(server.into(), self.client_config(Some(leaf)).into())))
    }

    fn client_config(&self, leaf: Option<&Leaf>) -> ClientConfig {
        let builder = ClientConfig::builder().with_root_certificates(self.roots());
        match leaf {
            Some(leaf) => builder.with_client_auth_cert(vec![leaf.cert.der().clone()], leaf.secret()).unwrap(),
            None => builder.with_no_client_auth(),
        }
    }

    fn roots(&self) -> Arc<RootCertStore> {
        let mut roots = RootCertStore::empty();
        roots.add(self.0.der().clone()).unwrap();
        roots.into()
    }
}

impl Leaf {
    fn secret(&self) -> PrivateKeyDer<'static> {
        self.key.serialize_der().try_into().unwrap()
    }
}

pub struct Client(pub StreamOwned<ClientConnection, TcpStream>);

impl Client {
    pub fn handshake(&mut self) -> io::Result<&ClientConnection> {
        self.0.conn.complete_io(&mut self.0.sock)?;
        Ok(&self.0.conn)
    }

    /// Returns the first TLS record of the response.
    pub fn ask(&mut self, request: &[u8]) -> io::Result<String> {
        self.0.write_all(request)?;
        let mut response = [0; 16 << 10];
        let count = self.0.read(&mut response)?;
        Ok(String::from_utf8_lossy(&response[..count]).into_owned())
    }
}

pub fn plain(addr: &str) -> TcpStream {
    let socket = TcpStream::connect(addr).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket
}

#[derive(Debug)]
struct Peer(Arc<ServerConfig>, Arc<ClientConfig>);

impl PeerTls for Peer {
    fn server_config(&self) -> Arc<ServerConfig> {
        self.0.clone()
    }

    fn client_config(&self) -> Arc<ClientConfig> {
        self.1.clone()
    }

    fn authorize(&self, _: &CertificateDer<'_>) -> Result<(), rustls::Error> {
        Ok(())
    }
}
