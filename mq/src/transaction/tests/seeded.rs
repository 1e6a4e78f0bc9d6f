//! Exactly-once processing under lost responses, delayed requests, pauses, zombies, failovers and compaction.
//!
//! Each transactional id copies the numbers 0, 1, 2, … to both partitions and commits its position in the same
//! transaction. Consumers must read every number below the committed position exactly once, and no other.

use std::collections::VecDeque;

use triune_sim::Rng;

use super::*;

const IDS: [&str; 3] = ["a", "b", "c"];

#[derive(Clone)]
enum Request {
    Act(Producer, Action),
    Send(Append),
}

#[derive(Default)]
struct Client {
    owner: usize,
    producer: Producer,
    sequence: i32,
    /// The rest of its transaction.
    requests: VecDeque<Request>,
    paused_until: Nanos,
}

struct Simulation {
    rng: Rng,
    broker: Broker,
    clients: Vec<Client>,
    delayed: Vec<(usize, Request)>,
    /// For each partition, the consumer's offset and how many numbers of each id it has read.
    consumers: [(i64, [i64; 3]); 2],
}

impl Simulation {
    fn step(&mut self) {
        let expiries = self.broker.proposals_after(50);
        // A second client for an id turns the first into a zombie.
        for owner in 0..IDS.len() {
            if self.rng.below(200) == 0 || self.clients.iter().all(|client| client.owner != owner) {
                let requests = [Request::Act(Producer::default(), INIT)].into();
                self.clients.push(Client { owner, requests, ..Client::default() });
            }
        }
        let mut clients = std::mem::take(&mut self.clients);
        clients.retain_mut(|client| client.paused_until > self.broker.now || self.rng.coin() || self.run(client));
        self.clients = clients;
        for op in expiries.iter().filter(|_| self.rng.coin()) {
            self.broker.apply(op).ok();
        }
        if self.rng.below(8) == 0
            && let Some(index) = self.rng.index(self.delayed.len())
        {
            let (owner, request) = self.delayed.swap_remove(index);
            self.deliver(owner, &request);
        }
        if self.rng.below(150) == 0 {
            self.broker.fail_over();
        }
        if self.rng.below(500) == 0 {
            self.broker.clean(&COMPACT);
        }
        if self.rng.below(20) == 0 {
            self.consume();
        }
    }

    /// Sends one request. Returns false if the client is fenced.
    fn run(&mut self, client: &mut Client) -> bool {
        let Some(request) = client.requests.front().cloned() else {
            self.plan(client);
            return true;
        };
        if self.rng.below(150) == 0 {
            client.paused_until = self.broker.now.after(Nanos::from_millis(self.rng.below(2 * TIMEOUT_MS)));
        }
        // Only version 2 protects against requests that arrive after their transaction.
        if self.broker.v2 && self.rng.below(8) == 0 {
            self.delayed.push((client.owner, request.clone()));
            if matches!(request, Request::Send(_)) && self.rng.coin() {
                client.requests = [Request::Act(client.producer, ABORT)].into();
                return true;
            }
        }
        match self.deliver(client.owner, &request) {
            _ if self.rng.below(10) == 0 => {}
            Some(producer) => {
                client.requests.pop_front();
                if producer != client.producer {
                    (client.producer, client.sequence) = (producer, 0);
                }
            }
            None if matches!(request, Request::Act(_, Action::Init { .. })) => return false,
            None => client.requests = [Request::Act(client.producer, INIT)].into(),
        }
        true
    }

    fn plan(&mut self, client: &mut Client) {
        let (id, producer) = (IDS[client.owner], client.producer);
        let Ok(start) = self.broker.offset(id, true).map(|offset| offset.max(0)) else { return };
        let (end, act) = (start + 1 + self.rng.below(2) as i64, |action| Request::Act(producer, action));
        if !self.broker.v2 {
            client.requests.extend([add("t", 0..2), Action::AddConsumerGroup(id.into())].map(act));
        }
        for number in start..end {
            let append = record(producer, client.sequence, 3 * number + client.owner as i64);
            client.requests.extend([Append { partition: 1, ..append.clone() }, append].map(Request::Send));
            client.sequence += 1;
        }
        let commit = self.rng.below(3) > 0;
        client.requests.extend([Action::CommitOffsets(offsets(id, end)), Action::End { commit }].map(act));
    }

    fn deliver(&mut self, owner: usize, request: &Request) -> Option<Producer> {
        match request {
            Request::Act(producer, action) => self.broker.act(IDS[owner], *producer, action.clone()).ok(),
            Request::Send(append) => {
                self.broker.send(IDS[owner], append).ok()?;
                append.batch.transaction().map(|sequence| Producer { id: sequence.producer_id, epoch: sequence.epoch })
            }
        }
    }

    fn consume(&mut self) {
        let positions = self.positions();
        for (partition, (offset, counts)) in (0..).zip(&mut self.consumers) {
            for value in self.broker.consume(partition, offset, 1 << self.rng.range(6, 14)) {
                let (number, owner) = (value / 3, value as usize % 3);
                assert_eq!(number, counts[owner], "a record is lost or repeated");
                assert!(number < positions[owner], "a record is visible without its offset");
                counts[owner] += 1;
            }
        }
    }

    fn positions(&self) -> [i64; 3] {
        IDS.map(|id| self.broker.offset(id, false).unwrap().max(0))
    }
}

#[test]
#[ignore = "slow: .ci/long has it"]
fn each_record_is_processed_exactly_once_under_faults() {
    for seed in 0..40 {
        println!("seed {seed}");
        let (clients, delayed, consumers) = Default::default();
        let mut sim =
            Simulation { rng: Rng::new(seed), broker: Broker::new(seed % 2 == 0), clients, delayed, consumers };
        (0..800).for_each(|_| sim.step());
        for op in sim.broker.proposals_after(TIMEOUT_MS) {
            sim.broker.apply(&op).unwrap();
        }
        sim.consumers = Default::default();
        sim.consume();
        assert_eq!(sim.consumers.map(|(_, counts)| counts), [sim.positions(); 2]);
        assert!(sim.positions().iter().sum::<i64>() > 10 && IDS.iter().all(|id| sim.broker.offset(id, true).is_ok()));
    }
}
