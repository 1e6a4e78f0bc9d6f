//! `INFO` and `MEMORY`. Figures about keys cover the cluster, and figures about clients cover this member.

use std::cell::LazyCell;
use std::fmt::Display;

use triune_transport::Nanos;

use super::{REDIS_VERSION, integer_field};
use crate::api::clients::Clients;
use crate::api::clients::connection::Connection;
use crate::api::clients::progress::Stop;
use crate::memory::messages::{Action, DurableRequest, FIRST, Kind, Mode, Reply, Usage};
use crate::{Batch, Class, DATABASES};

/// What `INFO` remembers between its calls.
#[derive(Debug, Default)]
pub(crate) struct Figures {
    started: Nanos,
    /// The totals at the last `CONFIG RESETSTAT`. Metrics are never reset.
    reset_totals: [u64; 10],
    /// The last known figures of the two classes.
    memory_usage: Usage,
    durable_usage: Usage,
    /// The highest `used_memory` at a tick or an `INFO`.
    peak_bytes: u64,
    /// The time and the count of commands at which the current second began.
    rate_base: (Nanos, u64),
    commands_per_s: u64,
}

impl Figures {
    pub(crate) fn new(started: Nanos) -> Self {
        Self { started, rate_base: (started, 0), ..Self::default() }
    }

    /// Updates the peak of memory and the rate of commands. `own_bytes` is this member's memory without the durable
    /// class.
    pub(crate) fn sample(&mut self, now: Nanos, commands: u64, own_bytes: u64) {
        self.peak_bytes = self.peak_bytes.max(own_bytes);
        let (since, before) = self.rate_base;
        if let elapsed_ms @ 1000.. = now.since(since).as_millis() {
            self.commands_per_s = (commands - before) * 1000 / elapsed_ms;
            self.rate_base = (now, commands);
        }
    }

    /// The sum of a figure over both classes.
    fn total(&self, figure: impl Fn(&Usage) -> u64) -> u64 {
        figure(&self.memory_usage).saturating_add(figure(&self.durable_usage))
    }
}

pub(super) fn run(clients: &mut Clients, conn: &mut Connection, operands: &[&[u8]]) -> Result<(), Stop> {
    let asks_for = |name: &str| operands.iter().any(|operand| operand.eq_ignore_ascii_case(name.as_bytes()));
    let all = operands.is_empty() || ["default", "all", "everything"].into_iter().any(asks_for);
    if all || ["memory", "stats", "keyspace"].into_iter().any(asks_for) {
        refresh_usage(clients, conn)?;
    }
    clients.figures.peak_bytes = clients.figures.peak_bytes.max(used_memory(clients));
    let long = LONG_SECTIONS.into_iter().filter(|name| [name, "all", "everything"].into_iter().any(asks_for));
    let names = SECTIONS.into_iter().filter(|name| all || asks_for(name)).chain(long);
    let sections: Vec<_> = names.map(|name| format!("# {name}\r\n{}", section(clients, conn, name))).collect();
    conn.reply().verbatim(sections.join("\r\n").as_bytes());
    Ok(())
}

/// Runs the subcommands of `MEMORY` that have no key.
pub(super) fn describe_memory(clients: &mut Clients, conn: &mut Connection, subcommand: &str) -> Result<(), Stop> {
    refresh_usage(clients, conn)?;
    let memory = clients.figures.memory_usage.used_bytes;
    let durable = clients.figures.durable_usage.used_bytes;
    let keys = clients.figures.total(|usage| usage.keys.iter().sum());
    let total = used_memory(clients);
    let out = &mut conn.reply();
    match subcommand {
        "stats" => {
            let fields = [
                ("peak.allocated", clients.figures.peak_bytes.max(total)),
                ("total.allocated", total),
                ("clients.normal", clients.client_bytes),
                ("cluster.links", clients.router.link_bytes),
                ("keys.count", keys),
                ("keys.bytes-per-key", (memory + durable) / keys.max(1)),
                ("dataset.bytes", memory + durable),
            ];
            out.map(fields.len());
            for (name, value) in fields {
                integer_field(out, name, value.cast_signed());
            }
        }
        "doctor" => {
            let [memory, durable, limit] = [memory, durable, clients.router.settings.maxmemory].map(megabytes);
            let text = format!("Memory databases use {memory}, and durable ones {durable}. maxmemory is {limit}.\n");
            out.verbatim(text.as_bytes());
        }
        // Redis gives these two replies with any allocator but jemalloc.
        "malloc-stats" => out.bulk(b"Stats not supported for the current allocator"),
        _ => out.ok(),
    }
    Ok(())
}

/// `CONFIG RESETSTAT`.
pub(super) fn reset_statistics(clients: &mut Clients, conn: &mut Connection) -> Result<(), Stop> {
    refresh_usage(clients, conn)?;
    clients.figures.reset_totals = totals(clients).map(|(_, total)| total);
    clients.activity.statistics = Default::default();
    conn.reply().ok();
    Ok(())
}

fn totals(clients: &Clients) -> [(&'static str, u64); 10] {
    [
        ("total_connections_received", clients.counters.connections),
        ("total_commands_processed", clients.counters.commands),
        ("total_net_input_bytes", clients.counters.input_bytes),
        ("total_net_output_bytes", clients.counters.output_bytes),
        ("rejected_connections", clients.rejected_connections),
        ("expired_keys", clients.figures.total(|usage| usage.expired)),
        ("evicted_keys", clients.figures.total(|usage| usage.evicted)),
        ("evicted_clients", clients.counters.evicted_clients),
        ("keyspace_hits", clients.figures.total(|usage| usage.hits)),
        ("keyspace_misses", clients.figures.total(|usage| usage.misses)),
    ]
}

fn totals_since_reset(clients: &Clients) -> String {
    let totals = totals(clients).into_iter().zip(clients.figures.reset_totals);
    totals.map(|((name, total), before)| lines(&[(name, &total.saturating_sub(before))])).collect()
}

fn used_memory(clients: &Clients) -> u64 {
    clients.figures.total(|usage| usage.used_bytes) + clients.client_bytes + clients.router.link_bytes
}

/// Asks the groups for their figures. Clients need `INFO` to connect, so the last known figures stay if that fails.
fn refresh_usage(clients: &mut Clients, conn: &mut Connection) -> Result<(), Stop> {
    // Inside a transaction no handler waits.
    if conn.multi.is_some() {
        return Ok(());
    }
    conn.pending.optional = true;
    let groups = clients.router.groups_shown(conn.client.mode);

    let durable = clients
        .ask_each(conn, Class::Durable, groups.clone(), |clients, conn| clients.ask_log(conn, DurableRequest::Stats));
    update_usage(&mut clients.figures.durable_usage, durable)?;

    let memory = clients.ask_each(conn, Class::Memory, groups, |clients, conn| {
        clients.ask_owner(conn, Action::Usage, Batch::default())
    });
    update_usage(&mut clients.figures.memory_usage, memory)
}

/// Replaces `usage` with the sum of the groups' replies. An error leaves it as it is.
fn update_usage(usage: &mut Usage, result: Result<Vec<Reply>, Stop>) -> Result<(), Stop> {
    match result {
        Ok(replies) => {
            let parts = replies.into_iter().filter_map(|reply| Some(*reply.usage?));
            *usage = parts.reduce(Usage::plus).unwrap_or_default();
            Ok(())
        }
        Err(Stop::Wait) => Err(Stop::Wait),
        Err(Stop::Error(_)) => Ok(()),
    }
}

/// The lines of one section of `INFO`.
fn section(clients: &Clients, conn: &Connection, name: &str) -> String {
    let cluster = conn.client.mode == Mode::Cluster;
    let uptime_s = clients.router.time.now.since(clients.figures.started).as_millis() / 1000;
    let [trackers, tracked_keys, tracked_items, prefixes] = clients.tracking.counts();
    let process = LazyCell::new(|| clients.router.settings.process_usage.map(|read| read()).unwrap_or_default());
    let topics = |wanted| clients.subscribers.keys().filter(|(kind, _)| *kind == wanted).count();
    match name {
        "Server" => lines(&[
            ("redis_version", &REDIS_VERSION),
            ("redis_git_sha1", &"00000000"),
            ("triune_version", &env!("CARGO_PKG_VERSION")),
            ("redis_mode", if cluster { &"cluster" } else { &"standalone" }),
            ("arch_bits", &usize::BITS),
            ("process_id", &clients.router.settings.process_id),
            ("run_id", &format!("{:016x}{:024x}", clients.router.settings.node.0, clients.figures.started.0)),
            ("tcp_port", &conn.port()),
            ("uptime_in_seconds", &uptime_s),
            ("uptime_in_days", &(uptime_s / 86_400)),
        ]),
        "Clients" => lines(&[
            ("connected_clients", &clients.connections.len()),
            ("tracking_clients", &trackers),
            ("maxclients", &clients.router.settings.connections_max),
            ("blocked_clients", &clients.other_connections().filter(|conn| conn.is_blocked()).count()),
        ]),
        "Memory" => lines(&[
            ("used_memory", &used_memory(clients)),
            ("used_memory_human", &megabytes(used_memory(clients))),
            ("used_memory_dataset", &clients.figures.total(|usage| usage.used_bytes)),
            ("used_memory_rss", &process.resident_bytes),
            ("used_memory_peak", &clients.figures.peak_bytes),
            ("used_memory_peak_human", &megabytes(clients.figures.peak_bytes)),
            ("total_system_memory", &process.machine_bytes),
            ("total_system_memory_human", &megabytes(process.machine_bytes)),
            (
                "mem_fragmentation_ratio",
                &format!("{:.2}", process.resident_bytes as f64 / used_memory(clients).max(1) as f64),
            ),
            ("mem_clients_normal", &clients.client_bytes),
            ("mem_cluster_links", &clients.router.link_bytes),
            ("lazyfree_pending_objects", &0),
            ("triune_used_memory_limited", &clients.memory_usage().total()),
            ("triune_used_memory_durable", &clients.figures.durable_usage.used_bytes),
            ("number_of_cached_scripts", &clients.scripts.sources.count()),
            ("maxmemory", &clients.router.settings.maxmemory),
            ("maxmemory_human", &megabytes(clients.router.settings.maxmemory)),
            ("maxmemory_policy", &clients.router.settings.policy),
        ]),
        "Persistence" => lines(&[
            ("loading", &0),
            // Every durable write is saved before its reply.
            ("rdb_changes_since_last_save", &0),
            ("rdb_last_save_time", &(clients.router.time.day_ms() / 1000)),
            ("aof_enabled", &0),
        ]),
        "CPU" => {
            let [system, user] = [process.system, process.user].map(|time| format!("{:.6}", time.0 as f64 / 1e9));
            lines(&[("used_cpu_sys", &system), ("used_cpu_user", &user)])
        }
        "Errorstats" => clients.activity.statistics.error_lines(),
        "Commandstats" => clients.activity.statistics.command_lines(),
        "Latencystats" => clients.activity.statistics.percentile_lines(),
        "Stats" => {
            totals_since_reset(clients)
                + &lines(&[
                    ("instantaneous_ops_per_sec", &clients.figures.commands_per_s),
                    ("pubsub_channels", &topics(Kind::Channel)),
                    ("pubsub_patterns", &topics(Kind::Pattern)),
                    ("pubsubshard_channels", &topics(Kind::Shard)),
                    ("total_error_replies", &clients.activity.statistics.error_replies),
                    ("tracking_total_keys", &tracked_keys),
                    ("tracking_total_items", &tracked_items),
                    ("tracking_total_prefixes", &prefixes),
                ])
        }
        "Replication" => lines(&[
            ("role", if clients.router.is_replica(conn.client.mode) { &"slave" } else { &"master" }),
            ("connected_slaves", &0),
            ("master_repl_offset", &0),
            ("triune_owner", &u8::from(clients.router.owners().next().is_some())),
            ("triune_term", &clients.router.shards[FIRST].epoch),
        ]),
        "Cluster" => lines(&[("cluster_enabled", &u8::from(cluster))]),
        _ => (0..DATABASES.into()).filter_map(|db| database_line(clients, db)).collect(),
    }
}

fn database_line(clients: &Clients, db: usize) -> Option<String> {
    let keys = clients.figures.total(|usage| usage.keys.get(db).copied().unwrap_or(0));
    let expires = clients.figures.total(|usage| usage.expires.get(db).copied().unwrap_or(0));
    (keys > 0).then(|| format!("db{db}:keys={keys},expires={expires},avg_ttl=0\r\n"))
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
