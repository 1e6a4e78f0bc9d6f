//! Takes a group through a [rewind](crate::format::rewind), and keeps clients away from its state until then.
//!
//! ```text
//! restored rows ───────────────────────────────────────────┐
//! a survivor applies its old log ─ forced configuration ─▶ pending ─ the next command ─▶ the stores jump, and serve
//! ```
//! A survivor is the member from which a forced recovery continues. Its log ends with a forced configuration, in which
//! it is the only voter, under a new ID.
//!
//! 1. Any command ends the rewind, before its own operations. It is the first that has the time after the loss.
//! 2. The leader proposes a no-op, so an idle group needs no client for that.
//! 3. Until then, reads wait as if their index were not applied, and so do the stores' inputs, such as new watches.

use triune_transport::Nanos;

use super::Group;
use crate::format::command::{ControlOp, Envelope, Probe};
use crate::format::rewind::{Jump, PendingRewind, Rewound, is_behind};
use crate::machine::queues::Turn;
use crate::store::{Input, Notice};

/// One member's local state during a rewind. It is not replicated.
#[derive(Debug, Default)]
pub(super) struct Hold {
    /// This member is a survivor, and has not applied the forced configuration yet.
    awaits_config: bool,
    /// The messages for the stores, in the order of their arrival.
    inputs: Vec<Input>,
    /// The stores reject new streams by themselves now, and a shutdown waits for that.
    pub(super) is_stopping: bool,
    /// When the leader proposes another empty command.
    pub(super) probe_at: Option<Nanos>,
}

impl Group {
    /// Whether the state is from before a rewind, so that no client may see it.
    pub(super) const fn is_rewinding(&self) -> bool {
        self.applied.rewind.is_some() || self.hold.awaits_config
    }

    /// Records that this member has started as the cluster's only voter. If the state does not know its ID, it is a
    /// survivor.
    pub(in super::super) fn on_start_alone(&mut self) {
        self.hold.awaits_config = !self.applied.config.contains(self.local.node);
    }

    /// Call it whenever the applied configuration has changed.
    pub(super) fn review_survivor(&mut self) {
        if self.applied.config.contains(self.local.node) {
            self.hold.awaits_config = false;
        }
    }

    /// Adopts the time of the first command after a rewind, and notifies the stores.
    pub(super) fn end_rewind(&mut self, pending: PendingRewind, envelope: &Envelope) {
        // The rows of an etcd snapshot have no time, and neither has an empty group.
        let last = self.applied.wall_offset_ms.map(|_| self.applied.time());
        self.advance_time(envelope);
        let now = self.applied.time();
        let PendingRewind { is_exact, is_promotion, is_forced } = pending;
        let jump = (!is_exact).then(|| Jump::new(last, now));
        if !is_exact && is_behind(last, now) {
            tracing::warn!(
                group = %self.id,
                "the clocks are behind the restored data, so revisions and offsets may repeat those of another restore; \
                 check time synchronization"
            );
        }
        self.applied.extend_chain(jump.map_or(0, |jump| jump.ahead_of(0).cast_unsigned()));
        self.notice(Notice::Rewound(Rewound { stamp_ms: now.log_ms, jump, is_promotion, is_forced }));
    }

    /// Passes a message to its store, or buffers it while the store must not or cannot handle it.
    pub(super) fn on_input(&mut self, input: Input) {
        // While an entry is paused, the only input is the result that it waits for.
        if self.holds_inputs() && !self.is_mid_entry() {
            self.hold.inputs.push(input);
        } else if let Some(unloaded) = &mut self.unloaded {
            unloaded.inputs.push(input);
        } else {
            self.stores.input(&mut self.outbox, input);
        }
    }

    /// Proposes the command that a pending rewind needs, and releases the inputs after it. Call it after all work.
    pub(super) fn follow_rewind(&mut self, turn: &mut Turn<'_>) {
        if !self.established || self.applied.rewind.is_none() {
            self.hold.probe_at = None;
        } else if self.hold.probe_at.is_none_or(|at| at <= turn.now) {
            // A new leader rejects commands until it knows the cluster's time.
            self.hold.probe_at = Some(turn.now.after(PROBE_EVERY));
            self.propose_control(turn, ControlOp::Probe(Probe::default()));
        }
        if !self.hold.inputs.is_empty() && !self.holds_inputs() && !self.is_mid_entry() {
            for input in std::mem::take(&mut self.hold.inputs) {
                self.on_input(input);
            }
        }
    }

    const fn holds_inputs(&self) -> bool {
        self.is_rewinding() && !self.hold.is_stopping
    }
}

const PROBE_EVERY: Nanos = Nanos::from_millis(200);
