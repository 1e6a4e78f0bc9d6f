//! `INFO` and `MEMORY`. Figures about keys cover the cluster, and figures about clients cover this member.

use std::fmt::Display;

use super::{REDIS_VERSION, integer_field};
use crate::server::calls::Stop;
use crate::server::connection::Connection;
use crate::server::message::{Action, Reply, Usage};
use crate::server::shard::FIRST;
use crate::server::{DurableRequest, Mode, Server};
use crate::{Batch, Class, DATABASES};

impl Server {
    pub(super) fn info(&mut self, conn: &mut Connection, operands: &[&[u8]]) -> Result<(), Stop> {
        let asks_for = |name: &str| operands.iter().any(|operand| operand.eq_ignore_ascii_case(name.as_bytes()));
        let all = operands.is_empty() || ["default", "all", "everything"].into_iter().any(asks_for);
        if all || ["memory", "stats", "keyspace"].into_iter().any(asks_for) {
            self.refresh_usage(conn)?;
        }
        let long = LONG_SECTIONS.into_iter().filter(|name| [name, "all", "everything"].into_iter().any(asks_for));
        let names = SECTIONS.into_iter().filter(|name| all || asks_for(name)).chain(long);
        let sections: Vec<_> = names.map(|name| format!("# {name}\r\n{}", self.section(conn, name))).collect();
        conn.reply().verbatim(sections.join("\r\n").as_bytes());
        Ok(())
    }

    pub(super) fn describe_memory(&mut self, conn: &mut Connection, subcommand: &str) -> Result<(), Stop> {
        self.refresh_usage(conn)?;
        let (memory, durable) = (self.memory_usage.used_bytes, self.durable_usage.used_bytes);
        let (keys, total) = (self.total(|usage| usage.keys.iter().sum()), self.used_memory());
        let out = &mut conn.reply();
        match subcommand {
            "stats" => {
                let fields = [
                    ("total.allocated", total),
                    ("clients.normal", self.client_bytes),
                    ("cluster.links", self.link_bytes),
                    ("keys.count", keys),
                    ("keys.bytes-per-key", (memory + durable) / keys.max(1)),
                    ("dataset.bytes", memory + durable),
                ];
                out.map(fields.len());
                fields.into_iter().for_each(|(name, value)| integer_field(out, name, value.cast_signed()));
            }
            "doctor" => {
                let [memory, durable, limit] = [memory, durable, self.settings.maxmemory].map(megabytes);
                let text =
                    format!("Memory databases use {memory}, and durable ones {durable}. maxmemory is {limit}.\n");
                out.verbatim(text.as_bytes());
            }
            // Redis gives these two replies with any allocator but jemalloc.
            "malloc-stats" => out.bulk(b"Stats not supported for the current allocator"),
            _ => out.ok(),
        }
        Ok(())
    }

    pub(in crate::server) fn reset_statistics(&mut self, conn: &mut Connection) -> Result<(), Stop> {
        self.refresh_usage(conn)?;
        self.reset_totals = self.totals().map(|(_, total)| total);
        self.activity.statistics = Default::default();
        conn.reply().ok();
        Ok(())
    }

    fn totals(&self) -> [(&'static str, u64); 7] {
        [
            ("total_connections_received", self.counters.connections),
            ("total_commands_processed", self.counters.commands),
            ("expired_keys", self.total(|usage| usage.expired)),
            ("evicted_keys", self.total(|usage| usage.evicted)),
            ("evicted_clients", self.counters.evicted_clients),
            ("keyspace_hits", self.total(|usage| usage.hits)),
            ("keyspace_misses", self.total(|usage| usage.misses)),
        ]
    }

    fn totals_since_reset(&self) -> String {
        let totals = self.totals().into_iter().zip(self.reset_totals);
        totals.map(|((name, total), before)| lines(&[(name, &total.saturating_sub(before))])).collect()
    }

    fn used_memory(&self) -> u64 {
        self.total(|usage| usage.used_bytes) + self.client_bytes + self.link_bytes
    }

    /// Clients need `INFO` to connect, so it uses the last known figures if there is no owner.
    fn refresh_usage(&mut self, conn: &mut Connection) -> Result<(), Stop> {
        if conn.multi.is_some() {
            return Ok(());
        }

        let keep = |usage: &mut Usage, result: Result<Vec<Reply>, Stop>| {
            match result {
                Err(Stop::Wait) => return Err(Stop::Wait),
                Ok(replies) => {
                    *usage = replies
                        .into_iter()
                        .filter_map(|reply| Some(*reply.usage?))
                        .reduce(Usage::plus)
                        .unwrap_or_default()
                }
                _ => {}
            }
            Ok(())
        };
        conn.progress.optional = true;
        let groups = self.groups_shown(conn.client.mode);
        let durable = self
            .ask_each(conn, Class::Durable, groups.clone(), |server, conn| server.ask_log(conn, DurableRequest::Stats));
        keep(&mut self.durable_usage, durable)?;
        let memory = self.ask_each(conn, Class::Memory, groups, |server, conn| {
            server.ask_owner(conn, Action::Usage, Batch::default())
        });
        keep(&mut self.memory_usage, memory)
    }

    fn section(&self, conn: &Connection, name: &str) -> String {
        let cluster = conn.client.mode == Mode::Cluster;
        let uptime_s = self.time.now.since(self.started).as_millis() / 1000;
        let [trackers, tracked_keys, tracked_items, prefixes] = self.tracking.counts();
        let process = || self.settings.process_usage.map(|read| read()).unwrap_or_default();
        match name {
            "Server" => lines(&[
                ("redis_version", &REDIS_VERSION),
                ("redis_git_sha1", &"00000000"),
                ("triune_version", &env!("CARGO_PKG_VERSION")),
                ("redis_mode", if cluster { &"cluster" } else { &"standalone" }),
                ("arch_bits", &usize::BITS),
                ("process_id", &self.settings.process_id),
                ("run_id", &format!("{:016x}{:024x}", self.settings.node.0, self.started.0)),
                ("tcp_port", &conn.port()),
                ("uptime_in_seconds", &uptime_s),
                ("uptime_in_days", &(uptime_s / 86_400)),
            ]),
            "Clients" => lines(&[
                ("connected_clients", &self.connections.len()),
                ("tracking_clients", &trackers),
                ("maxclients", &self.settings.connections_max),
                ("blocked_clients", &self.other_connections().filter(|conn| conn.is_blocked()).count()),
            ]),
            "Memory" => lines(&[
                ("used_memory", &self.used_memory()),
                ("used_memory_human", &megabytes(self.used_memory())),
                ("used_memory_dataset", &self.total(|usage| usage.used_bytes)),
                ("used_memory_rss", &process().resident_bytes),
                ("mem_clients_normal", &self.client_bytes),
                ("mem_cluster_links", &self.link_bytes),
                ("lazyfree_pending_objects", &0),
                ("triune_used_memory_limited", &self.memory_usage().total()),
                ("triune_used_memory_durable", &self.durable_usage.used_bytes),
                ("number_of_cached_scripts", &self.scripts.sources.count()),
                ("maxmemory", &self.settings.maxmemory),
                ("maxmemory_human", &megabytes(self.settings.maxmemory)),
                ("maxmemory_policy", &self.settings.policy),
            ]),
            "Persistence" => lines(&[("loading", &0), ("aof_enabled", &0)]),
            "CPU" => {
                let usage = process();
                let [system, user] = [usage.system, usage.user].map(|time| format!("{:.6}", time.0 as f64 / 1e9));
                lines(&[("used_cpu_sys", &system), ("used_cpu_user", &user)])
            }
            "Errorstats" => self.activity.statistics.error_lines(),
            "Commandstats" => self.activity.statistics.command_lines(),
            "Latencystats" => self.activity.statistics.percentile_lines(),
            "Stats" => {
                self.totals_since_reset()
                    + &lines(&[
                        ("total_error_replies", &self.activity.statistics.error_replies),
                        ("tracking_total_keys", &tracked_keys),
                        ("tracking_total_items", &tracked_items),
                        ("tracking_total_prefixes", &prefixes),
                    ])
            }
            "Replication" => lines(&[
                ("role", if self.is_replica(conn.client.mode) { &"slave" } else { &"master" }),
                ("connected_slaves", &0),
                ("master_repl_offset", &0),
                ("triune_owner", &u8::from(self.shards.owners().next().is_some())),
                ("triune_term", &self.shards[FIRST].epoch),
            ]),
            "Cluster" => lines(&[("cluster_enabled", &u8::from(cluster))]),
            _ => (0..DATABASES.into()).filter_map(|db| self.database_line(db)).collect(),
        }
    }

    fn database_line(&self, db: usize) -> Option<String> {
        let keys = self.total(|usage| usage.keys.get(db).copied().unwrap_or(0));
        let expires = self.total(|usage| usage.expires.get(db).copied().unwrap_or(0));
        (keys > 0).then(|| format!("db{db}:keys={keys},expires={expires},avg_ttl=0\r\n"))
    }

    fn total(&self, figure: impl Fn(&Usage) -> u64) -> u64 {
        figure(&self.memory_usage).saturating_add(figure(&self.durable_usage))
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
/// `INFO` leaves these out by default.
const LONG_SECTIONS: [&str; 2] = ["Commandstats", "Latencystats"];
