//! Seeded runs in which slots move all the time. Each party crashes, is partitioned or hands over in each phase of a
//! move.
//!
//! 1. A key's version never repeats: `WATCH` notices a write, wherever the key has been since.
//! 2. A read returns the newest acknowledged value.
//! 3. The same holds for a transaction from the moment that any member has applied it.
//! 4. A key keeps its deadline. Once it was seen as expired it does not return, although clocks differ.
//! 5. No command takes effect twice, and `DBSIZE` counts each key once.
//! 6. Every move ends, and the replicas are equal.
//!
//! `SEED` is the first seed, and `SEEDS` their number.

use std::collections::VecDeque;

use triune_cache::Mode;
use triune_cache::internal::partition::Phase;
use triune_cache::internal::txn::{Step, Txn, TxnId};
use triune_cache::testing::server::Settings;
use triune_transport::Nanos;

use super::simulation::Simulation;
use crate::cluster::Conn;

#[test]
fn moves_and_planned_transfers_cause_no_miss() {
    seeds().for_each(|seed| Run::new(seed).run(false));
}

#[test]
fn moves_and_new_terms_of_the_same_leader_cause_no_miss() {
    seeds().for_each(|seed| Run { planned_change: Simulation::renew_term, ..Run::new(seed) }.run(false));
}

#[test]
fn a_move_survives_a_crash_of_any_party_in_any_phase() {
    seeds().for_each(|seed| [0, 1].into_iter().for_each(|db| Run::with_sharded(seed, db).run(true)));
}

/// A slot moves while the reply to `WATCH` is in flight, and both groups have the same version for the key.
#[test]
fn watch_does_not_compare_the_versions_of_two_groups() {
    Run::new(15).run(false);
}

fn seeds() -> impl Iterator<Item = u64> {
    crate::seeds(1).inspect(|seed| eprintln!("seed {seed}"))
}

struct Run {
    sim: Simulation,
    clients: Vec<Client>,
    /// By key: the newest acknowledged value.
    floors: Vec<Option<u64>>,
    last_value: u64,
    /// Ends a group's term without a failure.
    planned_change: fn(&mut Simulation, usize),
}

struct Client {
    conn: Conn,
    key: usize,
    script: VecDeque<(String, Expect)>,
    sent_at: Option<Nanos>,
    has_seen_expiry: bool,
}

#[derive(Clone, Copy, Debug)]
enum Expect {
    Anything,
    Exactly(&'static str),
    Written(u64),
    AtLeast(Option<u64>),
    Expiring,
    Txn { value: u64, epoch: u64 },
}

impl Run {
    fn new(seed: u64) -> Self {
        Self::with_sharded(seed, 0)
    }

    /// The clients write to database 0, and count the keys of database 1.
    fn with_sharded(seed: u64, cluster_database: u8) -> Self {
        let mut sim = Simulation::new(seed, Settings { cluster_database, ..Settings::default() });
        let conn = sim.connect(0, Mode::Standalone);
        sim.call(conn, "SELECT 1");
        (0..12).for_each(|key| assert_eq!(sim.call(conn, &format!("SET {key} x PXAT 99999999")), "+OK"));
        sim.is_lossy = true;
        let mut run =
            Self { sim, clients: Vec::new(), floors: Vec::new(), last_value: 0, planned_change: Simulation::hand_over };
        run.clients = (0..9).map(|index| run.connect(index % 3)).collect();
        run
    }

    fn run(mut self, with_failures: bool) {
        for phase in [Phase::Planned, Phase::Importing, Phase::Released, Phase::Acquired] {
            for party in 0..3 {
                let first = self.sim.rng.below(8000) as u16;
                let target = (self.sim.layout().map.group_of(first).0 + 1 + self.sim.rng.below(2) as u32) % 3;
                self.sim.assign(first..=first + 8383, target);
                self.until(|run| run.sim.layout().phase() == phase || run.sim.is_settled());
                let group = [0, self.sim.layout().source().0, target][party] as usize;
                (0..self.sim.rng.below(if phase == Phase::Importing { 25 } else { 5 })).for_each(|_| self.step());
                self.disturb(group, with_failures);
                self.until(|run| run.sim.is_settled());
            }
        }
        for index in 0..self.clients.len() {
            self.until(|run| run.clients[index].script.is_empty());
        }
        self.sim.compare_replicas();
    }

    fn disturb(&mut self, group: usize, with_failures: bool) {
        let Some(mut member) = self.sim.groups[group].leader.filter(|_| with_failures) else {
            return (self.planned_change)(&mut self.sim, group);
        };
        if self.sim.rng.below(4) == 0 {
            return self.depose_successor(group);
        }
        if self.sim.rng.below(3) == 0 {
            self.sim.hand_over(group);
            (0..self.sim.rng.below(20)).for_each(|_| self.step());
            member = (member + self.sim.rng.index(2).unwrap()) % 3;
        }
        if self.sim.rng.below(4) == 0 {
            self.sim.isolated = Some(member);
            (0..self.sim.rng.below(100)).for_each(|_| self.step());
            self.sim.isolated = None;
            return;
        }
        self.sim.restart(member);
        for index in (member..self.clients.len()).step_by(3) {
            self.clients[index] = self.connect(member);
        }
    }

    /// Hands the leadership over, and ends the successor's term at about the time when it starts to serve.
    fn depose_successor(&mut self, group: usize) {
        let epoch = self.sim.groups[group].epoch;
        self.sim.hand_over(group);
        for _ in 0..100 {
            if self.sim.groups[group].epoch == epoch {
                self.step();
            }
        }
        (0..self.sim.rng.below(6)).for_each(|_| self.step());
        self.sim.depose(group);
    }

    fn until(&mut self, is_done: impl Fn(&Self) -> bool) {
        let deadline = self.sim.now.after(Nanos::from_secs(60));
        while !is_done(self) {
            assert!(self.sim.now < deadline, "stuck at {:?}", self.sim.layout());
            self.step();
        }
    }

    /// A write without a reply may still take effect, so each connection has a key of its own.
    fn connect(&mut self, member: usize) -> Client {
        self.floors.push(None);
        let conn = self.sim.connect(member, Mode::Standalone);
        Client { conn, key: self.floors.len() - 1, script: VecDeque::new(), sent_at: None, has_seen_expiry: false }
    }

    fn step(&mut self) {
        self.sim.step();
        (0..self.clients.len()).for_each(|index| self.step_client(index));
    }

    fn step_client(&mut self, index: usize) {
        let Client { conn, key, sent_at, .. } = self.clients[index];
        let Some((command, expect)) = self.clients[index].script.front().cloned() else {
            (self.clients[index].script, self.clients[index].has_seen_expiry) = (self.draw_script(key).into(), false);
            return;
        };
        let Some(sent_at) = sent_at else {
            self.clients[index].sent_at = Some(self.sim.now);
            return self.sim.send(conn, &command);
        };
        let reply = self.sim.output(conn);
        match (expect, &*reply) {
            (Expect::Txn { value, epoch }, _) => match self.sim.txns.get(&TxnId(value)) {
                Some(true) => self.floors[key] = Some(value),
                None if epoch == self.sim.groups[0].epoch && self.sim.now.since(sent_at).as_millis() < 1000 => {
                    return;
                }
                None => return self.clients[index] = self.connect(conn.0),
                Some(false) => {}
            },
            (_, "") => return,
            _ if reply == "CLOSED" || reply.contains("LOADING") || reply.contains("TRYAGAIN") => {
                return self.clients[index] = self.connect(conn.0);
            }
            (Expect::Anything, _) if !reply.starts_with('-') => {}
            (Expect::Exactly(wanted), _) if reply == wanted => {}
            (Expect::Written(value), "+OK") => self.floors[key] = Some(value),
            (Expect::AtLeast(floor), _) if reply.split_once(' ').map(|(_, value)| value.parse().unwrap()) >= floor => {}
            (Expect::Expiring, ":0") => self.clients[index].has_seen_expiry = true,
            (Expect::Expiring, ":1") if !self.clients[index].has_seen_expiry => {}
            _ => panic!("{command} got {reply}, expected {expect:?}, at {:?}", self.sim.layout()),
        }
        self.clients[index].script.pop_front();
        self.clients[index].sent_at = None;
    }

    fn draw_script(&mut self, key: usize) -> Vec<(String, Expect)> {
        self.last_value += 1;
        let value = self.last_value;
        let any = |command: String| (command, Expect::Anything);
        let other = self.sim.rng.pick(&self.clients).unwrap().key;
        match (self.sim.rng.below(20), self.sim.groups[0].leader) {
            (0, _) => vec![
                any(format!("WATCH w{key}")),
                any(format!("SET w{key} x")),
                any(format!("DEL w{key}")),
                any("MULTI".into()),
                ("EXEC".into(), Expect::Exactly("*-1")),
            ],
            (1, _) => {
                [vec![any(format!("SET e{value} x PX 60"))], vec![(format!("EXISTS e{value}"), Expect::Expiring); 6]]
                    .concat()
            }
            (2, _) => vec![
                any("SELECT 1".into()),
                ("DBSIZE".into(), Expect::Exactly(":12")),
                (format!("PEXPIRETIME {}", value % 12), Expect::Exactly(":99999999")),
                any("SELECT 0".into()),
            ],
            (3..=5, Some(_)) => {
                let set = Step::set(0, key.to_string().into(), value.to_string().into(), None);
                self.sim.propose(TxnId(value), Txn::new(Vec::new(), vec![set], Vec::new()));
                vec![(String::new(), Expect::Txn { value, epoch: self.sim.groups[0].epoch })]
            }
            (6..=8, _) => vec![(format!("SADD s{key} {value}"), Expect::Exactly(":1"))],
            (9..=12, _) => vec![(format!("SET {key} {value}"), Expect::Written(value))],
            _ => vec![(format!("GET {other}"), Expect::AtLeast(self.floors[other]))],
        }
    }
}
