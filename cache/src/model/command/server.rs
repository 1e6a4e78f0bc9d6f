//! The commands that concern a connection, the server or another store: name, arity, flags and keys.
//!
//! A row reads `name arity [FLAGS] keys`, and may name a table of subcommands. The arity counts the name, and a
//! negative one is a minimum. These rows have no function, because `api/clients/` or the application runs them.

use super::keys::{ALL, FIRST, Keys, NONE};
use super::{Command, Flags, Group, commands};

pub(super) static COMMANDS: &[&[Command]] = &[
    commands! { Connection:
        "auth" -2 [NOSCRIPT LOADING STALE FAST NO_AUTH ALLOW_BUSY] NONE;
        "client" -2 [] NONE, CLIENT;
        "echo" 2 [LOADING STALE FAST] NONE;
        "hello" -1 [NOSCRIPT LOADING STALE FAST NO_AUTH ALLOW_BUSY] NONE;
        "ping" -1 [FAST] NONE;
        "quit" -1 [NOSCRIPT LOADING STALE FAST NO_AUTH ALLOW_BUSY] NONE;
        "reset" 1 [NOSCRIPT LOADING STALE FAST NO_AUTH ALLOW_BUSY] NONE;
        "select" 2 [LOADING STALE FAST] NONE;
        "wait" 3 [NOSCRIPT] NONE;
        "waitaof" 4 [NOSCRIPT] NONE;
    },
    commands! { Server:
        "acl" -2 [] NONE, ACL;
        "command" -1 [LOADING STALE CONNECTION] NONE, COMMAND;
        "config" -2 [] NONE, CONFIG;
        "info" -1 [LOADING STALE DANGEROUS] NONE;
        "lastsave" 1 [LOADING STALE FAST ADMIN] NONE;
        "latency" -2 [] NONE, LATENCY;
        "lolwut" -1 [READONLY FAST] NONE;
        "module" -2 [] NONE, MODULE;
        "monitor" 1 [ADMIN NOSCRIPT LOADING STALE] NONE;
        "slowlog" -2 [] NONE, SLOWLOG;
        "time" 1 [LOADING STALE FAST] NONE;
    },
    commands! { Transactions:
        "multi" 1 [NOSCRIPT LOADING STALE FAST ALLOW_BUSY] NONE;
        "exec" 1 [NOSCRIPT LOADING STALE SKIP_SLOWLOG] NONE;
        "discard" 1 [NOSCRIPT LOADING STALE FAST ALLOW_BUSY] NONE;
        "watch" -2 [NOSCRIPT LOADING STALE FAST ALLOW_BUSY; ANY] ALL;
        "unwatch" 1 [NOSCRIPT LOADING STALE FAST ALLOW_BUSY] NONE;
        // Like `EXEC`, it neither reads nor writes by itself. The commands in its arguments are checked individually.
        "txn.exec" -3 [NOSCRIPT LOADING STALE SKIP_SLOWLOG NO_MULTI] NONE;
    },
    // These commands reach the key-value store and the queue. Their arguments are not keys of the cache, so they have
    // no hash slot, and those stores check the permissions to them.
    commands! { Stores:
        "kv.get" -2 [READONLY NOSCRIPT] NONE;
        "kv.put" -3 [WRITE NOSCRIPT] NONE;
        "kv.del" 2 [WRITE NOSCRIPT] NONE;
        "kv.check" -4 [READONLY NOSCRIPT] NONE;
        "mq.produce" -4 [WRITE NOSCRIPT] NONE;
        "mq.commit" -5 [WRITE NOSCRIPT] NONE;
        "mq.offset" 4 [READONLY NOSCRIPT] NONE;
        "txn.once" 3 [WRITE NOSCRIPT] NONE;
        "txn.advance" 4 [WRITE NOSCRIPT] NONE;
        "txn.cursor" 2 [READONLY NOSCRIPT] NONE;
        "txn.forget" 2 [WRITE NOSCRIPT] NONE;
        "txn.trace" 2 [READONLY NOSCRIPT] NONE;
        "source.wait" 3 [READONLY NOSCRIPT BLOCKING NO_MULTI] NONE;
    },
    commands! { Scripting:
        "eval" -3 [NOSCRIPT STALE SKIP_MONITOR NO_MANDATORY_KEYS; RW] Keys::Counted(2);
        "eval_ro" -3 [READONLY NOSCRIPT STALE SKIP_MONITOR NO_MANDATORY_KEYS] Keys::Counted(2);
        "evalsha" -3 [NOSCRIPT STALE SKIP_MONITOR NO_MANDATORY_KEYS; RW] Keys::Counted(2);
        "evalsha_ro" -3 [READONLY NOSCRIPT STALE SKIP_MONITOR NO_MANDATORY_KEYS] Keys::Counted(2);
        "fcall" -3 [NOSCRIPT STALE SKIP_MONITOR NO_MANDATORY_KEYS; RW] Keys::Counted(2);
        "fcall_ro" -3 [READONLY NOSCRIPT STALE SKIP_MONITOR NO_MANDATORY_KEYS] Keys::Counted(2);
        "function" -2 [] NONE, FUNCTION;
        "script" -2 [] NONE, SCRIPT;
    },
    commands! { PubSub:
        "psubscribe" -2 [PUBSUB NOSCRIPT LOADING STALE] NONE;
        "publish" 3 [PUBSUB LOADING STALE FAST] NONE;
        "pubsub" -2 [] NONE, PUBSUB;
        "punsubscribe" -1 [PUBSUB NOSCRIPT LOADING STALE] NONE;
        "spublish" 3 [PUBSUB LOADING STALE FAST] FIRST;
        "ssubscribe" -2 [PUBSUB NOSCRIPT LOADING STALE] ALL;
        "subscribe" -2 [PUBSUB NOSCRIPT LOADING STALE] NONE;
        "sunsubscribe" -1 [PUBSUB NOSCRIPT LOADING STALE] ALL;
        "unsubscribe" -1 [PUBSUB NOSCRIPT LOADING STALE] NONE;
    },
    commands! { Cluster:
        "asking" 1 [FAST CONNECTION] NONE;
        "cluster" -2 [] NONE, CLUSTER;
        "readonly" 1 [LOADING STALE FAST CONNECTION] NONE;
        "readwrite" 1 [LOADING STALE FAST CONNECTION] NONE;
        "role" 1 [NOSCRIPT LOADING STALE FAST DANGEROUS] NONE;
        "sentinel" -2 [] NONE, SENTINEL;
    },
];

const ACL: &[Command] = commands! { Server:
    "acl|cat" -2 [NOSCRIPT LOADING STALE] NONE;
    "acl|deluser" -3 [ADMIN NOSCRIPT LOADING STALE] NONE;
    "acl|dryrun" -4 [ADMIN NOSCRIPT LOADING STALE] NONE;
    "acl|genpass" -2 [NOSCRIPT LOADING STALE] NONE;
    "acl|getuser" 3 [ADMIN NOSCRIPT LOADING STALE] NONE;
    "acl|help" 2 [LOADING STALE] NONE;
    "acl|list" 2 [ADMIN NOSCRIPT LOADING STALE] NONE;
    "acl|load" 2 [ADMIN NOSCRIPT LOADING STALE] NONE;
    "acl|log" -2 [ADMIN NOSCRIPT LOADING STALE] NONE;
    "acl|save" 2 [ADMIN NOSCRIPT LOADING STALE] NONE;
    "acl|setuser" -3 [ADMIN NOSCRIPT LOADING STALE] NONE;
    "acl|users" 2 [ADMIN NOSCRIPT LOADING STALE] NONE;
    "acl|whoami" 2 [NOSCRIPT LOADING STALE] NONE;
};

const CLIENT: &[Command] = commands! { Connection:
    "client|caching" 3 [NOSCRIPT LOADING STALE] NONE;
    "client|getname" 2 [NOSCRIPT LOADING STALE] NONE;
    "client|getredir" 2 [NOSCRIPT LOADING STALE] NONE;
    "client|help" 2 [LOADING STALE] NONE;
    "client|id" 2 [NOSCRIPT LOADING STALE] NONE;
    "client|info" 2 [NOSCRIPT LOADING STALE] NONE;
    "client|kill" -3 [ADMIN NOSCRIPT LOADING STALE] NONE;
    "client|list" -2 [ADMIN NOSCRIPT LOADING STALE] NONE;
    "client|no-evict" 3 [ADMIN NOSCRIPT LOADING STALE] NONE;
    "client|no-touch" 3 [NOSCRIPT LOADING STALE] NONE;
    "client|no-work-limit" 3 [ADMIN NOSCRIPT LOADING STALE] NONE;
    "client|pause" -3 [ADMIN NOSCRIPT LOADING STALE] NONE;
    "client|reply" 3 [NOSCRIPT LOADING STALE] NONE;
    "client|unblock" -3 [ADMIN NOSCRIPT LOADING STALE] NONE;
    "client|unpause" 2 [ADMIN NOSCRIPT LOADING STALE] NONE;
    "client|setinfo" 4 [NOSCRIPT LOADING STALE] NONE;
    "client|setname" 3 [NOSCRIPT LOADING STALE] NONE;
    "client|tracking" -3 [NOSCRIPT LOADING STALE] NONE;
    "client|trackinginfo" 2 [NOSCRIPT LOADING STALE] NONE;
};

const COMMAND: &[Command] = commands! { Server:
    "command|count" 2 [LOADING STALE CONNECTION] NONE;
    "command|docs" -2 [LOADING STALE CONNECTION] NONE;
    "command|getkeys" -3 [LOADING STALE CONNECTION] NONE;
    "command|getkeysandflags" -3 [LOADING STALE CONNECTION] NONE;
    "command|help" 2 [LOADING STALE CONNECTION] NONE;
    "command|info" -2 [LOADING STALE CONNECTION] NONE;
    "command|list" -2 [LOADING STALE CONNECTION] NONE;
};

const CONFIG: &[Command] = commands! { Server:
    "config|get" -3 [ADMIN NOSCRIPT LOADING STALE] NONE;
    "config|help" 2 [LOADING STALE] NONE;
    "config|resetstat" 2 [ADMIN NOSCRIPT LOADING STALE] NONE;
    "config|rewrite" 2 [ADMIN NOSCRIPT LOADING STALE] NONE;
    "config|set" -4 [ADMIN NOSCRIPT LOADING STALE] NONE;
};

const FUNCTION: &[Command] = commands! { Scripting:
    "function|delete" 3 [WRITE NOSCRIPT] NONE;
    "function|dump" 2 [NOSCRIPT] NONE;
    "function|flush" -2 [WRITE NOSCRIPT] NONE;
    "function|help" 2 [LOADING STALE] NONE;
    "function|kill" 2 [NOSCRIPT ALLOW_BUSY] NONE;
    "function|list" -2 [NOSCRIPT] NONE;
    "function|load" -3 [WRITE DENYOOM NOSCRIPT] NONE;
    "function|restore" -3 [WRITE DENYOOM NOSCRIPT] NONE;
    "function|stats" 2 [NOSCRIPT ALLOW_BUSY] NONE;
};

const MODULE: &[Command] = commands! { Server:
    "module|help" 2 [LOADING STALE] NONE;
    "module|list" 2 [ADMIN NOSCRIPT] NONE;
};

const SCRIPT: &[Command] = commands! { Scripting:
    "script|debug" 3 [NOSCRIPT] NONE;
    "script|exists" -3 [NOSCRIPT] NONE;
    "script|flush" -2 [NOSCRIPT] NONE;
    "script|help" 2 [LOADING STALE] NONE;
    "script|kill" 2 [NOSCRIPT ALLOW_BUSY] NONE;
    "script|load" 3 [NOSCRIPT STALE] NONE;
};

const LATENCY: &[Command] = commands! { Server:
    "latency|doctor" 2 [ADMIN NOSCRIPT LOADING STALE] NONE;
    "latency|graph" 3 [ADMIN NOSCRIPT LOADING STALE] NONE;
    "latency|help" 2 [LOADING STALE] NONE;
    "latency|histogram" -2 [ADMIN NOSCRIPT LOADING STALE] NONE;
    "latency|history" 3 [ADMIN NOSCRIPT LOADING STALE] NONE;
    "latency|latest" 2 [ADMIN NOSCRIPT LOADING STALE] NONE;
    "latency|reset" -2 [ADMIN NOSCRIPT LOADING STALE] NONE;
};

const SLOWLOG: &[Command] = commands! { Server:
    "slowlog|get" -2 [ADMIN LOADING STALE] NONE;
    "slowlog|help" 2 [LOADING STALE] NONE;
    "slowlog|len" 2 [ADMIN LOADING STALE] NONE;
    "slowlog|reset" 2 [ADMIN LOADING STALE] NONE;
};

const PUBSUB: &[Command] = commands! { PubSub:
    "pubsub|channels" -2 [PUBSUB LOADING STALE] NONE;
    "pubsub|help" 2 [LOADING STALE] NONE;
    "pubsub|numpat" 2 [PUBSUB LOADING STALE] NONE;
    "pubsub|numsub" -2 [PUBSUB LOADING STALE] NONE;
    "pubsub|shardchannels" -2 [PUBSUB LOADING STALE] NONE;
    "pubsub|shardnumsub" -2 [PUBSUB LOADING STALE] NONE;
};

const CLUSTER: &[Command] = commands! { Cluster:
    "cluster|countkeysinslot" 3 KeysInSlot [STALE] NONE;
    "cluster|getkeysinslot" 4 KeysInSlot [STALE] NONE;
    "cluster|help" 2 [LOADING STALE] NONE;
    "cluster|info" 2 [LOADING STALE] NONE;
    "cluster|keyslot" 3 [LOADING STALE] NONE;
    "cluster|myid" 2 [LOADING STALE] NONE;
    "cluster|myshardid" 2 [LOADING STALE] NONE;
    "cluster|nodes" 2 [LOADING STALE] NONE;
    "cluster|replicas" 3 [ADMIN LOADING STALE] NONE;
    "cluster|shards" 2 [LOADING STALE] NONE;
    "cluster|slot-stats" -4 SlotStats [LOADING STALE] NONE;
    "cluster|slots" 2 [LOADING STALE] NONE;
};

/// Unlike in Redis, these and `ROLE` are not in `@admin`: ordinary users need them to connect.
const SENTINEL: &[Command] = commands! { Cluster:
    "sentinel|get-master-addr-by-name" 3 [LOADING STALE] NONE;
    "sentinel|help" 2 [LOADING STALE] NONE;
    "sentinel|master" 3 [LOADING STALE] NONE;
    "sentinel|masters" 2 [LOADING STALE] NONE;
    "sentinel|myid" 2 [LOADING STALE] NONE;
    "sentinel|replicas" 3 [LOADING STALE] NONE;
    "sentinel|sentinels" 3 [LOADING STALE] NONE;
    "sentinel|slaves" 3 [LOADING STALE] NONE;
};
