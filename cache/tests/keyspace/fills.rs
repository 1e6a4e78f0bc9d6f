//! Fill tokens. `tests/server/` has the clients that wait for them.

use triune_cache::internal::acl::Rules;
use triune_cache::internal::txn::{Step, Txn};
use triune_cache::internal::{Batch, Budget, End, Replies};
use triune_cache::testing::{BatchExecution, Durable, ReplyPolicy, Stamp};

use crate::durable::{Replica, STAMP, batch};
use crate::{loans, readable};

const MISS: &str = "FILL.GET k 100 0";
const WRITES: [&str; 11] = [
    "DEL k",
    "UNLINK other k",
    "INVALIDATE k",
    "GETDEL k",
    "DELEX k IFNE v",
    "EXPIRE k 0",
    "SET k 1",
    "RPUSH k 1",
    "FLUSHDB",
    "FLUSHALL",
    "SWAPDB 9 8",
];

/// The replica of the client's member, and one that computes no replies and restarts after every entry.
pub(crate) struct Replicas {
    pub(crate) own: Replica,
    pub(crate) other: Replica,
    pub(crate) stamp: Stamp,
}

impl Replicas {
    pub(crate) fn new() -> Self {
        let mut replicas = Self { own: Replica::default(), other: Replica::default(), stamp: STAMP };
        // The first entry chooses the hash seed, on which a commit of scripts depends.
        replicas.run("DEL k");
        replicas
    }

    pub(crate) fn log<R>(&mut self, entry: impl Fn(&mut Durable, Stamp, ReplyPolicy) -> R) -> R {
        self.stamp.seed += 1;
        let result = entry(&mut self.own.state, self.stamp, ReplyPolicy::Collect);
        entry(&mut self.other.state, self.stamp, ReplyPolicy::Discard);
        self.own.flush();
        self.other.restart();
        assert_eq!(self.own.state.digest(), self.other.state.digest());
        assert_eq!(self.own.rows, self.other.rows);
        result
    }

    pub(crate) fn apply(&mut self, batch: &Batch) -> Replies {
        self.log(|state, stamp, policy| state.apply(batch, stamp, policy))
    }

    pub(crate) fn run(&mut self, commands: &str) -> String {
        readable(&self.apply(&batch(commands)).bytes)
    }

    /// Returns `None` if the commands need the log.
    fn read(&mut self, commands: &str) -> Option<String> {
        let replies = self.own.state.read(&batch(commands), self.stamp.now_ms, &mut { Budget::UNLIMITED })?;
        Some(readable(&replies.bytes))
    }

    /// Runs commands as a script does. Returns the last reply, and the commit.
    pub(crate) fn speculate(&mut self, commands: &str) -> (String, Batch) {
        let mut draft = loans::draft(&self.own.state.lend(1, None));
        let mut reply = String::new();
        for command in commands.split(';') {
            reply = loans::run(&mut draft, command).unwrap();
        }
        (reply, draft.finish(&Batch::default()))
    }

    pub(crate) fn miss(&mut self) -> String {
        token_of(&self.run(MISS))
    }

    pub(crate) fn fill(&mut self, token: &str) -> String {
        self.run(&format!("FILL.SET k {token} v"))
    }
}

fn token_of(reply: &str) -> String {
    reply.strip_prefix("*2 $-1 $16 ").expect(reply).to_owned()
}

#[test]
fn only_a_miss_that_gets_the_token_needs_the_log() {
    let mut replicas = Replicas::new();
    assert_eq!(replicas.read(MISS), None);
    let token = replicas.miss();
    assert_eq!(replicas.read(MISS).unwrap(), "*-1");
    assert_eq!(replicas.run("KEYS *;DBSIZE;EXISTS k;RANDOMKEY"), "*0 :0 :0 $-1");
    assert_eq!(replicas.run("SET other 1;FILL.CANCEL k 0;SELECT 9;DEL k"), "+OK :0 +OK :0");
    assert_eq!(replicas.fill(&token), ":1");
    assert_eq!(replicas.fill(&token), ":0");
    assert_eq!(replicas.read(MISS).unwrap(), "*2 $1 v $-1");
}

#[test]
fn a_write_revokes_the_token_from_a_client_a_script_or_a_transaction() {
    let senders: [fn(&mut Replicas, &'static str); 3] = [
        |replicas, write| drop(replicas.run(write)),
        |replicas, write| {
            let commit = replicas.speculate(write).1;
            assert_eq!(replicas.apply(&commit).end, End::Complete);
        },
        |replicas, write| {
            let args: Vec<_> = write.split(' ').map(bytes::Bytes::from).collect();
            let txn = Txn::new(vec![], vec![Step::command(8, &args).unwrap()], vec![]);
            replicas.log(|state, stamp, _| state.commit(&txn, true, stamp).unwrap());
        },
    ];
    for (number, send) in senders.into_iter().enumerate() {
        for write in WRITES {
            let mut replicas = Replicas::new();
            let token = replicas.miss();
            send(&mut replicas, write);
            assert_eq!(replicas.own.state.take_ready().unwrap()[0].key, "k", "sender {number}: {write}");
            assert_eq!(replicas.fill(&token), ":0", "sender {number}: {write}");
        }
    }
}

#[test]
fn a_miss_in_a_transaction_or_a_script_gets_the_same_token_on_every_replica() {
    let mut replicas = Replicas::new();
    let replies = replicas.apply(&Batch { multi: true, ..batch(MISS) });
    let token = token_of(&readable(&replies.bytes));
    let (reply, commit) = replicas.speculate(&format!("FILL.CANCEL k {token};{MISS}"));
    assert_eq!(replicas.apply(&commit).end, End::Complete);
    assert_eq!(replicas.fill(&token), ":0");
    assert_eq!(replicas.fill(&token_of(&reply)), ":1");
}

#[test]
fn a_script_that_is_not_committed_leaves_the_token() {
    let mut replicas = Replicas::new();
    let token = replicas.miss();
    for write in WRITES {
        assert_eq!(replicas.speculate(&format!("{write};{MISS};FILL.SET k {token} v")).0, ":0", "{write}");
    }
    assert_eq!(replicas.fill(&token), ":1");
}

/// A deposed leader can run a script on a replica that does not have the token yet.
#[test]
fn a_script_whose_delete_has_missed_the_token_runs_again() {
    for commands in ["DEL k", "FLUSHDB"] {
        let mut replicas = Replicas::new();
        let commit = replicas.speculate(commands).1;
        replicas.miss();
        assert_eq!(replicas.apply(&commit).end, End::WatchFailed, "{commands}");
    }
}

#[test]
fn the_log_expires_a_token_and_wakes_its_waiters() {
    let mut replicas = Replicas::new();
    let old = replicas.miss();
    replicas.stamp.now_ms += 100;
    assert_eq!(replicas.other.state.keyspace().next_expiry(), Some(replicas.stamp.now_ms));
    assert_eq!(replicas.read(MISS), None);
    replicas.log(|state, stamp, _| state.expire(stamp, 1));
    assert_eq!(replicas.own.state.take_ready().unwrap()[0].key, "k");
    assert_eq!(replicas.own.rows.len(), 1, "only the header remains");
    assert_ne!(replicas.miss(), old);
    assert_eq!(replicas.fill(&old), ":0");
}

#[test]
fn the_removal_of_the_expired_value_does_not_revoke_the_token() {
    let mut replicas = Replicas::new();
    // An entry removes only a few expired keys, and these come first.
    replicas.run(&String::from_iter((0..100).map(|n| format!("SET {n} v PX 1;"))));
    replicas.run("SET k old PX 2");
    replicas.stamp.now_ms += 10;
    let token = replicas.miss();
    replicas.log(|state, stamp, _| state.expire(stamp, 1_000));
    assert_eq!(replicas.fill(&token), ":1");
}

#[test]
fn all_databases_share_the_limit() {
    let mut replica = Replica::default();
    replica.state.set_fill_bytes_max(200);
    token_of(&replica.run(MISS));
    assert_eq!(replica.run("SELECT 9;FILL.GET other 100 50"), "+OK *-1");
    replica.run("DEL k");
    token_of(&replica.run("FILL.GET other 100 50"));
}

#[test]
fn a_token_needs_the_permission_to_read_and_to_write_its_key() {
    let step = Step::command(8, &["FILL.GET", "k", "100", "0"].map(bytes::Bytes::from)).unwrap();
    let txn = Txn::new(vec![], vec![step], vec![]);
    for (keys, is_allowed) in [("~k", true), ("%R~k", false), ("%W~k", false), ("~other", false)] {
        let rules: Rules = format!("{keys} +@all").parse().unwrap();
        assert_eq!(txn.denied_key(&rules).is_none(), is_allowed, "{keys}");
    }
}

/// A long read runs on a copy of the rows, where a token would be lost.
#[test]
fn a_miss_never_becomes_a_long_read() {
    let mut replica = Replica::default();
    replica.state.set_work_max(1);
    let mut execution = BatchExecution::new(batch(MISS), STAMP, ReplyPolicy::Collect).with_read_budget(Budget(1));
    assert!(replica.state.resume(&mut execution, &mut { Budget::UNLIMITED }));
    token_of(&readable(&execution.into_replies().bytes));
}
