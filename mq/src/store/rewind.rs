//! Passes a rewind to the queue and its coordinators.
//!
//! Each group learns of it by itself. A data group can also be recovered alone, and group 0 then sends it what it may
//! have lost.

use triune_member::store::{Context, Jump, Rewound};

use super::MqStore;
use crate::transaction::{LocalState, RewindCause};

impl MqStore {
    pub(super) fn on_rewound(&mut self, cx: &mut Context<Self>, rewound: Rewound) {
        let Rewound { stamp_ms, jump, is_promotion, is_forced } = rewound;
        self.queue.on_rewound(is_promotion);
        let Some(jump) = jump else { return };
        let ahead_of = |number| jump.ahead_of(number);
        if !self.cross_group.is_first {
            self.queue.skip_offsets(&ahead_of, stamp_ms);
            self.queue.forget_all_producers();
            return;
        }

        let mut local =
            LocalState { queue: &mut self.queue, consumer_groups: &mut self.consumer_groups.coordinator, stamp_ms };
        let cause = if is_forced { RewindCause::ForcedRecovery } else { RewindCause::Restore };
        local.rewind(&mut self.transactions.coordinator, &ahead_of, cause);
        // The leader's term has begun with the consumers and the transactions that are gone now.
        if self.transactions.timers.is_some() {
            self.start_timers(cx.now);
        }
    }

    /// Makes a data group agree with the others again after a forced recovery, in which it may have lost entries.
    pub(super) fn on_group_recovered(&mut self, group: u32, stamp_ms: u64, jump: Jump) {
        let mut local =
            LocalState { queue: &mut self.queue, consumer_groups: &mut self.consumer_groups.coordinator, stamp_ms };
        local.resynchronize_data_group(&mut self.transactions.coordinator, &|number| jump.ahead_of(number), group);
    }
}
