//! The peer port of a standby. Its members make the checks of a bootstrap continuously, with the transport and the
//! certificates that their cluster will use, but form nothing. So a member can lose its disk without affecting the others.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use prost::Message as _;
use tokio::time::sleep;
use triune_transport::{Binding, ClusterId, Event, EventSink, Network, NodeId, Transport};

use super::setup::{Check, Standby};
use crate::error::BoxError;
use crate::limits::MESSAGE_BYTES_MAX;
use crate::system::bootstrap::{BootstrapState, Request, RequestFrame, Response, ResponseFrame, announcement};

/// Drops the frames of members that were promoted before this one.
struct Discard;

impl Standby {
    /// Opens the peer port. Shut it down before the member starts.
    ///
    /// # Errors
    /// If the address cannot be bound.
    pub async fn bind(&self, network: &dyn Network) -> Result<Arc<dyn Transport>, BoxError> {
        let binding = Binding {
            node: NodeId(self.identity.disk),
            cluster: ClusterId(0),
            name: self.settings.name.clone(),
            advertise: self.settings.peer_addr.clone(),
            frame_bytes_max: MESSAGE_BYTES_MAX,
            seed: self.identity.disk,
            sink: Arc::new(Discard),
        };
        network.bind(binding).await
    }

    /// Polls the other members, and responds to them, until it is dropped.
    pub async fn watch_peers(&self, transport: &dyn Transport) {
        tokio::join!(self.respond(transport), self.poll_peers(transport));
    }

    async fn respond(&self, transport: &dyn Transport) {
        while let Some(exchange) = transport.recv_exchange().await {
            let response = match RequestFrame::decode(exchange.request.clone()).ok().and_then(|frame| frame.request) {
                Some(Request::Standby(())) => Response::Announcement(announcement(&self.identity)),
                _ => Response::Retry("it is a standby".into()),
            };
            exchange.reply(ResponseFrame { response: Some(response) }.encode_to_vec().into());
        }
    }

    async fn poll_peers(&self, transport: &dyn Transport) {
        loop {
            let mut names = Vec::new();
            let mut checks = Vec::new();
            for (name, addr) in &self.settings.initial_cluster {
                if *name != self.settings.name {
                    names.push(name.clone());
                    checks.push(self.check_peer(transport, name, addr));
                }
            }
            let results = join_all(checks).await;
            self.set_peers(names.into_iter().zip(results).collect());
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the disk ID of the member at `addr`, or why it could not form a cluster with this one.
    async fn check_peer(&self, transport: &dyn Transport, name: &str, addr: &str) -> Result<u64, String> {
        let request = RequestFrame { request: Some(Request::Standby(())) }.encode_to_vec();
        let reply = transport.exchange(addr, request.into(), REQUEST_TIMEOUT).await;
        let reply = reply.map_err(|error| format!("{addr}: {error}"))?;
        match ResponseFrame::decode(reply).ok().and_then(|frame| frame.response) {
            Some(Response::Announcement(remote)) if remote.name == name => {
                let disk = remote.disk;
                let mut bootstrap = BootstrapState::new(self.identity.clone(), self.names());
                bootstrap.receive(remote).map_err(|error| error.to_string())?;
                Ok(disk)
            }
            Some(Response::Announcement(remote)) => Err(format!("{addr} belongs to {}", remote.name)),
            Some(Response::Retry(reason)) => Err(reason),
            _ => Err("unexpected response".into()),
        }
    }

    fn set_peers(&self, peers: BTreeMap<String, Result<u64, String>>) {
        let lost = peers.iter().filter_map(|(name, result)| Some(format!("{name} ({})", result.as_ref().err()?)));
        let lost = Vec::from_iter(lost);
        let has_majority = 2 * lost.len() < self.settings.initial_cluster.len();
        let problem = format!("cannot use the peer port of {}", lost.join(", "));
        let has_changed = self.status.lock().peers != peers;
        if has_changed && has_majority && !lost.is_empty() {
            tracing::warn!("{problem}; the other members can still take over");
        }
        self.status.lock().peers = peers;
        self.set_problem(Check::Peers, (!has_majority).then_some(problem));
    }
}

impl EventSink for Discard {
    fn deliver(&self, events: &mut Vec<Event>) -> bool {
        events.clear();
        true
    }
}

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
