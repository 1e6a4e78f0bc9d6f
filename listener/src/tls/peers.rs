//! Mutual TLS between members: builds the configurations for both directions from files, and hands them to the transport.
//!
//! A certificate belongs to a member only if the peer CA has signed it and it contains the peer name. Without the name,
//! any client with a certificate of the same CA could act as a member.

use std::path::Path;
use std::sync::Arc;

use rustls::client::danger::ServerCertVerifier as _;
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use triune_transport::tcp::{PeerTls, server_name};

use super::error::TlsError;
use super::pem::{Files, client_config, provider, server_config};
use super::reload::{Reloading, Source};
use super::settings;
use super::subject::Validity;

pub(super) struct Settings(pub(super) settings::PeerTls);

pub(super) struct Configs {
    server: Arc<ServerConfig>,
    pub(super) client: Arc<ClientConfig>,
    name: Option<ServerName<'static>>,
}

impl Source for Settings {
    type Config = Configs;
    const PORTS: &str = "peer";

    fn paths(&self) -> Vec<&Path> {
        let settings::PeerTls { ca, cert, key, client_ca, .. } = &self.0;
        [ca, cert, key].into_iter().chain(client_ca).map(AsRef::as_ref).collect()
    }

    /// Checks this member's certificate as the others will, so that a wrong file cannot cut the member off.
    fn build(&self, files: &Files) -> Result<Configs, TlsError> {
        let settings::PeerTls { ca, cert, key, name, .. } = &self.0;
        let roots = files.roots(ca)?;
        let identity = files.identity(cert, key)?;
        self.exclude_clients(files, &roots)?;
        let dialers = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider()).build()?;
        let acceptors = WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), provider()).build()?;

        let (own, intermediates) = identity.cert.split_first().ok_or_else(|| TlsError::NoCertificates(cert.clone()))?;
        let host = server_name(self.0.advertise.as_str()).map_err(TlsError::InvalidPeerAddress)?;
        let now = UnixTime::now();
        let rejected = |error: rustls::Error| TlsError::RejectedByPeers {
            ca: ca.clone(),
            cert: cert.clone(),
            source: error.into(),
        };
        dialers.verify_client_cert(own, intermediates, now).map_err(rejected)?;
        acceptors.verify_server_cert(own, intermediates, &host, &[], now).map_err(rejected)?;
        check_name(own, name.as_ref()).map_err(|error| TlsError::MissingPeerName(cert.clone(), error.into()))?;
        Ok(Configs {
            server: Arc::new(server_config(Arc::clone(&identity), dialers)?),
            client: Arc::new(client_config(roots, Some(identity))?),
            name: name.clone(),
        })
    }

    fn validities(&self, files: &Files) -> [(&'static str, Option<Validity>); 2] {
        [("peer_cert", files.chain_validity(&self.0.cert)), ("peer_ca", files.ca_validity(&self.0.ca))]
    }
}

impl Settings {
    /// Fails if clients and members share a CA and there is no peer name, because nothing would distinguish them.
    fn exclude_clients(&self, files: &Files, members: &RootCertStore) -> Result<(), TlsError> {
        let (None, Some(client_ca)) = (&self.0.name, &self.0.client_ca) else { return Ok(()) };
        if files.roots(client_ca)?.roots.iter().any(|root| members.roots.contains(root)) {
            return Err(TlsError::SharedCa);
        }
        Ok(())
    }
}

impl PeerTls for Reloading<Settings> {
    fn server_config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.current().server)
    }

    fn client_config(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.current().client)
    }

    fn authorize(&self, certificate: &CertificateDer<'_>) -> Result<(), rustls::Error> {
        check_name(certificate, self.current().name.as_ref())
    }
}

fn check_name(certificate: &CertificateDer<'_>, name: Option<&ServerName<'_>>) -> Result<(), rustls::Error> {
    name.map_or(Ok(()), |name| verify_server_name(&ParsedCertificate::try_from(certificate)?, name))
}
