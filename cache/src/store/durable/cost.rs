//! Estimates how long work on a keyspace will take, before it starts.
//!
//! Replicas apply commands sequentially, so a long one delays the log. `execution.rs` requests an estimate before each
//! command, to pause, to move it to another thread, or to reject it above the limit `cache.work_max`. The first change
//! in place splits a long string into many small rows (`model/keyspace/fragments.rs`).
//!
//! The unit is about one nanosecond of an optimized build. An estimate decides whether a write is rejected and where a
//! pipeline ends, so it is part of the log format: it reads only replicated state, and a change needs a new
//! [`Batch::REVISION`](super::Batch::REVISION). It errs on the high side.
//!
//! An [`Estimate`] examines one command and the [`Size`]s of its keys, and multiplies the elements that it will touch
//! by one of the constants at the end of this file. The [`CostClass`] in the command table selects the formula. In a
//! transaction the earlier commands have not run yet, so a [`Forecast`] bounds what they will have added.
//! Argument 0 is the command's name, and 1 is usually its key.
//!
//! An estimate grows with the size of a key only if the command's work does. Otherwise a short read of a large key
//! would load all of it from disk, and a short write would be rejected. So for a command that stops at a match, the
//! estimate tries the search on up to [`COUNTED_MAX`] elements. It never visits more elements than it then charges for.
//! `tests/keyspace/complexity.txt` has the growth that each command is allowed.

use std::collections::BTreeMap;
use std::ops::Add;

use crate::model::command::{Call, Command, CostClass, Flags, Group};
use crate::model::databases::DATABASES;
use crate::model::families::args::index_range;
use crate::model::families::{Args, COUNTED_MAX, geo, lists, streams, zset_algebra, zset_ranges};
use crate::model::keyspace::{Entry, FRAGMENT_BYTES_MIN, Keyspace, STRING_BYTES_MAX, is_long};
use crate::model::number::parse_int;
use crate::model::value::{Stream, Value, Variant};

/// The work that may still be done without a pause. A million units take about a millisecond.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget(pub u64);

/// The estimate of one command.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Cost {
    /// The part that the limit applies to.
    pub(crate) work: u64,
    /// The part of `work` that depends on stored values, so that the size of the request does not bound it.
    pub(crate) value_work: u64,
    /// The part that removes data. It is never rejected, and a client cannot repeat it without adding the data again.
    pub(crate) removal: u64,
}

/// Upper bounds for what the earlier commands of a transaction will have done. A removal does not lower them.
#[derive(Debug, Default)]
pub(super) struct Forecast {
    /// By the hash of the key, whatever its database. A collision only raises the estimate.
    keys: BTreeMap<u32, Growth>,
    /// The new keys and their bytes.
    total: Size,
    /// Whether a `SWAPDB` precedes. A key may then have the value that it has now in any other database.
    has_swapped: bool,
}

/// What the earlier commands of a transaction may have done to one key.
#[derive(Clone, Copy, Debug, Default)]
struct Growth {
    /// Set if the key may have another value, of at most this size.
    replacement: Option<Size>,
    added: Size,
    splitting: Splitting,
}

/// Whether a command that changes a key's long string in place must pay for splitting it into fragments.
#[derive(Clone, Copy, Debug, Default)]
enum Splitting {
    /// It must unless the stored string is split.
    #[default]
    AsStored,
    /// An earlier command has paid.
    Paid,
    /// It must, because the key may have a new string.
    Due,
}

/// The number of elements of a value, and its memory. A string has no elements.
#[derive(Clone, Copy, Debug, Default)]
struct Size {
    len: u64,
    bytes: u64,
}

/// What a command will find at one of its keys.
#[derive(Clone, Copy, Default)]
struct Operand<'a> {
    size: Size,
    /// Set if the stored value will still be there, apart from some elements.
    value: Option<&'a Value>,
    /// The maximum number of elements that earlier commands add. `None` if the key will be exactly as it is now.
    added: Option<u64>,
}

/// One command, on the keys as a [`Forecast`] expects them.
struct Estimate<'a> {
    keyspace: &'a Keyspace,
    forecast: &'a Forecast,
    call: Call<'a>,
}

impl Budget {
    /// An unlimited budget. With it, no estimate is computed.
    pub const UNLIMITED: Self = Self(u64::MAX);

    /// Deducts the cost from the budget. Returns false, and spends nothing, if the cost is too high.
    pub(crate) fn spend(&mut self, cost: impl FnOnce() -> u64) -> bool {
        if *self == Self::UNLIMITED {
            return true;
        }
        let Some(left) = self.0.checked_sub(cost()) else { return false };
        self.0 = left;
        true
    }
}

impl Cost {
    pub(crate) fn total(self) -> u64 {
        self.work.saturating_add(self.removal)
    }
}

impl Forecast {
    /// Estimates the next command, and records what it may add.
    pub(super) fn advance(&mut self, keyspace: &Keyspace, call: Call<'_>) -> Cost {
        let Call { command, args, .. } = call;
        let estimate = Estimate { keyspace, forecast: self, call };
        let mut cost = estimate.cost();
        if !command.is_write() {
            return cost;
        }
        // A removal adds nothing. It still marks its keys as changed, so that a later search does not count on finding
        // an element that is gone by then.
        if command.cost.only_removes() {
            for key in command.keys(args) {
                self.keys.entry(keyspace.hash(key)).or_default().splitting = Splitting::Due;
            }
            return cost;
        }

        let result = estimate.result();
        let added = estimate.added();
        let replaces_string = command.group == Group::String
            && !matches!(command.cost, CostClass::Append | CostClass::SetRange | CostClass::GetWithDeadline);
        let fragment_bytes = estimate.fragment_bytes();
        cost.work += fragment_bytes.map_or(0, fragments_cost);

        if let Some((key, size)) = result {
            let size = size.max(estimate.operand(key).size);
            let growth = Growth { replacement: Some(size), added: Size::default(), splitting: Splitting::Due };
            self.keys.insert(keyspace.hash(key), growth);
            self.total = self.total + Size { len: 1, bytes: size.bytes };
            return cost;
        }

        self.has_swapped |= command.cost == CostClass::SwapDatabases;
        self.total = self.total + Size { len: command.keys(args).count() as u64, bytes: added.bytes };
        for key in command.keys(args) {
            let growth = self.keys.entry(keyspace.hash(key)).or_default();
            growth.added = if replaces_string { growth.added.max(added) } else { growth.added + added };
            if replaces_string {
                growth.splitting = Splitting::Due;
            } else if fragment_bytes.is_some() {
                growth.splitting = Splitting::Paid;
            }
            // These commands set a consumer group's position, so the stored one no longer tells how much a later
            // `XREADGROUP` reads. A replacement makes estimates ignore the stored value.
            if command.cost == CostClass::GroupPosition {
                growth.replacement.get_or_insert_default();
            }
        }
        cost
    }
}

impl<'a> Estimate<'a> {
    /// Adds up the cost of the request itself, of its work on the values, and of what it removes.
    fn cost(&self) -> Cost {
        let Call { command, args, .. } = self.call;
        let per_arg = match (command.is_write(), command.group) {
            (false, _) => LOOKUP,
            (true, Group::SortedSet | Group::Geo) => RANKED_ROW / 2 + ROW / 2,
            (true, Group::Hash) => ROW / 2,
            (true, Group::Stream) if command.cost == CostClass::StreamAdd => ELEMENT,
            (true, _) => ROW,
        };
        // Many elements make a large table, in which every step misses the CPU caches.
        let is_bulk =
            args.len() > 256 && matches!(command.group, Group::Set | Group::Hash | Group::SortedSet | Group::Geo);
        let per_arg = if is_bulk { 3 * per_arg } else { per_arg };
        let keys = if command.is_write() { KEY * command.keys(args).count() as u64 } else { LOOKUP };
        let request = keys + per_arg * args.len().saturating_sub(2) as u64 + self.request().bytes;

        let removal = self.removal();
        if command.cost.only_removes() {
            let work = if command.cost == CostClass::ListRemove { self.list_search() } else { 0 };
            return Cost { work, value_work: work, removal: removal.saturating_add(request) };
        }
        let value_work = self.work();
        Cost { work: value_work.saturating_add(request), value_work, removal }
    }

    /// Estimates what the command does with stored values. A command that is not listed visits the elements that it
    /// [touches](Self::touched).
    fn work(&self) -> u64 {
        let Call { command, args, .. } = self.call;
        let first = || self.first().size;
        let stored = |per_element| self.result().map_or(0, |(_, size)| size.cost(per_element));
        // The time to match a name grows with the pattern, and any argument may be the pattern.
        let pattern = || args.iter().map(|arg| pattern_len(arg) as u64 / 8 + 1).max().unwrap_or(1);
        let count = args.len() as u64;
        match command.cost {
            CostClass::SwapDatabases => {
                let named = (0..DATABASES).filter(|db| [self.number(1), self.number(2)].contains(&i64::from(*db)));
                // Every long string is written again, and counts as split. One that an earlier command has stored or
                // moved is paid for, because a flush writes it only once.
                let strings = |db| fragments_cost(self.keyspace.long_string_bytes(db));
                named.map(|db| self.keys_of(db).len * 3 * KEY + strings(db)).sum()
            }
            CostClass::KeysInSlot => self.own_keys().cost(ELEMENT),
            CostClass::SlotStats => self.own_keys().cost(ELEMENT).saturating_add(u64::from(crate::SLOTS) * ELEMENT),
            // During a slot migration the database also has keys of other groups, which these commands must skip.
            CostClass::CountKeys | CostClass::RandomKey if self.keyspace.may_have_orphans(self.call.db) => {
                self.own_keys().cost(ELEMENT)
            }
            // `RANDOMKEY` skips expired keys individually.
            CostClass::RandomKey => match self.keyspace.expired(self.call.now_ms).take(COUNTED_MAX).count() {
                COUNTED_MAX => self.own_keys().cost(ELEMENT).max(COUNTED_MAX as u64 * LOOKUP),
                expired => expired as u64 * LOOKUP,
            },
            CostClass::MatchKeys => self.own_keys().cost(ELEMENT).saturating_mul(pattern()),
            CostClass::ScanKeys => self.scanned_keys().cost(LOOKUP).saturating_mul(pattern()),
            CostClass::ScanElements => first().part(page(args, 10)).cost(ELEMENT).saturating_mul(pattern()),
            CostClass::CommonSubsequence => {
                self.operands().map(|operand| operand.size.bytes).fold(4, u64::saturating_mul)
            }
            CostClass::Sort => {
                let patterns = args.iter().filter(|arg| arg.contains(&b'*') || **arg == b"#");
                let lookups: u64 = patterns.map(|pattern| LOOKUP + 2 * pattern.len() as u64).sum();
                first().cost(SORTED + lookups).saturating_add(stored(ROW))
            }
            CostClass::SetUnion => self.sources().sum::<Size>().cost(SORTED).saturating_add(stored(ROW)),
            CostClass::SortedUnion => self.sources().sum::<Size>().cost(2 * SORTED).saturating_add(stored(RANKED_ROW)),
            CostClass::IntersectionSize => {
                let tried = self.searched_to_limit().unwrap_or(u64::MAX);
                self.candidates().part(tried).cost(LOOKUP).saturating_mul(command.keys(args).count() as u64)
            }
            CostClass::SetIntersection | CostClass::SetDifference => {
                self.candidates().cost(LOOKUP).saturating_mul(count - 1).saturating_add(stored(ROW))
            }
            CostClass::SortedIntersection | CostClass::SortedDifference => {
                self.candidates().cost(LOOKUP).saturating_mul(count - 1).saturating_add(stored(RANKED_ROW + SORTED))
            }
            CostClass::StoreRange => stored(RANKED_ROW),
            CostClass::Copy => stored(RANKED_ROW).saturating_add(self.moved_fragments()),
            CostClass::GeoSearch | CostClass::GeoRadius if command.is_write() => {
                self.sources().next().map_or(0, |set| self.touched(set).cost(2 * SORTED) + stored(RANKED_ROW))
            }
            CostClass::GeoSearch => self.touched(self.first()).cost(2 * SORTED),
            // Only a string, which has no elements, is copied.
            CostClass::Rename if first().len == 0 => first().bytes + self.moved_fragments(),
            CostClass::Rename => 0,
            CostClass::SetString if !args.iter().skip(3).any(|arg| arg.eq_ignore_ascii_case(b"get")) => 0,
            CostClass::Pending => self.touched(self.first()).len * ELEMENT,
            CostClass::BitOperation => self.sources().sum::<Size>().bytes.saturating_add(stored(0)),
            CostClass::SetRange | CostClass::SetBit | CostClass::BitField => copy_cost(self.added().bytes),
            CostClass::GetRange => {
                copy_cost(index_range(self.number(2), self.number(3), first().bytes as usize).len() as u64)
            }
            CostClass::BitCount => copy_cost(self.bytes_in_range(2)),
            CostClass::BitPosition => copy_cost(self.bytes_in_range(3)),
            CostClass::Append
            | CostClass::Constant
            | CostClass::Deadline
            | CostClass::StreamAdd
            | CostClass::Restore => 0,
            CostClass::HyperLogLogAdd | CostClass::HyperLogLogCount | CostClass::HyperLogLogMerge => {
                self.operands().map(|key| HYPERLOGLOG + key.size.bytes).sum()
            }
            CostClass::ListSearch => self.list_search(),
            CostClass::Sample => {
                // Only a negative count repeats elements.
                let most = if self.number(2) < 0 { u64::MAX } else { first().len };
                first().part(1).cost(SORTED).saturating_mul(magnitude(args.get(2)).min(most).max(1))
            }
            CostClass::StreamRead => self.read_from_streams().fold(Size::default(), Size::add).cost(ELEMENT),
            CostClass::GroupRead => self.read_from_streams().fold(Size::default(), Size::add).cost(RANKED_ROW),
            CostClass::Claim | CostClass::AutoClaim => self.all_touched(RANKED_ROW),
            // The other commands on strings fail immediately on a collection.
            _ if command.group == Group::String
                || command.group == Group::Bitmap
                || command.cost == CostClass::Dump =>
            {
                let is_read = |operand: &Operand| operand.size.len == 0 || command.cost == CostClass::Dump;
                self.operands().filter(is_read).map(|operand| operand.size.cost(ELEMENT) / 2).sum()
            }
            _ if command.is_write() && command.flags.contains(Flags::FAST) => 0,
            _ => self.all_touched(ELEMENT),
        }
    }

    /// Estimates what the command removes. Elements are removed individually. Whole values and large databases are left
    /// to the background.
    fn removal(&self) -> u64 {
        let Call { command, db, .. } = self.call;
        let flush = |db| if self.keyspace.clears_lazily(db) { 0 } else { self.all_keys(db..db + 1).len * KEY };
        match command.cost {
            _ if !command.is_write() => 0,
            CostClass::FlushDatabase => flush(db),
            CostClass::FlushAll => (0..DATABASES).map(flush).sum(),
            // `RESTORE` checks the work limit itself while it decodes. Counting its payload here, where nothing is
            // rejected, only moves a large one to another thread.
            CostClass::Restore => self.expanded_payload().bytes,
            CostClass::StreamAdd => self.all_touched(ROW),
            CostClass::Delete => 0,
            // These commands copy what remains if that is less.
            CostClass::ListTrim | CostClass::RemoveRange => {
                let size = self.first().size;
                let removed = self.touched(self.first()).len;
                size.part(removed.min(size.len - removed + 1024)).cost(RANKED_ROW)
            }
            _ if command.cost.only_removes() => self.all_touched(RANKED_ROW),
            _ => 0,
        }
    }

    /// If the command changes a long string in place, returns how many bytes the next flush writes as small rows, apart
    /// from a few that the request pays for. That is what the string grows by, and all of it if this change splits it.
    fn fragment_bytes(&self) -> Option<u64> {
        let Self { keyspace, forecast, call } = *self;
        if !matches!(
            call.command.cost,
            CostClass::Append
                | CostClass::SetRange
                | CostClass::SetBit
                | CostClass::BitField
                | CostClass::HyperLogLogAdd
        ) {
            return None;
        }
        let key = call.command.keys(call.args).next()?;
        let Size { len, bytes } = self.operand(key).size;
        if len > 0 || !is_long(bytes as usize) {
            return None;
        }
        let growth = forecast.keys.get(&keyspace.hash(key));
        let is_split = match growth.map(|growth| growth.splitting).unwrap_or_default() {
            Splitting::AsStored => !forecast.has_swapped && keyspace.stored(call.db, key).is_some_and(Entry::is_split),
            Splitting::Paid => true,
            Splitting::Due => false,
        };
        Some(self.added().bytes + if is_split { 0 } else { bytes })
    }

    /// Estimates the rows of a split string at the first key, which are written again under another key.
    fn moved_fragments(&self) -> u64 {
        let Call { command, args, db, .. } = self.call;
        let Some(key) = command.keys(args).next() else { return 0 };
        // After an earlier command, the key may have a split string that is not stored there yet.
        let Operand { size, added, .. } = self.operand(key);
        let is_unknown = added.is_some() || self.forecast.has_swapped;
        let may_be_split = is_unknown || self.keyspace.stored(db, key).is_some_and(Entry::is_split);
        if may_be_split && size.len == 0 && is_long(size.bytes as usize) { fragments_cost(size.bytes) } else { 0 }
    }

    /// Estimates the search of `LINSERT`, `LPOS` or `LREM`.
    fn list_search(&self) -> u64 {
        let operand = self.first();
        let compared = match operand.unchanged() {
            Some(Value::List(list)) => lists::searched(self.call.command.kind(), self.call.args, list) as u64,
            Some(_) => 0,
            None => operand.size.len,
        };
        operand.size.part(compared).search_cost()
    }

    /// The members that `SINTERCARD` or `ZINTERCARD` tries before it reaches its `LIMIT`, if that is known.
    fn searched_to_limit(&self) -> Option<u64> {
        let Call { command, args, db, .. } = self.call;
        let unchanged = |key| self.operand(key).unchanged().and(self.keyspace.stored(db, key));
        let entries: Vec<_> = command.keys(args).map(unchanged).collect::<Option<_>>()?;
        zset_algebra::searched(&entries, args.get(2 + entries.len()..)?).map(|count| count as u64)
    }

    /// The elements that a geospatial search or `XPENDING` visits, if it is known to end early.
    fn searched(&self, operand: Operand<'_>) -> Option<u64> {
        let Call { command, args, now_ms, .. } = self.call;
        let count = match operand.unchanged()? {
            Value::SortedSet(set) if command.group == Group::Geo => geo::searched(command.kind(), args, set),
            Value::Stream(stream) if command.cost == CostClass::Pending => {
                streams::pending::searched(args, stream, now_ms)
            }
            _ => None,
        };
        count.map(|count| count as u64)
    }

    /// The entries that `XREAD` or `XREADGROUP` reads from each of its keys.
    fn read_from_streams(&self) -> impl Iterator<Item = Size> {
        // An invalid request has no keys.
        let read = self.call.command.stream_read(self.call.args).unwrap_or_default();
        let count_max = read.count.map_or(u64::MAX, |count| count as u64);
        self.operands().enumerate().map(move |(at, operand)| {
            let stored = |value| Stream::of(value).and_then(|stream| read.available(at, stream)).unwrap_or(0);
            let count = operand.value.map_or(operand.size.len, |value| operand.with_added(stored(value)));
            operand.size.part(count.min(count_max))
        })
    }

    /// The bytes of a string that `BITCOUNT` or `BITPOS` reads. `[first [last [BYTE | BIT]]]` begins at argument `at`.
    fn bytes_in_range(&self, at: usize) -> u64 {
        let args = self.call.args;
        let Size { len, bytes } = self.first().size;
        // The command fails immediately on a collection.
        let bytes = if len == 0 { bytes } else { 0 };
        let last = if args.len() > at + 1 { self.number(at + 1) } else { -1 };
        let per_byte = if args.get(at + 2).is_some_and(|unit| unit.eq_ignore_ascii_case(b"bit")) { 8 } else { 1 };
        index_range(self.number(at), last, (bytes * per_byte) as usize).len() as u64 / per_byte
    }

    /// The key that gets a new value, and the size of that value.
    fn result(&self) -> Option<(&'a [u8], Size)> {
        let Call { command, args, .. } = self.call;
        let size = match command.cost {
            _ if !command.is_write() => return None,
            CostClass::Rename | CostClass::Copy => self.first().size,
            CostClass::SetUnion | CostClass::SortedUnion => self.sources().sum::<Size>(),
            CostClass::HyperLogLogMerge => Size { len: 0, bytes: 1 << 14 },
            CostClass::SetIntersection
            | CostClass::SortedIntersection
            | CostClass::SetDifference
            | CostClass::SortedDifference => self.candidates(),
            CostClass::BitOperation => self.sources().map(|operand| operand.size).fold(Size::default(), Size::max),
            CostClass::StoreRange | CostClass::GeoSearch => self.touched(self.sources().next()?),
            CostClass::GeoRadius if command.keys(args).count() > 1 => self.touched(self.first()),
            CostClass::Sort if command.keys(args).count() > 1 => {
                let patterns = args.iter().filter(|arg| arg.eq_ignore_ascii_case(b"get")).count();
                self.first().size.times(patterns.max(1) as u64)
            }
            CostClass::Restore => self.expanded_payload(),
            _ => return None,
        };
        Some((if stores_first(command) { command.keys(args).next() } else { command.keys(args).last() }?, size))
    }

    /// Bounds the value in the payload of `RESTORE`, which may be compressed. Its first byte is 0 for a string.
    fn expanded_payload(&self) -> Size {
        let bytes = self.request().bytes;
        let is_string = matches!(self.call.args.get(3), Some([0, ..]));
        Size { len: u64::from(!is_string) * bytes / 2, bytes }.times(if is_string { 100 } else { 40 })
    }

    /// Bounds what a write without a [result](Self::result) adds to each of its keys.
    fn added(&self) -> Size {
        let Call { command, args, .. } = self.call;
        let up_to =
            |end: u64| Size { len: 0, bytes: end.min(STRING_BYTES_MAX as u64).saturating_sub(self.first().size.bytes) };
        match command.cost {
            CostClass::SetRange => up_to(magnitude(args.get(2)).saturating_add(self.request().bytes)),
            CostClass::SetBit => up_to(magnitude(args.get(2)) / 8),
            CostClass::BitField => {
                let fields = args.array_windows().filter(|[kind, _]| matches!(kind, [b'i' | b'u' | b'I' | b'U', ..]));
                let end = |[_, at]: &[&[u8]; 2]| match at.strip_prefix(b"#") {
                    Some(index) => magnitude(Some(&index)).saturating_mul(8),
                    None => magnitude(Some(at)) / 8,
                };
                up_to(fields.map(end).max().unwrap_or(0))
            }
            CostClass::HyperLogLogAdd => up_to(1 << 14),
            // With elements added, later estimates would not treat the key as a string.
            CostClass::Deadline => Size::default(),
            CostClass::ListMove => self.first().size.part(1),
            CostClass::GroupRead => self.read_from_streams().fold(Size::default(), Size::max),
            CostClass::AutoClaim => self.touched(self.first()),
            CostClass::StreamAdd => Size { len: 1, ..self.request() },
            _ if command.group == Group::String => {
                Size { len: 0, bytes: args.iter().map(|arg| arg.len() as u64).max().unwrap_or(0) }
            }
            _ => self.request(),
        }
    }

    /// The elements of a collection that the command reads, copies or removes. They are assumed to be of average size.
    fn touched(&self, operand: Operand<'_>) -> Size {
        if let Some(count) = self.searched(operand) {
            return operand.size.part(count);
        }
        let Call { command, args, .. } = self.call;
        let len = operand.size.len;
        let in_range = || index_range(self.number(2), self.number(3), len as usize).len() as u64;
        let found = |count: Option<usize>| count.map_or(len, |count| operand.with_added(count));
        // Only the estimate of a removal depends on this setting, and `BatchExecution` sets it before it uses one.
        let node_entries = self.keyspace.stream_node_entries as usize;
        let in_stream = |stream| operand.with_added(streams::touched(command.kind(), args, stream, node_entries));
        operand.size.part(match (command.cost, operand.value) {
            (_, Some(value)) if has_wrong_type(command, value) => operand.with_added(0),
            (CostClass::PopCount, _) => magnitude(args.get(2)).max(1),
            (CostClass::PopMany, _) => page(args, 1),
            (CostClass::ListRange, _) => in_range(),
            (CostClass::ListTrim, _) => len - in_range(),
            (CostClass::OneElement | CostClass::PopOne | CostClass::ListMove, _) => 1,
            (CostClass::ListRemove, _) if self.number(2) != 0 => self.number(2).unsigned_abs(),
            // Usually there is one match. Counting them would double the search.
            (CostClass::ListRemove, _) => len / 256,
            (CostClass::NamedElements | CostClass::Claim, _) => args.len() as u64,
            (CostClass::AutoClaim, Some(Value::Stream(stream))) => {
                page(args, 100).saturating_mul(2).min(in_stream(stream))
            }
            (CostClass::AutoClaim, _) => page(args, 100).saturating_mul(2),
            (_, Some(Value::SortedSet(set))) if command.group == Group::Geo => {
                found(geo::candidates(command.kind(), args, set))
            }
            (_, Some(Value::Stream(stream))) if command.group == Group::Stream => in_stream(stream),
            _ if command.flags.contains(Flags::FAST) => args.len() as u64,
            (_, Some(Value::SortedSet(set))) => found(zset_ranges::selected(command.kind(), args, set)),
            _ => len,
        })
    }

    /// Estimates the elements that the command touches in all its keys.
    fn all_touched(&self, per_element: u64) -> u64 {
        // Only the first collection loses elements, and `touched` reads all arguments.
        let count = if self.call.command.cost.pops() { 1 } else { usize::MAX };
        let collections = self.operands().filter(|operand| operand.size.len > 0).take(count);
        collections.map(|operand| self.touched(operand).cost(per_element)).fold(0, u64::saturating_add)
    }

    /// The elements that an intersection or a difference looks up in its other inputs.
    fn candidates(&self) -> Size {
        let mut sizes = self.sources().map(|operand| operand.size);
        let is_difference = matches!(self.call.command.cost, CostClass::SetDifference | CostClass::SortedDifference);
        if is_difference { sizes.next() } else { sizes.min_by_key(|size| size.len) }.unwrap_or_default()
    }

    /// Returns what the command will find at this key: the stored value, together with the forecast.
    fn operand(&self, key: &[u8]) -> Operand<'a> {
        let Self { keyspace, forecast, call } = *self;
        let growth = if forecast.keys.is_empty() { None } else { forecast.keys.get(&keyspace.hash(key)).copied() };
        let Growth { mut replacement, added, .. } = growth.unwrap_or_default();
        if forecast.has_swapped {
            let anywhere = (0..DATABASES).filter_map(|db| keyspace.stored(db, key)).map(Size::of);
            replacement = Some(anywhere.fold(replacement.unwrap_or_default(), Size::max));
        }
        let entry = keyspace.stored(call.db, key);
        Operand {
            size: entry.map(Size::of).unwrap_or_default().max(replacement.unwrap_or_default()) + added,
            value: entry.and_then(Entry::value).filter(|_| replacement.is_none()),
            added: growth.map(|_| added.len),
        }
    }

    fn operands(&self) -> impl Iterator<Item = Operand<'a>> {
        self.call.command.keys(self.call.args).map(|key| self.operand(key))
    }

    /// Iterates over the operands without the destination of a command that stores its result.
    fn sources(&self) -> impl Iterator<Item = Operand<'a>> {
        self.operands().skip(usize::from(stores_first(self.call.command)))
    }

    fn first(&self) -> Operand<'a> {
        self.operands().next().unwrap_or_default()
    }

    /// Measures the names on the page of a `SCAN`. The size of the whole database says little about them.
    fn scanned_keys(&self) -> Size {
        let count = page(self.call.args, 10);
        let Forecast { total, has_swapped, .. } = self.forecast;
        if count > 50_000 || *has_swapped {
            return self.own_keys();
        }
        let bytes = self.keyspace.name_bytes(self.call.db, self.number(1) as u32, count as usize);
        Size { len: count, bytes } + total.part(count)
    }

    /// The number of keys in the selected database, and the length of their names.
    fn own_keys(&self) -> Size {
        self.keys_of(self.call.db)
    }

    fn keys_of(&self, db: u8) -> Size {
        self.all_keys(if self.forecast.has_swapped { 0..DATABASES } else { db..db + 1 })
    }

    fn all_keys(&self, databases: std::ops::Range<u8>) -> Size {
        let of = |db| Size { len: self.keyspace.database_len(db), bytes: self.keyspace.database_name_bytes(db) };
        databases.map(of).fold(self.forecast.total, Size::add)
    }

    /// The size of the request. The name and the key do not count as elements.
    fn request(&self) -> Size {
        let args = self.call.args;
        Size { len: args.len().saturating_sub(2) as u64, bytes: args.iter().map(|arg| arg.len() as u64).sum() }
    }

    /// Returns the argument at this position as an integer, or 0.
    fn number(&self, at: usize) -> i64 {
        self.call.args.get(at).and_then(|arg| parse_int(arg)).unwrap_or(0)
    }
}

impl<'a> Operand<'a> {
    /// The stored value, if the command will find exactly that. Only then can an estimate try a search.
    fn unchanged(self) -> Option<&'a Value> {
        self.value.filter(|_| self.added.is_none())
    }

    /// Raises a count of stored elements by those that earlier commands may add.
    fn with_added(self, count: usize) -> u64 {
        (count as u64).saturating_add(self.added.unwrap_or(0))
    }
}

impl Size {
    fn of(entry: &Entry) -> Self {
        Self { len: entry.collection().map_or(0, |collection| collection.len() as u64), bytes: entry.expanded_bytes() }
    }

    fn cost(self, per_element: u64) -> u64 {
        self.len.saturating_mul(per_element).saturating_add(self.bytes)
    }

    /// Estimates a search through all elements. Comparing is faster than copying.
    fn search_cost(self) -> u64 {
        self.len * 6 + self.bytes / 16
    }

    /// The size of `len` average elements.
    fn part(self, len: u64) -> Self {
        let len = len.min(self.len);
        Self { len, bytes: self.bytes / self.len.max(1) * len }
    }

    fn times(self, factor: u64) -> Self {
        Self {
            len: self.len.saturating_mul(factor).min(SIZE_MAX),
            bytes: self.bytes.saturating_mul(factor).min(SIZE_MAX),
        }
    }

    fn max(self, other: Self) -> Self {
        Self { len: self.len.max(other.len), bytes: self.bytes.max(other.bytes) }
    }
}

impl Add for Size {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { len: (self.len + other.len).min(SIZE_MAX), bytes: (self.bytes + other.bytes).min(SIZE_MAX) }
    }
}

impl<'a> std::iter::Sum<Operand<'a>> for Size {
    fn sum<I: Iterator<Item = Operand<'a>>>(operands: I) -> Self {
        operands.fold(Self::default(), |sum, operand| sum + operand.size)
    }
}

/// Estimates a command that runs next.
pub(crate) fn cost_of(keyspace: &Keyspace, call: Call<'_>) -> Cost {
    Estimate { keyspace, forecast: &Forecast::default(), call }.cost()
}

/// Estimates the removal of a key.
pub(crate) fn removal_cost(entry: &Entry) -> u64 {
    KEY + copy_cost(entry.bytes().min(1 << 20))
}

pub(crate) fn copy_cost(bytes: u64) -> u64 {
    bytes / 2
}

/// Estimates the flush of this many bytes of split strings.
fn fragments_cost(bytes: u64) -> u64 {
    copy_cost(bytes) + bytes / FRAGMENT_BYTES_MIN as u64 * ROW
}

/// Whether the command is for another type of collection, and so fails before it touches an element.
fn has_wrong_type(command: &Command, value: &Value) -> bool {
    match command.group {
        Group::SortedSet | Group::Geo => !matches!(value, Value::SortedSet(_)),
        Group::Hash => !matches!(value, Value::Hash(_)),
        Group::List => !matches!(value, Value::List(_)),
        Group::Set => !matches!(value, Value::Set(_)),
        Group::Stream => !matches!(value, Value::Stream(_)),
        _ => false,
    }
}

/// Whether the command's first key is its destination.
fn stores_first(command: &Command) -> bool {
    match command.cost {
        CostClass::SetUnion
        | CostClass::SetIntersection
        | CostClass::SetDifference
        | CostClass::SortedUnion
        | CostClass::SortedIntersection
        | CostClass::SortedDifference
        | CostClass::GeoSearch => command.is_write(),
        CostClass::StoreRange | CostClass::BitOperation | CostClass::HyperLogLogMerge | CostClass::Restore => true,
        _ => false,
    }
}

/// The length of a pattern without its plain prefix, which costs no more than reading the name.
fn pattern_len(pattern: &[u8]) -> usize {
    pattern.iter().skip_while(|byte| !matches!(byte, b'*' | b'[')).count()
}

/// The largest number that follows the word `COUNT`, but at least `default`.
fn page(args: Args<'_>, default: u64) -> u64 {
    let counts = args.array_windows().filter(|[name, _]| name.eq_ignore_ascii_case(b"count"));
    counts.map(|[_, count]| magnitude(Some(count))).fold(default, u64::max)
}

/// The absolute value of an integer argument, or 0.
fn magnitude(arg: Option<&&[u8]>) -> u64 {
    arg.and_then(|arg| parse_int(arg)).map_or(0, i64::unsigned_abs)
}

/// Visiting an element and copying it into a reply.
pub(super) const ELEMENT: u64 = 40;
/// Finding a key or an element that is not in the CPU caches.
pub(super) const LOOKUP: u64 = 200;
/// An element's part in a sort.
const SORTED: u64 = 400;
/// Adding or removing an element, together with its row.
const ROW: u64 = 600;
/// Adding or removing an element of a sorted set, together with its row.
const RANKED_ROW: u64 = 1_500;
/// Changing a key, together with its row and its notifications.
pub(crate) const KEY: u64 = 2_000;
/// Decoding and encoding the registers of one HyperLogLog.
const HYPERLOGLOG: u64 = 4_000;
/// The largest size in an estimate. It keeps the arithmetic from overflowing.
const SIZE_MAX: u64 = 1 << 38;
