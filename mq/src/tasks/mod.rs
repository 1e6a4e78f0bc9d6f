//! The queue's work beside the member: retention, compaction, delayed records, tiered storage, repair, and reads from segment files.

mod bucket;
mod cleaner;
pub mod reads;
mod repair;
mod scheduler;
mod tier;

use std::sync::Arc;
use std::time::Duration;

use triune_member::Handle;
use triune_member::host::Host;
use triune_member::system::ClientAddrs;

pub use self::bucket::BucketStats;
use self::bucket::Client;
use self::repair::Repair;
use crate::RepairStats;
use crate::config::Settings;
use crate::store::{Limits, MqStore};

/// Reports on the background work of one member.
#[derive(Clone, Debug)]
pub struct Tasks {
    repair: Repair,
    bucket: Client,
}

impl Tasks {
    /// Returns the damage that the member has found and repaired so far.
    pub fn repair_stats(&self) -> RepairStats {
        self.repair.stats()
    }

    /// Returns its traffic with the bucket so far.
    pub fn bucket_stats(&self) -> BucketStats {
        self.bucket.stats()
    }
}

/// Adds the queue and its background work to `host`.
pub fn add_store(host: &mut Host, settings: &Settings) -> (Handle<MqStore>, Tasks) {
    host.free_bytes_min = settings.disk_free_bytes_min;
    let (interval, bucket) =
        (Duration::from_millis(settings.cleanup_interval_ms.into()), Client::new(settings.bucket.as_ref()));
    host.spawn(cleaner::run(Arc::clone(host.bridge()), interval));
    host.spawn(tier::run(Arc::clone(host.bridge()), bucket.clone(), interval, settings.bucket_delete_delay_ms));
    host.spawn(tier::report_failures(Arc::clone(host.bridge()), bucket.clone()));
    host.spawn(scheduler::run(Arc::clone(host.bridge())));
    settings.rack.iter().for_each(|rack| host.client_addrs.set(ClientAddrs::ZONE, rack.clone()));
    let scrub_interval = Some(Duration::from_millis(settings.scrub_interval_ms)).filter(|it| !it.is_zero());
    let queue = host.add_store(Limits { bucket: Some(Arc::new(bucket.clone())), ..settings.limits() });
    (queue, Tasks { repair: Repair::start(host, scrub_interval), bucket })
}
