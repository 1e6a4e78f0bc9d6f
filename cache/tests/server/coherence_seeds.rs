//! Seeded runs of near-cache entries, fill tokens, read-through and tracking, with crashes, pauses, partitions,
//! leadership transfers, expiry, eviction, flushes and unreliable frames. `tests/guarantees.md` defines the
//! invariants.
//!
//! Values are rising numbers. A key's floor is the highest one that was acknowledged, and no later read may be lower.
//! Unlike in `seeds.rs`, a step is much shorter than the near-cache TTL. `SEED` is the first seed, and `SEEDS` their
//! number.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use triune_cache::testing::server::{Effect, Input, Settings};
use triune_cache::txn::TxnId;
use triune_cache::{Load, SourceEvent, SourceValue};
use triune_sim::Rng;
use triune_transport::Nanos;

use crate::cluster::{Cluster, Conn, FIRST_GROUP, Node, id};
use crate::failover::set_txn;
use crate::near;

#[test]
#[ignore = "slow: .ci/run has it"]
fn no_copy_of_a_value_is_stale_under_faults() {
    let mut seen = BTreeSet::new();
    for seed in crate::seeds(3) {
        seen.extend(Simulation::new(seed, None).run().unwrap_or_else(|error| panic!("seed {seed}: {error}")));
    }
    assert_eq!(seen, ["abort", "commit", "eviction", "fill", "near hit", "rejected fill", "sync"].into());
}

#[test]
#[ignore = "slow: .ci/long has it"]
fn each_checker_catches_a_planted_mistake() {
    for (mistake, invariant) in [
        (Mistake::CommitBeforeRecall, "I2:"),
        (Mistake::AcknowledgeBeforeSync, "I2:"),
        (Mistake::FillWithoutToken, "I4:"),
        (Mistake::OwnerDoesNotWait, "I5:"),
        (Mistake::TokenEndsEarly, "I6:"),
        (Mistake::CacheSurvivesReconnect, "I8:"),
        (Mistake::NoMemoryLimit, "I9:"),
        (Mistake::AbortIsApplied, "I12:"),
    ] {
        let is_caught =
            |seed| Simulation::new(seed, Some(mistake)).run().is_err_and(|error| error.starts_with(invariant));
        assert!((0..30).any(is_caught), "{mistake:?}");
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Mistake {
    CommitBeforeRecall,
    AcknowledgeBeforeSync,
    FillWithoutToken,
    OwnerDoesNotWait,
    TokenEndsEarly,
    CacheSurvivesReconnect,
    NoMemoryLimit,
    AbortIsApplied,
}

type Floors = BTreeMap<String, u64>;

struct Simulation {
    cluster: Cluster,
    rng: Rng,
    mistake: Option<Mistake>,
    leader: Option<usize>,
    heartbeat_at: Nanos,
    paused: Option<usize>,
    clients: Vec<Client>,
    /// One key for the writer at each member, then [`ASIDE`] and [`BOUND`].
    keys: [String; 5],
    floors: Floors,
    /// It is also the current value of the database behind [`ASIDE`].
    last_value: u64,
    aborted: BTreeSet<u64>,
    source: Source,
    /// Changes with every term and flush, which revoke all fill tokens. `u64::MAX` while a flush may be in flight.
    era: u64,
    /// The era of each token of [`HERD`], and when it was requested and received.
    tokens: Vec<(u64, Nanos, Nanos)>,
    seen: BTreeSet<&'static str>,
}

/// The store behind [`BOUND`]. The value of its one key is its revision.
#[derive(Default)]
struct Source {
    committed: u64,
    applied: [u64; 3],
    synced: [u64; 3],
    /// Each with its member and the revision that it reads.
    loads: Vec<(usize, Load, u64)>,
}

struct Client {
    role: Role,
    conn: Conn,
    state: State,
    served_at: Nanos,
    /// Belongs to the role `Tracker`.
    cache: Floors,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Role {
    Reader,
    Writer,
    Loader,
    Tracker,
}

#[derive(Debug)]
enum State {
    Idle,
    /// With the floors at its start.
    Reading(String, Floors),
    Writing(String, u64),
    Flushing,
    /// The value, the term, and whether the transaction is visible on other members.
    Committing(u64, u64, bool),
    Syncing(u64),
    Missing,
    /// The token and the value from the database.
    Loading(String, u64),
    Filling,
    Herding(u64, Nanos),
}

impl Simulation {
    fn new(seed: u64, mistake: Option<Mistake>) -> Self {
        let mut cluster = Cluster::new();
        let mut clients = Vec::new();
        for (role, member) in ROLES.into_iter().flat_map(|role| [0, 1, 2].map(|member| (role, member))) {
            let conn = cluster.connect(member);
            clients.push(Client { role, conn, state: State::Idle, served_at: cluster.now, cache: Floors::new() });
        }
        let mut sim = Self {
            cluster,
            rng: Rng::new(seed),
            mistake,
            leader: None,
            heartbeat_at: Nanos::ZERO,
            paused: None,
            clients,
            keys: ["a", "b", "c", ASIDE, BOUND].map(Into::into),
            floors: Floors::new(),
            last_value: 0,
            aborted: BTreeSet::new(),
            source: Source::default(),
            era: 0,
            tokens: Vec::new(),
            seen: BTreeSet::new(),
        };
        (0..3).for_each(|member| sim.restart(member));
        sim
    }

    /// Returns which kinds of events have occurred.
    fn run(mut self) -> Result<BTreeSet<&'static str>, String> {
        for _ in 0..10 {
            self.await_service()?;
            self.inject_fault();
            (0..*self.rng.pick(&[10, 40, 200]).unwrap()).try_for_each(|_| self.step())?;
            self.paused = None;
            self.cluster.nodes.iter_mut().for_each(|node| node.isolated = false);
        }
        self.await_service().map(|()| self.seen)
    }

    fn await_service(&mut self) -> Result<(), String> {
        let healed_at = self.cluster.now;
        while let Some(client) = self.clients.iter().find(|client| client.served_at <= healed_at) {
            if self.cluster.now.since(healed_at) > Nanos::from_secs(10) {
                return Err(format!("a {:?} is stuck in {:?}", client.role, client.state));
            }
            self.step()?;
        }
        (0..50).try_for_each(|_| self.step())
    }

    fn inject_fault(&mut self) {
        let member = self.rng.index(3).unwrap();
        match self.rng.below(6) {
            0..=2 => self.cluster.nodes[member].isolated = true,
            3 => self.paused = Some(member),
            4 => self.restart(member),
            _ => {}
        }
        // A transfer revokes the lease immediately, although near-cache entries are still alive.
        if let Some(leader) = self.leader.take_if(|_| self.rng.coin()) {
            self.cluster.nodes[leader].clock.lease.set(None);
            self.heartbeat_at = Nanos::ZERO;
        }
    }

    fn restart(&mut self, member: usize) {
        let maxmemory = if self.makes(Mistake::NoMemoryLimit) { 0 } else { MAXMEMORY };
        let mut settings = Settings { maxmemory, policy: "volatile-ttl".parse().unwrap(), ..near::settings() };
        if self.makes(Mistake::OwnerDoesNotWait) {
            settings.near_cache_ttl = Nanos::from_millis(if member == 0 { 200 } else { 1 });
        }
        self.cluster.nodes[member] = Node::start_with(member, self.cluster.now, settings);
        self.cluster.effects.retain(|(at, _)| *at != member);
        self.source.loads.retain(|(at, ..)| *at != member);
        self.leader.take_if(|leader| *leader == member);
        (member..self.clients.len()).step_by(3).for_each(|index| self.reconnect(index));
    }

    fn reconnect(&mut self, index: usize) {
        let keeps_cache = self.makes(Mistake::CacheSurvivesReconnect);
        let client = &mut self.clients[index];
        client.conn = self.cluster.connect(client.conn.0);
        match mem::replace(&mut client.state, State::Idle) {
            // A write without a reply may still take effect at any time.
            State::Writing(..) => self.keys[client.conn.0].push('+'),
            State::Flushing => self.era = u64::MAX,
            state @ State::Committing(..) => client.state = state,
            _ => {}
        }
        if client.role == Role::Tracker {
            self.cluster.send(client.conn, "HELLO 3;CLIENT TRACKING ON");
            self.cluster.output(client.conn);
            if !keeps_cache {
                client.cache.clear();
            }
        }
    }

    fn makes(&self, mistake: Mistake) -> bool {
        self.mistake == Some(mistake)
    }

    fn is_reachable(&self, member: usize) -> bool {
        self.paused != Some(member) && !self.cluster.nodes[member].isolated
    }

    fn step(&mut self) -> Result<(), String> {
        self.cluster.now = self.cluster.now.after(Nanos::from_millis(2));
        let member = self.rng.index(3).unwrap();
        if self.is_reachable(member) {
            self.step_consensus(member);
            self.step_source(member);
        }
        (0..3).filter(|member| self.paused != Some(*member)).for_each(|member| self.cluster.wake_if_due(member));
        for (from, to, frame) in mem::take(&mut self.cluster.frames) {
            // 0 loses the frame, 1 delays it and 2 duplicates it.
            let fate = if self.paused == Some(to) { 1 } else { self.rng.below(1500) };
            if matches!(fate, 1 | 2) {
                self.cluster.frames.push_back((from, to, frame.clone()));
            }
            if fate >= 2 {
                self.cluster.step(to, Input::Frame(id(from), frame));
            }
        }
        (0..self.clients.len()).try_for_each(|index| self.step_client(index))?;
        let stats = self.leader.and_then(|leader| self.cluster.nodes[leader].server.stats()).unwrap_or_default();
        self.seen.extend((stats.evicted > 0).then_some("eviction"));
        // As in Redis, the last write may exceed the limit.
        require(stats.used_bytes <= MAXMEMORY + BALLAST_BYTES + 2000, || {
            format!("I9: {} bytes are used", stats.used_bytes)
        })
    }

    fn step_consensus(&mut self, member: usize) {
        let now = self.cluster.now;
        if now.since(self.heartbeat_at) >= LEASE {
            (self.leader, self.era) = (Some(member), self.cluster.epoch << 32);
            self.cluster.begin_term(member);
        }
        if self.leader == Some(member) {
            self.heartbeat_at = now;
            self.cluster.grant_lease(member, now.after(LEASE));
        } else {
            let leader = self.leader.filter(|leader| self.is_reachable(*leader));
            self.cluster.step(member, Input::Leader(FIRST_GROUP, leader.map(id), self.cluster.epoch));
        }
    }

    /// Members apply changes late, and changes overtake the results of loads.
    fn step_source(&mut self, member: usize) {
        let Source { committed, applied, synced, loads } = &mut self.source;
        for (at, effect) in self.cluster.effects.extract_if(.., |(_, effect)| !matches!(effect, Effect::Prepared(..))) {
            match effect {
                Effect::Load(load) => loads.push((at, load, *committed)),
                Effect::Synced(revision) => synced[at] = revision,
                _ => {}
            }
        }
        let value = |revision: u64| Some(revision.to_string().into());
        while applied[member] < *committed && self.rng.coin() {
            applied[member] += 1;
            let changed = SourceEvent::Changed(applied[member], vec![("/users/1".into(), value(applied[member]))]);
            self.cluster
                .step(member, Input::Source(if self.rng.below(20) == 0 { SourceEvent::Reset } else { changed }));
        }
        let is_due = |(at, _, revision): &mut (usize, Load, u64)| {
            *at == member && *revision <= applied[member] && self.rng.coin()
        };
        for (_, load, revision) in loads.extract_if(.., is_due) {
            let result = Some(SourceValue { revision, value: value(revision) });
            self.cluster.step(member, Input::Source(SourceEvent::Loaded(load, result)));
        }
    }

    fn step_client(&mut self, index: usize) -> Result<(), String> {
        let Client { role, conn, .. } = self.clients[index];
        if self.paused == Some(conn.0) {
            return Ok(());
        }
        let output = self.cluster.output(conn);
        // What a tracker loses with its connection is in this output.
        if output.ends_with("CLOSED") || role == Role::Tracker && !output.is_empty() && self.rng.below(10) == 0 {
            self.cluster.step(conn.0, Input::Closed(conn.1));
            self.reconnect(index);
            return Ok(());
        }
        let reply = if role == Role::Tracker { self.clients[index].update_cache(&output) } else { output };
        let state = mem::replace(&mut self.clients[index].state, State::Idle);
        self.clients[index].state = match state {
            State::Idle if role == Role::Reader || self.rng.below(6) == 0 => self.invoke(index)?,
            _ if reply.is_empty() => self.proceed(conn, state),
            _ if reply.starts_with("-LOADING") => State::Idle,
            _ => self.on_reply(index, state, &reply)?,
        };
        Ok(())
    }

    fn invoke(&mut self, index: usize) -> Result<State, String> {
        let Client { role, conn, ref cache, .. } = self.clients[index];
        self.last_value += 1;
        let value = self.last_value;
        let own = self.keys[conn.0].clone();
        let (command, state) = match (role, self.rng.below(40)) {
            (Role::Reader, _) => return self.read_hot_key(index),
            (Role::Tracker, _) => {
                let key = self.rng.pick(&self.keys).filter(|key| !cache.contains_key(*key)).map_or("none", |key| key);
                // A transaction's invalidations are sent when the owner applies it.
                let mut floors = self.floors.clone();
                for writer in self.clients.iter().filter(|client| matches!(client.state, State::Committing(..))) {
                    floors.remove(&self.keys[writer.conn.0]);
                }
                (format!("GET {key}"), State::Reading(key.into(), floors))
            }
            (Role::Loader, 0..30) => (format!("FILL.GET {ASIDE} 100 50"), State::Missing),
            (Role::Loader, _) => {
                let lease_ms = if self.makes(Mistake::TokenEndsEarly) { 1 } else { TOKEN_MS };
                (format!("FILL.GET {HERD} {lease_ms} 20"), State::Herding(self.era, self.cluster.now))
            }
            (Role::Writer, 0) => {
                self.era = self.era.saturating_add(1);
                ("FLUSHDB".into(), State::Flushing)
            }
            (Role::Writer, 1..8) => (format!("DEL {ASIDE}"), State::Writing(ASIDE.into(), value)),
            (Role::Writer, 8..12) => {
                let command = format!("SET ballast{value} {} EX 900", "x".repeat(BALLAST_BYTES as usize));
                (command, State::Writing("ballast".into(), 0))
            }
            (Role::Writer, 12..18) => {
                self.source.committed += 1;
                self.cluster.step(conn.0, Input::Sync(self.source.committed));
                return Ok(State::Syncing(self.source.committed));
            }
            (Role::Writer, 18..26) => {
                let Some(leader) = self.leader.filter(|leader| self.is_reachable(*leader)) else {
                    return Ok(State::Idle);
                };
                self.cluster.step(leader, Input::Prepare(TxnId(value), set_txn(&own, &value.to_string())));
                if self.makes(Mistake::CommitBeforeRecall) {
                    self.raise_floor(&own, value);
                }
                return Ok(State::Committing(value, self.cluster.epoch, false));
            }
            (Role::Writer, _) => {
                (format!("SET {own} {value} PX {}", 1 + self.rng.below(400)), State::Writing(own, value))
            }
        };
        self.cluster.send(conn, &command);
        Ok(state)
    }

    fn read_hot_key(&mut self, index: usize) -> Result<State, String> {
        let conn = self.clients[index].conn;
        let key = self.keys[(self.cluster.now.as_millis() / 200) as usize % self.keys.len()].clone();
        let hits = |cluster: &Cluster| cluster.nodes[conn.0].server.counters().near_hits;
        let before = hits(&self.cluster);
        self.cluster.send(conn, &format!("GET {key}"));
        let floors = self.floors.get(&key).map(|floor| (key.clone(), *floor)).into_iter().collect();
        if hits(&self.cluster) == before {
            return Ok(State::Reading(key, floors));
        }
        self.seen.insert("near hit");
        let reply = self.cluster.output(conn);
        let is_cut_off = !self.is_reachable(conn.0);
        // No recall reaches such an entry, so the owner should have waited for its expiry.
        let blame = |error: String| if is_cut_off { format!("I5: an unknown copy caused {error}") } else { error };
        self.on_reply(index, State::Reading(key, floors), &reply).map_err(blame)
    }

    /// Continues the work that needs no reply.
    fn proceed(&mut self, conn: Conn, state: State) -> State {
        match state {
            State::Syncing(revision)
                if self.source.synced[conn.0] >= revision || self.makes(Mistake::AcknowledgeBeforeSync) =>
            {
                self.seen.insert("sync");
                self.raise_floor(BOUND, revision)
            }
            State::Loading(token, value) if self.rng.below(10) == 0 => {
                let (name, token) =
                    if self.makes(Mistake::FillWithoutToken) { ("SETNX", "") } else { ("FILL.SET", &*token) };
                self.cluster.send(conn, &format!("{name} {ASIDE} {token} {value}"));
                State::Filling
            }
            State::Committing(value, epoch, is_visible) => match self.leader.filter(|_| epoch == self.cluster.epoch) {
                Some(leader) if self.is_reachable(leader) && self.rng.coin() => {
                    self.step_txn(leader, conn, value, is_visible)
                }
                Some(_) => state,
                None => State::Idle,
            },
            state => state,
        }
    }

    fn step_txn(&mut self, leader: usize, conn: Conn, value: u64, is_visible: bool) -> State {
        if is_visible || self.rng.below(4) == 0 {
            self.aborted.extend((!is_visible).then_some(value));
            self.seen.insert(if is_visible { "commit" } else { "abort" });
            let is_applied = is_visible || self.makes(Mistake::AbortIsApplied);
            let held = (is_applied || self.rng.coin()).then_some(is_applied);
            self.cluster.step(leader, Input::Conclude(TxnId(value), held));
            return State::Idle;
        }
        let is_ours = |(_, effect): &mut _| matches!(effect, &mut Effect::Prepared(id, _) if id.0 == value);
        let is_prepared = self.cluster.effects.extract_if(.., is_ours).next().is_some();
        if is_prepared {
            self.raise_floor(&self.keys[conn.0].clone(), value);
        }
        State::Committing(value, self.cluster.epoch, is_prepared)
    }

    fn on_reply(&mut self, index: usize, state: State, reply: &str) -> Result<State, String> {
        self.clients[index].served_at = self.cluster.now;
        require(!reply.starts_with('-'), || format!("{reply} in {state:?}"))?;
        match (state, reply.strip_prefix("*2 $-1 $16 ")) {
            (State::Reading(key, floors), _) => self.check_read(index, &key, &floors, reply)?,
            (State::Writing(key, value), _) => return Ok(self.raise_floor(&key, value)),
            (State::Flushing, _) => self.era = self.era.saturating_add(1),
            (State::Missing, Some(token)) => return Ok(State::Loading(token.into(), self.last_value)),
            (State::Filling, _) => self.seen.extend([if reply == ":1" { "fill" } else { "rejected fill" }]),
            (State::Herding(era, asked_at), Some(_)) => self.check_token(era, asked_at)?,
            _ => {}
        }
        Ok(State::Idle)
    }

    fn raise_floor(&mut self, key: &str, value: u64) -> State {
        let floor = self.floors.entry(key.into()).or_default();
        *floor = value.max(*floor);
        State::Idle
    }

    fn check_read(&mut self, index: usize, key: &str, floors: &Floors, reply: &str) -> Result<(), String> {
        let floor = |key: &str| floors.get(key).copied().unwrap_or(0);
        if let Some(value) = reply.split_once(' ').map(|(_, value)| value.parse::<u64>().unwrap()) {
            let invariant = if key == ASIDE { "I4" } else { "I2" };
            require(value >= floor(key), || format!("{invariant}: {key} is {value} after {}", floor(key)))?;
            if key != ASIDE && key != BOUND {
                require(!self.aborted.contains(&value), || format!("I12: read the aborted value {value}"))?;
                // What one client has seen, all must see.
                self.raise_floor(key, value);
            }
        } else {
            require(key != BOUND, || "the bound key is missing".into())?;
        }
        // The owner's reply follows the invalidations of all earlier writes.
        let stale = self.clients[index].cache.iter().find(|(key, value)| **value < floor(key));
        require(stale.is_none(), || format!("I8: {stale:?} is still cached after {floors:?}"))
    }

    /// The tokens of [`HERD`] are never redeemed, so within an era they are at least one TTL apart.
    fn check_token(&mut self, era: u64, asked_at: Nanos) -> Result<(), String> {
        let is_flushing = self.clients.iter().any(|client| matches!(client.state, State::Flushing));
        if era != self.era || era == u64::MAX || is_flushing {
            return Ok(());
        }
        let now = self.cluster.now;
        let overlaps = |&(other, asked, got): &(u64, Nanos, Nanos)| {
            other == era && now.since(asked).max(got.since(asked_at)).as_millis() < TOKEN_MS
        };
        require(!self.tokens.iter().any(overlaps), || "I6: a key has two live tokens".into())?;
        self.tokens.push((era, asked_at, now));
        Ok(())
    }
}

impl Client {
    /// Applies a tracker's output to its cache, in order. Returns the reply in it, if any.
    fn update_cache(&mut self, output: &str) -> String {
        let mut words = output.split_whitespace();
        let mut reply = Vec::new();
        while let Some(word) = words.next() {
            if word == ">2" {
                let key = words.nth(2).filter(|head| *head != "_").and_then(|_| words.nth(1));
                self.cache.retain(|cached, _| key.is_some_and(|key| key != cached));
                continue;
            }
            reply.push(word);
            if let (State::Reading(key, _), Ok(value)) = (&self.state, word.parse()) {
                self.cache.insert(key.clone(), value);
            }
        }
        reply.join(" ")
    }
}

fn require(holds: bool, error: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(error()) }
}

const ROLES: [Role; 4] = [Role::Reader, Role::Writer, Role::Loader, Role::Tracker];
/// Filled by loaders, and deleted by writers after they have changed its database.
const ASIDE: &str = "aside";
const BOUND: &str = "u:1";
const HERD: &str = "herd";
const TOKEN_MS: u64 = 150;
const LEASE: Nanos = Nanos::from_millis(200);
const MAXMEMORY: u64 = 10_000;
const BALLAST_BYTES: u64 = 4000;
