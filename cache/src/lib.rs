//! A replicated cache within your own program. It speaks Redis' protocol.
//!
//! [`add`] adds the cache to a [member](member::host::Host), and returns its [`Client`]:
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use triune_cache::listener::Listeners;
//! use triune_cache::member::host::{Host, Settings};
//! use triune_cache::member::transport::tcp::TcpNetwork;
//!
//! # async fn query_name(id: u64) -> std::io::Result<String> { Ok(format!("user {id}")) }
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! // To survive a failure, list three members here, and run one on each machine.
//! let mut host = Host::open(Settings::new("a", "data/a", &[("a", "127.0.0.1:7201")])).await?;
//! let listeners = Listeners::new(&mut host, Default::default());
//! let client = triune_cache::add(&mut host, &listeners, &Default::default())?;
//! let member = host.start(TcpNetwork::new("127.0.0.1:7201".parse()?)).ready().await?;
//!
//! let names = client.cache::<String>("name:").ttl(Duration::from_secs(60));
//! // One caller in the cluster runs the query, and the others wait for its result.
//! let name = names.get_or_load(7, async || query_name(7).await).await?;
//! println!("hello, {name}");
//! // After a change in the database:
//! names.remove(7).await?;
//! member.stop().await;
//! # Ok(())
//! # }
//! ```
//!
//! | to | read |
//! |---|---|
//! | get, set and remove values | [`Cache`], and [`ErrorKind`] for what a failure means |
//! | load a value without stampedes or stale results | [`Cache::get_or_load`] |
//! | send other Redis commands | [`Client::connect`] |
//! | open a port for Redis clients | [`listen`], or [`listen_on`] for Redis Cluster |
//! | limit the memory, and evict | [`config::Settings`] and [`Policy`] |
//! | import from Redis or Valkey, or export | [`migrate`] |
//!
//! # Guarantees
//! Any member serves every call, and a read sees every write that any member has acknowledged. A write is acknowledged
//! when a majority has it on disk. By default nothing is evicted, so give your values a TTL or choose a policy.
//!
//! The default feature `lua` adds scripts and functions. It needs a C compiler.

// Hash slots are assigned to groups, and every key is replicated through its group's log. The group's leader also runs
// scripts and relays pub/sub messages.
//
// A connection stays on the member that accepted it. That member sends a `Batch` of commands either to the log, or as
// a "job" to the leader, over a reliable, ordered "link". An error reply means that a command did not run. If the
// outcome of a write is unknown (in doubt), the connection is closed instead.
//
// The server is a pure state machine. Its shell, `service` or the simulator, does the I/O.
//
// Read the directories in this order. Each uses only those above it, and its `mod.rs` lists what it holds.
//
// | `model/` | Redis in memory: `Parser`, `Command`, `Keyspace`, values and RDB |
// | `store/` | a keyspace that is driven by a log, and its transactions |
// | `messages/` | the types that the directories below exchange, within a member and between members |
// | `scripting/` | Lua scripts and functions: the interpreter, and their execution on a keyspace |
// | `leader/` | what a group's leader serves outside the log: pub/sub, script scheduling, slot migration |
// | `api/` | the Redis server: connections, `Server`, and the thread that runs it |
// | `client/` | the typed client |
// | `migrate/` | import from Redis or Valkey, and export |
//
// To add a data command, write a function in `model/families/` and a row in `model/command/data.rs`. Byte accounting,
// `WATCH` and persistence follow from the keyspace's methods.

#![forbid(unsafe_code)]
#![cfg_attr(not(feature = "testing"), allow(unreachable_pub, reason = "only `testing` exports some items"))]

mod api;
mod client;
#[doc(hidden)]
pub mod internal;
mod leader;
mod messages;
pub mod migrate;
mod model;
mod scripting;
mod store;
#[cfg(feature = "testing")]
pub mod testing;

pub use api::config;
pub use api::service::Port;
pub use client::{Cache, Client, add, listen, listen_on};
pub use messages::Mode;
pub(crate) use model::command::Call;
pub(crate) use model::command::{Command, Flags};
pub use model::databases::DATABASES;
pub(crate) use model::glob::glob_match;
pub(crate) use model::keyspace::{ChangedKeys, DatabaseStats, KeyUses, MarkLimits, Stats, Watch};
pub use model::keyspace::{EventClasses, Policy, UnknownPolicy};
pub(crate) use model::number::parse_int;
pub(crate) use model::publication::Publication;
pub(crate) use model::resp::Parser;
pub(crate) use model::resp::{Protocol, Splices, Writer, encode_request};
pub use model::slot::{SLOTS, slot};
pub(crate) use store::durable::{Batch, Budget, End, Eviction, Loan, ReadSet, ReadyKey, Replies, Section};
pub use triune_listener as listener;
pub use triune_member as member;
pub use triune_member::{DecodeError, Error, ErrorKind, codec};

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
