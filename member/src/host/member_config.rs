//! Translates the settings and the recovered data into the configuration of the member's state machine.

use triune_consensus::{Config, Configuration, Recovered};
use triune_storage::Identity;
use triune_transport::{ClusterId, Nanos, NodeId};

use super::data_dir::{self, Logs};
use super::settings::Settings;
use super::setup::Host;
use crate::handle::clock::wall_ms;
use crate::ids::FIRST_GROUP;
use crate::limits;
use crate::limits::{REQUEST_BYTES_CEILING, backlog_bytes_max};
use crate::machine::{FirstGroup, MemberConfig, MemberLimits};
use crate::recovery::ArchiveSettings;
use crate::state_files::StateFiles;
use crate::system::FormedMember;
use crate::version::ClusterVersion;

/// Lists the initial members from the saved identity, with their addresses from the settings. Empty if this disk joined
/// later.
pub(super) fn formed_members(identity: &Identity, settings: &Settings) -> Vec<FormedMember> {
    let addrs = &settings.initial_cluster;
    let listed = identity.listed.iter().map(|member| FormedMember {
        name: member.name.clone(),
        disk: NodeId(member.disk),
        peer_addr: addrs.iter().find(|(name, _)| *name == member.name).map_or_else(String::new, |(_, a)| a.clone()),
    });
    listed.collect()
}

/// Gathers everything that `Member::recover` needs. `boot` is a random ID for this run.
pub(super) fn member_config(
    host: &Host,
    identity: &Identity,
    boot: u64,
    logs: Logs,
    files: &StateFiles,
) -> MemberConfig {
    let settings = &host.settings;
    let node = NodeId(identity.disk);
    let consensus = &settings.consensus;
    let defaults = Config::new(FIRST_GROUP, node, boot);
    let replica = Config {
        heartbeat: Nanos::from(consensus.heartbeat_interval),
        election_min: Nanos::from(consensus.election_timeout),
        election_max: Nanos::from(2 * consensus.election_timeout),
        priority: consensus.priority,
        keep_bytes: data_dir::log_share(&*host.disk, settings).keep_bytes,
        snapshot_bytes_per_s: consensus.snapshot_bytes_per_s,
        batch_after: BATCH_AFTER,
        read: consensus.read,
        drift_ppm: consensus.drift_ppm,
        cache_bytes_max: settings.memory.buffer_bytes(defaults.cache_bytes_max),
        // A follower with a higher request limit forwards its writes here.
        uncommitted_bytes_max: backlog_bytes_max(defaults.uncommitted_bytes_max, REQUEST_BYTES_CEILING),
        ..defaults
    };

    let formed = formed_members(identity, settings);
    // No log entry records the first configuration. It consists of the initial members, which a later member does not
    // know.
    let voters = (!formed.is_empty()).then(|| Configuration::of(formed.iter().map(|member| member.disk)));
    let usual = MemberLimits::default();
    let log_keep = Nanos::from(consensus.log_retention);
    let flush_bytes = settings.memory.buffer_bytes(usual.flush_bytes);
    let deferred_flush_bytes = settings.memory.buffer_bytes(usual.deferred_flush_bytes);
    let largest_request_bytes = host.request_bytes_max.max(host.reserved_request_bytes);
    let limits = MemberLimits {
        request_bytes_max: host.request_bytes_max,
        waiting_max: settings.limits.len(limits::WAITING_REQUESTS),
        waiting_bytes_max: backlog_bytes_max(settings.limits.len(limits::WAITING_BYTES), largest_request_bytes),
        quota_bytes: host.quota_bytes,
        clears_quota_alarm: host.clears_quota_alarm,
        free_bytes_min: host.free_bytes_min,
        is_read_only: host.is_read_only,
        log_keep,
        flush_bytes,
        // The log cannot drop an entry before its flush. So a deferred one keeps within the log's limits on time and size.
        deferred_flush_every: usual.deferred_flush_every.min(log_keep).max(usual.flush_every),
        deferred_flush_bytes: deferred_flush_bytes.min((replica.keep_bytes / 8) as usize).max(flush_bytes),
        postponed_flush_every: usual.postponed_flush_every.min(log_keep),
        member_stable_for: Nanos::from(consensus.stabilization_time),
        replace_after: Nanos::from(consensus.replace_after),
        archive: host.archive.as_ref().map(ArchiveSettings::mode).unwrap_or_default(),
        shared: settings.limits.clone(),
        ..usual
    };

    let store = files.get(FIRST_GROUP).clone();
    MemberConfig {
        cluster: ClusterId(identity.cluster),
        node,
        boot,
        formed,
        peer_addr: settings.peer_addr.clone(),
        client_urls: host.client_urls.clone(),
        addrs: host.client_addrs.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        version_max: version_max(),
        wall_ms: wall_ms(),
        disk_space: host.disk.space().ok().flatten(),
        stores: host.stores.clone(),
        limits,
        protocols: consensus.protocols.clone(),
        first: FirstGroup { replica, recovered: Recovered { formed: voters, ..logs.first }, store },
        data_logs: logs.others,
    }
}

/// The newest cluster version that this member announces and accepts.
fn version_max() -> ClusterVersion {
    // The upgrade test needs a binary with a higher version than the cluster's.
    if cfg!(debug_assertions) && std::env::var_os("TRIUNE_TEST_NEXT_VERSION").is_some() {
        return ClusterVersion::TEST;
    }
    ClusterVersion::NEWEST
}

/// A client that writes only after a follower has seen its last write looks busy too. One in this many of its writes
/// then waits for the whole delay.
const BATCH_AFTER: u32 = 16;
