//! The queue's work beside the member: retention, compaction, delayed records, repair, and reads from segment files.

mod cleaner;
pub mod reads;
mod repair;
mod scheduler;

use std::sync::Arc;
use std::time::Duration;

use triune_member::Handle;
use triune_member::host::Host;
use triune_member::system::ClientAddrs;

pub use self::repair::Repair;
use crate::config::Settings;
use crate::store::MqStore;

/// Adds the queue and its background work to `host`.
pub fn add_store(host: &mut Host, settings: &Settings) -> (Handle<MqStore>, Repair) {
    host.free_bytes_min = settings.disk_free_bytes_min;
    host.spawn(cleaner::run(Arc::clone(host.bridge()), Duration::from_millis(settings.cleanup_interval_ms.into())));
    host.spawn(scheduler::run(Arc::clone(host.bridge())));
    settings.rack.iter().for_each(|rack| host.client_addrs.set(ClientAddrs::ZONE, rack.clone()));
    let scrub_interval = Some(Duration::from_millis(settings.scrub_interval_ms)).filter(|it| !it.is_zero());
    (host.add_store(settings.limits()), Repair::start(host, scrub_interval))
}
