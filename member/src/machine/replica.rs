//! A consensus replica of any protocol, behind one object-safe trait.
//!
//! Each group can use another protocol, and the replicator keeps all its replicas in one map. A [`BufferedReplica`] is
//! a replica together with the queue that delays its effects until their writes are durable. It encodes and decodes the
//! protocol's messages itself, so no message type appears here.

use std::convert::Infallible;

use bytes::Bytes;
use triune_consensus::{BufferedReplica, ConfigChange, Effect, Index, Input, Protocol, View, WireError};
use triune_transport::{FrameParts, LinkSession, Nanos, NodeId};

/// The methods of [`BufferedReplica`] that a member uses, without the protocol's type.
pub(crate) trait Replica: Send {
    /// As [`BufferedReplica::step`]; messages come through [`Replica::receive`] alone.
    fn step(&mut self, now: Nanos, input: Input<Infallible>, out: &mut Vec<Effect<FrameParts>>);

    /// As [`BufferedReplica::receive`].
    ///
    /// # Errors
    /// If the frame is not a valid message for this replica.
    fn receive(
        &mut self,
        now: Nanos,
        from: NodeId,
        link: LinkSession,
        frame: Bytes,
        out: &mut Vec<Effect<FrameParts>>,
    ) -> Result<(), WireError>;

    /// As [`BufferedReplica::next_deadline`].
    fn next_deadline(&self) -> Option<Nanos>;

    /// As [`BufferedReplica::is_quiescent`].
    fn is_quiescent(&self) -> bool;

    /// As [`BufferedReplica::lease`].
    fn lease(&self) -> Option<Nanos>;

    /// As [`Protocol::matched`].
    fn matched(&self, peer: NodeId) -> Option<Index>;

    /// As [`Protocol::ends_epoch_with`].
    fn ends_epoch_with(&self, change: &ConfigChange) -> bool;

    /// As [`BufferedReplica::view`], without the protocol's own part.
    fn view(&self) -> View<()>;

    /// Whether the state is from before the start of the log, so that only a snapshot can repair it.
    fn has_lost_state(&self) -> bool {
        let view = self.view();
        view.applied < view.base.index
    }
}

impl<P> Replica for BufferedReplica<P>
where
    P: Protocol + Send,
    P::Msg: Send,
{
    fn step(&mut self, now: Nanos, input: Input<Infallible>, out: &mut Vec<Effect<FrameParts>>) {
        Self::step(self, now, with_message_type(input), out);
    }

    fn receive(
        &mut self,
        now: Nanos,
        from: NodeId,
        link: LinkSession,
        frame: Bytes,
        out: &mut Vec<Effect<FrameParts>>,
    ) -> Result<(), WireError> {
        Self::receive(self, now, from, link, frame, out)
    }

    fn next_deadline(&self) -> Option<Nanos> {
        Self::next_deadline(self)
    }

    fn is_quiescent(&self) -> bool {
        Self::is_quiescent(self)
    }

    fn lease(&self) -> Option<Nanos> {
        Self::lease(self)
    }

    fn matched(&self, peer: NodeId) -> Option<Index> {
        self.replica().matched(peer)
    }

    fn ends_epoch_with(&self, change: &ConfigChange) -> bool {
        self.replica().ends_epoch_with(change)
    }

    fn view(&self) -> View<()> {
        let View { role, leader, epoch, last, commit, applied, base, config, lease, detail: _ } = Self::view(self);
        View { role, leader, epoch, last, commit, applied, base, config, lease, detail: () }
    }
}

/// Converts an input that holds no message to a protocol's input type.
fn with_message_type<M>(input: Input<Infallible>) -> Input<M> {
    match input {
        Input::Message { msg, .. } => match msg {},
        Input::Timeout => Input::Timeout,
        Input::Propose(batch) => Input::Propose(batch),
        Input::Waiting { peer } => Input::Waiting { peer },
        Input::Read(ids) => Input::Read(ids),
        Input::LeaseRead(id) => Input::LeaseRead(id),
        Input::Admin { id, op } => Input::Admin { id, op },
        Input::Persisted(seq) => Input::Persisted(seq),
        Input::Applied { upto } => Input::Applied { upto },
        Input::Compact { upto } => Input::Compact { upto },
        Input::ForceCompact { upto } => Input::ForceCompact { upto },
        Input::Entries { req, entries } => Input::Entries { req, entries },
        Input::Snapshot(event) => Input::Snapshot(event),
        Input::Link { peer, session, up } => Input::Link { peer, session, up },
        Input::CrashHint(peer) => Input::CrashHint(peer),
        Input::Lease => Input::Lease,
        Input::Wake(wake) => Input::Wake(wake),
        Input::IoFailed => Input::IoFailed,
        // A kind of input added later has no message in it and must be named here.
        _ => unreachable!("an input this member never makes"),
    }
}
