//! The parameters of `CONFIG`, one row each.

use std::ops::RangeInclusive;

use crate::api::clients::INPUT_BYTES_MAX;
use crate::api::clients::connection::Connection;
use crate::messages::{Mode, Settings};
use crate::model::number::parse_size;
use crate::model::resp::BULK_BYTES_MAX;
use crate::{DATABASES, EventClasses, parse_int};

/// A parameter: its names, separated by spaces, and its accessors.
pub(super) struct Parameter(&'static str, Access);

enum Access {
    /// `CONFIG SET` can change it. The functions read and write the value.
    Mutable(fn(&Settings) -> String, fn(&mut Settings, &str) -> Result<(), String>),
    /// The value can only be read.
    Fixed(fn(&Settings, &Connection) -> String),
    /// Tunes one of Redis' internal encodings, and has this default. The value is only stored, for tools that set it.
    Encoding(i64),
}

impl Parameter {
    /// Looks a parameter up by any of its names, ignoring case.
    pub(super) fn find(name: &[u8]) -> Option<&'static Self> {
        PARAMETERS.iter().find(|parameter| parameter.names().any(|known| name.eq_ignore_ascii_case(known.as_bytes())))
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &'static str> {
        self.0.split(' ')
    }

    pub(super) fn name(&self) -> &'static str {
        self.names().next().unwrap_or_default()
    }

    pub(super) fn get(&self, settings: &Settings, conn: &Connection) -> String {
        match self.1 {
            Access::Mutable(get, _) => get(settings),
            Access::Fixed(get) => get(settings, conn),
            Access::Encoding(default) => settings.tuning.encodings.get(self.0).unwrap_or(&default).to_string(),
        }
    }

    pub(super) fn set(&self, settings: &mut Settings, text: &str) -> Result<(), String> {
        match self.1 {
            Access::Mutable(_, set) => set(settings, text),
            Access::Fixed(_) => Err("can't set immutable config".into()),
            Access::Encoding(_) => {
                let value = size(text).map(u64::cast_signed).or_else(|_| number(text, i32::MIN.into()..=0))?;
                settings.tuning.encodings.insert(self.0, value);
                Ok(())
            }
        }
    }
}

/// A field of [`Settings`], and the function that parses it.
macro_rules! field {
    ($($field:ident).+, $parse:expr $(, $range:expr)?) => {
        Access::Mutable(
            |settings| settings.$($field).+.to_string(),
            |settings, text| $parse(text $(, $range)?).map(|value| settings.$($field).+ = value),
        )
    };
}

pub(super) const MAXMEMORY: Parameter = Parameter("maxmemory", field!(maxmemory, size));
pub(super) const POLICY: Parameter = Parameter("maxmemory-policy", field!(policy, policy));

pub(super) static PARAMETERS: &[Parameter] = &[
    MAXMEMORY,
    POLICY,
    Parameter("notify-keyspace-events", field!(keyspace_events, event_classes)),
    Parameter("tracking-table-max-keys", field!(tracking_table_max_keys, number, 0..=i64::MAX)),
    Parameter("busy-reply-threshold lua-time-limit", field!(busy_reply_threshold_ms, number, 0..=i64::MAX)),
    Parameter("slowlog-log-slower-than", field!(tuning.slowlog_threshold_us, number, -1..=i64::MAX)),
    Parameter("slowlog-max-len", field!(tuning.slowlog_entries_max, number, 0..=16_384)),
    Parameter("acllog-max-len", field!(tuning.acl_log_entries_max, number, 0..=16_384)),
    Parameter("latency-monitor-threshold", field!(tuning.latency_threshold_ms, number, 0..=i64::MAX)),
    Parameter("stream-node-max-entries", field!(tuning.stream_node_entries, number, 1..=10_000)),
    Parameter("timeout", field!(tuning.idle_timeout_s, number, 0..=i32::MAX.into())),
    Parameter("appendfsync", Access::Fixed(|_, _| "always".into())),
    Parameter("appendonly", Access::Fixed(|_, _| "yes".into())),
    Parameter("cache-request-size-max", Access::Fixed(|settings, _| settings.request_limit.0.to_string())),
    Parameter("client-query-buffer-limit", Access::Fixed(|_, _| INPUT_BYTES_MAX.to_string())),
    Parameter(
        "cluster-enabled",
        Access::Fixed(|_, conn| if conn.client.mode == Mode::Cluster { "yes" } else { "no" }.into()),
    ),
    Parameter("daemonize", Access::Fixed(|_, _| "no".into())),
    Parameter(
        "databases",
        Access::Fixed(|_, conn| if conn.client.mode == Mode::Cluster { 1 } else { DATABASES }.to_string()),
    ),
    Parameter("maxclients", Access::Fixed(|settings, _| settings.connections_max.to_string())),
    Parameter("port", Access::Fixed(|_, conn| conn.port().into())),
    Parameter("proto-max-bulk-len", Access::Fixed(|_, _| BULK_BYTES_MAX.to_string())),
    Parameter("sanitize-dump-payload", Access::Fixed(|_, _| "yes".into())),
    Parameter("save", Access::Fixed(|_, _| String::new())),
    Parameter("hash-max-listpack-entries hash-max-ziplist-entries", Access::Encoding(512)),
    Parameter("hash-max-listpack-value hash-max-ziplist-value", Access::Encoding(64)),
    Parameter("hll-sparse-max-bytes", Access::Encoding(3000)),
    Parameter("list-compress-depth", Access::Encoding(0)),
    Parameter("list-max-listpack-size list-max-ziplist-size", Access::Encoding(-2)),
    Parameter("set-max-intset-entries", Access::Encoding(512)),
    Parameter("set-max-listpack-entries", Access::Encoding(128)),
    Parameter("set-max-listpack-value", Access::Encoding(64)),
    Parameter("zset-max-listpack-entries zset-max-ziplist-entries", Access::Encoding(128)),
    Parameter("zset-max-listpack-value zset-max-ziplist-value", Access::Encoding(64)),
];

fn number<T: TryFrom<i64>>(text: &str, range: RangeInclusive<i64>) -> Result<T, String> {
    let number = parse_int(text.as_bytes()).ok_or("argument couldn't be parsed into an integer")?;
    let error = || format!("argument must be between {} and {} inclusive", range.start(), range.end());
    number.try_into().ok().filter(|_| range.contains(&number)).ok_or_else(error)
}

fn size(text: &str) -> Result<u64, String> {
    parse_size(text).ok_or_else(|| "argument must be a memory value".into())
}

fn policy(text: &str) -> Result<crate::Policy, String> {
    text.parse().map_err(|error| format!("argument(s) {error}"))
}

fn event_classes(text: &str) -> Result<EventClasses, String> {
    text.parse().map_err(str::to_owned)
}
