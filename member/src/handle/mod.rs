//! How the tasks of a process call its member, and what they learn from it.
//!
//! The [`MemberClient`] carries every call, and a [`Handle`] gives it the types of one store. [`calls`] has the calls to
//! the member itself, and `error` the error of all typed clients. The other modules are parts of the member client: the
//! cluster's time, the use of limits, disconnect detection, the stages of requests, the access to the state files, and
//! the watchdog of the health checks.

pub mod calls;
mod catch_up;
mod client;
pub mod clock;
mod disconnect;
pub(crate) mod error;
mod files;
mod gauges;
mod plain;
mod relay;
mod response_pool;
mod stopwatch;
mod typed;
mod watchdog;

pub use self::client::{CallBuilder, CallError, MemberClient, Observer, PendingCall, Port, PortError, Topology};
pub use self::disconnect::{ClientStream, DisconnectSignal};
pub use self::files::View;
pub(crate) use self::files::{FileJob, FileJobs};
pub use self::gauges::Gauges;
pub use self::plain::PlainHandle;
pub use self::relay::Relay;
pub use self::response_pool::{Reader, Reservation, ResponsePool, ResponseTooLarge};
pub use self::stopwatch::{Stages, Stopwatch};
pub use self::typed::Handle;
pub use self::watchdog::{Pulse, Watchdog};
