//! Seeded runs with crashes, pauses, partitions, leadership transfers, and lost, duplicated and reordered frames.
//!
//! Each client writes rising numbers to a key of its own, by `SET` or by a transaction, and reads all clients' keys.
//!
//! 1. A read never returns less than was acknowledged, or committed by a transaction, before the read began.
//! 2. Such a value is missing only if the term has changed.
//! 3. A rejected write is never read, and no command runs twice at one owner.
//! 4. Once the faults end, every client is served again.
//!
//! `SEED` is the first seed, and `SEEDS` their number.

use std::collections::BTreeSet;

use triune_cache::testing::server::{Effect, Input};
use triune_cache::txn::TxnId;
use triune_sim::Rng;
use triune_transport::Nanos;

use crate::cluster::{Cluster, Conn, FIRST_GROUP, Node, id};
use crate::failover::set_txn;

#[test]
#[ignore = "slow: .ci/long has it"]
fn no_read_is_stale_under_crashes_pauses_and_partitions() {
    for seed in crate::seeds(12) {
        assert_eq!(Simulation::new(seed, LEASE).run(), Ok(()), "seed {seed}");
    }
}

#[test]
fn a_lease_that_outlasts_the_election_timeout_is_caught() {
    let is_caught =
        |seed| Simulation::new(seed, Nanos::from_secs(3)).run().is_err_and(|error| error.starts_with("stale"));
    assert!((0..12).any(is_caught));
}

struct Simulation {
    cluster: Cluster,
    rng: Rng,
    /// What the leader is told. Elections always wait for [`LEASE`].
    lease: Nanos,
    leader: Option<usize>,
    heartbeat_at: Nanos,
    paused: Option<usize>,
    clients: Vec<Client>,
    /// By key: the newest acknowledged write.
    floors: Vec<Write>,
    last_value: u64,
    rejected: BTreeSet<u64>,
    seen: BTreeSet<u64>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Write {
    value: u64,
    /// The term when it was sent.
    epoch: u64,
}

#[derive(Clone, Copy)]
struct Client {
    conn: Conn,
    key: usize,
    state: State,
    served_at: Nanos,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Idle,
    Reading(Write),
    Writing(Write),
    AddingOnce,
    Preparing(Write),
    /// Visible on other members, but not yet applied by the owner.
    Committed(Write),
}

impl Simulation {
    fn new(seed: u64, lease: Nanos) -> Self {
        let mut cluster = Cluster::new();
        let now = cluster.now;
        cluster.grant_lease(0, now.after(lease));
        let client = |key| Client { conn: cluster.connect(key % 3), key, state: State::Idle, served_at: now };
        Self {
            clients: (0..CLIENTS).map(client).collect(),
            cluster,
            rng: Rng::new(seed),
            lease,
            leader: Some(0),
            heartbeat_at: now,
            paused: None,
            floors: vec![Write::default(); CLIENTS],
            last_value: 0,
            rejected: BTreeSet::new(),
            seen: BTreeSet::new(),
        }
    }

    fn run(mut self) -> Result<(), String> {
        for _ in 0..12 {
            self.inject_fault();
            let steps = *self.rng.pick(&[5, 30, 100, 100, 300, 900]).unwrap();
            (0..steps).try_for_each(|_| self.step())?;
            self.paused = None;
            self.cluster.nodes.iter_mut().for_each(|node| node.isolated = false);
        }
        let healed_at = self.cluster.now;
        (0..500).try_for_each(|_| self.step())?;
        if let Some(client) = self.clients.iter().find(|client| client.served_at <= healed_at) {
            return Err(format!("a client is stuck in {:?}", client.state));
        }
        self.seen
            .intersection(&self.rejected)
            .next()
            .map_or(Ok(()), |value| Err(format!("read rejected value {value}")))
    }

    fn inject_fault(&mut self) {
        let member = self.leader.filter(|_| self.rng.coin()).unwrap_or_else(|| self.rng.index(3).unwrap());
        match self.rng.below(6) {
            0 | 1 => self.cluster.nodes[member].isolated = true,
            2 => self.paused = Some(member),
            3 => (0..3).filter(|to| *to != member).for_each(|to| self.cluster.step(to, Input::PeerDown(id(member)))),
            4 => {
                if let Some(leader) = self.leader.take() {
                    self.cluster.nodes[leader].clock.lease.set(None);
                    self.heartbeat_at = Nanos::ZERO;
                }
            }
            _ => {
                self.cluster.nodes[member] = Node::start(member, self.cluster.now);
                self.leader.take_if(|leader| *leader == member);
                (member..CLIENTS).step_by(3).for_each(|client| self.reconnect(client));
            }
        }
    }

    fn step(&mut self) -> Result<(), String> {
        self.cluster.now = self.cluster.now.after(Nanos::from_millis(20));
        self.step_consensus();
        (0..3).filter(|member| self.paused != Some(*member)).for_each(|member| self.cluster.wake_if_due(member));
        for (from, to, frame) in std::mem::take(&mut self.cluster.frames) {
            // 0 loses the frame, 1 delays it and 2 duplicates it.
            let fate = if self.paused == Some(to) { 1 } else { self.rng.below(60) };
            if matches!(fate, 1 | 2) {
                self.cluster.frames.push_back((from, to, frame.clone()));
            }
            if fate >= 2 {
                self.cluster.step(to, Input::Frame(id(from), frame));
            }
        }
        (0..CLIENTS).try_for_each(|client| self.step_client(client))
    }

    fn is_reachable(&self, member: usize) -> bool {
        self.paused != Some(member) && !self.cluster.nodes[member].isolated
    }

    /// Each member learns of a new term at a different time.
    fn step_consensus(&mut self) {
        let member = self.rng.index(3).unwrap();
        let now = self.cluster.now;
        if !self.is_reachable(member) {
            return;
        }
        if now.since(self.heartbeat_at) >= LEASE {
            (self.leader, self.heartbeat_at) = (Some(member), now);
            self.cluster.begin_term(member);
        } else if self.leader == Some(member) {
            self.heartbeat_at = now;
            self.cluster.grant_lease(member, now.after(self.lease));
        } else {
            let leader = self.leader.filter(|leader| self.is_reachable(*leader));
            self.cluster.step(member, Input::Leader(FIRST_GROUP, leader.map(id), self.cluster.epoch));
        }
    }

    fn step_client(&mut self, index: usize) -> Result<(), String> {
        let Client { conn, key, state, .. } = self.clients[index];
        if self.paused == Some(conn.0) {
            return Ok(());
        }
        self.clients[index].state = match state {
            State::Idle if self.rng.below(4) == 0 => self.invoke(conn, key),
            State::Idle => state,
            State::Preparing(write) | State::Committed(write) => self.step_txn(key, state, write),
            _ => return self.take_reply(index),
        };
        Ok(())
    }

    fn invoke(&mut self, conn: Conn, key: usize) -> State {
        self.last_value += 1;
        let write @ Write { value, .. } = Write { value: self.last_value, epoch: self.cluster.epoch };
        let other = self.rng.pick(&self.clients).unwrap().key;
        let (command, state) = match (self.rng.below(8), self.leader.filter(|leader| self.is_reachable(*leader))) {
            (0, Some(leader)) => {
                self.cluster.step(leader, Input::Prepare(TxnId(value), set_txn(&key.to_string(), &value.to_string())));
                return State::Preparing(write);
            }
            (1, _) => (format!("SADD once {value}"), State::AddingOnce),
            (2 | 3, _) => (format!("SET {key} {value}"), State::Writing(write)),
            _ => (format!("GET {other}"), State::Reading(self.floors[other])),
        };
        self.cluster.nodes[conn.0].clock.revoke_after_read.set(self.rng.below(100) == 0);
        self.cluster.send(conn, &command);
        state
    }

    fn step_txn(&mut self, key: usize, state: State, write: Write) -> State {
        let Some(leader) = self.leader.filter(|_| write.epoch == self.cluster.epoch) else { return State::Idle };
        if !self.is_reachable(leader) || self.rng.coin() {
            return state;
        }
        if matches!(state, State::Committed(_)) {
            self.cluster.step(leader, Input::Conclude(TxnId(write.value), Some(true)));
            return State::Idle;
        }
        let is_ours = |(_, effect): &mut _| matches!(effect, &mut Effect::Prepared(id, _) if id.0 == write.value);
        if self.cluster.effects.extract_if(.., is_ours).next().is_none() {
            return state;
        }
        self.floors[key] = write;
        State::Committed(write)
    }

    fn take_reply(&mut self, index: usize) -> Result<(), String> {
        let Client { conn, key, state, .. } = self.clients[index];
        let reply = self.cluster.output(conn);
        let (kind, rest) = reply.split_once(' ').unwrap_or((&reply, ""));
        match (state, kind) {
            (_, "") => return Ok(()),
            (_, "CLOSED") => self.reconnect(index),
            (State::Writing(write), "-LOADING") => self.rejected.extend([write.value]),
            (_, "-LOADING") | (State::AddingOnce, ":1") => {}
            (State::Writing(write), "+OK") => self.floors[key] = write,
            (State::Reading(floor), "$-1") if floor.epoch < self.cluster.epoch => {}
            (State::Reading(floor), _) => match rest.parse::<u64>() {
                Ok(value) if value >= floor.value => self.seen.extend([value]),
                _ => return Err(format!("stale read: {reply} after {floor:?}")),
            },
            _ => return Err(format!("{reply} in {state:?}")),
        }
        if !matches!(kind, "CLOSED" | "-LOADING") {
            self.clients[index].served_at = self.cluster.now;
        }
        self.clients[index].state = State::Idle;
        Ok(())
    }

    /// A write without a reply may still take effect at any time, so its client moves on to a new key.
    fn reconnect(&mut self, index: usize) {
        let client = &mut self.clients[index];
        client.conn = self.cluster.connect(client.conn.0);
        if matches!(client.state, State::Writing(_)) {
            client.key = self.floors.len();
            self.floors.push(Write::default());
        }
        if !matches!(client.state, State::Preparing(_) | State::Committed(_)) {
            client.state = State::Idle;
        }
    }
}

const CLIENTS: usize = 6;
const LEASE: Nanos = Nanos::from_secs(1);
