//! The limits that all clients share, and how much of each is in use.
//!
//! A row of the table gives a limit its setting, its metrics and its warning. `docs/limits.md` says what a client sees
//! at each.
//!
//! 1. A limit with a number decides the result of entries, so it is *replicated*: the leader of each group logs its own
//!    value, and stores see only the logged one. The number is never reused.
//! 2. A replicated limit that was never logged has its default. So that default is part of the log's format.
//! 3. The other limits are local to a member.

use std::collections::BTreeMap;

/// Each row is `Name [number] "setting" "flag" default [unit] "help"`.
macro_rules! limits {
    ($($name:ident [$($number:literal)?] $setting:literal $flag:literal $default:literal $($unit:ident)?, $help:literal;)*) => {
        /// A limit that all clients share.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Limit { $(#[doc = $help] $name,)* }

        impl Limit {
            /// Every limit, in the order of `--help`.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            pub(crate) const fn row(self) -> Row {
                match self {
                    $(Self::$name => Row {
                        number: limits!(@number $($number)?),
                        setting: $setting,
                        flag: $flag,
                        default: $default $(* limits!(@bytes $unit))?,
                        default_text: concat!($default $(, stringify!($unit))?),
                        help: $help,
                    },)*
                }
            }
        }
    };
    (@number) => { None };
    (@number $number:literal) => { Some($number) };
    (@bytes KiB) => { (1 << 10) };
    (@bytes MiB) => { (1 << 20) };
    (@bytes GiB) => { (1 << 30) };
}

limits! {
    WaitingRequests [] "node.waiting_requests_max" "waiting-requests-max" 20_000,
        "Maximum number of requests of all stores that wait for a leader or a quorum";
    WaitingBytes [] "node.waiting_bytes_max" "waiting-bytes-max" 64 MiB,
        "Maximum size of the writes of all stores that wait; one write may take half";

    // Users and the key-value store: numbers 1 to 19.
    AuthRecords [1] "auth.records_max" "auth-records-max" 10_000, "Maximum number of users, and of roles";
    AuthTokens [] "auth.tokens_max" "auth-tokens-max" 100_000, "Maximum number of login tokens that a member remembers";
    EtcdConnections [] "etcd.connections_max" "etcd-connections-max" 10_000, "Maximum number of client connections";
    EtcdCalls [] "etcd.calls_max" "etcd-calls-max" 11_000, "Maximum number of open calls, without watches and locks";
    EtcdWatchStreams [] "etcd.watch_streams_max" "etcd-watch-streams-max" 100_000,
        "Maximum number of watch streams and of calls that wait for a lock or an election";
    EtcdBufferBytes [] "etcd.buffer_bytes_max" "etcd-buffer-bytes-max" 512 MiB,
        "Maximum size of unfinished requests and unread responses";
    EtcdWork [15] "etcd.work_max" "etcd-work-max" 500_000,
        "Most work that the reads of one writing transaction may take, in units of about a microsecond";

    // The cache: numbers 20 to 39.
    CacheWork [30] "cache.work_max" "cache-work-max" 500_000,
        "Most work that one write to a durable database may take, in units of about a microsecond";
    RedisConnections [] "redis.connections_max" "redis-connections-max" 10_000,
        "Maximum number of connections on both ports";
    CacheScriptBytes [] "cache.script_bytes_max" "cache-script-bytes-max" 32 MiB,
        "Maximum size of the scripts that a member remembers for EVALSHA";
    CacheTrackingBytes [] "cache.tracking_bytes_max" "cache-tracking-bytes-max" 256 MiB,
        "Maximum size of the table of keys that tracking clients have read";
    CacheFillBytes [] "cache.fill_bytes_max" "cache-fill-bytes-max" 16 MiB, "Maximum size of a group's live fill tokens";

    // The queue: numbers 40 to 59.
    KafkaConnections [] "kafka.connections_max" "kafka-connections-max" 10_000, "Maximum number of client connections";
    KafkaLargeRequestBytes [] "kafka.large_requests_bytes_max" "kafka-large-requests-bytes-max" 256 MiB,
        "Memory for all requests above 2 MiB";
    KafkaFetchRequestBytes [] "kafka.fetch_requests_bytes_max" "kafka-fetch-requests-bytes-max" 128 MiB,
        "Memory for all waiting fetches of thousands of partitions";
    KafkaFetchResponseBytes [] "kafka.fetch_responses_bytes_max" "kafka-fetch-responses-bytes-max" 256 MiB,
        "Memory for all unsent fetch responses above 1 MiB";
    KafkaShareSessionBytes [] "kafka.share_sessions_bytes_max" "kafka-share-sessions-bytes-max" 100 MiB,
        "Memory for the sessions of all share consumers";
    KafkaQuotaClients [] "kafka.quota_clients_max" "kafka-quota-clients-max" 10_000,
        "Maximum number of clients whose rates are measured separately";
    MqProducerStates [40] "mq.producer_states_max" "mq-producer-states-max" 1_000_000,
        "Maximum number of pairs of an idempotent producer and a partition";
    MqTransactionalIds [41] "mq.transactional_ids_max" "mq-transactional-ids-max" 1_000_000,
        "Maximum number of transactional ids";
    MqTransactionPartitions [42] "mq.transaction_partitions_max" "mq-transaction-partitions-max" 250_000,
        "Maximum number of partitions in all open Kafka transactions";
    MqPartitions [43] "mq.partitions_max" "mq-partitions-max" 100_000, "Maximum number of partitions of all topics";
    MqDelayPartitions [44] "mq.delay_partitions_max" "mq-delay-partitions-max" 1_000,
        "Maximum number of partitions of all delay topics";
    MqTopicCopies [45] "mq.topic_copies_max" "mq-topic-copies-max" 500_000, "Maximum number of topics times --groups";
    MqClientQuotas [46] "mq.client_quotas_max" "mq-client-quotas-max" 10_000, "Maximum number of client quotas";
    MqMemberBytes [47] "mq.members_bytes_max" "mq-members-bytes-max" 256 MiB,
        "Memory for the members of all consumer groups, and of all share groups";
    MqOffsetBytes [48] "mq.offsets_bytes_max" "mq-offsets-bytes-max" 128 MiB,
        "Memory for the offsets of all consumer groups, and of all share groups";
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Row {
    number: Option<u32>,
    setting: &'static str,
    pub(crate) flag: &'static str,
    default: u64,
    pub(crate) default_text: &'static str,
    pub(crate) help: &'static str,
}

impl Limit {
    /// Returns its name in the configuration file and in metrics. A name that contains `bytes` takes a size.
    pub const fn setting(self) -> &'static str {
        self.row().setting
    }
}

/// A value for each [`Limit`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LimitValues([u64; Limit::ALL.len()]);

impl Default for LimitValues {
    fn default() -> Self {
        let mut values = Self([0; _]);
        Limit::ALL.iter().for_each(|limit| values.set(*limit, limit.row().default));
        values
    }
}

#[expect(clippy::indexing_slicing, reason = "there is a value for each variant")]
impl LimitValues {
    /// Returns a count, or a size in bytes.
    pub const fn get(&self, limit: Limit) -> u64 {
        self.0[limit as usize]
    }

    /// Like [`get`](Self::get), for comparison with a length.
    pub fn len(&self, limit: Limit) -> usize {
        self.get(limit).try_into().unwrap_or(usize::MAX)
    }

    /// Replaces one value.
    pub const fn set(&mut self, limit: Limit, value: u64) {
        self.0[limit as usize] = value;
    }

    pub(crate) fn replicated(&self) -> LoggedLimits {
        let changed = Limit::ALL.iter().filter(|limit| self.get(**limit) != limit.row().default);
        LoggedLimits { values: changed.filter_map(|limit| Some((limit.row().number?, self.get(*limit)))).collect() }
    }
}

/// The replicated limits that differ from their defaults, by number.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct LoggedLimits {
    #[prost(btree_map = "uint32, uint64", tag = "1")]
    values: BTreeMap<u32, u64>,
}

impl LoggedLimits {
    /// Returns these values, and the defaults of all other limits.
    pub(crate) fn values(&self) -> LimitValues {
        let mut values = LimitValues::default();
        for limit in Limit::ALL {
            if let Some(value) = limit.row().number.and_then(|number| self.values.get(&number)) {
                values.set(*limit, *value);
            }
        }
        values
    }
}

/// How much of each limit is in use, by the name of its setting.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage(BTreeMap<&'static str, Level>);

/// The use of one limit, in its own unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Level {
    /// May exceed `max`, for example after the limit was lowered.
    pub used: u64,
    /// The limit in effect.
    pub max: u64,
}

impl Level {
    /// Whether at least this share is in use.
    pub const fn reaches_percent(self, percent: u8) -> bool {
        self.used as u128 * 100 >= self.max as u128 * percent as u128
    }
}

impl Usage {
    /// Records the use of a limit. If each group has its own, the fullest group counts.
    pub fn record(&mut self, setting: &'static str, used: u64, max: u64) {
        let level = self.0.entry(setting).or_insert(Level { used, max });
        if u128::from(used) * u128::from(level.max) > u128::from(level.used) * u128::from(max) {
            *level = Level { used, max };
        }
    }

    /// Lists the limits by name.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, Level)> + '_ {
        self.0.iter().map(|(setting, level)| (*setting, *level))
    }
}

/// One taker of a shared resource may hold this many times what is still free. So the one that takes most is refused
/// first, and room remains for the others (Choudhury and Hahne, "Dynamic queue length thresholds", 1998).
pub(crate) const SHARE: usize = 10;

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn numbers_are_unique() {
        let mut numbers = BTreeSet::new();
        assert!(Limit::ALL.iter().filter_map(|limit| limit.row().number).all(|number| numbers.insert(number)));
    }

    #[test]
    fn the_book_lists_every_limit_with_its_default() {
        let page = include_str!("../../../docs/limits.md");
        for Row { flag, default_text, .. } in Limit::ALL.iter().map(|limit| limit.row()) {
            let line = page.lines().find(|line| line.starts_with('|') && line.contains(&format!("`--{flag}`")));
            let cell = format!("|{default_text}|");
            assert!(line.is_some_and(|line| line.replace([',', ' '], "").contains(&cell)), "--{flag}");
        }
    }

    #[test]
    fn the_fullest_group_is_reported() {
        let mut usage = Usage::default();
        [(5, 10), (7, 100), (3, 4)].into_iter().for_each(|(used, max)| usage.record("x", used, max));
        assert_eq!(usage.iter().collect::<Vec<_>>(), [("x", Level { used: 3, max: 4 })]);
    }
}
