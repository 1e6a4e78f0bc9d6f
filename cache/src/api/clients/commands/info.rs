//! `INFO` and `MEMORY`. Stats about keys cover the cluster, and stats about clients cover this member.
//!
//! The stats of group 0 come from this member's replica. All others are requested from each group's leader.

use std::cell::LazyCell;
use std::fmt::Display;
use std::ops::Range;

use triune_transport::Nanos;

use super::{REDIS_VERSION, integer_field};
use crate::DATABASES;
use crate::api::clients::Clients;
use crate::api::clients::connection::Connection;
use crate::api::clients::progress::Stop;
use crate::api::clients::route::Route;
use crate::messages::{DurableRequest, FIRST_GROUP, Kind, Mode, Usage};

/// What `INFO` remembers between its calls.
#[derive(Debug, Default)]
pub(crate) struct ServerStats {
    started: Nanos,
    /// The totals at the last `CONFIG RESETSTAT`. Metrics are never reset.
    reset_totals: [u64; 10],
    /// The last known stats of the keys.
    usage: Usage,
    /// The highest `used_memory` at a tick or an `INFO`.
    peak_bytes: u64,
    /// The time and the count of commands at which the current second began.
    rate_base: (Nanos, u64),
    commands_per_s: u64,
}

impl ServerStats {
    pub(crate) fn new(started: Nanos) -> Self {
        Self { started, rate_base: (started, 0), ..Self::default() }
    }

    /// Updates the peak of memory and the rate of commands. `own_bytes` is this member's memory without the keys.
    pub(crate) fn sample(&mut self, now: Nanos, commands: u64, own_bytes: u64) {
        self.peak_bytes = self.peak_bytes.max(own_bytes);
        let (since, before) = self.rate_base;
        if let elapsed_ms @ 1000.. = now.since(since).as_millis() {
            self.commands_per_s = (commands - before) * 1000 / elapsed_ms;
            self.rate_base = (now, commands);
        }
    }
}

impl Clients {
    pub(super) fn info(&mut self, conn: &mut Connection, operands: &[&[u8]]) -> Result<(), Stop> {
        let is_requested = |name: &str| operands.iter().any(|operand| operand.eq_ignore_ascii_case(name.as_bytes()));
        let all = operands.is_empty() || ["default", "all", "everything"].into_iter().any(is_requested);
        if all || ["memory", "stats", "keyspace"].into_iter().any(is_requested) {
            self.refresh_usage(conn)?;
        }
        self.stats.peak_bytes = self.stats.peak_bytes.max(self.used_memory());
        let long = LONG_SECTIONS.into_iter().filter(|name| [name, "all", "everything"].into_iter().any(is_requested));
        let names = SECTIONS.into_iter().filter(|name| all || is_requested(name)).chain(long);
        let sections: Vec<_> = names.map(|name| format!("# {name}\r\n{}", self.info_section(conn, name))).collect();
        conn.reply().verbatim(sections.join("\r\n").as_bytes());
        Ok(())
    }

    /// Runs the subcommands of `MEMORY` that have no key.
    pub(super) fn describe_memory(&mut self, conn: &mut Connection, subcommand: &str) -> Result<(), Stop> {
        self.refresh_usage(conn)?;
        let dataset = self.stats.usage.used_bytes;
        let keys: u64 = databases_of(conn).filter_map(|db| self.stats.usage.keys.get(db)).sum();
        let total = self.used_memory();
        let out = &mut conn.reply();
        match subcommand {
            "stats" => {
                let fields = [
                    ("peak.allocated", self.stats.peak_bytes.max(total)),
                    ("total.allocated", total),
                    ("clients.normal", self.client_bytes),
                    ("cluster.links", self.router.link_bytes),
                    ("keys.count", keys),
                    ("keys.bytes-per-key", dataset / keys.max(1)),
                    ("dataset.bytes", dataset),
                ];
                out.map(fields.len());
                for (name, value) in fields {
                    integer_field(out, name, value.cast_signed());
                }
            }
            "doctor" => {
                let [dataset, limit] = [dataset, self.router.settings.maxmemory].map(megabytes);
                let text = format!("The keys use {dataset}. maxmemory is {limit}.\n");
                out.verbatim(text.as_bytes());
            }
            // Redis gives these two replies with any allocator but jemalloc.
            "malloc-stats" => out.bulk(b"Stats not supported for the current allocator"),
            _ => out.ok(),
        }
        Ok(())
    }

    /// `CONFIG RESETSTAT`.
    pub(super) fn reset_statistics(&mut self, conn: &mut Connection) -> Result<(), Stop> {
        self.refresh_usage(conn)?;
        self.stats.reset_totals = self.totals().map(|(_, total)| total);
        self.activity.statistics = Default::default();
        conn.reply().ok();
        Ok(())
    }

    fn totals(&self) -> [(&'static str, u64); 10] {
        [
            ("total_connections_received", self.counters.connections),
            ("total_commands_processed", self.counters.commands),
            ("total_net_input_bytes", self.counters.input_bytes),
            ("total_net_output_bytes", self.counters.output_bytes),
            ("rejected_connections", self.rejected_connections),
            ("expired_keys", self.stats.usage.expired),
            ("evicted_keys", self.stats.usage.evicted),
            ("evicted_clients", self.counters.evicted_clients),
            ("keyspace_hits", self.stats.usage.hits),
            ("keyspace_misses", self.stats.usage.misses),
        ]
    }

    fn totals_since_reset(&self) -> String {
        let totals = self.totals().into_iter().zip(self.stats.reset_totals);
        totals.map(|((name, total), before)| lines(&[(name, &total.saturating_sub(before))])).collect()
    }

    fn used_memory(&self) -> u64 {
        self.stats.usage.used_bytes + self.client_bytes + self.router.link_bytes
    }

    /// Requests the stats of all groups. Clients need `INFO` to connect, so the last known stats stay if that fails.
    fn refresh_usage(&mut self, conn: &mut Connection) -> Result<(), Stop> {
        // Handlers cannot wait inside a transaction.
        if conn.multi.is_some() {
            return Ok(());
        }
        // The command then waits only briefly for each group.
        conn.pending.optional = true;
        let mut groups = self.router.groups_shown(conn.client.mode);
        // Group 0 has the other databases, even if it has no slots.
        if conn.client.mode == Mode::Standalone && !groups.contains(&FIRST_GROUP) {
            groups.push(FIRST_GROUP);
        }
        groups.retain(|group| !self.lost_groups.contains(group));

        match self.call_each(conn, Route::Log, groups, |clients, conn| clients.call_log(conn, DurableRequest::Stats)) {
            Ok(replies) => {
                let parts = replies.into_iter().filter_map(|reply| Some(*reply.usage?));
                self.stats.usage = parts.reduce(Usage::plus).unwrap_or_default();
                Ok(())
            }
            Err(Stop::Wait) => Err(Stop::Wait),
            Err(Stop::Error(_)) => Ok(()),
        }
    }

    /// The lines of one section of `INFO`.
    fn info_section(&self, conn: &Connection, name: &str) -> String {
        let cluster = conn.client.mode == Mode::Cluster;
        let uptime_s = self.router.time.now.since(self.stats.started).as_millis() / 1000;
        let [trackers, tracked_keys, tracked_items, prefixes] = self.tracking.counts();
        let process = LazyCell::new(|| self.router.settings.process_usage.map(|read| read()).unwrap_or_default());
        let topics = |wanted| self.subscribers.keys().filter(|(kind, _)| *kind == wanted).count();
        match name {
            "Server" => lines(&[
                ("redis_version", &REDIS_VERSION),
                ("redis_git_sha1", &"00000000"),
                ("triune_version", &env!("CARGO_PKG_VERSION")),
                ("redis_mode", if cluster { &"cluster" } else { &"standalone" }),
                ("arch_bits", &usize::BITS),
                ("process_id", &self.router.settings.process_id),
                ("run_id", &format!("{:016x}{:024x}", self.router.settings.node.0, self.stats.started.0)),
                ("tcp_port", &conn.port()),
                ("uptime_in_seconds", &uptime_s),
                ("uptime_in_days", &(uptime_s / 86_400)),
            ]),
            "Clients" => lines(&[
                ("connected_clients", &self.connections.len()),
                ("tracking_clients", &trackers),
                ("maxclients", &self.router.settings.connections_max),
                ("blocked_clients", &self.other_connections().filter(|conn| conn.is_blocked()).count()),
            ]),
            "Memory" => lines(&[
                ("used_memory", &self.used_memory()),
                ("used_memory_human", &megabytes(self.used_memory())),
                ("used_memory_dataset", &self.stats.usage.used_bytes),
                ("used_memory_rss", &process.resident_bytes),
                ("used_memory_peak", &self.stats.peak_bytes),
                ("used_memory_peak_human", &megabytes(self.stats.peak_bytes)),
                ("total_system_memory", &process.machine_bytes),
                ("total_system_memory_human", &megabytes(process.machine_bytes)),
                (
                    "mem_fragmentation_ratio",
                    &format!("{:.2}", process.resident_bytes as f64 / self.used_memory().max(1) as f64),
                ),
                ("mem_clients_normal", &self.client_bytes),
                ("mem_cluster_links", &self.router.link_bytes),
                ("lazyfree_pending_objects", &0),
                ("number_of_cached_scripts", &self.scripts.sources.count()),
                ("maxmemory", &self.router.settings.maxmemory),
                ("maxmemory_human", &megabytes(self.router.settings.maxmemory)),
                ("maxmemory_policy", &self.router.settings.policy),
            ]),
            "Persistence" => lines(&[
                ("loading", &0),
                // Every write is saved before its reply.
                ("rdb_changes_since_last_save", &0),
                ("rdb_last_save_time", &(self.router.time.wall_time_ms() / 1000)),
                ("aof_enabled", &1),
            ]),
            "CPU" => {
                let [system, user] = [process.system, process.user].map(|time| format!("{:.6}", time.0 as f64 / 1e9));
                lines(&[("used_cpu_sys", &system), ("used_cpu_user", &user)])
            }
            "Errorstats" => self.activity.statistics.error_lines(),
            "Commandstats" => self.activity.statistics.command_lines(),
            "Latencystats" => self.activity.statistics.percentile_lines(),
            "Stats" => {
                self.totals_since_reset()
                    + &lines(&[
                        ("instantaneous_ops_per_sec", &self.stats.commands_per_s),
                        ("pubsub_channels", &topics(Kind::Channel)),
                        ("pubsub_patterns", &topics(Kind::Pattern)),
                        ("pubsubshard_channels", &topics(Kind::Shard)),
                        ("total_error_replies", &self.activity.statistics.error_replies),
                        ("tracking_total_keys", &tracked_keys),
                        ("tracking_total_items", &tracked_items),
                        ("tracking_total_prefixes", &prefixes),
                    ])
            }
            "Replication" => lines(&[
                ("role", if self.router.is_replica(conn.client.mode) { &"slave" } else { &"master" }),
                ("connected_slaves", &0),
                ("master_repl_offset", &0),
                ("triune_leader", &u8::from(self.router.local_leaders().next().is_some())),
                ("triune_term", &self.router.by_group[FIRST_GROUP].epoch),
            ]),
            "Cluster" => lines(&[("cluster_enabled", &u8::from(cluster))]),
            _ => databases_of(conn).enumerate().filter_map(|(number, db)| self.database_line(number, db)).collect(),
        }
    }

    /// The line of the database `db`, which the client knows by this `number`.
    fn database_line(&self, number: usize, db: usize) -> Option<String> {
        let keys = self.stats.usage.keys.get(db).copied().unwrap_or(0);
        let expires = self.stats.usage.expires.get(db).copied().unwrap_or(0);
        (keys > 0).then(|| format!("db{number}:keys={keys},expires={expires},avg_ttl=0\r\n"))
    }
}

/// The databases that the connection's port serves.
fn databases_of(conn: &Connection) -> Range<usize> {
    match conn.client.mode {
        Mode::Standalone => 0..DATABASES.into(),
        Mode::Cluster => conn.db.into()..usize::from(conn.db) + 1,
    }
}

fn lines(fields: &[(&str, &dyn Display)]) -> String {
    fields.iter().map(|(name, value)| format!("{name}:{value}\r\n")).collect()
}

fn megabytes(bytes: u64) -> String {
    format!("{:.2}M", bytes as f64 / f64::from(1 << 20))
}

const SECTIONS: [&str; 10] =
    ["Server", "Clients", "Memory", "Persistence", "Stats", "Replication", "CPU", "Errorstats", "Cluster", "Keyspace"];
/// The sections that `INFO` leaves out by default.
const LONG_SECTIONS: [&str; 2] = ["Commandstats", "Latencystats"];
