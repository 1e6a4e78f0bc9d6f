//! The contract suite on `mem`, and on `tcp` and `grpc` over loopback.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test")]

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use triune_transport::contract::{Host, Hosts, World};
use triune_transport::grpc::GrpcNetwork;
use triune_transport::mem::{MemConfig, MemNetwork, MemTransport};
use triune_transport::tcp::{TcpConfig, TcpNetwork, TcpTransport};
use triune_transport::{Network, NodeId, Transport};

const FRAME_BYTES_MAX: usize = 1 << 20;

/// The timeout of each case. A passing one takes a fraction of a second.
const HUNG: Duration = Duration::from_secs(60);

fn block_on<F: Future>(case: F) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { tokio::time::timeout(HUNG, case).await.expect("the case hangs") });
}

struct Mem(Option<MemNetwork>);

#[async_trait(?Send)]
impl World for Mem {
    type End = MemTransport;

    async fn ends(&mut self, n: u64) -> Vec<MemTransport> {
        let config = MemConfig { queue_frames_max: 256, frame_bytes_max: FRAME_BYTES_MAX, ..MemConfig::default() };
        let network = self.0.insert(MemNetwork::new(config));
        (1..=n).map(|id| network.join(NodeId(id)).unwrap()).collect()
    }

    async fn cut(&mut self, _: &[MemTransport], a: NodeId, b: NodeId) {
        self.0.as_ref().unwrap().cut(a, b);
    }

    async fn heal(&mut self, _: &[MemTransport], a: NodeId, b: NodeId) {
        self.0.as_ref().unwrap().heal(a, b);
    }

    async fn pause(&mut self) {
        tokio::task::yield_now().await;
    }

    fn frame_bytes_max(&self) -> usize {
        FRAME_BYTES_MAX
    }
}

enum Loopback {
    Tcp,
    Grpc,
}

#[async_trait(?Send)]
impl World for Loopback {
    type End = TcpTransport;

    async fn ends(&mut self, n: u64) -> Vec<TcpTransport> {
        let mut ends: Vec<TcpTransport> = Vec::new();
        for id in 1..=n {
            let config = TcpConfig {
                queue_frames_max: 256,
                inbox_events_max: 256,
                frame_bytes_max: FRAME_BYTES_MAX,
                seed: id,
                ..TcpConfig::new(NodeId(id))
            };
            ends.push(match self {
                Self::Tcp => TcpTransport::bind(config).await.unwrap(),
                Self::Grpc => triune_transport::grpc::bind(config).await.unwrap(),
            });
        }
        for a in 1..=n {
            for b in 1..=n {
                link(&ends, NodeId(a), NodeId(b));
            }
        }
        ends
    }

    async fn cut(&mut self, ends: &[TcpTransport], a: NodeId, b: NodeId) {
        end(ends, a).remove_peer(b);
        end(ends, b).remove_peer(a);
    }

    async fn heal(&mut self, ends: &[TcpTransport], a: NodeId, b: NodeId) {
        link(ends, a, b);
        link(ends, b, a);
    }

    async fn pause(&mut self) {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    fn frame_bytes_max(&self) -> usize {
        FRAME_BYTES_MAX
    }
}

fn end(ends: &[TcpTransport], id: NodeId) -> &TcpTransport {
    ends.get(id.0 as usize - 1).unwrap()
}

/// The local ID is ignored by `set_peer`.
fn link(ends: &[TcpTransport], from: NodeId, to: NodeId) {
    end(ends, from).set_peer(to, end(ends, to).local_addr().to_string());
}

struct MemHosts(MemNetwork, u32);

#[async_trait(?Send)]
impl Hosts for MemHosts {
    fn host(&mut self) -> Host {
        self.1 += 1;
        Host { addr: format!("host {}", self.1), network: Arc::new(self.0.clone()) }
    }

    async fn pause(&mut self) {
        tokio::task::yield_now().await;
    }
}

struct Sockets(fn(SocketAddr) -> Arc<dyn Network>);

#[async_trait(?Send)]
impl Hosts for Sockets {
    fn host(&mut self) -> Host {
        // Each host has its own loopback address, so that no other test can take the port before it is bound.
        static HOSTS: AtomicU8 = AtomicU8::new(1);
        let ip = Ipv4Addr::new(127, 26, std::process::id() as u8, HOSTS.fetch_add(1, Ordering::Relaxed));
        // macOS has only one.
        let ip = if cfg!(target_os = "linux") { ip } else { Ipv4Addr::LOCALHOST };
        let addr = TcpListener::bind((ip, 0)).unwrap().local_addr().unwrap();
        Host { addr: addr.to_string(), network: self.0(addr) }
    }

    async fn pause(&mut self) {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

mod mem {
    macro_rules! run {
        ($case:path) => {
            super::block_on($case(&mut super::Mem(None)))
        };
    }
    triune_transport::transport_contract!(run);
}

mod tcp {
    macro_rules! run {
        ($case:path) => {
            super::block_on($case(&mut super::Loopback::Tcp))
        };
    }
    triune_transport::transport_contract!(run);
}

mod grpc {
    macro_rules! run {
        ($case:path) => {
            super::block_on($case(&mut super::Loopback::Grpc))
        };
    }
    triune_transport::transport_contract!(run);
}

mod mem_network {
    use super::*;

    macro_rules! run {
        ($case:path) => {
            block_on($case(&mut MemHosts(MemNetwork::default(), 0)))
        };
    }
    triune_transport::network_contract!(run);
}

mod tcp_network {
    use super::*;

    macro_rules! run {
        ($case:path) => {
            block_on($case(&mut Sockets(|addr| Arc::new(TcpNetwork::new(addr)))))
        };
    }
    triune_transport::network_contract!(run);
}

mod grpc_network {
    use super::*;

    macro_rules! run {
        ($case:path) => {
            block_on($case(&mut Sockets(|addr| Arc::new(GrpcNetwork::new(addr)))))
        };
    }
    triune_transport::network_contract!(run);
}
