//! Snapshot transfer (Raft thesis 5, figure 5.3): in chunks, resumable, with a window in flight.
//!
//! [`Snapshots`] is the sender and [`Receiver`] the receiver. Neither touches a snapshot's bytes: they send the
//! application a [`SnapshotOp`], and the protocol passes its responses back.
//!
//! ```text
//!   sender                                         receiver
//!   Take ─► Taken(meta)   ── offer(meta) ──►       declines if its log covers the snapshot
//!                         ◄─ chunk_reply(upto) ──  the bytes that it already has
//!   Read ─► Chunk         ── chunk(offset) ──►     Write ─► Written
//!                         ◄─ chunk_reply(upto) ──
//!                                                  all stored, no apply in progress: Install ─► Installed
//! ```
//! 1. The protocol does not change the log while a snapshot is being installed.
//! 2. Total traffic is limited to `snapshot_bytes_per_s`, so that catch-up does not starve replication. If a peer needs
//!    another snapshot before it has caught up, that one is sent twice as fast. Otherwise it might never catch up.
//! 3. After a crash between the install and the log's reset, recovery finds the applied position beyond the log.
//! 4. A receiver that already has a part replies with a later offset, and the sender skips to it. After a short chunk
//!    the sender waits for the reply, so that it does not fill the window with bytes that may be skipped.
//! 5. Two leaders' snapshots at one position can have different bytes, and a reply names only the position. So the
//!    receiver reports its progress only in the epoch of the offer. Otherwise a new leader whose offer was lost would
//!    continue its predecessor's stream.
//!
//! # A lost state
//! A replica can restart with an intact log, but with a state from before the log's start. It still votes and
//! acknowledges, because both depend only on the log. It applies nothing, does not campaign, and responds to each
//! heartbeat with a `SnapshotRequest`. The leader sends the snapshot concurrently with the entries. If the log has the
//! snapshot's position, the install replaces only the state, so no acknowledged entry is dropped.

use bytes::Bytes;
use triune_storage::{Epoch, Index, Position};
use triune_transport::{Channel, Nanos, NodeId};

#[cfg(feature = "check")]
use super::StateHash;
use super::{Fetches, Progress, SendContext, Sending};
use crate::{Config, Effect, Effects, FetchId, SnapshotDescriptor, SnapshotMeta, SnapshotOp};

/// The limit on chunks in flight to one peer.
const CHUNKS_MAX: u64 = 4;

/// Builds a protocol's snapshot messages.
pub(crate) trait SnapshotMsg: Sized {
    /// Offers a snapshot. The receiver replies with the offset that it needs.
    fn offer(epoch: Epoch, meta: SnapshotMeta) -> Self;
    /// A chunk of the offered snapshot.
    fn chunk(epoch: Epoch, position: Position, offset: u64, data: Bytes) -> Self;
    /// Reports that all bytes below `upto` are stored.
    fn chunk_reply(epoch: Epoch, position: Position, upto: u64) -> Self;
}

/// The sending side: the snapshots that the application keeps for this replica's peers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Snapshots {
    /// The newest snapshot, which new transfers use.
    meta: Option<SnapshotMeta>,
    /// Older snapshots, kept while a transfer uses them.
    old: Vec<Position>,
    /// Whether a [`SnapshotOp::Take`] is pending.
    taking: bool,
    /// The earliest retry after a failure to take a snapshot.
    retry_at: Nanos,
    rate_limit: RateLimit,
}

/// The rate limit on snapshot bytes, shared by all peers.
///
/// It allows a burst of one heartbeat interval. A leader wakes that often, so no timer is needed.
#[derive(Clone, Copy, Debug, Default)]
struct RateLimit {
    /// The time at which the bytes sent so far are within the rate.
    within_rate_at: Nanos,
}

impl RateLimit {
    fn may_send(self, now: Nanos, heartbeat: Nanos) -> bool {
        self.within_rate_at <= now.after(heartbeat)
    }

    fn sent(&mut self, now: Nanos, bytes: usize, bytes_per_s: u64) {
        if bytes_per_s > 0 {
            let nanos = (bytes as u128 * 1_000_000_000).div_ceil(u128::from(bytes_per_s));
            self.within_rate_at = self.within_rate_at.max(now).after(Nanos(u64::try_from(nanos).unwrap_or(u64::MAX)));
        }
    }
}

impl Snapshots {
    /// Advances one peer's snapshot transfer, if it needs one; `base` is where the log starts.
    pub(crate) fn drive<M: SnapshotMsg>(
        &mut self,
        send_context: &SendContext<'_>,
        node: NodeId,
        peer: &mut Progress,
        base: Index,
        fetches: &mut Fetches,
        out: &mut Effects<M>,
    ) {
        peer.expire_snapshot_request(send_context.now, send_context.cfg);
        if !peer.wants_snapshot() {
            return;
        }
        let now = send_context.now;
        let Some(sending) = peer.sending.as_mut() else {
            self.begin(send_context, node, peer, base, out);
            return;
        };
        // A chunk may be lost, or only slow. A duplicate offer queues behind it, so the reply shows which.
        if now.since(sending.progressed_at) >= send_context.cfg.election_min {
            sending.is_probing = true;
            sending.reading = None;
            sending.progressed_at = now;
            send_context.send(node, Channel::Bulk, M::offer(send_context.epoch, sending.meta.clone()), out);
        }
        if self.rate_limit.may_send(now, send_context.cfg.heartbeat) {
            read_chunk(send_context.cfg, peer, fetches, out);
        }
    }

    /// Offers the current snapshot, or requests one.
    fn begin<M: SnapshotMsg>(
        &mut self,
        send_context: &SendContext<'_>,
        node: NodeId,
        peer: &mut Progress,
        base: Index,
        out: &mut Effects<M>,
    ) {
        let at_least = peer.snapshot_request.map_or(base, |request| request.at_least.max(base));
        match &self.meta {
            // A snapshot is useful only if both logs can continue from it.
            Some(meta) if meta.descriptor.position.index >= at_least => {
                let meta = meta.clone();
                let progressed_at = send_context.now;
                peer.sending = Some(Sending {
                    meta,
                    kept: None,
                    sent: 0,
                    sent_short_chunk: false,
                    is_probing: false,
                    reading: None,
                    progressed_at,
                });
                Self::offer(send_context, node, peer, out);
            }
            _ if !self.taking && send_context.now >= self.retry_at => {
                self.taking = true;
                out.push(Effect::snapshot(SnapshotOp::Take { at_least }));
            }
            _ => {}
        }
    }

    /// Offers the snapshot. The peer replies with the offset that it needs.
    pub(crate) fn offer<M: SnapshotMsg>(
        send_context: &SendContext<'_>,
        node: NodeId,
        peer: &mut Progress,
        out: &mut Effects<M>,
    ) {
        if let Some(sending) = peer.sending.as_mut() {
            sending.kept = None;
            sending.reading = None;
            sending.progressed_at = send_context.now;
            send_context.send(node, Channel::Bulk, M::offer(send_context.epoch, sending.meta.clone()), out);
        }
    }

    /// Handles the response to [`SnapshotOp::Take`]. `None` means that no snapshot could be made.
    pub(crate) fn on_taken(&mut self, send_context: &SendContext<'_>, meta: Option<SnapshotMeta>) {
        self.taking = false;
        self.retry_at = send_context.now.after(send_context.cfg.heartbeat);
        // There may be a snapshot already, for example because an earlier leadership of this replica also requested
        // one. Transfers may still use it, so it moves to `old`.
        if let Some(meta) = meta {
            let position = meta.descriptor.position;
            if let Some(before) = self.meta.replace(meta)
                && before.descriptor.position != position
            {
                self.old.push(before.descriptor.position);
            }
        }
    }

    /// Handles the response to [`SnapshotOp::Read`], and sends the chunk to the peer that it was read for.
    pub(crate) fn on_chunk_read<'p, M: SnapshotMsg>(
        &mut self,
        send_context: &SendContext<'_>,
        peers: impl Iterator<Item = (NodeId, &'p mut Progress)>,
        req: FetchId,
        offset: u64,
        data: Option<Bytes>,
        out: &mut Effects<M>,
    ) {
        let reading = |peer: &Progress| peer.sending.as_ref().is_some_and(|sending| sending.reading == Some(req));
        let (mut readers, others): (Vec<_>, Vec<_>) = peers.partition(|(_, peer)| reading(peer));
        let Some((node, peer)) = readers.pop() else {
            return;
        };
        let bytes_per_s = peer.snapshot_bytes_per_s(send_context.cfg);
        let Some(sending) = peer.sending.as_mut() else {
            return;
        };

        sending.reading = None;
        let position = sending.meta.descriptor.position;
        match data {
            Some(data) if !data.is_empty() && offset == sending.sent => {
                sending.sent += data.len() as u64;
                sending.sent_short_chunk =
                    data.len() < send_context.cfg.chunk_bytes_max && sending.sent < sending.meta.bytes;
                self.rate_limit.sent(send_context.now, data.len(), bytes_per_s);
                send_context.send(node, Channel::Bulk, M::chunk(send_context.epoch, position, offset, data), out);
            }
            // The peer skipped ahead during the read, so this chunk is not needed.
            Some(data) if !data.is_empty() => {}
            _ => {
                // That snapshot is gone, or cannot be read. Another at the same position may have other bytes, so every
                // transfer of it begins again.
                peer.sending = None;
                for (_, other) in others {
                    other.sending.take_if(|sending| sending.meta.descriptor.position == position);
                }
                if self.meta.take_if(|meta| meta.descriptor.position == position).is_some() {
                    out.push(Effect::snapshot(SnapshotOp::Drop { position }));
                }
            }
        }
    }

    /// Handles the peer's report that it has stored the bytes below `upto`.
    pub(crate) fn on_chunk_reply<M: SnapshotMsg>(
        send_context: &SendContext<'_>,
        from: NodeId,
        peer: &mut Progress,
        position: Position,
        upto: u64,
        out: &mut Effects<M>,
    ) {
        let Some(sending) = peer.sending.as_mut().filter(|s| s.meta.descriptor.position == position) else {
            return;
        };
        if upto > sending.meta.bytes {
            return;
        }

        // Without progress, the reply to a loss probe counts like that to the first offer.
        let was_probing = std::mem::take(&mut sending.is_probing);
        if was_probing && sending.kept.is_some_and(|kept| upto <= kept) {
            sending.kept = None;
        }
        match sending.kept {
            // The response to an offer.
            None => {
                sending.kept = Some(upto);
                sending.sent = upto;
                sending.progressed_at = send_context.now;
            }
            Some(kept) if upto > kept => {
                sending.kept = Some(upto);
                sending.sent = sending.sent.max(upto);
                sending.progressed_at = send_context.now;
            }
            // The peer lost bytes that it had stored.
            Some(kept) if upto < kept => Self::offer(send_context, from, peer, out),
            Some(_) => {}
        }
    }

    /// Drops the snapshots that no peer needs. `base` is where the log starts.
    pub(crate) fn drop_unused<'p, M>(
        &mut self,
        mut peers: impl Iterator<Item = &'p Progress> + Clone,
        base: Index,
        out: &mut Effects<M>,
    ) {
        let sent = |position: &Position| peers.clone().any(|peer| peer.sending_position() == Some(*position));
        for position in self.old.extract_if(.., |position| !sent(position)) {
            out.push(Effect::snapshot(SnapshotOp::Drop { position }));
        }
        if peers.clone().any(|peer| peer.sending.is_some()) {
            return;
        }
        // A snapshot below the base is useless, because the entries after it are compacted.
        let is_wanted = peers.any(Progress::wants_snapshot);
        if let Some(meta) = self.meta.take_if(|meta| !is_wanted || meta.descriptor.position.index < base) {
            out.push(Effect::snapshot(SnapshotOp::Drop { position: meta.descriptor.position }));
        }
    }

    /// Drops all snapshots when the leadership ends.
    pub(crate) fn drop_all<M>(self, out: &mut Effects<M>) {
        let newest = self.meta.map(|meta| meta.descriptor.position);
        for position in self.old.into_iter().chain(newest) {
            out.push(Effect::snapshot(SnapshotOp::Drop { position }));
        }
    }

    #[cfg(feature = "check")]
    pub(crate) fn hash_into(&self, hash: &mut StateHash<'_>) {
        // The rate limit affects only timing, so it is not hashed.
        let Self { meta, old, taking, retry_at, rate_limit: _ } = self;
        hash.option(meta.as_ref(), StateHash::meta);
        hash.each(old.iter(), |hash, position| hash.position(*position));
        hash.flag(*taking);
        hash.until(*retry_at);
    }
}

/// Asks the application for the peer's next chunk, if the window has capacity.
fn read_chunk<M>(cfg: &Config, peer: &mut Progress, fetches: &mut Fetches, out: &mut Effects<M>) {
    let Some(sending) = peer.sending.as_mut().filter(|sending| sending.reading.is_none() && !sending.is_probing) else {
        return;
    };
    let Some(kept) = sending.kept else {
        return;
    };
    // After a short chunk, a window of 1 byte waits until all is acknowledged: the peer may skip ahead (invariant 4).
    let window = if sending.sent_short_chunk { 1 } else { (cfg.chunk_bytes_max as u64).saturating_mul(CHUNKS_MAX) };
    let in_flight = sending.sent.saturating_sub(kept);
    if sending.sent < sending.meta.bytes && in_flight < window {
        let req = fetches.next();
        sending.reading = Some(req);
        let position = sending.meta.descriptor.position;
        let offset = sending.sent;
        out.push(Effect::snapshot(SnapshotOp::Read { req, position, offset, len_max: cfg.chunk_bytes_max }));
    }
}

/// The receiving side: the snapshot that is arriving, if any.
#[derive(Clone, Debug, Default)]
pub(crate) struct Receiver(Option<Incoming>);

#[derive(Clone, Debug)]
struct Incoming {
    meta: SnapshotMeta,
    /// The epoch of the latest offer of this snapshot.
    offered_in: Epoch,
    /// The bytes below this offset were passed to the application.
    submitted: u64,
    /// The application has stored the bytes below this offset.
    kept: u64,
    stage: Stage,
}

/// The stage of an incoming snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// No write was requested yet, so even an empty snapshot is incomplete.
    Accepted,
    Writing,
    /// The application replaces its state. The log is frozen meanwhile.
    Installing,
}

impl Receiver {
    pub(crate) const fn is_receiving(&self) -> bool {
        self.0.is_some()
    }

    /// Whether an install is in progress, which freezes the log.
    pub(crate) fn is_installing(&self) -> bool {
        self.0.as_ref().is_some_and(|incoming| incoming.stage == Stage::Installing)
    }

    /// Responds to a duplicate offer of the current snapshot. Returns whether it was one.
    pub(crate) fn respond_to_duplicate_offer<M: SnapshotMsg>(
        &mut self,
        send_context: &SendContext<'_>,
        from: NodeId,
        meta: &SnapshotMeta,
        out: &mut Effects<M>,
    ) -> bool {
        let Some(incoming) = self.0.as_mut().filter(|incoming| incoming.meta == *meta) else {
            return false;
        };
        incoming.offered_in = send_context.epoch;
        let reply = M::chunk_reply(send_context.epoch, meta.descriptor.position, incoming.submitted);
        send_context.send(from, Channel::Bulk, reply, out);
        true
    }

    /// Accepts an offer, replacing any partial snapshot.
    pub(crate) fn accept<M: SnapshotMsg>(
        &mut self,
        send_context: &SendContext<'_>,
        from: NodeId,
        meta: SnapshotMeta,
        out: &mut Effects<M>,
    ) {
        assert!(!self.is_installing(), "only one snapshot can be installed at a time");
        let empty = meta.bytes == 0;
        let position = meta.descriptor.position;
        self.drop_partial(out);
        let offered_in = send_context.epoch;
        self.0 = Some(Incoming { meta, offered_in, submitted: 0, kept: 0, stage: Stage::Accepted });
        // An empty snapshot has no chunks, but the application still needs one write before the install.
        if empty {
            self.write(Bytes::new(), out);
        }
        send_context.send(from, Channel::Bulk, M::chunk_reply(send_context.epoch, position, 0), out);
    }

    /// Stores a chunk if it contains the next byte. After a skip, that byte may be in its middle.
    pub(crate) fn on_chunk<M>(&mut self, position: Position, offset: u64, data: Bytes, out: &mut Effects<M>) {
        let Some(incoming) =
            self.0.as_ref().filter(|i| i.meta.descriptor.position == position && i.stage != Stage::Installing)
        else {
            return;
        };
        // The chunk starts beyond the next byte, so an earlier one was lost. The sender's next offer recovers from
        // that.
        let Some(skipped) = incoming.submitted.checked_sub(offset) else {
            return;
        };
        let len = data.len() as u64;
        let has_new_bytes = skipped < len;
        if has_new_bytes && len <= incoming.meta.bytes - offset {
            self.write(data.slice(skipped as usize..), out);
        }
    }

    fn write<M>(&mut self, data: Bytes, out: &mut Effects<M>) {
        if let Some(incoming) = self.0.as_mut() {
            let meta = incoming.meta.clone();
            let offset = incoming.submitted;
            incoming.submitted += data.len() as u64;
            incoming.stage = Stage::Writing;
            out.push(Effect::snapshot(SnapshotOp::Write { meta, offset, data }));
        }
    }

    /// Reports to the sender that all bytes below `upto` are stored or not needed.
    pub(crate) fn on_written<M: SnapshotMsg>(
        &mut self,
        send_context: &SendContext<'_>,
        leader: Option<NodeId>,
        position: Position,
        upto: u64,
        out: &mut Effects<M>,
    ) {
        let Some(incoming) = self.0.as_mut().filter(|incoming| incoming.meta.descriptor.position == position) else {
            return;
        };
        // `upto` may lie beyond the submitted bytes, if the application already has them. It may also be a late
        // response about an earlier transfer of the same snapshot. The next write then leaves a gap, and the
        // application reports a failure.
        if incoming.stage != Stage::Accepted && upto <= incoming.meta.bytes {
            incoming.kept = incoming.kept.max(upto);
            incoming.submitted = incoming.submitted.max(upto);
        }
        // Invariant 5.
        if let Some(leader) = leader
            && incoming.offered_in == send_context.epoch
        {
            send_context.send(leader, Channel::Bulk, M::chunk_reply(send_context.epoch, position, incoming.kept), out);
        }
    }

    /// Restarts the transfer after corrupt bytes or a failed write.
    pub(crate) fn on_failed<M: SnapshotMsg>(
        &mut self,
        send_context: &SendContext<'_>,
        leader: Option<NodeId>,
        position: Position,
        out: &mut Effects<M>,
    ) {
        if self.0.take_if(|incoming| incoming.meta.descriptor.position == position).is_some()
            && let Some(leader) = leader
        {
            send_context.send(leader, Channel::Bulk, M::chunk_reply(send_context.epoch, position, 0), out);
        }
    }

    /// Drops a partial snapshot.
    pub(crate) fn drop_partial<M>(&mut self, out: &mut Effects<M>) {
        self.drop_upto(Index(u64::MAX), out);
    }

    /// Drops a partial snapshot at or below `index`.
    pub(crate) fn drop_upto<M>(&mut self, index: Index, out: &mut Effects<M>) {
        if let Some(incoming) =
            self.0.take_if(|i| i.stage != Stage::Installing && i.meta.descriptor.position.index <= index)
        {
            out.push(Effect::snapshot(SnapshotOp::Drop { position: incoming.meta.descriptor.position }));
        }
    }

    /// The fully received snapshot, unless its install has begun.
    pub(crate) fn complete(&self) -> Option<&SnapshotMeta> {
        let whole = |i: &&Incoming| i.stage == Stage::Writing && i.kept == i.meta.bytes;
        self.0.as_ref().filter(whole).map(|incoming| &incoming.meta)
    }

    /// Starts the install. The log is frozen until it ends.
    pub(crate) fn install<M>(&mut self, out: &mut Effects<M>) {
        if let Some(incoming) = self.0.as_mut() {
            incoming.stage = Stage::Installing;
            out.push(Effect::snapshot(SnapshotOp::Install { meta: incoming.meta.clone() }));
        }
    }

    /// Ends the install. Returns whether `descriptor` is the expected snapshot.
    pub(crate) fn installed(&mut self, descriptor: &SnapshotDescriptor) -> bool {
        self.0
            .take_if(|incoming| incoming.stage == Stage::Installing && incoming.meta.descriptor == *descriptor)
            .is_some()
    }

    #[cfg(feature = "check")]
    pub(crate) fn hash_into(&self, hash: &mut StateHash<'_>) {
        hash.option(self.0.as_ref(), |hash, Incoming { meta, offered_in, submitted, kept, stage }| {
            hash.meta(meta);
            hash.epoch(*offered_in);
            hash.number(*submitted);
            hash.number(*kept);
            hash.number(*stage as u64);
        });
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::ops::Range;

    use triune_storage::IoSeq;
    use triune_transport::GroupId;

    use super::*;
    use crate::parts::Log;

    enum Msg {
        Offer(SnapshotMeta),
        Chunk(u64, Bytes),
        Reply(u64),
    }

    impl SnapshotMsg for Msg {
        fn offer(_: Epoch, meta: SnapshotMeta) -> Self {
            Self::Offer(meta)
        }

        fn chunk(_: Epoch, _: Position, offset: u64, data: Bytes) -> Self {
            Self::Chunk(offset, data)
        }

        fn chunk_reply(_: Epoch, _: Position, upto: u64) -> Self {
            Self::Reply(upto)
        }
    }

    /// Sends 200 bytes in chunks of 10 to a receiver that has the bytes in `held`. Returns how many were sent.
    ///
    /// No time passes, so a transfer that needs a timeout stays incomplete.
    fn transfer(section_end: u64, held: Range<u64>) -> usize {
        let cfg = Config { chunk_bytes_max: 10, snapshot_bytes_per_s: 0, ..Config::new(GroupId(0), NodeId(1), 1) };
        let context = SendContext { cfg: &cfg, now: Nanos::ZERO, epoch: Epoch(1), after: IoSeq::default() };
        let (node, position, mut peer) = (NodeId(2), Position::ZERO, Progress::new(Index::ZERO, Nanos::ZERO));
        let (mut snapshots, mut receiver, mut fetches) =
            (Snapshots::default(), Receiver::default(), Fetches::default());
        let (mut out, mut pending, mut sent) = (Effects::default(), VecDeque::new(), 0);
        peer.snapshot();
        snapshots.on_taken(&context, Some(SnapshotMeta { bytes: 200, ..SnapshotMeta::default() }));
        loop {
            snapshots.drive(&context, node, &mut peer, Index::ZERO, &mut fetches, &mut out);
            pending.extend(out.drain());
            match pending.pop_front() {
                Some(Effect::Send { msg: Msg::Offer(meta), .. }) => receiver.accept(&context, node, meta, &mut out),
                Some(Effect::Send { msg: Msg::Chunk(offset, data), .. }) => {
                    sent += data.len();
                    receiver.on_chunk(position, offset, data, &mut out);
                }
                Some(Effect::Send { msg: Msg::Reply(upto), .. }) => {
                    Snapshots::on_chunk_reply(&context, node, &mut peer, position, upto, &mut out);
                }
                Some(Effect::Snapshot(op)) => match *op {
                    SnapshotOp::Read { req, offset, .. } => {
                        let len = (if offset < section_end { section_end } else { 200 } - offset).min(10);
                        snapshots.on_chunk_read(
                            &context,
                            [(node, &mut peer)].into_iter(),
                            req,
                            offset,
                            Some(vec![0; len as usize].into()),
                            &mut out,
                        );
                    }
                    SnapshotOp::Write { offset, data, .. } => {
                        let end = offset + data.len() as u64;
                        let upto = if held.contains(&end) { held.end } else { end };
                        receiver.on_written(&context, Some(node), position, upto, &mut out);
                    }
                    other => panic!("{other:?}"),
                },
                _ => break,
            }
        }
        assert!(receiver.complete().is_some(), "the transfer stalled");
        sent
    }

    #[test]
    fn what_the_receiver_skips_after_a_short_chunk_is_not_sent() {
        assert_eq!(transfer(25, 25..150), 75);
        assert_eq!(transfer(25, 25..200), 25);
    }

    #[test]
    fn a_skip_may_end_inside_a_chunk_in_flight() {
        (21..200).for_each(|end| assert!(transfer(0, 20..end) <= 20 + 40 + 200 - end as usize));
    }

    /// Times out with 40 bytes in flight, then reports `stored` bytes. Returns the offset of the next chunk.
    fn offset_after_timeout(stored: u64) -> u64 {
        let cfg = Config { chunk_bytes_max: 10, ..Config::new(GroupId(0), NodeId(1), 1) };
        let start = SendContext { cfg: &cfg, now: Nanos::ZERO, epoch: Epoch(1), after: IoSeq::default() };
        let node = NodeId(2);
        let mut peer = Progress::new(Index::ZERO, Nanos::ZERO);
        let mut snapshots = Snapshots::default();
        let mut out = Effects::<Msg>::default();
        peer.snapshot();
        snapshots.on_taken(&start, Some(SnapshotMeta { bytes: 200, ..SnapshotMeta::default() }));
        snapshots.drive(&start, node, &mut peer, Index::ZERO, &mut Fetches::default(), &mut out);
        Snapshots::on_chunk_reply(&start, node, &mut peer, Position::ZERO, 0, &mut out);
        peer.sending.as_mut().unwrap().sent = 40;

        let later = SendContext { now: cfg.election_min, ..start };
        snapshots.drive(&later, node, &mut peer, Index::ZERO, &mut Fetches::default(), &mut out);
        Snapshots::on_chunk_reply(&later, node, &mut peer, Position::ZERO, stored, &mut out);
        peer.sending.unwrap().sent
    }

    #[test]
    fn slow_chunks_are_not_retransmitted() {
        assert_eq!(offset_after_timeout(10), 40);
    }

    #[test]
    fn lost_chunks_are_retransmitted() {
        assert_eq!(offset_after_timeout(0), 0);
    }

    #[test]
    fn a_new_leader_learns_the_progress_only_after_it_has_offered_the_same_snapshot() {
        let cfg = Config::new(GroupId(0), NodeId(1), 1);
        let in_epoch =
            |epoch| SendContext { cfg: &cfg, now: Nanos::ZERO, epoch: Epoch(epoch), after: IoSeq::default() };
        let (old_leader, new_leader) = (NodeId(2), NodeId(3));
        let meta = SnapshotMeta { bytes: 200, ..SnapshotMeta::default() };
        let mut receiver = Receiver::default();
        let mut ignored = Effects::<Msg>::default();
        receiver.accept(&in_epoch(1), old_leader, meta.clone(), &mut ignored);
        let is_reported = |receiver: &mut Receiver, offset: u64| {
            let mut out = Effects::<Msg>::default();
            receiver.on_chunk(Position::ZERO, offset, vec![0; 10].into(), &mut out);
            receiver.on_written(&in_epoch(2), Some(new_leader), Position::ZERO, offset + 10, &mut out);
            out.drain().any(|effect| matches!(effect, Effect::Send { msg: Msg::Reply(_), .. }))
        };

        assert!(!is_reported(&mut receiver, 0));
        assert!(receiver.respond_to_duplicate_offer(&in_epoch(2), new_leader, &meta, &mut ignored));
        assert!(is_reported(&mut receiver, 10));
    }

    #[test]
    fn a_failed_read_ends_every_transfer_of_that_snapshot() {
        let cfg = Config::new(GroupId(0), NodeId(1), 1);
        let context = SendContext { cfg: &cfg, now: Nanos::ZERO, epoch: Epoch(1), after: IoSeq::default() };
        let (mut snapshots, mut fetches, mut out) =
            (Snapshots::default(), Fetches::default(), Effects::<Msg>::default());
        snapshots.on_taken(&context, Some(SnapshotMeta { bytes: 200, ..SnapshotMeta::default() }));
        let mut peers = [2, 3].map(|node| (NodeId(node), Progress::new(Index::ZERO, Nanos::ZERO)));
        for (node, peer) in &mut peers {
            peer.snapshot();
            snapshots.drive(&context, *node, peer, Index::ZERO, &mut fetches, &mut out);
            Snapshots::on_chunk_reply(&context, *node, peer, Position::ZERO, 0, &mut out);
            snapshots.drive(&context, *node, peer, Index::ZERO, &mut fetches, &mut out);
        }
        let [Some(req), Some(_)] = peers.each_ref().map(|(_, peer)| peer.sending.as_ref()?.reading) else {
            panic!("both transfers wait for a read");
        };
        snapshots.on_chunk_read(&context, peers.iter_mut().map(|(node, peer)| (*node, peer)), req, 0, None, &mut out);
        assert!(peers.iter().all(|(_, peer)| peer.sending.is_none()) && snapshots.meta.is_none());
    }

    #[test]
    fn each_snapshot_is_twice_as_fast_until_the_peer_has_caught_up() {
        let cfg = Config { snapshot_bytes_per_s: 100, ..Config::new(GroupId(0), NodeId(1), 1) };
        let context = SendContext { cfg: &cfg, now: Nanos::ZERO, epoch: Epoch(1), after: IoSeq::default() };
        let (node, mut peer) = (NodeId(2), Progress::new(Index::ZERO, Nanos::ZERO));
        // Sends 800 bytes, and returns the time that they are charged.
        let send = |peer: &mut Progress| {
            let (mut snapshots, mut fetches, mut out) =
                (Snapshots::default(), Fetches::default(), Effects::<Msg>::default());
            snapshots.on_taken(&context, Some(SnapshotMeta { bytes: 800, ..SnapshotMeta::default() }));
            // A late acknowledgement that interrupts the wait for a snapshot does not count.
            peer.snapshot();
            peer.confirm(Index::ZERO, Nanos::ZERO);
            peer.snapshot();
            snapshots.drive(&context, node, peer, Index::ZERO, &mut fetches, &mut out);
            Snapshots::on_chunk_reply(&context, node, peer, Position::ZERO, 0, &mut out);
            snapshots.drive(&context, node, peer, Index::ZERO, &mut fetches, &mut out);
            let req = peer.sending.as_ref().unwrap().reading.unwrap();
            snapshots.on_chunk_read(
                &context,
                [(node, &mut *peer)].into_iter(),
                req,
                0,
                Some(vec![0; 800].into()),
                &mut out,
            );
            peer.confirm(Index::ZERO, Nanos::ZERO);
            snapshots.rate_limit.within_rate_at
        };
        assert_eq!([(); 3].map(|()| send(&mut peer)), [8, 4, 2].map(Nanos::from_secs));
        let append = |_: &mut Progress, _, _| -> Msg { panic!("the log is empty") };
        peer.send_appends(
            node,
            &context,
            &Log::new(Position::ZERO),
            &mut Fetches::default(),
            append,
            &mut Effects::default(),
        );
        assert_eq!(send(&mut peer), Nanos::from_secs(8));
    }

    #[test]
    fn chunks_leave_at_the_rate_and_one_heartbeat_ahead_of_it() {
        let (heartbeat, rate, chunk) = (Nanos::from_millis(100), 1_000_000, 10_000);
        let mut rate_limit = RateLimit::default();
        let mut sent = 0;
        // A leader that wakes each heartbeat and immediately after each chunk.
        for wake in 0..=50_u64 {
            let now = Nanos::from_secs(9).after(Nanos(heartbeat.0 * wake));
            while rate_limit.may_send(now, heartbeat) {
                rate_limit.sent(now, chunk, rate);
                sent += chunk as u64;
            }
        }
        let due = rate * 5;
        assert!((due..=due + rate / 5).contains(&sent), "{sent} bytes in 5 s");
    }

    #[test]
    fn a_rate_of_zero_bounds_nothing() {
        let mut rate_limit = RateLimit::default();
        for _ in 0..1_000 {
            assert!(rate_limit.may_send(Nanos::ZERO, Nanos::ZERO));
            rate_limit.sent(Nanos::ZERO, 1 << 20, 0);
        }
    }

    #[test]
    fn an_idle_time_earns_no_credit() {
        let mut rate_limit = RateLimit::default();
        rate_limit.sent(Nanos::from_secs(100), 1_000_000, 1_000_000);
        assert!(!rate_limit.may_send(Nanos::from_secs(100), Nanos::from_millis(100)));
        assert!(rate_limit.may_send(Nanos::from_secs(101), Nanos::from_millis(100)));
    }
}
