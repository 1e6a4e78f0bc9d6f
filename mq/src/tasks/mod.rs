//! The queue's background tasks, which [`add_store`] starts.
//!
//! | work | decisions | I/O |
//! |---|---|---|
//! | retention and compaction | `cleaner.rs` | `shell.rs` |
//! | delayed records | `scheduler.rs` | `shell.rs` |
//! | tiered storage | `tier/` | `shell.rs`, `bucket/` |
//! | repair of corrupt records | `segments/repair` | `repair.rs` |
//! | reads from segment files and the bucket | the queue's plans | `reads.rs` |
//!
//! The first three are `async fn`s over the trait in `io.rs`, so the simulator runs them too.

mod bucket;
pub(crate) mod cleaner;
pub(crate) mod io;
pub(crate) mod reads;
mod repair;
pub(crate) mod scheduler;
mod shell;
#[cfg(feature = "testing")]
pub(crate) mod simulated;
pub(crate) mod tier;

use std::sync::Arc;

use triune_member::MemberClient;
use triune_member::host::Host;
use triune_member::system::ClientAddrs;

pub(crate) use self::bucket::BucketStats;
use self::bucket::Client;
pub use self::bucket::{BUCKET_FAILS, OBJECT_LOST};
use self::repair::Repair;
use self::shell::{Shell, directory_id};
use crate::RepairStats;
use crate::config::Settings;
use crate::store::{Limits, MqStore};

/// Reports on the background work of one member.
#[derive(Clone, Debug)]
pub(crate) struct Tasks {
    repair: Repair,
    bucket: Client,
}

impl Tasks {
    /// Returns the corruption that the member has found and repaired so far.
    pub(crate) fn repair_stats(&self) -> RepairStats {
        self.repair.stats()
    }

    /// Returns the member's traffic with the bucket so far.
    pub(crate) fn bucket_stats(&self) -> BucketStats {
        self.bucket.stats()
    }
}

/// Adds the queue and its background work to `host`.
pub(crate) fn add_store(host: &mut Host, settings: &Settings) -> Tasks {
    host.free_bytes_min = settings.disk_free_bytes_min;
    let memory = host.settings().memory;
    let interval = settings.cleanup_interval;
    let bucket = Client::new(settings.bucket.as_ref());

    let shell = Shell {
        member_client: Arc::clone(host.member_client()),
        bucket: bucket.clone(),
        directory: directory_id(&host.settings().data_dir),
    };
    host.spawn(shell.clone().run_bucket_monitor());
    // The member would reject their entries, but tiering and the probe change the bucket without asking it.
    if !host.is_read_only {
        host.spawn(shell.clone().run_cleaner(interval));
        host.spawn(shell.clone().run_tiering(interval, settings.bucket_delete_delay.as_millis() as u64));
        if settings.bucket.is_some() {
            host.spawn(shell.clone().run_bucket_probe(interval));
        }
        host.spawn(shell.run_schedulers());
    }

    if let Some(rack) = &settings.zone {
        host.client_addrs.set(ClientAddrs::ZONE, rack.clone());
    }
    let limits = settings.limits();
    host.add_store::<MqStore>(Limits {
        unwritten_bytes_max: memory.buffer_bytes(limits.unwritten_bytes_max),
        recent_bytes_max: memory.buffer_bytes(limits.recent_bytes_max),
        bucket: Some(Arc::new(bucket.clone())),
        ..limits
    });
    let scrub_interval = host.settings().storage.scrub_interval;
    let repair = Repair::start(host, scrub_interval);
    host.member_client().add_extension(repair.clone());
    Tasks { repair, bucket }
}

/// Returns how many of the member's chunks of records are corrupt and not repaired yet.
pub fn corrupt_chunks(member_client: &MemberClient) -> u64 {
    member_client.extension::<Repair>().map_or(0, |repair| repair.stats().corrupt)
}
