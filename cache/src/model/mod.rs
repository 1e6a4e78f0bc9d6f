//! Redis in memory: values, the keyspace, the commands, and the formats that they read and write.
//!
//! Nothing here knows about logs, members or connections. The caller passes in a command and the time, and gets the
//! reply as bytes. All other directories build on this one.
//!
//! | path | contents |
//! |---|---|
//! | `resp/` | the wire protocol: a parser for requests and a writer for replies |
//! | `command/` | the command table: the only source of names, arity, flags and key positions |
//! | `families/` | the data commands, one file per family |
//! | `keyspace/` | the databases of one group, with expiry, eviction and versions |
//! | `value/`, `table.rs` | the collections, and the hash table under them |
//! | `deadlines.rs`, `fill.rs`, `timed_map.rs` | expiry and fill tokens |
//! | `databases.rs` | the numbers of the databases |
//! | `slot.rs`, `partition/` | the slot of a key, and which group has which slots |
//! | `rdb/` | the payloads of `DUMP` and `RESTORE`, and RDB files |
//! | `acl/` | what a user may do |
//! | `waiters.rs`, `prefetch.rs` | the queues of blocked commands, and the look-ahead in a pipeline |

pub(crate) mod acl;
pub(crate) mod command;
pub(crate) mod databases;
pub(crate) mod deadlines;
pub(crate) mod error;
pub(crate) mod families;
pub(crate) mod fill;
pub(crate) mod glob;
pub(crate) mod hash;
pub(crate) mod keyspace;
pub(crate) mod number;
pub(crate) mod partition;
mod prefetch;
pub(crate) mod publication;
pub(crate) mod rdb;
pub(crate) mod resp;
pub(crate) mod slot;
pub(crate) mod table;
mod timed_map;
pub(crate) mod value;
pub(crate) mod waiters;
