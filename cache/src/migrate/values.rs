//! Turns a stored value into the commands that create it: one `RESTORE` if it is small, and otherwise many parts.
//!
//! One large command would delay the cluster's log, or be rejected for its size. So a large collection is decoded here,
//! and sent as many `RPUSH`, `SADD`, `ZADD`, `HSET` or `XADD`.
//!
//! `commands.rs` calls it for each key of an RDB file and for each `RESTORE`. Every deadline passes through the expiry
//! pause, which moves it far ahead during a live import, so that no key expires before the import ends.

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, RandomState};

use super::expiry_pause::ExpiryPause;
use super::split::{self, PART_ARGS, PART_BYTES};
use super::{Error, Sink};
use crate::model::hash::Hasher;
use crate::model::keyspace::Keyspace;
use crate::model::rdb::{Foreign, Payload};
use crate::model::resp::Parser;
use crate::model::value::{Collection as _, Element as _, Hash, Header, Stream, Value};

pub(super) struct Values {
    pub(super) expiry_pause: ExpiryPause,
    /// An empty keyspace without a wall-clock time, which the decoder needs for the deadlines of fields.
    clocks: Keyspace,
    hasher: Hasher,
}

/// Where a value goes.
pub(super) struct Destination<'a> {
    pub(super) sink: &'a mut dyn Sink,
    pub(super) database: u8,
    pub(super) key: &'a [u8],
}

impl Values {
    pub(super) fn new(expiry_pause: ExpiryPause) -> Self {
        Self { expiry_pause, clocks: Keyspace::new(0), hasher: Hasher(RandomState::new().hash_one(0)) }
    }

    /// Sends a value in place of any that the key has. `deadline_ms` is a wall-clock time.
    pub(super) fn send(
        &mut self,
        mut to: Destination<'_>,
        value: Result<Payload, Foreign>,
        deadline_ms: Option<i64>,
    ) -> Result<(), Error> {
        let deadline = deadline_ms.map(|ms| self.expiry_pause.key(ms, 1));
        let value = match value {
            Ok(value) if suits_restore(&value) => {
                // For `RESTORE`, 0 means no deadline.
                let deadline = deadline.as_deref().unwrap_or(b"0");
                return to.send("RESTORE", &[deadline, &value.into_dump(), b"REPLACE", b"ABSTTL"]);
            }
            value => value.and_then(|it| it.decode(&self.clocks, self.hasher).ok_or("its value is malformed".into())),
        };
        match (&value, &deadline) {
            (Ok(Value::String(text)), Some(deadline)) => return to.send("SET", &[text, b"PXAT", deadline]),
            (Ok(Value::String(text)), None) => return to.send("SET", &[text]),
            _ => to.send("UNLINK", &[])?,
        }
        match &value {
            Ok(Value::String(_)) => {}
            Ok(Value::List(list)) => to.send_parts("RPUSH", list.range(0..list.len()).map(|element| [element]))?,
            Ok(Value::Set(set)) => to.send_parts("SADD", set.iter().map(|member| [member]))?,
            Ok(Value::SortedSet(set)) => {
                let members = set.iter().map(|it| [format!("{:e}", it.score).into_bytes(), it.name().to_vec()]);
                to.send_parts("ZADD", members)?;
            }
            Ok(Value::Hash(hash)) => self.send_hash(&mut to, hash)?,
            Ok(Value::Stream(stream)) => to.send_stream(stream)?,
            Err(reason) => to.sink.skip(to.database, to.key, reason),
        }
        if let Some(deadline) = deadline {
            to.send("PEXPIREAT", &[&deadline])?;
        }
        Ok(())
    }

    fn send_hash(&mut self, to: &mut Destination<'_>, hash: &Hash) -> Result<(), Error> {
        let fields = hash.ordered();
        to.send_parts("HSET", fields.iter().map(|field| [field.name(), field.value()]))?;
        for (name, deadline) in fields.iter().filter_map(|field| Some((field.name(), field.deadline()?))) {
            to.send("HPEXPIREAT", &[&self.expiry_pause.field(deadline.cast_signed(), 1), b"FIELDS", b"1", name])?;
        }
        Ok(())
    }
}

/// The deadlines of fields must go through the expiry pause, which a `RESTORE` would bypass.
fn suits_restore(value: &Payload) -> bool {
    value.plain_bytes <= PART_BYTES && value.is_restorable() && !value.is_string() && !value.has_field_deadlines()
}

impl Destination<'_> {
    fn send(&mut self, command: &str, args: &[&[u8]]) -> Result<(), Error> {
        split::send(self.sink, self.database, self.key, &[&[command.as_bytes(), self.key], args].concat())
    }

    fn send_to_group(&mut self, action: &str, args: &[&[u8]]) -> Result<(), Error> {
        self.sink.send(self.database, self.key, &[&[b"XGROUP", action.as_bytes(), self.key], args].concat())
    }

    /// Sends the elements in as many commands as their size needs. It holds only a few of them at a time.
    fn send_parts<T: AsRef<[u8]>, const N: usize>(
        &mut self,
        command: &str,
        elements: impl Iterator<Item = [T; N]>,
    ) -> Result<(), Error> {
        let mut elements = elements.peekable();
        let mut part = Vec::new();
        while let Some(element) = elements.next() {
            part.extend(element);
            if part.len() >= PART_ARGS || elements.peek().is_none() {
                self.send(command, &Vec::from_iter(part.iter().map(T::as_ref)))?;
                part.clear();
            }
        }
        Ok(())
    }

    /// Sends the entries of a stream, and then its groups with their pending entries.
    ///
    /// An entry can be pending after it was deleted. `XCLAIM` needs the entry, so a placeholder stands in for a while.
    fn send_stream(&mut self, stream: &Stream) -> Result<(), Error> {
        let entries = stream.entries();
        let mut parser = Parser::default();
        let pending = stream.groups().values().flat_map(|group| group.pending.keys());
        let deleted: BTreeSet<_> = pending.filter(|id| !entries.contains_key(id)).collect();
        for id in entries.keys().chain(deleted.iter().map(|id| **id)).collect::<BTreeSet<_>>() {
            let fields = entries.get(&id).and_then(|fields| parser.parse(fields).ok().flatten());
            self.send("XADD", &[&[id.to_string().as_bytes()], fields.as_deref().unwrap_or(&[b"", b""])].concat())?;
        }

        let Header { last_id, deleted_id, added } = stream.header();
        let [last_id, deleted_id, added] = [last_id.to_string(), deleted_id.to_string(), added.to_string()];
        let header = [&last_id, "ENTRIESADDED", &added, "MAXDELETEDID", &deleted_id].map(str::as_bytes);
        for (name, group) in stream.groups() {
            self.send_to_group("CREATE", &[name, b"0", b"MKSTREAM"])?;
            for consumer in group.consumers.keys() {
                self.send_to_group("CREATECONSUMER", &[name, consumer])?;
            }
            for (id, delivery) in &group.pending {
                let [id, at_ms, count] = [id.to_string(), delivery.at_ms.to_string(), delivery.count.to_string()];
                let options = ["0", &id, "TIME", &at_ms, "RETRYCOUNT", &count, "FORCE", "JUSTID"].map(str::as_bytes);
                self.send("XCLAIM", &[&[&**name, &delivery.consumer], &options[..]].concat())?;
            }
        }
        // The placeholders are deleted before the header is set, because deleting them changes it.
        self.send_parts("XDEL", deleted.iter().map(|id| [id.to_string()]))?;
        self.send("XSETID", &header)?;
        for (name, group) in stream.groups() {
            let [id, read] = [group.cursor.last_id.to_string(), group.cursor.read.unwrap_or(-1).to_string()];
            self.send_to_group("SETID", &[name, id.as_bytes(), b"ENTRIESREAD", read.as_bytes()])?;
        }
        Ok(())
    }
}
