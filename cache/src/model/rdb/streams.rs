//! A stream in a payload: its nodes, its header, and its groups.
//!
//! Redis stores the entries in nodes. The blocks here have another layout, so the encoder forms nodes and the decoder
//! takes them apart.
//!
//! ```text
//! node:  first ID, then a listpack: live entries, deleted entries, n, n shared field names, 0, entry ...
//! entry: flags, ID relative to the first, n values or (m, m names and values), the number of these elements
//! ```
//!
//! The times of deliveries and consumers are wall-clock times in a payload, and elapsed time in a stream.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::packed::{ListpackWriter, Packed};
use super::values::Target;
use super::values::tag::{STREAM, STREAM_WITH_ACTIVITY, STREAM_WITH_NACKS, STREAM_WITH_PRODUCERS};
use super::{Decoded, Decoder, Encoder, Malformed, narrow, require};
use crate::model::keyspace::Keyspace;
use crate::model::resp::{Parser, Protocol, Writer};
use crate::model::value::{Collection, Cursor, Delivery, Edit, Group, Header, Id, Stream, short_name};

impl Encoder {
    pub(super) fn stream(&mut self, stream: &Stream, clocks: &Keyspace) {
        let entries: Vec<_> = stream.entries().iter().collect();
        let runs = entries.chunk_by(|(_, a), (_, b)| a.len().max(b.len()) <= SHARED_NODE_ENTRY_BYTES_MAX);
        let nodes: Vec<_> = runs.flat_map(|run| run.chunks(NODE_ENTRIES)).collect();
        self.length(nodes.len() as u64);
        for node in nodes {
            self.node(node);
        }
        let Header { last_id, deleted_id, added } = stream.header();
        self.length(entries.len() as u64);
        for id in [last_id, stream.first_id(), deleted_id] {
            self.id(id);
        }
        self.length(added.cast_unsigned());
        self.length(stream.groups().len() as u64);
        for (name, group) in stream.groups().iter() {
            self.group(name, group, clocks);
        }
    }

    /// Writes one node. Its entries share no field names.
    fn node(&mut self, entries: &[(Id, &[u8])]) {
        let first = entries.first().map_or(Id::MIN, |(id, _)| *id);
        let mut pack = ListpackWriter::default();
        // The live entries, no deleted ones, no shared field names, and the 0 that ends those.
        for number in [entries.len() as u64, 0, 0, 0] {
            pack.int(number);
        }
        for (id, fields) in entries {
            let mut parser = Parser::default();
            let fields = parser.parse(fields).ok().flatten();
            let fields = fields.as_deref().unwrap_or_default();
            let count = fields.len() as u64;
            let sequence = (id.0 as u64).wrapping_sub(first.0 as u64);
            // No flags, the ID relative to the first, and the number of fields.
            for number in [0, id.ms() - first.ms(), sequence, count / 2] {
                pack.int(number);
            }
            for field in fields.iter() {
                pack.string(field);
            }
            pack.int(count + 4);
        }
        self.string(&first.0.to_be_bytes());
        self.string(&pack.finish());
    }

    fn group(&mut self, name: &[u8], group: &Group, clocks: &Keyspace) {
        self.string(name);
        self.id(group.cursor.last_id);
        self.length(group.cursor.read.unwrap_or(-1).cast_unsigned());
        self.length(group.pending.len() as u64);
        for (id, delivery) in &group.pending {
            self.bytes.extend(id.0.to_be_bytes());
            self.bytes.extend(clocks.wall_time_ms(delivery.at_ms).to_le_bytes());
            self.length(delivery.count.cast_unsigned());
        }
        self.length(group.consumers.len() as u64);
        for (name, consumer) in &group.consumers {
            self.string(name);
            self.bytes.extend(clocks.wall_time_ms(consumer.seen_ms).to_le_bytes());
            self.length(consumer.pending.len() as u64);
            self.bytes.extend(consumer.pending.iter().flat_map(|id| id.0.to_be_bytes()));
        }
    }

    fn id(&mut self, id: Id) {
        self.length(id.ms());
        self.length(id.0 as u64);
    }
}

impl Decoder<'_> {
    /// Reads a stream. Each later type of stream adds fields to the one before.
    pub(super) fn stream(&mut self, tag: u8, target: Target<'_>) -> Decoded<Stream> {
        let mut value = Stream::default();
        let stream = &mut Edit::unrecorded(&mut value, target.hasher);
        for _ in 0..self.length()? {
            let first = Id(u128::from_be_bytes(narrow(&*self.string()?)?));
            read_node(stream, first, &self.string()?, target)?;
        }
        // Appending has counted the entries and recorded the last ID. The stored header must agree with that.
        let found = stream.header();
        let length = self.count()?;
        let mut header = Header { last_id: self.id()?, ..found };
        if tag >= STREAM {
            let _first_id = self.id()?;
            header.deleted_id = self.id()?;
            header.added = self.count()?;
        }
        require(length == found.added && header.added >= length && header.last_id >= found.last_id)?;
        stream.set_header(header);
        for _ in 0..self.length()? {
            self.group(stream, tag, target)?;
        }
        if tag >= STREAM_WITH_PRODUCERS {
            self.skip_producers()?;
        }
        Ok(value)
    }

    /// Skips the recent IDs by which `XADD ... IDMP` finds duplicates.
    fn skip_producers(&mut self) -> Decoded {
        // `id` here and at the end only skips two numbers.
        let _limits = self.id()?;
        for _ in 0..self.length()? {
            self.string()?;
            for _ in 0..self.length()? {
                self.string()?;
                self.id()?;
            }
        }
        let _counters = self.id()?;
        Ok(())
    }

    fn group(&mut self, stream: &mut Edit<'_, Stream>, tag: u8, target: Target<'_>) -> Decoded {
        let Target { clocks, limits, .. } = target;
        let elapsed = |wall_time_ms| clocks.resolve(clocks.absolute(wall_time_ms));
        let group = self.name()?;
        let last_id = self.id()?;
        let read = if tag >= STREAM { self.length()?.try_into().ok() } else { stream.added_until(last_id) };
        require(!stream.groups().contains_key(&group) && stream.expanded_bytes() <= limits.value_bytes)?;
        stream.set_cursor(&group, Cursor { last_id, read });
        // The deliveries come first, and then each consumer with the IDs of its own.
        let mut pending = BTreeMap::new();
        for _ in 0..self.length()? {
            pending.insert(u128::from_be_bytes(self.array()?), (elapsed(self.time()?), self.count()?));
        }
        for _ in 0..self.length()? {
            let consumer = self.name()?;
            let seen_ms = elapsed(self.time()?);
            let active_ms: Option<u64> =
                if tag < STREAM_WITH_ACTIVITY { None } else { i64::from_le_bytes(self.array()?).try_into().ok() };
            stream.touch_consumer(&group, &consumer, seen_ms, active_ms.map(elapsed));
            for _ in 0..self.length()? {
                let (id, (at_ms, count)) =
                    pending.remove_entry(&u128::from_be_bytes(self.array()?)).ok_or(Malformed)?;
                stream.deliver(&group, Id(id), Delivery { consumer: Arc::clone(&consumer), at_ms, count });
            }
            require(stream.expanded_bytes() <= limits.value_bytes)?;
        }
        // `XNACK` leaves entries pending without a consumer. Here they belong to the one with the empty name.
        let unowned = if tag < STREAM_WITH_NACKS { 0 } else { self.length()? };
        for _ in 0..unowned {
            let (id, (at_ms, count)) = pending.remove_entry(&u128::from_be_bytes(self.array()?)).ok_or(Malformed)?;
            stream.touch_consumer(&group, b"", 0, None);
            stream.deliver(&group, Id(id), Delivery { consumer: Arc::default(), at_ms, count });
        }
        require(pending.is_empty() && stream.expanded_bytes() <= limits.value_bytes)
    }

    fn id(&mut self) -> Decoded<Id> {
        Ok(Id::new(self.length()?, self.length()?))
    }

    fn count(&mut self) -> Decoded<i64> {
        narrow(self.length()?)
    }

    fn time(&mut self) -> Decoded<u64> {
        narrow(i64::from_le_bytes(self.array()?))
    }

    fn name(&mut self) -> Decoded<Arc<[u8]>> {
        short_name(&self.string()?).map(Arc::from).map_err(|_| Malformed)
    }
}

/// Appends the entries of one node that are not marked as deleted.
fn read_node(stream: &mut Edit<'_, Stream>, first: Id, bytes: &[u8], target: Target<'_>) -> Decoded {
    let Target { limits, listpacks, .. } = target;
    let mut pack = Packed::open(bytes, listpacks)?;
    let _live = pack.int()?;
    let _deleted = pack.int()?;
    let shared_count = pack.int()?;
    let shared_names = pack.clone();
    // Skip the shared names, and the 0 after them.
    for _ in 0..=shared_count {
        pack.string()?;
    }
    while !pack.is_empty() {
        let flags = pack.int()?;
        let ms = pack.int()?;
        let sequence = pack.int()?;
        let id = Id::new(first.ms().wrapping_add_signed(ms), (first.0 as u64).wrapping_add_signed(sequence));
        let mut names = (flags & SAME_FIELDS != 0).then(|| shared_names.clone());
        let count: u32 = narrow(if names.is_some() { shared_count } else { pack.int()? })?;
        let is_live = flags & DELETED == 0;
        let mut fields = Vec::new();
        let mut out = Writer::new(&mut fields, Protocol::Resp2);
        out.array(2 * count as usize);
        for _ in 0..count {
            let name = names.as_mut().unwrap_or(&mut pack).string()?;
            let value = pack.string()?;
            if is_live {
                out.bulk(&name);
                out.bulk(&value);
            }
            require(out.buffer.len() <= limits.string_bytes)?;
        }
        let _element_count = pack.int()?;
        if is_live {
            require(count > 0 && id > stream.header().last_id && stream.expanded_bytes() <= limits.value_bytes)?;
            stream.append(id, fields);
        }
    }
    Ok(())
}

// The flags of an entry.
const DELETED: i64 = 1;
const SAME_FIELDS: i64 = 2;
const NODE_ENTRIES: usize = 100;
/// A larger entry gets a node of its own.
const SHARED_NODE_ENTRY_BYTES_MAX: usize = 4096;
