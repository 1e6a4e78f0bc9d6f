//! The outbox: the messages that a group has sent and must still keep, and how many it has received.
//!
//! The outbox is part of its group's replicated state. `store/relay.rs` proposes the deliveries to the receivers, and
//! the receipts, which say how many messages they have applied.
//!
//! ```text
//! send ─▶ kept ─ delivery_for, through the receiver's log ─▶ receive ─ receipts, through the sender's log ─▶ trim
//! ```
//! A stream has the number of the group at its other end, or [`TOPICS`]. Its messages have increasing positions.
//! `TOPICS` carries the topic changes from group 0 to all others.
//!
//! A forced recovery can lose entries, so a group may have sent more than its state shows. It then skips far ahead in
//! each stream, so that no receiver mistakes a new message for a duplicate. Positions have no other gaps.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf, Bytes};
use triune_storage::{StoreBatch, StoreError, StoreView};

use super::message::{ALL_GROUPS, Delivery, Message, is_about_transaction};
use crate::queue::rows::{self, Malformed};
use crate::wire::{from_stored, to_stored};
use crate::{NewTopic, Queue, tables};

/// The streams of one group.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    streams: BTreeMap<u32, Stream>,
    /// The cost of all kept messages.
    bytes: usize,
    changed_rows: BTreeMap<Bytes, Option<Bytes>>,
}

/// Both directions between this group and one other.
#[derive(Debug, Default)]
struct Stream {
    /// The position of the next message.
    end: u64,
    /// The encoded messages that the other end may still lack, by position.
    kept: BTreeMap<u64, Bytes>,
    /// The position after the last message that came from the other end.
    received: u64,
}

/// A row of [`tables::OUTBOX`]: a stream's counters, or one message.
#[derive(prost::Message)]
struct Row {
    #[prost(uint64, tag = "1")]
    end: u64,
    #[prost(uint64, tag = "2")]
    received: u64,
    #[prost(bytes = "bytes", tag = "3")]
    message: Bytes,
}

/// A position in some streams of one group.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Positions(#[prost(btree_map = "uint32, uint64", tag = "1")] BTreeMap<u32, u64>);

impl Positions {
    /// Returns the positions that follow one message.
    pub(crate) fn after(stream: u32, position: u64) -> Self {
        Self([(stream, position.saturating_add(1))].into())
    }

    /// Returns the position in a stream, or 0 if the stream is not listed.
    pub(crate) fn get(&self, stream: u32) -> u64 {
        self.0.get(&stream).copied().unwrap_or(0)
    }

    /// Whether no stream is listed.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether these [receipts](Queue::receipts) include all that was [sent](Queue::sent) earlier. Receipts
    /// omit a stream that keeps no messages, so a missing stream has arrived completely.
    pub(crate) fn cover(&self, sent: &Self) -> bool {
        sent.0.iter().all(|(stream, end)| self.0.get(stream).is_none_or(|received| received >= end))
    }
}

impl Queue {
    /// Returns whether the outbox keeps any message, because its receiver may still lack it.
    pub const fn has_messages(&self) -> bool {
        self.outbox.bytes > 0
    }

    /// Whether too many messages are kept. The caller must then not change topics or add participants to transactions.
    pub(crate) const fn outbox_is_full(&self) -> bool {
        self.outbox.bytes > OUTBOX_BYTES_MAX
    }

    /// Returns whether a group may still have a deleted topic with one of these names. The caller must not create them
    /// yet, or that group could acknowledge records for the new topic and then delete them with the old one.
    pub(crate) fn is_deleting(&self, topics: &[NewTopic]) -> bool {
        let Some(stream) = self.outbox.streams.get(&TOPICS) else { return false };
        let deletions: BTreeSet<_> =
            topics.iter().map(|new| to_stored(&Message::DeleteTopic(new.name.clone()))).collect();
        stream.kept.values().any(|message| deletions.contains(message))
    }

    /// Returns the ends of the streams that keep messages.
    pub(crate) fn sent(&self) -> Positions {
        Positions(self.outbox.active().map(|(number, stream)| (number, stream.end)).collect())
    }

    /// Like [`Queue::sent`], for the streams that have grown since `before` or keep messages about this transactional
    /// id.
    pub(crate) fn sent_for_transaction(&self, id: &str, before: &Positions) -> Positions {
        let is_about = is_about_transaction(id);
        let concerned = self.outbox.active().filter(|(number, stream)| {
            stream.end > before.get(*number) || stream.kept.values().rev().any(|message| is_about(message))
        });
        Positions(concerned.map(|(number, stream)| (number, stream.end)).collect())
    }

    /// Returns how many messages of a stream this group has, as another's [`Queue::delivery_for`] needs it.
    pub fn received(&self, stream: u32) -> u64 {
        if stream == TOPICS { self.outbox.topics_version() } else { self.outbox.received(stream) }
    }

    /// Returns [`Queue::received`] for all streams, for the senders that have no local replica of this group.
    pub(crate) fn all_received(&self) -> Positions {
        let all = self.outbox.streams.keys().map(|stream| (*stream, self.received(*stream)));
        Positions(all.filter(|(_, count)| *count > 0).collect())
    }

    /// Whether messages for the group `to` wait for [`Queue::trim`].
    pub(crate) fn has_messages_for(&self, to: u32) -> bool {
        self.outbox.keeps(to) || self.outbox.keeps(TOPICS)
    }

    /// Returns the next messages for the group `to`. `received` says how many of a stream that group has, and may be
    /// out of date.
    pub fn delivery_for(&self, to: u32, received: impl Fn(u32) -> u64) -> Option<Delivery> {
        // Topics go first, so that no message arrives before the topic that it is about.
        let lacks_topics = received(TOPICS) < self.outbox.topics_version();
        // The sender knows a stream by the receiver's number, and the receiver by the sender's.
        let outgoing = if lacks_topics { TOPICS } else { to };
        let stream = if lacks_topics { TOPICS } else { self.layout().index };
        let kept = &self.outbox.streams.get(&outgoing)?.kept;
        // `received` can lie below the first kept message, if it comes from a replica that lags. The messages in
        // between were trimmed, so the receiver's log has them already.
        let (&first, _) = kept.range(received(stream)..).next()?;

        let mut messages = Vec::new();
        let mut bytes = 0;
        for message in (first..).map_while(|position| kept.get(&position)).take(DELIVERY_MESSAGES_MAX) {
            bytes += message.len();
            if bytes > DELIVERY_BYTES_MAX && !messages.is_empty() {
                break;
            }
            messages.push(message.clone());
        }
        Some(Delivery { stream, to, first, messages })
    }

    /// Returns how far the streams have arrived. `received` takes a group and the argument for its [`Queue::received`].
    pub(crate) fn receipts(&self, received: impl Fn(u32, u32) -> u64) -> Positions {
        let receipts = self.outbox.active().map(|(number, stream)| {
            let received = match number {
                TOPICS => self.layout().others().map(|other| received(other, TOPICS)).min().unwrap_or(0),
                to => received(to, self.layout().index),
            };
            (number, received.clamp(stream.first(), stream.end))
        });
        Positions(receipts.collect())
    }

    /// Returns whether [`Queue::trim`] would remove anything.
    pub(crate) fn can_trim(&self, receipts: &Positions) -> bool {
        self.outbox.active().any(|(number, stream)| receipts.get(number) > stream.first())
    }

    /// Removes the messages that have arrived.
    pub(crate) fn trim(&mut self, receipts: &Positions) {
        for (&number, &received) in &receipts.0 {
            self.outbox.trim(number, received);
            self.add_to_digest([number.into(), received]);
        }
    }

    /// Puts a message for the group `to` into the outbox, and returns its position in the stream.
    pub(crate) fn send(&mut self, to: u32, message: &Message) -> u64 {
        let message = to_stored(message);
        self.add_to_digest([to.into(), crc32c::crc32c(&message).into()]);
        let row = rows::encode(&Row { message: message.clone(), ..Row::default() });
        let stream = self.outbox.streams.entry(to).or_default();
        let position = stream.end;
        stream.end += 1;
        self.outbox.changed_rows.extend([stream.row(to), (message_key(to, position), Some(row))]);
        self.outbox.keep(to, position, message);
        position
    }

    /// After a forced recovery, skips all topic numbers and positions that the lost entries can have used. The data groups
    /// are told to abort all transactions. Call it in group 0.
    pub(crate) fn resynchronize(&mut self) {
        let Some(layout) = self.totals.layout else { return };
        self.totals.next_topic += SKIP;
        self.reannounce(ALL_GROUPS);
        for other in layout.others() {
            self.outbox.skip_ahead(other);
            self.send(other, &Message::AbortAll);
        }
    }

    /// Replaces the topic changes that are in flight with the whole table. Call it in group 0. `recovered` is the data
    /// group that has lost entries, or `ALL_GROUPS`.
    pub(crate) fn reannounce(&mut self, recovered: u32) {
        // The table does not show deletions and recoveries, so those that are in flight are resent. While the outbox
        // has a deletion, `is_deleting` keeps a new topic from taking its name.

        let kept = self.outbox.streams.get(&TOPICS).map(|it| it.kept.values());
        let kept = kept.into_iter().flatten().filter_map(|message| from_stored(message.clone()).ok());
        let mut deletions = Vec::new();
        let mut recoveries = Vec::new();
        for message in kept {
            match message {
                Message::DeleteTopic(_) => deletions.push(message),
                Message::Recovered(_) => recoveries.push(message),
                _ => {}
            }
        }
        recoveries.push(Message::Recovered(recovered));

        // This drops every kept message of the stream.
        self.outbox.trim(TOPICS, u64::MAX);
        self.outbox.skip_ahead(TOPICS);
        for deletion in &deletions {
            self.broadcast(deletion);
        }
        self.announce_all();
        for recovery in &recoveries {
            self.broadcast(recovery);
        }
    }

    /// This group's part in [`Message::Recovered`]. Group 0 must have aborted its transactions.
    pub(crate) fn on_recovered(&mut self) {
        let layout = self.layout();
        if layout.index == 0 {
            // The data group may have lost the end of an earlier transaction.
            for data_group in layout.others() {
                self.send(data_group, &Message::AbortAll);
            }
            return;
        }

        self.bound_forgotten_producers();
        // A data group that has lost everything has also forgotten its earlier skips. The topic stream has skipped at
        // each recovery too, so its position compensates for them.
        let skipped = self.outbox.received(TOPICS);
        for other in layout.others() {
            let stream = self.outbox.streams.entry(other).or_default();
            stream.end = stream.end.max(skipped) + SKIP;
            self.outbox.changed_rows.extend([stream.row(other)]);
        }
    }

    /// Sends a message on the topic stream. It does nothing unless this is the first of several groups.
    pub(super) fn broadcast(&mut self, message: &Message) {
        if self.totals.layout.is_some_and(|layout| layout.index == 0) {
            self.send(TOPICS, message);
        }
    }
}

impl Outbox {
    pub(crate) fn load(view: &dyn StoreView) -> Result<Self, StoreError> {
        let mut outbox = Self::default();
        rows::load(view, tables::OUTBOX, |mut key, Row { end, received, message }| {
            let number = key.try_get_u32().or(Err(Malformed))?;
            // The counters of a stream have the shorter key, so they come before its messages.
            if key.is_empty() {
                outbox.streams.insert(number, Stream { end, kept: BTreeMap::new(), received });
                return Ok(());
            }

            from_stored::<Message>(message.clone()).or(Err(Malformed))?;
            let position = key.try_get_u64().or(Err(Malformed))?;
            if position >= outbox.streams.get(&number).ok_or(Malformed)?.end {
                return Err(Malformed);
            }
            outbox.keep(number, position, message);
            Ok(())
        })?;
        Ok(outbox)
    }

    pub(crate) fn take_rows(&mut self, batch: &mut StoreBatch) {
        for (key, row) in std::mem::take(&mut self.changed_rows) {
            batch.ops.push((tables::OUTBOX, key, row));
        }
    }

    pub(crate) fn check_invariants(&self) {
        let messages = self.streams.values().flat_map(|stream| stream.kept.values());
        let bytes: usize = messages.map(|message| message.len() + MESSAGE_OVERHEAD_BYTES).sum();
        assert_eq!(bytes, self.bytes, "the outbox is miscounted");
        let is_behind_end = |stream: &Stream| stream.kept.keys().all(|position| *position < stream.end);
        assert!(self.streams.values().all(is_behind_end), "the next message would replace one that is kept");
    }

    /// Counts a message and returns true, unless it was received before.
    pub(super) fn receive(&mut self, number: u32, position: u64) -> bool {
        if position < self.received(number) {
            return false;
        }
        let stream = self.streams.entry(number).or_default();
        stream.received = position + 1;
        self.changed_rows.extend([stream.row(number)]);
        true
    }

    /// Continues beyond any position that the stream can have reached in entries that are lost.
    pub(super) fn skip_ahead(&mut self, number: u32) {
        self.streams.entry(number).or_default().end += SKIP;
    }

    pub(super) fn trim(&mut self, number: u32, below: u64) {
        let Some(stream) = self.streams.get_mut(&number) else { return };
        for (position, message) in stream.kept.extract_if(..below, |_, _| true) {
            self.bytes -= message.len() + MESSAGE_OVERHEAD_BYTES;
            self.changed_rows.insert(message_key(number, position), None);
        }
    }

    fn keep(&mut self, number: u32, position: u64, message: Bytes) {
        self.bytes += message.len() + MESSAGE_OVERHEAD_BYTES;
        self.streams.entry(number).or_default().kept.insert(position, message);
    }

    /// Whether the stream keeps any message.
    pub(super) fn keeps(&self, number: u32) -> bool {
        self.streams.get(&number).is_some_and(|stream| !stream.kept.is_empty())
    }

    /// Lists the streams that keep messages.
    fn active(&self) -> impl Iterator<Item = (u32, &Stream)> {
        self.streams.iter().filter(|(_, stream)| !stream.kept.is_empty()).map(|(number, stream)| (*number, stream))
    }

    pub(crate) fn received(&self, number: u32) -> u64 {
        self.streams.get(&number).map_or(0, |stream| stream.received)
    }

    /// Returns how many topic changes this group knows. Group 0 only sends on that stream, and the others only receive.
    fn topics_version(&self) -> u64 {
        self.streams.get(&TOPICS).map_or(0, |stream| stream.end.max(stream.received))
    }
}

impl Stream {
    /// Returns the position of the oldest kept message, or the end if there is none.
    fn first(&self) -> u64 {
        self.kept.keys().next().copied().unwrap_or(self.end)
    }

    /// Returns the key and the row of the stream's counters.
    fn row(&self, number: u32) -> (Bytes, Option<Bytes>) {
        let row = Row { end: self.end, received: self.received, message: Bytes::new() };
        (Bytes::copy_from_slice(&number.to_be_bytes()), Some(rows::encode(&row)))
    }
}

fn message_key(stream: u32, position: u64) -> Bytes {
    [&stream.to_be_bytes()[..], &position.to_be_bytes()].concat().into()
}

/// The stream from group 0 to all others.
pub(crate) const TOPICS: u32 = u32::MAX;
/// How far a recovery skips ahead: more messages and topics than lost entries can have made.
const SKIP: u64 = 1 << 32;
const OUTBOX_BYTES_MAX: usize = if cfg!(test) { 64 << 10 } else { 16 << 20 };
const MESSAGE_OVERHEAD_BYTES: usize = 256;
const DELIVERY_MESSAGES_MAX: usize = if cfg!(test) { 2 } else { 256 };
const DELIVERY_BYTES_MAX: usize = 1 << 20;
