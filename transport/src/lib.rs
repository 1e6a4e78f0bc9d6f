//! Opaque frames on numbered channels between the members of a cluster, and the ids all crates share.
//!
//! A [`Transport`] sends to known peers without blocking, and reports when frames may have been lost. The same code
//! runs over memory, TCP, gRPC and a simulated network. Here are two members in one process. Over [`tcp`], only the
//! first two lines differ:
//!
//! ```
//! use bytes::Bytes;
//! use triune_transport::mem::{MemConfig, MemNetwork};
//! use triune_transport::{Channel, Event, NodeId, Transport};
//!
//! # tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
//! let network = MemNetwork::new(MemConfig::default());
//! let (a, b) = (network.join(NodeId(1)).unwrap(), network.join(NodeId(2)).unwrap());
//! a.send(NodeId(2), Channel::Vote, Bytes::from_static(b"may I lead?")).unwrap();
//! // A session begins before its first frame.
//! assert!(matches!(b.recv().await, Some(Event::Up { peer: NodeId(1), .. })));
//! assert!(matches!(b.recv().await, Some(Event::Frame { frame, .. }) if frame == "may I lead?"));
//! a.shutdown(0).await;
//! assert!(matches!(b.recv().await, Some(Event::Down { peer: NodeId(1), .. })));
//! # });
//! ```
//!
//! It is not an RPC system: it does not define messages, match replies to requests, or retry. The one exception is
//! [`Transport::exchange`], for members that are not in a cluster yet.
//!
//! A member binds a [`Network`] to get its [`Transport`], so that it runs on any of them. [`Services`] lets several
//! parts of a member share that transport.
//!
//! # What the application must do
//! 1. Give every member the ids and addresses of its peers.
//! 2. Call [`Transport::recv`] from one task, promptly: receive queues are bounded, and a full one stops reading.
//! 3. Treat [`SendError`] as loss: protocols must survive it.
//! 4. Call [`Transport::shutdown`] before dropping.
//!
//! # Guarantees
//! Within a link session, the frames of each (peer, channel) arrive in order, once and without gaps. The session ends
//! if a frame is lost. Delivery is not guaranteed, channels are not ordered relative to each other, and frames are
//! encrypted only if TLS is configured.
//!
//! # Features
//! | feature | adds |
//! |---|---|
//! | `mem` | [`mem`]: links inside one process |
//! | `tcp` | [`tcp`]: framed, checksummed TCP with a handshake and reconnect |
//! | `tls` | [`tcp::Security::Tls`]: mutual TLS through rustls, whose types it exposes |
//! | `grpc` | [`grpc`]: the protocol of `tcp` inside gRPC calls, for networks that carry only HTTP/2 |
//! | `contract` | [`contract`]: a conformance suite for implementations |

#![forbid(unsafe_code)]
#![cfg_attr(
    not(all(feature = "contract", feature = "grpc", feature = "mem", feature = "tls")),
    allow(rustdoc::broken_intra_doc_links, reason = "links to optional modules")
)]

mod channel;
#[cfg(feature = "contract")]
pub mod contract;
mod exchange;
#[cfg(feature = "grpc")]
pub mod grpc;
mod ids;
#[cfg(feature = "mem")]
pub mod mem;
mod names;
mod network;
mod parts;
mod services;
mod status;
#[cfg(feature = "tcp")]
pub mod tcp;
#[cfg(feature = "tls-errors")]
pub mod tls_errors;
mod transport;

pub use channel::{Channel, Lane, LinkSession};
pub use exchange::{EXCHANGE_BYTES_MAX, Exchange, ExchangeError};
pub use ids::{ClusterId, GroupId, Nanos, NodeId};
pub use network::{Binding, Network};
pub use parts::FrameParts;
pub use services::{Service, ServiceId, Services};
pub use status::{PeerStatus, TransportStats};
pub use transport::{Event, EventSink, SendError, Transport};

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
