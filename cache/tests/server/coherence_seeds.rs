//! Seeded runs of fill tokens and tracking, with crashes, pauses, partitions, leadership transfers, expiry, flushes,
//! unreliable frames, and members that apply the log late. `tests/guarantees.md` defines the invariants.
//!
//! Values are rising numbers. A key's floor is the highest one that was acknowledged, and no later read may be lower.
//! `SEED` is the first seed, and `SEEDS` their number.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use triune_cache::testing::server::Input;
use triune_sim::Rng;
use triune_transport::Nanos;

use crate::cluster::{Cluster, Conn, FIRST_GROUP, Node, id};

#[test]
#[ignore = "slow: .ci/run has it"]
fn no_copy_of_a_value_is_stale_under_faults() {
    let mut seen = BTreeSet::new();
    for seed in crate::seeds(3) {
        seen.extend(Simulation::new(seed, None).run().unwrap_or_else(|error| panic!("seed {seed}: {error}")));
    }
    assert_eq!(seen, ["fill", "rejected fill"].into());
}

#[test]
#[ignore = "slow: .ci/long has it"]
fn each_checker_catches_a_planted_mistake() {
    for (mistake, invariant) in [
        (Mistake::AcknowledgeBeforeCommit, "I2:"),
        (Mistake::FillWithoutToken, "I4:"),
        (Mistake::TokenEndsEarly, "I6:"),
        (Mistake::CacheSurvivesReconnect, "I8:"),
    ] {
        let is_caught =
            |seed| Simulation::new(seed, Some(mistake)).run().is_err_and(|error| error.starts_with(invariant));
        assert!((0..30).any(is_caught), "{mistake:?}");
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Mistake {
    AcknowledgeBeforeCommit,
    FillWithoutToken,
    TokenEndsEarly,
    CacheSurvivesReconnect,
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
    /// One key for the writer at each member, then [`ASIDE`].
    keys: [String; 4],
    floors: Floors,
    /// It is also the current value of the database behind [`ASIDE`].
    last_value: u64,
    /// Changes with every flush, which revokes all fill tokens. `u64::MAX` while a flush may be in flight.
    era: u64,
    /// The era of each token of [`HERD`], and when it was requested and received.
    tokens: Vec<(u64, Nanos, Nanos)>,
    seen: BTreeSet<&'static str>,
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
            keys: ["a", "b", "c", ASIDE].map(Into::into),
            floors: Floors::new(),
            last_value: 0,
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
        // A transfer revokes the lease immediately.
        if let Some(leader) = self.leader.take_if(|_| self.rng.coin()) {
            self.cluster.nodes[leader].clock.lease.set(None);
            self.heartbeat_at = Nanos::ZERO;
        }
    }

    fn restart(&mut self, member: usize) {
        self.cluster.nodes[member] = Node::start(member, self.cluster.now);
        self.cluster.effects.retain(|(at, _)| *at != member);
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
            self.step_log(member);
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
        (0..self.clients.len()).try_for_each(|index| self.step_client(index))
    }

    fn step_consensus(&mut self, member: usize) {
        let now = self.cluster.now;
        if now.since(self.heartbeat_at) >= LEASE {
            self.leader = Some(member);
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

    /// A member applies the log late, so the entries of others can precede the results of its own requests.
    fn step_log(&mut self, member: usize) {
        if self.leader.is_some_and(|leader| self.is_reachable(leader)) {
            self.cluster.log.expire(self.cluster.now);
            self.cluster.replicate_log();
            while self.rng.below(4) > 0 && self.cluster.serve_next(member) {}
        }
        if self.rng.below(4) > 0 {
            self.cluster.apply(member);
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
            State::Idle if role == Role::Reader || self.rng.below(6) == 0 => self.invoke(index),
            _ if reply.is_empty() => self.proceed(conn, state),
            _ if reply.starts_with("-LOADING") => State::Idle,
            _ => self.on_reply(index, state, &reply)?,
        };
        Ok(())
    }

    fn invoke(&mut self, index: usize) -> State {
        let Client { role, conn, ref cache, .. } = self.clients[index];
        self.last_value += 1;
        let value = self.last_value;
        let own = self.keys[conn.0].clone();
        let (command, state) = match (role, self.rng.below(40)) {
            (Role::Reader, _) => {
                let key = self.rng.pick(&self.keys).unwrap().clone();
                (format!("GET {key}"), State::Reading(key, self.floors.clone()))
            }
            (Role::Tracker, _) => {
                let key = self.rng.pick(&self.keys).filter(|key| !cache.contains_key(*key)).map_or("none", |key| key);
                (format!("GET {key}"), State::Reading(key.into(), self.floors.clone()))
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
            (Role::Writer, _) => {
                if self.makes(Mistake::AcknowledgeBeforeCommit) {
                    self.raise_floor(&own, value);
                }
                (format!("SET {own} {value} PX {}", 1 + self.rng.below(400)), State::Writing(own, value))
            }
        };
        self.cluster.send(conn, &command);
        state
    }

    /// Continues the work that needs no reply.
    fn proceed(&mut self, conn: Conn, state: State) -> State {
        match state {
            State::Loading(token, value) if self.rng.below(10) == 0 => {
                let (name, token) =
                    if self.makes(Mistake::FillWithoutToken) { ("SETNX", "") } else { ("FILL.SET", &*token) };
                self.cluster.send(conn, &format!("{name} {ASIDE} {token} {value}"));
                State::Filling
            }
            state => state,
        }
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
            // What one client has seen, all must see.
            if key != ASIDE {
                self.raise_floor(key, value);
            }
        }
        // A reply follows the invalidations of all earlier writes.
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
const HERD: &str = "herd";
const TOKEN_MS: u64 = 150;
const LEASE: Nanos = Nanos::from_millis(200);
