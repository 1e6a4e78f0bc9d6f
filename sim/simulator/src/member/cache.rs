//! Clients of the cache at random members and in random groups, and the checker of what they saw.
//!
//! A write increments a counter and appends a unique token to a list, in one transaction. The checker requires:
//!
//! 1. The counter equals the list's length, and a position has one token.
//! 2. A token has one position, so no command runs twice. A rejected command does not run.
//! 3. Every call sees what any call had seen before it began, so nothing acknowledged is lost.
//! 4. A write guarded by `WATCH` directly follows what its client read, although each step may use another member. So
//!    does a commit of scripts. These clients build it by hand, without borrowing the keyspace, so that it often has a
//!    conflict.
//! 5. A key that was seen as expired does not return, whatever the members' clocks say.
//! 6. A key with a TTL expires after that time, neither early nor late. Half of the keys have an absolute expiry time.
//! 7. A batch is rejected only after a long wait for the log, and then does not run.
//!
//! Writes also count in two distant places of a long string, whose rows are saved separately. They pop random members
//! of a set. The simulation compares the digests.

use std::collections::{BTreeMap, BTreeSet};

use triune_cache::internal::store::{CacheReply, Op, Query};
use triune_cache::internal::{Batch, End, ReadSet, Replies, Watch};
use triune_consensus::Role;
use triune_member::api::{Call, Consistency, RequestError, RequestId, Time};
use triune_member::store::Ops;
use triune_member::testing::Member;
use triune_sim::{Counters, Rng};
use triune_transport::GroupId;
use triune_txn::global::RetryReason;

use crate::member::clocks::Clocks;
use crate::member::fills::{self, FillChecker, Load};
use crate::member::marks::Action;
use crate::member::typed::{Reply, StoreQuery as _};

/// Events that must occur over many seeds.
pub const SOMETIMES: [&str; 9] = [
    "cache job",
    "cache write in group 0",
    "cache write in a data group",
    "cache watch held",
    "cache watch failed",
    "cache script committed",
    "cache script lost",
    "cache read needs the log",
    "cache key expired",
];

pub struct CacheClients {
    rng: Rng,
    idle: Vec<Client>,
    /// Each call's member and client.
    open: BTreeMap<RequestId, (usize, Client)>,
    histories: BTreeMap<GroupId, History>,
    fill_checker: FillChecker,
}

#[derive(Debug, Default)]
struct Client {
    group: GroupId,
    step: Step,
    /// The token that it writes, or whose expiring key it reads.
    token: u64,
    /// What was known when the call began.
    len_min: u64,
    was_expired: bool,
    /// The true time.
    sent_ms: u64,
    /// Whether it appends the commands of `fills.rs` and `marks.rs` to its own.
    uses_fills: bool,
    load: Option<Load>,
}

#[derive(Clone, Copy, Debug, Default)]
enum Step {
    #[default]
    Watch,
    Read {
        version: u64,
        logged: bool,
    },
    GuardedWrite {
        version: u64,
        len: u64,
    },
    Commit {
        version: u64,
        len: u64,
    },
    Write,
}

/// What all clients have seen of one group. Positions count from 1.
#[derive(Default)]
struct History {
    tokens: BTreeMap<u64, u64>,
    /// `None` for a token that was rejected.
    positions: BTreeMap<u64, Option<u64>>,
    expired: BTreeSet<u64>,
    /// Bounds on the deadlines in log time, for the acknowledged tokens with a TTL.
    deadlines: BTreeMap<u64, (u64, u64)>,
}

impl CacheClients {
    /// Uses group 0 and `other`. The remaining groups can still quiesce.
    pub fn new(seed: u64, rng: &Rng, other: GroupId) -> Self {
        let rng = rng.fork("cache");
        // A miss sends a read through the log, so most seeds have no fills.
        let uses_fills = seed % 3 == 1;
        let idle = [GroupId(0), GroupId(0), other, other]
            .map(|group| Client { group, uses_fills, ..Client::default() })
            .into();
        Self { rng, idle, open: BTreeMap::new(), histories: BTreeMap::new(), fill_checker: FillChecker::default() }
    }

    /// Lets an idle client call `member`.
    pub fn call(&mut self, id: RequestId, member: usize, clocks: &Clocks) -> Option<Call> {
        let own_time = clocks.time(member)?;
        let mut client = self.idle.swap_remove(self.rng.index(self.idle.len())?);
        let history = self.histories.entry(client.group).or_default();
        client.len_min = history.tokens.keys().next_back().copied().unwrap_or(0);
        client.token = match client.step {
            Step::Read { .. } => history.tokens.values().nth_back(self.rng.below(3) as usize).copied().unwrap_or(0),
            _ => id.0,
        };
        client.was_expired = history.expired.contains(&client.token);
        client.sent_ms = clocks.true_ms();
        // Scripts run at the leader.
        let leads = |member: &Member| member.views().any(|(id, view)| id == client.group && view.role == Role::Leader);
        let leader = clocks.nodes.iter().position(|node| node.member.as_ref().is_some_and(leads));
        let script_time = leader.filter(|_| matches!(client.step, Step::Commit { .. })).and_then(|n| clocks.time(n));
        let call = client.call(script_time.unwrap_or(own_time));
        self.open.insert(id, (member, client));
        Some(call)
    }

    pub fn waits_for(&self, id: RequestId) -> bool {
        self.open.contains_key(&id)
    }

    pub fn is_idle(&self) -> bool {
        self.open.is_empty()
    }

    pub fn member_stopped(&mut self, member: usize) {
        self.idle.extend(self.open.extract_if(.., |_, (at, _)| *at == member).map(|(_, (_, client))| client));
    }

    pub fn answered(
        &mut self,
        id: RequestId,
        mut result: Result<Reply, RequestError>,
        clocks: &Clocks,
        counters: &mut Counters,
    ) -> Result<(), String> {
        let (_, mut client) = self.open.remove(&id).expect("the caller checked");
        if let Ok(Reply::Cache(CacheReply::Replies(replies))) = &mut result
            && replies.end == End::Complete
        {
            client.take_mark_replies(replies, counters)?;
            client.take_fill_replies(replies, &mut self.fill_checker, counters)?;
        }
        let history = self.histories.entry(client.group).or_default();
        let step = match (&result, client.step) {
            (Ok(Reply::Cache(CacheReply::Replies(replies))), step) if replies.end == End::TryAgain => {
                counters.hit("cache batch was stale");
                history.check_stale(&client, replies, clocks).map(|()| step)
            }
            (Ok(Reply::Cache(answer)), _) => {
                history.check_time(&client, answer, clocks).and(history.check(&client, answer, counters))
            }
            (Ok(_) | Err(RequestError::Invalid(_) | RequestError::Exhausted(_)), _) => Err("unexpected result"),
            (Err(RequestError::TimedOut | RequestError::Unknown | RequestError::Ended), step)
            | (Err(_), step @ (Step::Watch | Step::Read { .. })) => Ok(step),
            (Err(_), step) => history.place(client.token, None).map(|()| step),
        };
        let step = step.map_err(|what| format!("cache: {what}: {client:?} got {result:?}"))?;
        self.idle.push(Client { step, ..client });
        Ok(())
    }
}

impl Client {
    fn call(&self, time: Time) -> Call {
        let Self { group, token, .. } = *self;
        let Time { log_ms: now_ms, wall_offset_ms } = time;
        let expiry =
            if is_relative(token) { format!("PX {TTL_MS}") } else { format!("PXAT {}", time.wall_time_ms() + TTL_MS) };
        let template = Batch { db: DB.into(), multi: true, revision: Batch::REVISION, ..Batch::default() };
        let appended = self.fill_commands() + self.mark_action().map_or("", Action::commands);
        let batch = |commands: String| Batch { commands: format!("{commands}{appended}").into(), ..template.clone() };
        let read = batch(format!("LLEN list\nEXISTS {{t}}{token}\nLRANGE list -30 -1\n"));
        let write = batch(format!(
            "INCR counter\nRPUSH list {token}\nSET {{t}}{token} x {expiry}\nSADD set a{token} b{token}\nSPOP set\nCOPY set copy REPLACE\n\
             BITFIELD long INCRBY u32 #1100 1 INCRBY u32 #100 1\n"
        ));
        let query = |query: Query| Call::Read { group, query: query.erase(), consistency: Consistency::Linearizable };
        let log = |batch| Call::Write { group, ops: Ops::One(Op::Batch(batch).into()) };
        match self.step {
            Step::Watch => query(Query::Versions { db: DB, keys: vec!["list".into()] }),
            Step::Read { logged: false, .. } => query(Query::Batch { batch: read, now_ms }),
            Step::Read { logged: true, .. } => log(read),
            Step::GuardedWrite { version, .. } => {
                log(Batch { watches: vec![Watch { db: DB.into(), key: "list".into(), version }], ..write })
            }
            Step::Commit { version, .. } => {
                let reads = vec![Watch { db: DB.into(), key: "list".into(), version }];
                let read_set = ReadSet { now_ms, wall_offset_ms, seed: token, reads, ..ReadSet::default() };
                log(Batch { read_set: Some(Box::new(read_set)), ..write })
            }
            Step::Write => log(write),
        }
    }

    fn mark_action(&self) -> Option<Action> {
        (self.uses_fills && matches!(self.step, Step::Write)).then_some(Action::choose(self.token))
    }

    /// Removes the replies to [`Self::mark_action`], and checks them.
    fn take_mark_replies(&self, replies: &mut Replies, counters: &mut Counters) -> Result<(), String> {
        let Some(action) = self.mark_action() else { return Ok(()) };
        let bytes = take_last(replies, action.commands().lines().count());
        action.check(&bytes, counters).map_err(|what| format!("cache: {what}: {action:?} got {}", bytes.escape_ascii()))
    }

    fn fill_commands(&self) -> String {
        match self.step {
            _ if !self.uses_fills => String::new(),
            Step::Read { .. } => fills::LOOKUP.to_owned(),
            Step::Write => self.load.as_ref().map(Load::store).unwrap_or_default(),
            _ if self.token.is_multiple_of(3) => fills::update(self.token),
            _ => String::new(),
        }
    }

    /// Removes the replies to [`Self::fill_commands`], and checks them.
    fn take_fill_replies(
        &mut self,
        replies: &mut Replies,
        checker: &mut FillChecker,
        counters: &mut Counters,
    ) -> Result<(), String> {
        let count = self.fill_commands().lines().count();
        if count == 0 {
            return Ok(());
        }
        let bytes = take_last(replies, count);
        if matches!(self.step, Step::Read { .. } | Step::Write) {
            let checked = checker.check(&bytes, counters);
            self.load = checked.map_err(|what| format!("cache: {what}: {self:?} got {}", bytes.escape_ascii()))?;
        }
        Ok(())
    }
}

impl History {
    fn check_time(&mut self, client: &Client, answer: &CacheReply, clocks: &Clocks) -> Result<(), &'static str> {
        let CacheReply::Replies(replies @ Replies { end: End::Complete, .. }) = answer else { return Ok(()) };
        let (from_ms, to_ms) = (clocks.log_ms_min(client.sent_ms), clocks.log_ms_max());
        if !matches!(client.step, Step::Read { .. }) {
            self.deadlines
                .extend(is_relative(client.token).then_some((client.token, (from_ms + TTL_MS, to_ms + TTL_MS))));
            return Ok(());
        }
        let Some(&(earliest_ms, latest_ms)) = self.deadlines.get(&client.token) else { return Ok(()) };
        match numbers(replies).get(1) {
            Some(0) => require(to_ms > earliest_ms, "a key has expired early"),
            _ => require(from_ms <= latest_ms, "a key has outlived its time to live"),
        }
    }

    /// Returns the client's next step.
    fn check(&mut self, client: &Client, answer: &CacheReply, counters: &mut Counters) -> Result<Step, &'static str> {
        match (client.step, answer) {
            (Step::Watch, CacheReply::Versions(versions)) => Ok(Step::Read { version: versions[0], logged: false }),
            (Step::Read { version, logged: false }, CacheReply::NeedsLog(_)) => {
                counters.hit("cache read needs the log");
                Ok(Step::Read { version, logged: true })
            }
            (Step::Read { version, .. }, CacheReply::Replies(replies)) => {
                let len = self.check_read(client, replies, counters)?;
                Ok(if len % 3 == 1 { Step::Commit { version, len } } else { Step::GuardedWrite { version, len } })
            }
            (Step::Commit { len, .. }, CacheReply::Replies(Replies { end, .. })) => {
                let position = (*end == End::Complete).then_some(len + 1);
                counters.hit(if position.is_some() { "cache script committed" } else { "cache script lost" });
                self.place(client.token, position).map(|()| Step::Write)
            }
            (Step::GuardedWrite { .. }, CacheReply::Replies(Replies { end: End::WatchFailed, .. })) => {
                counters.hit("cache watch failed");
                self.place(client.token, None).map(|()| Step::Write)
            }
            (Step::GuardedWrite { len, .. }, CacheReply::Replies(replies)) => {
                counters.hit("cache watch held");
                require(self.check_write(client, replies)? == len + 1, "WATCH missed a write").map(|()| Step::Write)
            }
            (Step::Write, CacheReply::Replies(replies)) => {
                counters.hit(if client.group.0 == 0 {
                    "cache write in group 0"
                } else {
                    "cache write in a data group"
                });
                self.check_write(client, replies).map(|_| Step::Watch)
            }
            _ => Err("unexpected answer"),
        }
    }

    /// Checks a batch that was rejected. Nothing locks or moves these keys, so it must have waited behind a script.
    fn check_stale(&mut self, client: &Client, replies: &Replies, clocks: &Clocks) -> Result<(), &'static str> {
        require(clocks.true_ms() >= client.sent_ms + STALE_MS_MIN, "turned away without a long wait")?;
        require(replies.bytes.is_empty(), "turned away with replies")?;
        match client.step {
            Step::Write | Step::GuardedWrite { .. } => self.place(client.token, None),
            Step::Read { logged: true, .. } => Ok(()),
            _ => Err("turned away although it cannot be stale"),
        }
    }

    /// Returns the list's length.
    fn check_read(&mut self, client: &Client, replies: &Replies, counters: &mut Counters) -> Result<u64, &'static str> {
        let [len, exists, ref tail @ ..] = numbers(replies)[..] else { return Err("malformed replies") };
        require(len >= client.len_min, "a stale read")?;
        require(exists == 0 || !client.was_expired, "an expired key is back")?;
        if exists == 0 && client.token != 0 && self.expired.insert(client.token) {
            counters.hit("cache key expired");
        }
        tail.iter().rev().zip((1..=len).rev()).try_for_each(|(&token, position)| self.place(token, Some(position)))?;
        Ok(len)
    }

    /// Returns the token's position.
    fn check_write(&mut self, client: &Client, replies: &Replies) -> Result<u64, &'static str> {
        let [counter, len, _, _, far, near] = numbers(replies)[..] else { return Err("malformed replies") };
        require(counter == len, "a transaction ran in part")?;
        require(far == len && near == len, "a long string has lost a change")?;
        require(len > client.len_min, "an earlier write is lost")?;
        self.place(client.token, Some(len)).map(|()| len)
    }

    fn place(&mut self, token: u64, position: Option<u64>) -> Result<(), &'static str> {
        require(
            *self.positions.entry(token).or_insert(position) == position,
            "a command ran twice or after a rejection",
        )?;
        require(position.is_none_or(|at| *self.tokens.entry(at).or_insert(token) == token), "a position has two tokens")
    }
}

/// Removes the last `count` replies, and returns them.
fn take_last(replies: &mut Replies, count: usize) -> Vec<u8> {
    let kept = replies.ends.len() - count;
    replies.ends.truncate(kept);
    replies.bytes.split_off(replies.ends[kept - 1])
}

/// The integers and numeric strings among the replies.
fn numbers(replies: &Replies) -> Vec<u64> {
    String::from_utf8_lossy(&replies.bytes)
        .lines()
        .filter_map(|line| line.trim_start_matches(':').parse().ok())
        .collect()
}

const fn is_relative(token: u64) -> bool {
    token.is_multiple_of(2)
}

fn require(condition: bool, otherwise: &'static str) -> Result<(), &'static str> {
    condition.then_some(()).ok_or(otherwise)
}

/// Whether `error` is the rejection that a transaction gets after [`STALE_MS_MIN`] behind a script.
pub fn is_stale(error: &RequestError) -> bool {
    error.as_own() == Some(&RetryReason::Stale)
}

const DB: u8 = 8;
const TTL_MS: u64 = 150;
/// The gate's `IDLE_TIMEOUT_MAX`, less a margin for the drift of the leader's clock.
pub const STALE_MS_MIN: u64 = 1_990;
