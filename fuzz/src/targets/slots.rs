//! The logged steps of a slot move.

use bytes::Bytes;
use triune_cache::internal::Batch;
use triune_cache::internal::partition::{SlotMap, Step};
use triune_cache::testing::server::{
    Clock, DurableRequest, DurableResult, Effect, Input, Lease, Reading, Server, Settings,
};
use triune_cache::testing::{Durable, ReplyPolicy, Stamp};
use triune_transport::{GroupId, Nanos, NodeId};

use super::cap::Cap;
use super::resp::{FILL, reloaded};

/// Whatever steps a replica applies, its rows must load again.
pub(super) fn steps(input: &[u8]) -> bool {
    let mut parts = super::split(input).into_iter();
    let mut replica = Durable::default();
    let apply = |part| Step::from_bytes(part).map(|step| replica.step(step, STAMP, ReplyPolicy::Collect)).is_some();
    // Each group's keyspace has tables of a fixed size.
    let is_valid = Cap::BUFFERED.check(4 * input.len() + (16 << 10), || parts.all(apply));
    assert_eq!(reloaded(&mut replica).ownership(), replica.ownership());
    is_valid
}

/// Lets a member move half of its slots to a second group. Returns both logs.
pub(super) fn seeds() -> Vec<Vec<u8>> {
    let mut server = Server::new(Settings::default(), &Leader);
    let mut replicas = <[Durable; 2]>::default();
    let mut logs = <[Vec<Bytes>; 2]>::default();
    for group in GROUPS {
        server.step(&Leader, Input::Leader(group, Some(NodeId::default()), 1));
        server.step(&Leader, Input::Begin(group, 1));
    }
    // Enough rounds for the move.
    for _ in 0..40 {
        let mut effects = Vec::new();
        server.step(&Leader, Input::Wake);
        server.take_effects(&mut effects);
        for effect in effects {
            let Effect::Durable(call, group, request) = effect else { continue };
            let request = if let DurableRequest::InTerm(_, request) = request { *request } else { request };
            let DurableRequest::Step(step) = request else { continue };
            let replica = &mut replicas[group.0 as usize];
            logs[group.0 as usize].push(step.clone().into_bytes());
            let result = replica.step(step.clone(), STAMP, ReplyPolicy::Collect);
            if let (GroupId(0), Step::RegisterLeader(_)) = (group, step) {
                replica.apply(&Batch { commands: FILL.into(), ..Batch::default() }, STAMP, ReplyPolicy::Discard);
                let spread = Step::SetGoal(SlotMap::default().spread(&GROUPS));
                logs[0].push(spread.clone().into_bytes());
                replica.step(spread, STAMP, ReplyPolicy::Collect);
            }
            server.step(&Leader, Input::Ownership(group, Box::new(replica.ownership().clone())));
            server.step(&Leader, Input::Durable(call, DurableResult::Step(result)));
        }
    }
    assert!(logs.iter().all(|steps| steps.len() > 3));
    logs.iter().map(|steps| super::join(steps)).collect()
}

struct Leader;

impl Clock for Leader {
    fn read(&self) -> Reading {
        let mut reading = Reading::default();
        for group in GROUPS {
            reading.leases.set(group, Some(Lease { epoch: 1, until: Nanos::MAX }));
        }
        reading
    }
}

const GROUPS: [GroupId; 2] = [GroupId(0), GroupId(1)];
const STAMP: Stamp = Stamp { now_ms: 1, seed: 1 };
