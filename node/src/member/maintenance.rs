//! The state machine's part in maintenance: when a defragmentation may start, the bytes in use, and the log of alarms.

use std::collections::BTreeSet;

use prost::Message as _;
use triune_consensus::MachineEffect;
use triune_transport::Nanos;

use super::api::{AlarmKind, DEFRAGMENT_CALLS_MAX, Output, Refusal, RequestId};
use super::order::Effects;
use super::state::State;

/// Local to this member: none of it is replicated or stored.
#[derive(Debug, Default)]
pub(super) struct Maintenance {
    /// Defragment calls that wait for a compaction. They stay when cancelled: as in etcd, the work is still done.
    defragments: Vec<RequestId>,
    alarms_logged: BTreeSet<(u64, AlarmKind)>,
}

impl State {
    pub(super) fn on_defragment(&mut self, now: Nanos, id: RequestId, out: &mut Effects) {
        if self.maintenance.defragments.len() >= DEFRAGMENT_CALLS_MAX {
            return self.reply(id, Err(Refusal::Busy), out);
        }
        self.maintenance.defragments.push(id);
        // Flushes remove the compacted rows, and after a restart none may be scheduled.
        self.flushes.due.get_or_insert(now);
    }

    /// Runs at the end of each turn.
    pub(super) fn maintain(&mut self, out: &mut Effects) {
        // `compact` returns before its rows are removed, and a defragmentation right after it must not copy them. On a
        // full disk the removal may never finish; the shell then answers that there is no room.
        if !self.maintenance.defragments.is_empty() && (self.store.compaction_done() || self.full.store) {
            let header = self.header();
            let calls = self.maintenance.defragments.drain(..);
            out.extend(calls.map(|id| MachineEffect::Output(Output::Defragment { id, header })));
        }
        if self.maintenance.alarms_logged != self.system.alarms {
            self.log_alarms();
        }
    }

    pub(super) fn bytes_in_use(&self) -> u64 {
        let members: usize = self.system.members.values().map(|member| member.encoded_len()).sum();
        self.store.approx_bytes() + members as u64
    }

    /// Compares states rather than logging commands, because alarms also arrive with a snapshot or a restart.
    fn log_alarms(&mut self) {
        let (logged, active) = (&mut self.maintenance.alarms_logged, &self.system.alarms);
        for (member, kind) in active.difference(logged) {
            let (member, alarm) = (format!("{member:x}"), kind.name());
            tracing::error!(member, alarm, "alarm raised: remove its cause, then run `etcdctl alarm disarm`");
        }
        for (member, kind) in logged.difference(active) {
            tracing::info!(member = format!("{member:x}"), alarm = kind.name(), "alarm cleared");
        }
        logged.clone_from(active);
    }
}
