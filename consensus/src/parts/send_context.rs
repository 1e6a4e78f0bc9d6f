//! The context for sending messages in one step: settings, time, epoch, and the write that makes the epoch durable.
//!
//! A replica builds a [`SendContext`] from its own fields and passes it to the shared components, which do not know its
//! type.

use triune_storage::{Epoch, IoSeq};
use triune_transport::{Channel, Nanos, NodeId};

use crate::{Config, Effect, Effects, RoleChange};

/// What a shared component needs in order to send a message for its replica.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SendContext<'a> {
    pub(crate) cfg: &'a Config,
    pub(crate) now: Nanos,
    pub(crate) epoch: Epoch,
    /// The write that makes the current hard state durable. Messages that carry the epoch wait for it.
    pub(crate) after: IoSeq,
}

impl SendContext<'_> {
    /// Sends a message once the hard state is durable.
    pub(crate) fn send<M>(&self, to: NodeId, channel: Channel, msg: M, out: &mut Effects<M>) {
        self.send_after(to, channel, msg, self.after, out);
    }

    /// Sends a message once the given write is durable.
    pub(crate) fn send_after<M>(&self, to: NodeId, channel: Channel, msg: M, after: IoSeq, out: &mut Effects<M>) {
        debug_assert_ne!(to, self.cfg.node, "a replica does not send to itself");
        out.push(Effect::Send { to, channel, msg, after });
    }
}

/// Emits [`Effect::Role`] if `change` differs from the last `reported` one.
pub(crate) fn report_role<M>(cfg: &Config, reported: &mut RoleChange, change: RoleChange, out: &mut Effects<M>) {
    if change != *reported {
        tracing::debug!(node = %cfg.node, group = %cfg.group, from = ?reported.role, ?change, "role changed");
        reported.clone_from(&change);
        out.push(Effect::Role(change));
    }
}
