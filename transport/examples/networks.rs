//! The same two members on each network: one asks the other for its cluster, joins it, and sends a frame.
//!
//! `cargo run -p triune-transport --features examples --example networks`

#![allow(clippy::print_stdout, reason = "an example")]

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use tokio::sync::mpsc;
use triune_transport::grpc::GrpcNetwork;
use triune_transport::mem::MemNetwork;
use triune_transport::tcp::TcpNetwork;
use triune_transport::{Binding, Channel, ClusterId, Event, EventSink, Network, NodeId};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const SEED: &str = "127.0.0.1:17301";
const JOINER: &str = "127.0.0.1:17302";

#[tokio::main]
async fn main() -> Result<()> {
    let memory = MemNetwork::default();
    run("memory", &memory, &memory).await?;
    run("TCP", &TcpNetwork::new(SEED.parse()?), &TcpNetwork::new(JOINER.parse()?)).await?;
    run("gRPC", &GrpcNetwork::new(SEED.parse()?), &GrpcNetwork::new(JOINER.parse()?)).await
}

async fn run(kind: &str, seed_network: &dyn Network, joiner_network: &dyn Network) -> Result<()> {
    let (frames, mut received) = mpsc::unbounded_channel();
    let sink = Arc::new(Frames(frames));
    let seed = seed_network.bind(binding(1, ClusterId(7), SEED, sink.clone())).await?;
    let joiner = joiner_network.bind(binding(2, ClusterId(0), JOINER, sink)).await?;

    // An exchange needs only an address.
    let (reply, ()) = tokio::join!(joiner.exchange(SEED, "which cluster?".into(), Duration::from_secs(5)), async {
        if let Some(exchange) = seed.recv_exchange().await {
            exchange.reply(7_u64.to_be_bytes().to_vec().into());
        }
    });
    joiner.set_cluster(ClusterId(reply?.try_get_u64()?));

    // A link needs the peer's id and the same cluster. It comes up in the background.
    joiner.set_peer(seed.local(), SEED);
    while !joiner.is_connected(seed.local()) {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    joiner.send(seed.local(), Channel::Log, "hello".into())?;
    println!("{kind}: {:?}", received.recv().await.ok_or("no frame arrived")?);

    joiner.shutdown(1_000).await;
    seed.shutdown(1_000).await;
    Ok(())
}

fn binding(id: u64, cluster: ClusterId, addr: &str, sink: Arc<Frames>) -> Binding {
    let (name, advertise) = (format!("m{id}"), addr.to_owned());
    Binding { node: NodeId(id), cluster, name, advertise, frame_bytes_max: 1 << 20, seed: id, sink }
}

/// A real sink has a limit: it returns false when it is full, and calls `Transport::resume` later.
struct Frames(mpsc::UnboundedSender<(NodeId, Bytes)>);

impl EventSink for Frames {
    fn deliver(&self, events: &mut Vec<Event>) -> bool {
        for event in events.drain(..) {
            if let Event::Frame { from, frame, .. } = event {
                let _stopped = self.0.send((from, frame));
            }
        }
        true
    }
}
