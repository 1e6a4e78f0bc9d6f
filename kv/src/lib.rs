//! A replicated key-value store within your own program, with watches, locks and leader election. It speaks etcd v3.
//!
//! [`add`] adds the store to a [member](member::host::Host), and returns its [`Client`]:
//!
//! ```no_run
//! use triune_kv::listener::Listeners;
//! use triune_kv::member::host::{Host, Settings};
//! use triune_kv::member::transport::tcp::TcpNetwork;
//!
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! // To survive a failure, list three members here, and run one on each machine.
//! let mut host = Host::open(Settings::new("a", "data/a", &[("a", "127.0.0.1:7101")])).await?;
//! let listeners = Listeners::new(&mut host, Default::default());
//! let client = triune_kv::add(&mut host, &listeners, &Default::default())?;
//! let member = host.start(TcpNetwork::new("127.0.0.1:7101".parse()?)).ready().await?;
//!
//! let stock = client.kv::<u32>("stock/");
//! stock.put("tea", &3).await?;
//! if let Some(entry) = stock.get("tea").await? {
//!     stock.put("tea", &(entry.value - 1)).if_unchanged(&entry).await?;
//! }
//! member.stop().await;
//! # Ok(())
//! # }
//! ```
//!
//! | to | read |
//! |---|---|
//! | read, list and watch keys | [`Kv`], and [`ErrorKind`] for what a failure means |
//! | write on a condition | [`Write`] |
//! | take a lock, or elect a leader | [`Client::lock`], [`Client::campaign`] |
//! | use the rest of etcd's API | [`Client::channel`] and [`pb`] |
//! | open a port for etcd's clients | [`listen`] |
//! | change the quota or the retention of history | [`config::Settings`] |
//!
//! # Guarantees
//! Any member serves every call. Reads are linearizable, and a write is acknowledged when a majority has it on disk. A
//! watch receives every event in its range once and in order, or learns that a compaction has removed some. The watches
//! of one stream are not ordered relative to each other.

#![cfg_attr(not(feature = "testing"), allow(unreachable_pub, reason = "`testing` exports these items"))]

mod api;
mod client;
pub mod config;
#[doc(hidden)]
pub mod internal;
mod mvcc;
pub mod pb;
mod setup;
mod store;
#[cfg(feature = "testing")]
pub mod testing;

pub use triune_listener as listener;
pub use triune_member as member;
pub use triune_member::{DecodeError, Error, ErrorKind, codec};

pub use api::channel::Channel;
pub use client::{Change, Client, Entry, Kv, KvStream, Leader, Lock, Write};
pub use setup::{add, listen, listen_advertising};
pub use store::limits;

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
