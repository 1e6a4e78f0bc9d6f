//! Consumers that crash, pause and retry requests, against a coordinator that fails over to a copy made from its rows.

use std::collections::BTreeMap;

use triune_sim::Rng;

use super::*;

#[derive(Clone, Debug, Default)]
struct Consumer {
    id: String,
    generation: i32,
    state: State,
    /// Its request is held by the broker.
    blocked: bool,
    paused_until: Nanos,
}

#[derive(Clone, Debug, Default)]
enum State {
    #[default]
    Joining,
    Syncing(Box<Op>),
    Consuming(u8),
}

struct Simulation {
    rng: Rng,
    broker: Broker,
    waiters: Waiters<usize>,
    consumers: Vec<Consumer>,
    faults: bool,
    /// Requests that arrive a second time, after their client has stopped waiting.
    duplicates: Vec<Op>,
    /// The generation, member and offset of each partition's last accepted commit.
    commits: BTreeMap<i32, (i32, String, i64)>,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let consumers = vec![Consumer::default(); 2 + rng.below(4) as usize];
        let (waiters, duplicates, commits) = Default::default();
        Self { rng, broker: Broker::new(), waiters, consumers, faults: true, duplicates, commits }
    }

    fn fault(&mut self, one_in: u64) -> bool {
        self.faults && self.rng.below(one_in) == 0
    }

    fn run(&mut self, steps: usize, failovers: bool) {
        for _ in 0..steps {
            let proposals = self.broker.proposals_after(500);
            (0..self.consumers.len()).for_each(|consumer| self.step(consumer));
            for op in proposals {
                if !self.fault(4) {
                    self.apply(op);
                }
            }
            if self.fault(5)
                && let Some(index) = self.rng.index(self.duplicates.len())
            {
                let op = self.duplicates.swap_remove(index);
                self.apply(op);
            }
            if failovers && self.rng.below(30) == 0 {
                self.fail_over();
            }
        }
    }

    fn fail_over(&mut self) {
        // An election may take longer than a session.
        self.broker.fail_over(self.rng.below(2 * SESSION_MS));
        self.waiters = Waiters::default();
        self.consumers.iter_mut().for_each(|consumer| consumer.blocked = false);
        for (partition, (_, _, offset)) in &self.commits {
            assert_eq!(self.broker.offset(*partition), *offset);
        }
    }

    fn step(&mut self, who: usize) {
        if self.fault(200) {
            let stopped = std::mem::take(&mut self.consumers[who]);
            self.waiters.cancel(|ticket| *ticket == who);
            if self.rng.coin() {
                self.apply(leave(&stopped.id));
            }
        }
        if self.fault(200) {
            let pause = Nanos::from_millis(self.rng.below(3 * SESSION_MS));
            self.consumers[who].paused_until = self.broker.now.after(pause);
        }
        let consumer = self.consumers[who].clone();
        let op = match consumer.state {
            _ if consumer.blocked || self.broker.now < consumer.paused_until => return,
            State::Joining => Op::Join(Join { two_steps: who > 0, ..join(&consumer.id) }),
            State::Syncing(op) => *op,
            State::Consuming(mask) => return self.consume(who, mask),
        };
        if self.fault(10) {
            self.duplicates.push(op.clone());
        }
        let reply = self.apply(op);
        self.deliver(who, reply);
    }

    fn consume(&mut self, who: usize, mask: u8) {
        let Consumer { id, generation, .. } = self.consumers[who].clone();
        let (partition, offset) = (self.rng.below(8) as i32, self.broker.index as i64);
        if mask >> partition & 1 == 1
            && self.broker.commit(&id, generation, partition, offset) == ErrorCode::NONE
            && let Some((before, owner, _)) = self.commits.insert(partition, (generation, id.clone(), offset))
        {
            assert!(before < generation || (before == generation && owner == id), "a former owner has committed");
        }
        if self.rng.coin() || !self.faults {
            let code = self.broker.heartbeat(&id, generation);
            self.deliver(who, ConsumerGroupReply::Code(code));
        }
    }

    fn apply(&mut self, op: Op) -> ConsumerGroupReply {
        let reply = self.broker.apply(op);
        let mut woken = Vec::new();
        self.waiters.wake(&self.broker.coordinator, "g", |who, reply| woken.push((who, reply)));
        woken.into_iter().for_each(|(who, reply)| self.deliver(who, reply));
        reply
    }

    fn deliver(&mut self, who: usize, reply: ConsumerGroupReply) {
        let lost = self.fault(15);
        let consumer = &mut self.consumers[who];
        consumer.blocked = false;
        match reply {
            _ if lost => {}
            ConsumerGroupReply::Code(ErrorCode::NONE) => {}
            ConsumerGroupReply::Code(ErrorCode::UNKNOWN_MEMBER_ID) => *consumer = Consumer::default(),
            ConsumerGroupReply::Code(ErrorCode::REBALANCE_IN_PROGRESS | ErrorCode::ILLEGAL_GENERATION) => {
                consumer.state = State::Joining;
            }
            ConsumerGroupReply::Wait(wait) => {
                consumer.blocked = true;
                self.waiters.park(who, wait);
            }
            ConsumerGroupReply::Joined(response) => {
                (consumer.id, consumer.generation) = (response.member_id, response.generation_id);
                let mut shares: Vec<_> = response.members.iter().map(|member| (&*member.member_id, 0)).collect();
                for partition in 0..8 {
                    if let Some(owner) = self.rng.index(shares.len()) {
                        shares[owner].1 |= 1 << partition;
                    }
                }
                if response.error_code == ErrorCode::NONE {
                    consumer.state = State::Syncing(sync(&consumer.id, consumer.generation, &shares).into());
                }
            }
            ConsumerGroupReply::Synced(response) => consumer.state = State::Consuming(response.assignment[0]),
            other => panic!("{other:?}"),
        }
    }

    fn assert_each_partition_has_one_consumer(&self) {
        let mut owned = 0;
        for consumer in &self.consumers {
            let State::Consuming(mask) = consumer.state else { panic!("{consumer:?} is stuck") };
            assert_eq!(((consumer.generation, Phase::Stable), owned & mask), (self.broker.stage(), 0));
            owned |= mask;
        }
        assert_eq!(owned, u8::MAX);
    }
}

#[test]
#[ignore = "slow: .ci/run has it"]
fn groups_recover_from_faults_and_failovers_cause_no_rebalance() {
    for seed in 0..50 {
        println!("seed {seed}");
        let mut sim = Simulation::new(seed);
        sim.run(400, true);
        sim.faults = false;
        sim.run(100, false);
        sim.assert_each_partition_has_one_consumer();
        let stage = sim.broker.stage();
        sim.run(100, true);
        assert_eq!(sim.broker.stage(), stage);
    }
}
