//! Translates between the resources that a person names and the permissions of a role.
//!
//! etcd's permissions cover only keys. Access in another store is a permission on a reserved key, such as
//! `.triune/mq/orders` for a topic. Each [`Space`] is one such kind of key.

use triune_kv::internal::mvcc::prefix_end;
use triune_kv::pb::etcdserverpb::Permission;
use triune_member::users::Permission as Kind;
use triune_mq::internal::check_topic_name;

/// What a user or a role may do in all stores. The methods are the options of `triune user add`.
///
/// Each can be repeated, and a trailing `*` in a name matches any suffix.
///
/// ```
/// let shop = triune_node::Permissions::new().kv("order/*").cache("user:*").produce("paid");
/// ```
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Permissions {
    pub(crate) all: bool,
    pub(crate) prefix: Vec<String>,
    pub(crate) kv: Vec<String>,
    pub(crate) cache: Vec<String>,
    pub(crate) channel: Vec<String>,
    pub(crate) consume: Vec<String>,
    pub(crate) produce: Vec<String>,
    pub(crate) topic: Vec<String>,
    pub(crate) consumer_group: Vec<String>,
    pub(crate) transactional_id: Vec<String>,
    pub(crate) cursor: Vec<String>,
    pub(crate) roles: Vec<String>,
    pub(crate) scripts: bool,
    pub(crate) is_read_only: bool,
}

impl Permissions {
    /// Begins without any permission.
    pub fn new() -> Self {
        Self::default()
    }

    /// Grants all data in all stores, including permission to alter and delete topics.
    pub fn all(self) -> Self {
        Self { all: true, ..self }
    }

    /// Grants all keys, cache keys, channels, topics, consumer groups, transactional IDs and cursors with this prefix.
    pub fn prefix(mut self, prefix: &str) -> Self {
        self.prefix.push(prefix.into());
        self
    }

    /// Grants keys of the key-value store.
    pub fn kv(mut self, name: &str) -> Self {
        self.kv.push(name.into());
        self
    }

    /// Grants the cache keys that match a Redis pattern, in all databases.
    pub fn cache(mut self, pattern: &str) -> Self {
        self.cache.push(pattern.into());
        self
    }

    /// Grants the Redis channels that match a pattern.
    pub fn channel(mut self, pattern: &str) -> Self {
        self.channel.push(pattern.into());
        self
    }

    /// Allows consuming from topics.
    pub fn consume(mut self, topic: &str) -> Self {
        self.consume.push(topic.into());
        self
    }

    /// Allows producing to topics and creating them, as `kafka-acls.sh --producer` does.
    pub fn produce(mut self, topic: &str) -> Self {
        self.produce.push(topic.into());
        self
    }

    /// Grants topics, including permission to create, alter and delete them.
    pub fn topic(mut self, name: &str) -> Self {
        self.topic.push(name.into());
        self
    }

    /// Grants consumer groups and share groups.
    pub fn consumer_group(mut self, name: &str) -> Self {
        self.consumer_group.push(name.into());
        self
    }

    /// Grants Kafka transactional IDs.
    pub fn transactional_id(mut self, name: &str) -> Self {
        self.transactional_id.push(name.into());
        self
    }

    /// Grants cursors and idempotency keys.
    pub fn cursor(mut self, name: &str) -> Self {
        self.cursor.push(name.into());
        self
    }

    /// Gives a user an existing role, or `monitor` for the metrics, `auditor` for the audit log or `root` for everything.
    pub fn role(mut self, name: &str) -> Self {
        self.roles.push(name.into());
        self
    }

    /// Allows Redis scripts and functions on the permitted cache keys. No other method includes this.
    pub fn scripts(self) -> Self {
        Self { scripts: true, ..self }
    }

    /// Restricts all grants except the roles to reading. Consumer groups must then be [named](Self::consumer_group).
    pub fn read_only(self) -> Self {
        Self { is_read_only: true, ..self }
    }

    /// Rejects what would grant more, or less, than it appears to.
    pub(crate) fn check(&self) -> Result<(), &'static str> {
        if self.prefix.iter().chain(&self.kv).any(|name| name.is_empty() || name.starts_with(".triune/")) {
            return Err("a key or a prefix must not be empty, or begin with .triune/");
        }
        if self.is_read_only && !self.produce.is_empty() {
            return Err("read-only permissions cannot include producing");
        }
        for topic in self.topic.iter().chain(&self.consume).chain(&self.produce) {
            parse_topic(topic)?;
        }
        Ok(())
    }

    /// Translates the permissions into those of a role.
    pub(crate) fn ranges(&self) -> Vec<Permission> {
        let perm_type = if self.is_read_only { Kind::READ } else { Kind::READ_WRITE };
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
            let is_included = !(self.is_read_only && space.option == "consumer-group");
            let by_prefix = prefixes.iter().filter(|_| is_included).filter_map(|prefix| space.name_for(prefix));
            permissions.extend(by_prefix.chain(names.iter().cloned()).map(|name| space.permission(&name, perm_type)));
        }
        permissions.extend(self.consume.iter().map(|name| CONSUME.permission(name, Kind::READ)));
        permissions.extend(self.produce.iter().map(|name| PRODUCE.permission(name, Kind::READ)));
        permissions.extend(self.produce.iter().map(|name| CREATE.permission(name, Kind::READ)));
        permissions.extend(self.scripts.then(|| SCRIPTS.permission("run", Kind::READ)));
        permissions
    }
}

/// Returns the access, the option that grants it, and that option's value.
#[cfg(feature = "cli")]
pub(crate) fn describe(Permission { perm_type, key, range_end }: &Permission) -> [String; 3] {
    let access = match *perm_type {
        Kind::READ if key.starts_with(PRODUCE.key.as_bytes()) => "write",
        Kind::READ if key.starts_with(CREATE.key.as_bytes()) => "create",
        Kind::READ => "read",
        Kind::WRITE => "write",
        _ => "readwrite",
    };
    let is_prefix = *range_end == prefix_end(key);
    let key = String::from_utf8_lossy(key);
    let end = String::from_utf8_lossy(range_end);
    let mut spaces = [&SCRIPTS, &CONSUME, &PRODUCE, &CREATE].into_iter().chain(&SPACES);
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
pub(crate) fn parse_topic(text: &str) -> Result<String, &'static str> {
    let example = text.strip_suffix('*').map_or(text.to_owned(), |prefix| format!("{prefix}x"));
    check_topic_name(&example).map_err(|_| "expected a topic name, or a prefix followed by *")?;
    Ok(text.to_owned())
}

/// Names the role that holds a user's own permissions.
pub(crate) fn own_role(user: &str) -> String {
    format!("rights:{user}")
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
/// Kafka's ACL to create a topic, which the first send to a missing one needs.
const CREATE: Space = Space { option: "produce", key: ".triune/acl/topic/create/", has_patterns: false };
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
