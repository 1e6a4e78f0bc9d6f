//! The last phase of some seeds with placed slots: one client fills the cache beyond `maxmemory`, through random members.
//!
//! One member is killed on the way. If the cache evicts, its slots move too. The digests show that the replicas of each
//! group reject and evict alike, and at the end:
//!
//! 1. No member is far above the limit, whichever groups it has.
//! 2. Without eviction, writes are rejected, and a member is full.
//! 3. With eviction, no member is above the limit, and writes are accepted.

use triune_cache::internal::partition::{SlotMap, Step};
use triune_cache::internal::store::Op;
use triune_member::api::Call;
use triune_member::testing::Member;
use triune_transport::Nanos;

use super::Simulation;
use crate::member::redis::Socket;
use crate::member::spanning::{SHARDED_DB, TAGS, UNSHARDED_DB};

/// Events that must occur over many seeds.
pub const OF_MEMORY: [&str; 2] = ["full member rejected a write", "full member evicted"];

/// The client's connection, while it is open, and what that has received.
#[derive(Default)]
pub(super) struct Filler {
    socket: Option<Socket>,
    received: String,
}

impl Filler {
    pub(super) fn receive(&mut self, socket: Socket, bytes: &[u8]) {
        if self.socket == Some(socket) {
            self.received += str::from_utf8(bytes).unwrap();
        }
    }

    pub(super) fn closed(&mut self, is_closed: impl Fn(&Socket) -> bool) {
        self.socket.take_if(|socket| is_closed(socket));
    }
}

impl Simulation {
    /// Call it once the members and the groups no longer change, and the other clients have stopped.
    pub(super) fn fill_memory(&mut self) -> Result<(), String> {
        let evicts = self.rng.coin();
        let limit = self.fullest_bytes() + VALUES_PER_MEMBER * VALUE_BYTES;
        let policy = if evicts { "allkeys-lru" } else { "noeviction" };
        let setting = format!("CONFIG SET maxmemory {limit} maxmemory-policy {policy}");
        self.repeat_until("the limit is set", |w| Ok(w.ask_as_filler(0, &setting)? == "+OK"))?;
        self.let_pass(Nanos::from_secs(1))?;

        for number in 0..2 * VALUES_PER_MEMBER {
            if number == VALUES_PER_MEMBER / 2 {
                let n = self.running_member();
                self.stop(n, false);
                self.start(n)?;
            }
            if number == VALUES_PER_MEMBER && evicts {
                let goal = SlotMap::default().with_database(SHARDED_DB).spread(&self.groups());
                let n = self.running_member();
                self.call_member(n, Call::write(Op::Step(Step::SetGoal(goal))));
            }
            self.add_value()?;
        }

        if evicts {
            self.await_slots()?;
            self.repeat_until("a cache that evicts accepts writes", |w| Ok(w.add_value()?.starts_with(':')))?;
            self.expect("no member is above maxmemory", Nanos::from_secs(30), |w| Ok(w.fullest_bytes() <= limit))?;
            self.counters.hit(OF_MEMORY[1]);
        } else {
            self.repeat_until("a full cache rejects writes", |w| Ok(w.add_value()?.starts_with("-OOM")))?;
            let full = limit - 2 * VALUE_BYTES..limit + 5 * VALUE_BYTES;
            self.expect("one member is just full", Nanos::from_secs(30), |w| Ok(full.contains(&w.fullest_bytes())))?;
            self.counters.hit(OF_MEMORY[0]);
        }
        Ok(())
    }

    fn fullest_bytes(&self) -> u64 {
        let members = self.nodes.iter().filter(|node| !node.gone).flat_map(|node| &node.member);
        members.map(Member::memory_bytes).max().unwrap_or(0)
    }

    fn running_member(&mut self) -> usize {
        let running = Vec::from_iter(self.servers.keys().copied().filter(|n| !self.nodes[*n].gone));
        *self.rng.pick(&running).expect("the faults have ended")
    }

    fn repeat_until(&mut self, what: &str, done: impl Fn(&mut Self) -> Result<bool, String>) -> Result<(), String> {
        for _ in 0..10 * VALUES_PER_MEMBER {
            if done(self)? {
                return Ok(());
            }
            self.let_pass(Nanos::from_millis(20))?;
        }
        Err(format!("never true: {what}; the last reply was {:?}", self.filler.received))
    }

    /// Writes a new key, in the sharded database or beside it.
    fn add_value(&mut self) -> Result<String, String> {
        let db = if self.rng.below(4) == 0 { UNSHARDED_DB } else { SHARDED_DB };
        let tag = self.rng.pick(&TAGS).unwrap();
        self.ask_as_filler(db, &format!("SETRANGE {{{tag}}}filler{} {VALUE_BYTES} x", self.steps))
    }

    /// Runs a command at a random member, and returns its reply. That is empty if the connection was closed.
    fn ask_as_filler(&mut self, db: u8, command: &str) -> Result<String, String> {
        let n = self.running_member();
        let socket = self.connect(n);
        self.filler = Filler { socket: Some(socket), received: String::new() };
        self.send(socket, format!("SELECT {db}\r\n{command}\r\n"));
        self.expect("the filler gets a reply", Nanos::from_secs(60), |w| {
            Ok(w.filler.socket.is_none() || w.filler.received.lines().count() == 2)
        })?;
        if self.filler.socket.is_some() {
            self.close_connection(socket);
        }
        Ok(self.filler.received.lines().nth(1).unwrap_or_default().to_owned())
    }
}

const VALUE_BYTES: u64 = 2_000;
const VALUES_PER_MEMBER: u64 = 24;
