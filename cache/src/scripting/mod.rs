//! Scripts and functions in the server.
//!
//! ```text
//! API ─ job ─▶ leader ─ Effect::Scripts ─▶ a round, on another thread ─ Input::Scripts ─▶ leader ─▶ log ─▶ replies
//!                                         (a speculation on the replica's keyspace)
//! ```
//!
//! A batch with a script goes to the group's leader. Lua cannot pause, so the leader passes the waiting batches
//! to another thread as one round, and stays free to handle `BUSY` and `SCRIPT KILL`.
//!
//! 1. A leader has one round at a time, and starts one only after the last has committed or failed.
//! 2. A round changes nothing and reveals nothing until its commit. If that fails, the round runs again.
//! 3. The commit stores a receipt with the reply of each job that has written. A job that is resent after a change of
//!    leader finds it. The receipt is one of the keys that the round has read, so only one attempt can commit.
//! 4. No script runs in a member's turn, or delays entries without a part for the cache.
//! 5. A round costs what its commands touch. Other writes wait for it, and follow its commit in the log.
//!
//! | path | contents |
//! |---|---|
//! | `round.rs` | runs the jobs of a round in order; start here |
//! | `session.rs` | checks and executes the commands that a script calls |
//! | `workspace.rs`, `draft.rs` | speculative execution, and the log entry that results |
//! | `receipts.rs`, `report.rs` | deduplication of retries, and statistics for the client's member |
//! | `functions.rs` | the `FUNCTION` command |
//! | `runtime/` | Lua with its sandbox and libraries (feature `lua`) |
//!
//! `leader/local/scripts.rs` schedules the rounds, and `store/durable/read_set.rs` validates their commits.

mod draft;
mod functions;
mod receipts;
mod report;
mod round;
#[cfg_attr(not(feature = "lua"), allow(dead_code, reason = "only the interpreter calls much of it"))]
pub(crate) mod runtime;
mod session;
mod workspace;

use triune_transport::GroupId;

#[cfg(feature = "testing")]
pub use self::draft::{CallOrigin, Draft, Interruption};
use self::functions::KnownCatalog;
pub(crate) use self::functions::write_stats;
pub use self::round::Round;
pub(crate) use self::round::{FAILURES_MAX, LateJobs, Task};
use self::runtime::Runtime;
pub(crate) use self::workspace::{Failure, Workspace};
use crate::Protocol;
use crate::messages::{Clock, DurableRequest, DurableResult, Mode, ScriptNotification};
use crate::model::families::args::keyword;
use crate::model::hash::Rng;

/// What a [`Round`] needs from the shell. The methods block until they have the result.
pub trait ScriptHost: Clock {
    /// Executes a request as for [`Effect::Durable`](crate::api::server::Effect::Durable).
    fn durable(&mut self, group: GroupId, request: DurableRequest) -> DurableResult;
    /// Returns the result of [`Server::run_script_command`](crate::api::server::Server::run_script_command), or nothing if the server has stopped.
    fn run_on_server(&mut self, command: ServerCommand) -> Vec<u8>;
    /// Writes a line of `redis.log`. The level is from 0 (debug) to 3 (warning).
    fn log(&mut self, level: u8, line: &str);
}

/// What a leader keeps from one round to the next.
#[derive(Debug)]
pub(crate) struct Engine {
    pub(crate) runtime: Runtime,
    catalog: KnownCatalog,
    rng: Rng,
    pub(crate) notification: ScriptNotification,
}

/// A script's command that only the server can run, such as `INFO`.
#[derive(Debug)]
pub struct ServerCommand {
    pub(crate) group: GroupId,
    pub(crate) mode: Mode,
    pub(crate) protocol: Protocol,
    pub(crate) args: Vec<Vec<u8>>,
}

fn is_flush_mode(operands: &[&[u8]]) -> bool {
    operands.len() <= 1 && operands.iter().all(|mode| matches!(&*keyword(mode), b"sync" | b"async"))
}
