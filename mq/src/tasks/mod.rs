//! The queue's work beside the member: retention, compaction, delayed records, repair, and reads from segment files.

mod cleaner;
pub mod reads;
mod repair;
mod scheduler;

use std::sync::Arc;
use std::time::Duration;

use triune_member::Handle;
use triune_member::host::Host;

pub use self::repair::Repair;
use crate::store::{Limits, MqStore};

/// The settings of the queue in one member.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// The defaults of topics, and the bounds on memory and disk. New topics keep their records for 7 days by default.
    pub limits: Limits,
    /// The pause between two rounds of retention and compaction. Default 30 s.
    pub cleanup_interval: Duration,
    /// All records are checked for damage once in this time, or never. Default one day.
    pub scrub_interval: Option<Duration>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            limits: Limits { retention_ms_default: Some(7 * 24 * 3_600_000), ..Limits::default() },
            cleanup_interval: Duration::from_secs(30),
            scrub_interval: Some(Duration::from_secs(24 * 3_600)),
        }
    }
}

/// Adds the queue and its background work to `host`.
pub fn add_store(host: &mut Host, settings: Settings) -> (Handle<MqStore>, Repair) {
    host.spawn(cleaner::run(Arc::clone(host.bridge()), settings.cleanup_interval));
    host.spawn(scheduler::run(Arc::clone(host.bridge())));
    (host.add_store(settings.limits), Repair::start(host, settings.scrub_interval))
}
