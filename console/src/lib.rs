//! A read-only web console that shows the whole cluster from any member.
//!
//! `triune-node` adds a [`Console`] to each member, and serves it. A program that assembles a member with all three
//! stores itself calls [`Console::add`], and serves the [routes](Console::routes) on an HTTP port:
//!
//! ```no_run
//! use std::error::Error;
//!
//! use triune_console::Console;
//! use triune_listener::{Listeners, Protocol, http};
//! use triune_member::host::Host;
//!
//! const HTTP: Protocol = Protocol::http("console", &["http/1.1"]);
//!
//! async fn serve(host: &mut Host, listeners: &Listeners, console: &Console) -> Result<(), Box<dyn Error>> {
//!     let port = listeners.bind("127.0.0.1:8379".parse()?, HTTP, listeners.fixed_limit(64, HTTP)).await?;
//!     host.serve(http::serve(port, console.routes(), host.closing()));
//!     Ok(())
//! }
//! ```
//!
//! [`Console::cluster`] returns what the first page shows. The console is not a time series database: for more than an
//! hour, scrape the metrics.
//!
//! # How it works
//! ```text
//! each member:       its status, every 2 s ─▶ Recorder: an hour of rates and percentiles, and events ─▶ Report
//! the member asked:  the Report of each member, over the peer network ─▶ Cluster ─▶ overview, admin API
//!                    each member's records of requests, likewise ─▶ slow requests, clients, admin API
//!                    its own replicas ─▶ Groups, topics, consumer groups, keys, audit log
//! ```
//! 1. Nothing here uses the log, so the pages work without a leader. Only cache keys and sources need one.
//! 2. The console causes no peer traffic unless it is in use. Only SQL sources are checked continuously, by the leader.
//! 3. Each store checks a user's permissions as it does on its own port.
//! 4. Stored bytes reach a page only as escaped text, and the content security policy forbids inline scripts.
//! 5. A request for a page does a bounded amount of work. A longer search is a series of requests.

mod alerts;
mod archive;
mod audit;
mod backlogs;
mod blocking;
mod cluster;
mod commits;
mod console;
mod fault_tolerance;
mod figures;
mod groups;
mod history;
mod json;
mod markup;
mod overview;
mod pages;
mod plot;
mod problems;
mod recorder;
mod report;
mod requests;
mod settings;
mod sources;
mod start_checker;
mod status_poll;
mod text;
mod trends;
mod value;

pub use alerts::Alert;
pub use archive::{Archive, StandbyMember};
pub use audit::{AuditEntries, AuditEntry, AuditFilter};
pub use cluster::{Cluster, Member};
pub use commits::{CommitCounts, CommitStats};
pub use console::Console;
pub use fault_tolerance::FaultTolerance;
pub use groups::{Group, Groups, MemberLoad};
pub use overview::overview_html;
pub use pages::not_found;
pub use report::{Event, Point, Problem, Restart, Role, Source};
pub use requests::{HotClient, HotName, Hottest, Rate, SlowRequest, SlowRequests};
pub use settings::{Configuration, SharedSetting, SharedSettings, StartFiles, UnusableFile};
pub use text::{counted, size, utc};
