//! `CLUSTER SLOT-STATS`. Its only metric is `key-count`, as in Redis by default.
//!
//! Each group counts the keys of its own slots with [`Keyspace::slot_stats`]. The client's member merges the counts and
//! orders them with the same [`SlotQuery`].

use std::cmp::Reverse;
use std::ops::RangeInclusive;

use crate::model::error::{Error, Result};
use crate::model::keyspace::Keyspace;
use crate::model::number::parse_int;
use crate::model::resp::Writer;
use crate::model::slot::{SLOTS, slot};

/// Which slots to report, and in which order.
pub(crate) enum SlotQuery {
    Range(RangeInclusive<u16>),
    Ranking { limit: usize, is_ascending: bool },
}

impl SlotQuery {
    /// Parses the whole request, including `CLUSTER SLOT-STATS`.
    pub(crate) fn parse(args: &[&[u8]]) -> Result<Self> {
        match args {
            [_, _, word, first, last] if word.eq_ignore_ascii_case(b"slotsrange") => {
                let (first, last) = parse_slot(first).zip(parse_slot(last)).ok_or(BAD_SLOT)?;
                if first > last {
                    let text = format!("ERR Start slot number {first} is greater than end slot number {last}");
                    return Err(Error::join(&[text.as_bytes()]));
                }
                Ok(Self::Range(first..=last))
            }
            [_, _, word, metric, options @ ..] if word.eq_ignore_ascii_case(b"orderby") => {
                if metric.eq_ignore_ascii_case(b"key-count") { Self::parse_ranking(options) } else { Err(BAD_METRIC) }
            }
            _ => Err(BAD_FORM),
        }
    }

    /// Writes the reply. `counts` has each slot of the node with its number of keys.
    pub(crate) fn reply(&self, mut counts: Vec<(u16, usize)>, out: &mut Writer<'_>) {
        counts.sort_unstable();
        match self {
            Self::Range(slots) => counts.retain(|(slot, _)| slots.contains(slot)),
            Self::Ranking { is_ascending: true, .. } => counts.sort_by_key(|(_, keys)| *keys),
            Self::Ranking { .. } => counts.sort_by_key(|(_, keys)| Reverse(*keys)),
        }
        if let Self::Ranking { limit, .. } = self {
            counts.truncate(*limit);
        }
        out.array(counts.len());
        for (slot, keys) in counts {
            out.array(2);
            out.int(slot.into());
            out.map(1);
            out.bulk(b"key-count");
            out.count(keys);
        }
    }

    fn parse_ranking(mut options: &[&[u8]]) -> Result<Self> {
        let mut limit = None;
        let mut is_ascending = None;
        while let Some(option) = options.split_off_first() {
            let has_limit = limit.is_some();
            let has_order = is_ascending.is_some();
            let is_repeated = match &*option.to_ascii_lowercase() {
                b"limit" => {
                    let count = parse_int(options.split_off_first().ok_or(Error::SYNTAX)?);
                    limit = Some(count.filter(|count| (1..=SLOTS.into()).contains(count)).ok_or(BAD_LIMIT)?);
                    has_limit
                }
                order @ (b"asc" | b"desc") => {
                    is_ascending = Some(order == b"asc");
                    has_order
                }
                _ => return Err(Error::SYNTAX),
            };
            if is_repeated {
                return Err(Error::new("ERR Multiple filters of the same type are disallowed."));
            }
        }
        Ok(Self::Ranking { limit: limit.unwrap_or(SLOTS.into()) as usize, is_ascending: is_ascending == Some(true) })
    }
}

impl Keyspace {
    /// Runs `CLUSTER SLOT-STATS` for the slots of this group. It visits all keys.
    pub(super) fn slot_stats(&self, db: u8, now_ms: u64, args: &[&[u8]], out: &mut Writer<'_>) {
        let query = match SlotQuery::parse(args) {
            Ok(query) => query,
            Err(error) => return out.error(error),
        };
        let mut counts: Vec<_> = (0..SLOTS).map(|slot| (slot, 0)).collect();
        for key in self.keys(db, now_ms) {
            if let Some((_, keys)) = counts.get_mut(usize::from(slot(key))) {
                *keys += 1;
            }
        }
        let own = self.slots();
        counts.retain(|(slot, _)| own.contains(*slot));
        query.reply(counts, out);
    }
}

pub(super) fn parse_slot(text: &[u8]) -> Option<u16> {
    u16::try_from(parse_int(text)?).ok().filter(|slot| *slot < SLOTS)
}

const BAD_FORM: Error =
    Error::new("ERR unknown subcommand or wrong number of arguments for 'slot-stats'. Try CLUSTER HELP.");
const BAD_SLOT: Error = Error::new("ERR Invalid or out of range slot");
const BAD_METRIC: Error = Error::new("ERR Unrecognized sort metric for ORDERBY.");
const BAD_LIMIT: Error = Error::new("ERR Limit has to lie in between 1 and 16384 (maximum number of slots).");
