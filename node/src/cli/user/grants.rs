//! Translates between the options of `triune user add` and the permissions of a role.
//!
//! etcd's permissions cover only keys. Access in another store is a permission on a reserved key, such as
//! `.triune/mq/orders` for a topic. Each [`Space`] is one such kind of key.

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use triune_kv::mvcc::prefix_end;
use triune_kv::pb::etcdserverpb::Permission;
use triune_member::users::Permission as Kind;
use triune_mq::check_topic_name;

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
    /// Topics, produce only. A cross-store transaction still creates a missing topic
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
    /// Cursors and idempotency keys of TXN.ADVANCE and TXN.ONCE
    #[arg(long, value_name = "NAME")]
    cursor: Vec<String>,
    /// Run Redis scripts and functions on the permitted cache keys. A long script blocks all Redis clients, so --all
    /// and --prefix do not include this
    #[arg(long)]
    scripts: bool,
    /// An existing role, "monitor" for the metrics, "auditor" for the audit log, or "root" for everything
    #[arg(long = "role", value_name = "ROLE")]
    pub(super) roles: Vec<String>,
}

impl Grants {
    pub(super) fn permissions(&self, is_read_only: bool) -> Vec<Permission> {
        let perm_type = if is_read_only { Kind::READ } else { Kind::READ_WRITE };
        let prefixes = Vec::from_iter(self.prefix.iter().map(String::as_str).chain(self.all.then_some("")));
        // In the order of `SPACES`.
        let names = [
            &self.cache,
            &self.channel,
            &self.topic,
            &self.consumer_group,
            &self.transactional_id,
            &self.cursor,
            &self.kv,
        ];
        let mut permissions = Vec::new();
        for (space, names) in SPACES.iter().zip(names) {
            // Permission to read in a consumer group lets a user take its partitions and move its offsets. So with
            // `--read-only`, a prefix grants no consumer groups: they must be named.
            let is_included = !(is_read_only && space.option == "consumer-group");
            let by_prefix = prefixes.iter().filter(|_| is_included).filter_map(|prefix| space.name_for(prefix));
            permissions.extend(by_prefix.chain(names.iter().cloned()).map(|name| space.permission(&name, perm_type)));
        }
        permissions.extend(self.consume.iter().map(|name| CONSUME.permission(name, Kind::READ)));
        permissions.extend(self.produce.iter().map(|name| PRODUCE.permission(name, Kind::READ)));
        permissions.extend(self.scripts.then(|| SCRIPTS.permission("run", Kind::READ)));
        permissions
    }
}

/// Returns the access, the option that grants it, and that option's value.
pub(super) fn describe(Permission { perm_type, key, range_end }: &Permission) -> [String; 3] {
    let access = match *perm_type {
        Kind::READ if key.starts_with(PRODUCE.key.as_bytes()) => "write",
        Kind::READ => "read",
        Kind::WRITE => "write",
        _ => "readwrite",
    };
    let is_prefix = *range_end == prefix_end(key);
    let key = String::from_utf8_lossy(key);
    let end = String::from_utf8_lossy(range_end);
    let mut spaces = [&SCRIPTS, &CONSUME, &PRODUCE].into_iter().chain(&SPACES);
    let named = spaces.find_map(|space| Some((space.option, key.strip_prefix(space.key)?)));
    let (option, name) = named.unwrap_or_default();
    // As in etcd, an empty end means a single key, and a zero byte means no upper limit.
    let name = match (name, &*end) {
        (_, "") => name.to_owned(),
        ("" | "\0", "\0") => "*".to_owned(),
        _ if is_prefix => format!("{name}*"),
        (_, "\0") => format!("{name}.."),
        _ => format!("{name}..{end}"),
    };
    [access.to_owned(), option.to_owned(), name]
}

/// Accepts a topic's name, or a prefix with a final `*`. The cluster would store an ACL that matches no topic.
fn parse_topic(text: &str) -> Result<String, &'static str> {
    let example = text.strip_suffix('*').map_or(text.to_owned(), |prefix| format!("{prefix}x"));
    check_topic_name(&example).map_err(|_| "expected a topic name, or a prefix followed by *")?;
    Ok(text.to_owned())
}

/// A resource type that a permission can apply to.
struct Space {
    option: &'static str,
    /// What the key of a permission begins with.
    key: &'static str,
    /// Whether a name is a Redis pattern, which the cache interprets.
    has_patterns: bool,
}

impl Space {
    /// Returns the name that matches everything with this prefix, or `None` if nothing of this kind can have it.
    fn name_for(&self, prefix: &str) -> Option<String> {
        // The letter stands for the rest of a name, because the prefix alone may be empty.
        if self.option == "topic" && check_topic_name(&format!("{prefix}x")).is_err() {
            return None;
        }
        let mut name = String::new();
        for letter in prefix.chars() {
            if self.has_patterns && r"*?[]\".contains(letter) {
                name.push('\\');
            }
            name.push(letter);
        }
        Some(name + "*")
    }

    fn permission(&self, name: &str, perm_type: i32) -> Permission {
        let prefix = name.strip_suffix('*').filter(|_| !self.has_patterns);
        let key = [self.key, prefix.unwrap_or(name)].concat().into_bytes();
        let (key, range_end) = match prefix {
            // This is how etcd writes "all keys".
            Some(_) if key.is_empty() => (vec![0], vec![0]),
            Some(_) => (key.clone(), prefix_end(&key)),
            None => (key, Vec::new()),
        };
        Permission { perm_type, key: key.into(), range_end: range_end.into() }
    }
}

/// Permission to run scripts, whose only name is `run`.
const SCRIPTS: Space = Space { option: "scripts", key: ".triune/scripts/", has_patterns: false };
/// Kafka's ACL to read a topic. An ACL is stored as permission to read its key.
const CONSUME: Space = Space { option: "consume", key: ".triune/acl/topic/read/", has_patterns: false };
/// Kafka's ACL to write a topic. Together with [`CONSUME`] it still does not allow a deletion, as `readwrite` would.
const PRODUCE: Space = Space { option: "produce", key: ".triune/acl/topic/write/", has_patterns: false };
/// All kinds of data. The key-value store is last, because its empty prefix matches every key.
const SPACES: [Space; 7] = [
    Space { option: "cache", key: ".triune/cache/*/", has_patterns: true },
    Space { option: "channel", key: ".triune/channel/", has_patterns: true },
    Space { option: "topic", key: ".triune/mq/", has_patterns: false },
    Space { option: "consumer-group", key: ".triune/group/", has_patterns: false },
    Space { option: "transactional-id", key: ".triune/transaction/", has_patterns: false },
    Space { option: "cursor", key: ".triune/cursor/", has_patterns: false },
    Space { option: "kv", key: "", has_patterns: false },
];
