//! `INFO` and `CONFIG GET`. Figures about keys cover the cluster, and figures about clients cover this member.

use std::fmt::Display;

use super::{REDIS_VERSION, keyword, text_field};
use crate::server::calls::Stop;
use crate::server::connection::Connection;
use crate::server::message::{Action, Reply, Usage};
use crate::server::shard::FIRST;
use crate::server::{DurableRequest, INPUT_BYTES_MAX, Mode, Server};
use crate::{Batch, DATABASES, glob_match};

impl Server {
    pub(super) fn info(&mut self, conn: &mut Connection, operands: &[&[u8]]) -> Result<(), Stop> {
        let asks_for = |name: &str| operands.iter().any(|operand| operand.eq_ignore_ascii_case(name.as_bytes()));
        let all = operands.is_empty() || ["default", "all", "everything"].into_iter().any(asks_for);
        if conn.multi.is_none() && (all || ["memory", "stats", "keyspace"].into_iter().any(asks_for)) {
            self.refresh_usage(conn)?;
        }
        let names = SECTIONS.into_iter().filter(|name| all || asks_for(name));
        let sections: Vec<_> = names.map(|name| format!("# {name}\r\n{}", self.section(conn, name))).collect();
        conn.reply().verbatim(sections.join("\r\n").as_bytes());
        Ok(())
    }

    pub(super) fn config_get(&self, conn: &mut Connection, patterns: &[&[u8]]) -> Result<(), Stop> {
        let mut parameters = vec![
            ("appendonly", "no".to_owned()),
            ("client-query-buffer-limit", INPUT_BYTES_MAX.to_string()),
            ("cluster-enabled", if conn.client.mode == Mode::Cluster { "yes" } else { "no" }.to_owned()),
            ("databases", DATABASES.to_string()),
            ("maxclients", self.settings.connections_max.to_string()),
            ("maxmemory", self.settings.maxmemory.to_string()),
            ("maxmemory-policy", self.settings.policy.to_string()),
            ("notify-keyspace-events", String::new()),
            ("port", port(conn).to_owned()),
            ("save", String::new()),
            ("timeout", "0".to_owned()),
        ];
        parameters
            .retain(|(name, _)| patterns.iter().any(|glob| glob_match(keyword(glob).as_bytes(), name.as_bytes())));
        let out = &mut conn.reply();
        out.map(parameters.len());
        parameters.iter().for_each(|(name, value)| text_field(out, name, value));
        Ok(())
    }

    /// Clients need `INFO` to connect, so it uses the last known figures if there is no owner.
    fn refresh_usage(&mut self, conn: &mut Connection) -> Result<(), Stop> {
        let keep = |usage: &mut Usage, result| {
            match result {
                Err(Stop::Wait) => return Err(Stop::Wait),
                Ok(Reply { usage: Some(fresh), .. }) => *usage = *fresh,
                _ => {}
            }
            Ok(())
        };
        conn.progress.optional = true;
        let durable = self.ask_log(conn, DurableRequest::Stats);
        keep(&mut self.durable_usage, durable)?;
        let memory = self.ask_owner(conn, Action::Usage, Batch::default());
        keep(&mut self.memory_usage, memory)
    }

    fn section(&self, conn: &Connection, name: &str) -> String {
        let cluster = conn.client.mode == Mode::Cluster;
        let uptime_s = self.time.now.since(self.started).as_millis() / 1000;
        let [trackers, tracked_keys, tracked_items, prefixes] = self.tracking.counts();
        match name {
            "Server" => lines(&[
                ("redis_version", &REDIS_VERSION),
                ("triune_version", &env!("CARGO_PKG_VERSION")),
                ("redis_mode", if cluster { &"cluster" } else { &"standalone" }),
                ("arch_bits", &usize::BITS),
                ("process_id", &self.settings.process_id),
                ("run_id", &format!("{:016x}{:024x}", self.settings.node.0, self.started.0)),
                ("tcp_port", &port(conn)),
                ("uptime_in_seconds", &uptime_s),
                ("uptime_in_days", &(uptime_s / 86_400)),
            ]),
            "Clients" => lines(&[
                ("connected_clients", &self.connections.len()),
                ("tracking_clients", &trackers),
                ("maxclients", &self.settings.connections_max),
                ("blocked_clients", &self.other_connections().filter(|conn| conn.progress.blocking).count()),
            ]),
            "Memory" => lines(&[
                ("used_memory", &self.total(|usage| usage.used_bytes)),
                ("used_memory_human", &megabytes(self.total(|usage| usage.used_bytes))),
                ("triune_used_memory_durable", &self.durable_usage.used_bytes),
                ("number_of_cached_scripts", &self.scripts.sources.count()),
                ("maxmemory", &self.settings.maxmemory),
                ("maxmemory_human", &megabytes(self.settings.maxmemory)),
                ("maxmemory_policy", &self.settings.policy),
            ]),
            "Persistence" => lines(&[("loading", &0), ("aof_enabled", &0)]),
            "Stats" => lines(&[
                ("total_connections_received", &self.counters.connections),
                ("total_commands_processed", &self.counters.commands),
                ("expired_keys", &self.total(|usage| usage.expired)),
                ("evicted_keys", &self.total(|usage| usage.evicted)),
                ("keyspace_hits", &self.total(|usage| usage.hits)),
                ("keyspace_misses", &self.total(|usage| usage.misses)),
                ("tracking_total_keys", &tracked_keys),
                ("tracking_total_items", &tracked_items),
                ("tracking_total_prefixes", &prefixes),
            ]),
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

fn port(conn: &Connection) -> &str {
    conn.client.local.rsplit_once(':').map_or("0", |(_, port)| port)
}

const SECTIONS: [&str; 8] =
    ["Server", "Clients", "Memory", "Persistence", "Stats", "Replication", "Cluster", "Keyspace"];
