//! Objects with log entries. The manifest says which group and index each entry has.
//!
//! ```text
//! entry: │ epoch u64 │ kind u8 │ sections u32 │ head len u32 │ head │ section len u32 │ section │ …     little-endian
//! ```

use bytes::{Buf as _, BufMut as _, Bytes};
use triune_storage::{Entry, Index, Position, StreamId, WalReader};

use super::error::ArchiveError;
use super::manifest::{EntriesObject, EntryRange};
use super::objects::{Archive, OBJECT_BYTES, Upload, timed_key};
use super::parallel::in_order;

/// Uploads the `wanted` entries of a log into new objects, and returns those. The member must have applied them all.
///
/// A range ends early where the log no longer has its entries. `log_ms` is the time of the cut.
///
/// # Errors
/// If the bucket fails, or the work is cancelled.
pub fn put_entries(
    archive: &Archive,
    log: &WalReader,
    wanted: &[EntryRange],
    log_ms: u64,
    upload: Upload<'_>,
) -> Result<Vec<EntriesObject>, ArchiveError> {
    let Upload { id, is_cancelled } = upload;
    let mut unread = Vec::from_iter(wanted.iter().rev().copied());
    let bodies = std::iter::from_fn(|| next_body(log, &mut unread));
    let put = |(number, (ranges, body)): (usize, (Vec<EntryRange>, Vec<u8>))| {
        let key = format!("{}-{id:016x}-{number}", timed_key(ENTRIES, log_ms));
        archive.put_private(&key, &body).map(|()| EntriesObject { key, ranges })
    };
    let mut objects = Vec::new();
    in_order(archive.concurrency, bodies.enumerate(), put, |object| {
        objects.push(object?);
        if is_cancelled() { Err(ArchiveError::Interrupted) } else { Ok(()) }
    })?;
    Ok(objects)
}

/// Fills one object from the ranges at the end of `unread`. Returns `None` if no entry is left.
fn next_body(log: &WalReader, unread: &mut Vec<EntryRange>) -> Option<(Vec<EntryRange>, Vec<u8>)> {
    let mut ranges = Vec::new();
    let mut body = Vec::new();
    while body.len() < OBJECT_BYTES
        && let Some(range) = unread.pop()
    {
        let read = log.read(StreamId(range.group), Index(range.first)..=Index(range.last), OBJECT_BYTES - body.len());
        let entries = read.unwrap_or_else(|error| {
            tracing::debug!(group = range.group, %error, "the log lacks entries for the archive");
            Vec::new()
        });
        let Some(last) = entries.last().map(|entry| entry.position.index.0) else { continue };

        let start = body.len();
        for entry in &entries {
            encode(entry, &mut body);
        }
        ranges.push(EntryRange { last, bytes: (body.len() - start) as u64, ..range });
        if last < range.last {
            unread.push(EntryRange { first: last + 1, ..range });
        }
    }
    (!ranges.is_empty()).then_some((ranges, body))
}

/// Reads an object. Returns the entries of each of its ranges.
pub(super) fn get_entries(archive: &Archive, object: &EntriesObject) -> Result<Vec<Vec<Entry>>, ArchiveError> {
    let mut body = archive.get(&object.key)?;
    let mut decode_range = |range: &EntryRange| -> Option<Vec<Entry>> {
        (range.first..=range.last).map(|index| decode(&mut body, index)).collect()
    };
    let entries: Option<_> = object.ranges.iter().map(&mut decode_range).collect();
    entries
        .filter(|_| body.is_empty())
        .ok_or_else(|| archive.corrupt(&object.key, "its entries do not match the manifest"))
}

fn encode(entry: &Entry, body: &mut Vec<u8>) {
    body.put_u64_le(entry.position.epoch.0);
    body.put_u8(entry.kind);
    body.put_u32_le(entry.sections.len() as u32);
    for part in [&entry.head].into_iter().chain(&entry.sections) {
        body.put_u32_le(part.len() as u32);
        body.put_slice(part);
    }
}

fn decode(body: &mut Bytes, index: u64) -> Option<Entry> {
    let position = Position::new(body.try_get_u64_le().ok()?, index);
    let kind = body.try_get_u8().ok()?;
    let sections = body.try_get_u32_le().ok()?;
    let head = decode_part(body)?;
    let sections = (0..sections).map(|_| decode_part(body)).collect::<Option<_>>()?;
    Some(Entry { position, kind, head, sections })
}

/// The result is a copy. A store may keep it for long, and a slice would keep the whole object in memory.
fn decode_part(body: &mut Bytes) -> Option<Bytes> {
    let len = body.try_get_u32_le().ok()? as usize;
    let part = Bytes::copy_from_slice(body.get(..len)?);
    body.advance(len);
    Some(part)
}

pub(super) const ENTRIES: &str = "entries/";
