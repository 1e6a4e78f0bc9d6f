//! The parts below the server, for tests, fuzzers and simulators (feature `testing`). They can change in any release.
//!
//! [`Durable`] is one replica of a group's keys, without a member or a log around it.
//!
//! [`Keyspace`] runs Redis commands in memory. It opens no socket and reads no clock.
//! The caller passes in bytes and the time, and gets bytes back.
//!
//! ```
//! use triune_cache::testing::{Call, Keyspace, Parser};
//! use triune_cache::internal::{Command, Protocol, Writer};
//!
//! let mut keyspace = Keyspace::new(7); // Use a secret random seed in a server.
//! let (mut parser, mut replies) = (Parser::default(), Vec::new());
//! let mut input: &[u8] = b"SET visits 41\r\nINCR visits\r\n";
//! while let Some(request) = parser.parse(input)? {
//!     let command = Command::resolve(&request)?;
//!     let call = Call { command, args: &request, db: 0, now_ms: 0, in_multi: false };
//!     keyspace.execute(call, &mut Writer::new(&mut replies, Protocol::Resp2));
//!     input = &input[request.consumed..];
//! }
//! assert_eq!(replies, b"+OK\r\n:42\r\n");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! [`server::Server`] is the whole Redis server in the same style. A command on keys produces an effect
//! that the caller executes.
//!
//! ```
//! use triune_cache::testing::server::{Client, Clock, DurableRequest, DurableResult, Effect, Input};
//! use triune_cache::testing::server::{Reading, Server, Settings};
//! use triune_cache::testing::{Durable, ReplyPolicy, Stamp};
//! use triune_transport::GroupId;
//!
//! struct Frozen;
//!
//! impl Clock for Frozen {
//!     fn read(&self) -> Reading {
//!         Reading::default()
//!     }
//! }
//!
//! // A cluster of one member, which leads group 0.
//! let settings = Settings::default();
//! let node = settings.node;
//! let mut server = Server::new(settings, &Frozen);
//! server.step(&Frozen, Input::Leader(GroupId(0), Some(node), 1));
//!
//! let (connection, mut output) = (server.connect(Client::default()), Vec::new());
//! server.receive(&Frozen, connection, b"SET visits 41\r\nINCR visits\r\n");
//!
//! // There is no log here, so apply the batch to a replica directly.
//! let (mut replica, mut effects) = (Durable::default(), Vec::new());
//! server.take_effects(&mut effects);
//! for effect in effects {
//!     if let Effect::Durable(call, _, DurableRequest::Write(batch)) = effect {
//!         let replies = replica.apply(&batch, Stamp { now_ms: 0, seed: 7 }, ReplyPolicy::Collect);
//!         server.step(&Frozen, Input::Durable(call, DurableResult::Replies(replies)));
//!     }
//! }
//!
//! server.take_output(connection, &mut output);
//! assert_eq!(output, b"+OK\r\n:42\r\n");
//! ```

pub use crate::api::hosting;
pub use crate::api::server;
pub use crate::migrate::import::verify;
pub use crate::model::command::Call;
pub use crate::model::error::FormatError;
pub use crate::model::families::Outcome;
pub use crate::model::keyspace::{DeadRows, Garbage, Keyspace};
pub use crate::model::resp::{Parser, ProtocolError, Request};
pub use crate::scripting::{CallOrigin, Draft, Interruption};
pub use crate::store::durable::{
    BatchExecution, BatchOutcome, Checkpoint, Durable, Loader, ReplyPolicy, RequestLimit, Scan, Stamp,
};
pub use crate::store::txn::Commit;

/// Estimates the work of a command that runs next, in the unit of [`Budget`](crate::Budget).
pub fn estimate(keyspace: &Keyspace, call: Call<'_>) -> u64 {
    crate::store::durable::cost_of(keyspace, call).total()
}

/// The user table as the server sees it, and the changes that it requests.
pub mod acl {
    pub use crate::model::acl::{Password, PasswordChange, RuleSource, Secret, Subject, Subjects, Update, User, Users};
}
