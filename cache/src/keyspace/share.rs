//! The slots that a keyspace serves.
//!
//! Keys are not indexed by slot, which would cost memory for every key. During a move, the tables therefore also hold
//! *strays*: keys that have arrived early or have not been deleted yet. No command sees or changes a stray.

use super::transfer::Intake;
use super::{DATABASES, Entry, Keyspace};
use crate::partition::SlotSet;
use crate::table::Item;
use crate::{Batch, Call, Command, Parser, SLOTS, Writer, parse_int, slot};

#[derive(Debug, Default)]
pub(crate) struct Share {
    /// `None` stands for all slots.
    slots: Option<SlotSet>,
    /// Strays may exist from this position on.
    pub(crate) strays_from: Option<Position>,
    pub(crate) intake: Option<Intake>,
}

/// A database number above 32 bits of a hash. Tables are sorted by hash, so it stays valid when they change.
pub(super) type Position = u64;

impl Keyspace {
    pub(crate) fn slots(&self) -> SlotSet {
        self.share.slots.clone().unwrap_or_else(SlotSet::all)
    }

    /// Keys of lost slots become strays.
    pub(crate) fn set_slots(&mut self, slots: SlotSet) {
        if !slots.includes(&self.slots()) {
            self.share.strays_from = Some(0);
        }
        self.share.slots = (slots.count() < SLOTS.into()).then_some(slots);
    }

    /// Takes further slots. All strays must belong to them.
    pub(crate) fn acquire(&mut self, slots: SlotSet) {
        (self.share.strays_from, self.share.intake) = (None, None);
        self.set_slots(slots);
        // A watched key may have been created and deleted while its slot was away.
        self.ledger.change_all_versions();
    }

    #[inline]
    pub(crate) fn has_all_slots(&self) -> bool {
        self.share.slots.is_none()
    }

    pub(crate) fn holds_key(&self, key: &[u8]) -> bool {
        self.share.slots.as_ref().is_none_or(|slots| slots.contains_key(key))
    }

    /// Whether the command has come to the right group. `digest` describes the slots that its sender expects here.
    #[inline]
    pub(crate) fn holds_command(&self, command: &Command, args: &[&[u8]], digest: u64) -> bool {
        match (&self.share.slots, args) {
            (None, _) => digest == 0,
            (Some(slots), _) if command.spans_slots() => digest == slots.digest(),
            (Some(slots), [_, _, slot, ..]) if command.name.ends_with("keysinslot") => {
                parse_slot(slot).is_none_or(|slot| slots.contains(slot))
            }
            (Some(slots), _) => command.keys(args).all(|key| slots.contains_key(key)),
        }
    }

    /// Whether the batch has come to the right class and group.
    pub(crate) fn holds_batch(&self, batch: &Batch) -> bool {
        if batch.memory_databases.is_some_and(|_| batch.classes() != self.classes) {
            return false;
        }
        if batch
            .speculation
            .as_ref()
            .and_then(|basis| basis.slots_digest)
            .is_some_and(|digest| digest != self.slots().digest())
        {
            return false;
        }
        if self.has_all_slots() {
            return batch.slots_digest == 0;
        }
        let (mut parser, mut rest, mut db) = (Parser::default(), &*batch.commands, batch.db as u8);
        while let Ok(Some(args)) = parser.parse(rest) {
            match Command::resolve(&args) {
                Ok(command) if command.name == "select" => {
                    db = args.last().and_then(|db| batch.database(parse_int(db)?)).unwrap_or(0)
                }
                // Scripts see one group, and keep their own records outside the slots.
                Ok(command) if batch.speculation.is_some() && (command.spans_slots() || db >= DATABASES) => {}
                Ok(command) if !self.holds_command(command, &args, batch.slots_digest) => return false,
                _ => {}
            }
            rest = rest.split_at(args.consumed).1;
        }
        let read = batch.speculation.iter().flat_map(|speculation| speculation.reads.iter().chain(&speculation.wanted));
        read.chain(&batch.watches).all(|watch| !self.is_foreign(watch.db as u8, &watch.key))
    }

    /// Finds what routing cannot see: the undeclared keys and the `SWAPDB` of a script, and the patterns of `SORT`.
    pub(crate) fn reaches_other_group(&self, Call { command, args, db, .. }: Call<'_>) -> bool {
        command.keys(args).any(|key| self.is_foreign(db, key))
            || command.option_with_key_pattern(args).is_some()
            || self.in_script && command.name == "swapdb"
    }

    pub(crate) fn is_stray(&self, db: u8, entry: &Entry) -> bool {
        self.share.strays_from.is_some() && self.is_foreign(db, entry.name())
    }

    /// Whether [`Self::sweep`] has work. The keys of an open stream must stay.
    pub(crate) fn needs_sweep(&self) -> bool {
        self.share.strays_from.is_some() && self.share.intake.is_none()
    }

    /// Deletes the strays among the next few thousand keys.
    pub(crate) fn sweep(&mut self) {
        let Some((db, strays, next)) = self.next_strays().filter(|_| self.needs_sweep()) else { return };
        for key in strays.into_iter().map(|entry| entry.name().to_vec()).collect::<Vec<_>>() {
            self.remove_stored(db, &key);
        }
        self.share.strays_from = next;
    }

    pub(crate) fn next_strays(&self) -> Option<(u8, Vec<&Entry>, Option<Position>)> {
        let (db, mut entries, next) = self.page_at(self.share.strays_from?);
        entries.retain(|entry| self.is_stray(db, entry));
        Some((db, entries, next))
    }

    /// Answers `CLUSTER COUNTKEYSINSLOT` and `CLUSTER GETKEYSINSLOT`. It visits all keys.
    pub(crate) fn keys_in_slot(&self, call: Call<'_>, out: &mut Writer<'_>) {
        let Some(numbers) = call.args.iter().skip(2).map(|arg| parse_int(arg)).collect::<Option<Vec<_>>>() else {
            return out.error("ERR value is not an integer or out of range");
        };
        let wanted = call.args.get(2).and_then(|slot| parse_slot(slot));
        let keys = self.keys(call.db, call.now_ms).filter(|key| Some(slot(key)) == wanted);
        match *numbers {
            [_] if wanted.is_some() => out.count(keys.count()),
            [_] => out.error("ERR Invalid slot"),
            [_, count] if wanted.is_some() && count >= 0 => out.bulks(keys.take(count as usize).collect::<Vec<_>>()),
            _ => out.error("ERR Invalid slot or number of keys"),
        }
    }

    /// Returns some entries of one database, and the position after them unless they are the last.
    pub(super) fn page_at(&self, position: Position) -> (u8, Vec<&Entry>, Option<Position>) {
        let mut databases =
            (0..DATABASES).filter(|db| u64::from(*db) >= position >> 32 && self.databases[*db].len() > 0);
        let Some(db) = databases.next() else { return (0, Vec::new(), None) };
        let start = u64::from(db) << 32;
        let (entries, cursor) = self.databases[db].scan(position.saturating_sub(start) as u32, PAGE_KEYS);
        let next =
            if cursor == 0 { databases.next().map(|db| u64::from(db) << 32) } else { Some(start + u64::from(cursor)) };
        (db, entries, next)
    }

    pub(super) fn remove_stored(&mut self, db: u8, key: &[u8]) {
        if let Ok(place) = self.databases[db].search(self.hasher.short(key), key) {
            self.discard(db, place);
        }
    }

    fn is_foreign(&self, db: u8, key: &[u8]) -> bool {
        db < DATABASES && !self.holds_key(key)
    }
}

fn parse_slot(text: &[u8]) -> Option<u16> {
    u16::try_from(parse_int(text)?).ok().filter(|slot| *slot < SLOTS)
}

/// Less than a millisecond of work.
const PAGE_KEYS: usize = 2048;
