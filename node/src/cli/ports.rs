//! Finds a member's Kafka or Redis port through its etcd port, so that one address serves all commands.

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use triune_kv::internal::api::{PORT_HEADER, is_status_of};
use triune_kv::pb::etcdserverpb::MemberListRequest;
use triune_kv::pb::etcdserverpb::cluster_client::ClusterClient;
use triune_listener::HostPort;
use triune_member::api::RequestError;

use super::addresses::host_port;
use super::client::{Target, rejected};
use super::credentials::Credentials;
use crate::config::Listener;

// Unlike in `Target`, there is no default: a member on this machine need not have an etcd port.
#[derive(Debug, Args)]
pub(super) struct Endpoints {
    /// Comma-separated etcd addresses (host:port) of one or more members, used to discover their other ports
    #[arg(long, global = true, value_name = "ADDRESSES", env = "TRIUNE_ENDPOINTS")]
    #[arg(value_delimiter = ',', value_parser = crate::cli::trimmed)]
    endpoints: Vec<String>,
}

impl Endpoints {
    /// Returns the etcd ports themselves, or `default` if there are no endpoints.
    pub(super) fn target(&self, default: Option<&str>, credentials: &Credentials) -> Option<Target> {
        let endpoints = if self.endpoints.is_empty() { vec![default?.to_owned()] } else { self.endpoints.clone() };
        Some(Target::new(endpoints, TIMEOUT, credentials.clone()))
    }

    /// Returns the address of this port at the first member that has it, or `None` if there are no endpoints.
    pub(super) fn find(&self, port: Listener, credentials: &Credentials) -> anyhow::Result<Option<String>> {
        if self.endpoints.is_empty() {
            return Ok(None);
        }
        let target = Target::new(self.endpoints.clone(), TIMEOUT, credentials.clone());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let mut failures = Vec::new();
        for endpoint in &self.endpoints {
            match runtime.block_on(ask(&target, endpoint, port)) {
                Ok(addr) => return Ok(Some(addr.to_string())),
                Err(error) => failures.push(format!("{error:#}")),
            }
        }
        bail!("cannot find the {} port through --endpoints: {}", port.name(), failures.join("; "))
    }
}

/// Queries one endpoint for its other port. It lists its ports in the metadata of its response to `MemberList`.
async fn ask(target: &Target, endpoint: &str, port: Listener) -> anyhow::Result<HostPort> {
    let name = port.name();
    let mut client = ClusterClient::new(target.connect(endpoint).await?);
    let deadline = Instant::now() + TIMEOUT;
    let response = loop {
        match client.member_list(MemberListRequest { linearizable: false }).await {
            // The first leader of a new cluster has not written the member table yet.
            Err(status) if is_status_of(&status, RequestError::Unhealthy) && Instant::now() < deadline => {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            response => break response.map_err(|status| rejected(endpoint, &status))?,
        }
    };
    let mut ports = response.metadata().get_all(PORT_HEADER).iter().filter_map(|it| it.to_str().ok()?.split_once('='));
    let addr = ports.find(|(listed, _)| *listed == name).and_then(|(_, addr)| addr.parse::<HostPort>().ok());
    let addr = addr.with_context(|| format!("{endpoint} does not advertise one; check its --listeners"))?;
    // From another machine, that address would lead to whatever runs on this one.
    let is_remote = host_port(endpoint).parse::<HostPort>().is_ok_and(|endpoint| !endpoint.is_loopback());
    ensure!(
        !(is_remote && addr.is_loopback()),
        "{endpoint} advertises {addr}, which only its own machine can reach; check its --{name}-addr"
    );
    Ok(addr)
}

/// A login waits for an election to end.
const TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_PAUSE: Duration = Duration::from_millis(20);
