//! A replicated, Redis-compatible cache that runs inside your program.
//!
//! **Start at `add`**. It adds the cache to a member and returns a `Client`, whose `Cache<T>` has
//! `get`, `set`, `remove` and `get_or_load`. `listen` opens a port for Redis clients. The README has a whole program.
//!
//! The pure state machines below the server are in `testing` (feature `testing`), for tests, fuzzers and simulators.
//!
//! # Concepts
//!
//! Hash slots are assigned to groups, and every key is replicated through its group's log. The group's leader also runs
//! scripts and relays pub/sub messages.
//!
//! A connection stays on the member that accepted it. That member sends a `Batch` of commands either to the log, or as
//! a **job** to the leader, over a reliable, ordered **link**. An error reply means that a command did not run. If the
//! outcome of a write is unknown (in doubt), the connection is closed instead.
//!
//! The server is a pure state machine. Its shell, `service` or the simulator, does the I/O.
//!
//! # Reading order
//!
//! Each directory uses only those above it, and its `mod.rs` lists what it holds.
//!
//! | directory | contents |
//! |---|---|
//! | `model/` | Redis in memory: `Parser`, `Command`, `Keyspace`, values and RDB |
//! | `store/` | a keyspace that is driven by a log, and its transactions |
//! | `messages/` | the types that the directories below exchange, within a member and between members |
//! | `scripting/` | Lua scripts and functions: the interpreter, and their execution on a keyspace |
//! | `leader/` | what a group's leader serves outside the log: pub/sub, script scheduling, slot migration |
//! | `api/` | the Redis server: connections, `Server`, and the thread that runs it |
//! | `client/` | the typed client |
//! | `migrate/` | import from Redis or Valkey, and export |
//!
//! To add a data command, write a function in `model/families/` and a row in `model/command/data.rs`. Byte accounting,
//! `WATCH` and persistence follow from the keyspace's methods.
//!
//! # Differences from Redis 8.8
//!
//! `tests/keyspace/differential.rs` compares replies with a real server byte for byte. These differences are intended:
//!
//! - `INCRBYFLOAT` and `HINCRBYFLOAT` add in decimal, so every member gets the same digits. Redis uses the platform's
//!   `long double`: on x86 it shows rounding errors from the 19th digit on.
//! - `SRANDMEMBER`, `HRANDFIELD` and `ZRANDMEMBER` with a negative count return at most 2²⁰ elements and 512 MiB.
//! - A score of `-0` is stored as `0`. Redis does that only in small sorted sets.
//! - `OBJECT ENCODING` names the encoding that Redis 7.0 would choose for the current contents. `OBJECT FREQ` starts at
//!   0, not at 5, and `OBJECT IDLETIME` can be 8 seconds too low.
//! - `WATCH` on a missing key also fails if another key in the same one of 4096 buckets is deleted.
//! - The result of `SORT` is at most 512 MiB.
//! - A string grows in place up to 64 MiB. Once a `MULTI` is 128 MiB above `maxmemory`, its further
//!   commands that add data fail with OOM.
//! - `PFCOUNT` never caches its result in the value. `BITFIELD` saturates -2⁶³ to the minimum, not to the maximum.
//! - An unsorted geo search has another order, and `STOREDIST` may differ in the last digits.
//! - Trimming a stream with `~` may keep a different number of entries. Unless it stops at its `LIMIT`, those beyond the
//!   threshold are fewer than `stream-node-max-entries`, and total less than 4 KiB.
//! - The names of consumer groups and consumers are at most 1,024 bytes. A change to a group also fails a
//!   `WATCH` on its stream.
//! - A set has no order unless it is a small one of integers. A hash keeps its order when its fields get TTLs.
//! - A field that has expired counts as missing in `HSET` and `HDEL`, as in Valkey.
//! - `LSET` rejects every index that is out of range.
//! - A condition such as `IFEQ` always needs the permission to read the key.
//! - `DUMP` does not compress, so its payloads differ from Redis', although each accepts the other's.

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
