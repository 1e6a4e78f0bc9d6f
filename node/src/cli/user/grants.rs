//! The options of `triune user` and `triune role` that grant [`Permissions`].

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use triune_kv::pb::etcdserverpb::Permission;

use crate::permissions::{Permissions, parse_topic};

#[derive(Debug, Args)]
#[command(next_help_heading = "Permissions (each option can be repeated; a trailing * in a NAME matches any suffix)")]
#[group(required = true, multiple = true)]
pub(super) struct Grants {
    /// All data in all stores, including permission to alter and delete topics
    #[arg(long)]
    all: bool,
    /// All resources of the kinds below whose name starts with this prefix
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    prefix: Vec<String>,
    /// Keys of the key-value store
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    kv: Vec<String>,
    /// Cache keys that match this Redis pattern, in all databases. Without any, Redis clients cannot use KV.* and MQ.*
    #[arg(long, value_name = "PATTERN")]
    cache: Vec<String>,
    /// Redis channels that match this pattern. As in Redis, PSUBSCRIBE needs exactly its own pattern, or *
    #[arg(long, value_name = "PATTERN")]
    channel: Vec<String>,
    /// Topics, consume only
    #[arg(long, value_name = "NAME", value_parser = parse_topic)]
    consume: Vec<String>,
    /// Topics, produce and create only
    #[arg(long, value_name = "NAME", value_parser = parse_topic, conflicts_with = "read_only")]
    produce: Vec<String>,
    /// Topics, including permission to create, alter and delete them
    #[arg(long, value_name = "NAME")]
    topic: Vec<String>,
    /// Consumer groups and share groups
    #[arg(long, value_name = "NAME")]
    consumer_group: Vec<String>,
    /// Kafka transactional IDs
    #[arg(long, value_name = "NAME")]
    transactional_id: Vec<String>,
    /// Ids of TXN.ONCE and cursors of TXN.ADVANCE; MQ.COMMIT needs only its consumer group
    #[arg(long, value_name = "NAME")]
    cursor: Vec<String>,
    /// Run Redis scripts and functions on the permitted cache keys. A long script blocks all Redis clients, so --all
    /// and --prefix do not include this
    #[arg(long)]
    scripts: bool,
    /// An existing role, "monitor" for the status and the metrics, "auditor" for the audit log, or "root" for everything
    #[arg(long = "role", value_name = "ROLE")]
    pub(super) roles: Vec<String>,
}

impl Grants {
    /// Whether none of the options was given.
    pub(super) fn is_empty(&self) -> bool {
        self.roles.is_empty() && self.permissions(false).is_empty()
    }

    pub(super) fn permissions(&self, is_read_only: bool) -> Vec<Permission> {
        let permissions = Permissions {
            all: self.all,
            prefix: self.prefix.clone(),
            kv: self.kv.clone(),
            cache: self.cache.clone(),
            channel: self.channel.clone(),
            consume: self.consume.clone(),
            produce: self.produce.clone(),
            topic: self.topic.clone(),
            consumer_group: self.consumer_group.clone(),
            transactional_id: self.transactional_id.clone(),
            cursor: self.cursor.clone(),
            scripts: self.scripts,
            roles: self.roles.clone(),
            is_read_only,
        };
        permissions.ranges()
    }
}
