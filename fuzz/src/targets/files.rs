//! Files in the data directory: log segments and the identity. The offsets are those of `storage/docs/wal-format.md`
//! and `member/docs/formats.md`.

use std::sync::Arc;

use triune_storage::testing::Section;
use triune_storage::{
    Disk as _, Entry, Forcing, Identity, Index, MemDisk, OpenMode, Position, StreamBatch, StreamId, Wal, WalConfig,
    layout,
};

use super::cap::Cap;
use super::{PAYLOAD, crc_of, join, len_at, seal, split};

pub(super) const WAL_DIR: &str = "wal";
const BLOCK: usize = 512;
const SEGMENT_BYTES: usize = 8 << 10;

pub(super) fn wal_config() -> WalConfig {
    WalConfig { segment_bytes: SEGMENT_BYTES as _, reserve: false, ..WalConfig::default() }
}

/// The input is up to three segments. Every entry that recovery reports as intact is then read.
pub(super) fn wal(input: &[u8]) -> bool {
    let disk = Arc::new(MemDisk::new());
    disk.create_dir_all(WAL_DIR).unwrap();
    for (seq, segment) in (1..=3).zip(split(input)) {
        let mut segment = segment.to_vec();
        // An input of whole blocks omits the unused ones. Any other represents a truncated file.
        if segment.len().is_multiple_of(BLOCK) {
            segment.resize(segment.len().max(SEGMENT_BYTES), 0);
        }
        seal_segment(&mut segment);
        write_file(&disk, &format!("{WAL_DIR}/{seq:016x}.seg"), &segment);
    }
    // Recovery may preallocate a file of the size that a header states, and this disk is on the heap.
    disk.set_capacity(Some(disk.used() + (16 << 10)));
    Cap::BUFFERED.check(input.len(), || {
        let Ok((wal, recovered)) = Wal::open(disk, WAL_DIR, wal_config()) else { return false };
        let mut intact = !recovered.is_faulty() && recovered.stats.entries_ok > 0;
        for (&id, stream) in &recovered.streams {
            for run in &stream.runs {
                intact &= wal.reader().read(id, run.first..=run.last, input.len()).is_ok();
                intact &= wal.reader().locate(id, run.last, Section::Head).is_ok();
            }
        }
        intact
    })
}

/// A segment begins with two blocks, each with a header that has its checksum at byte 60. The salt is part of all later
/// checksums, and the chain value is the checksum of the previous batch. `TWB1` begins a batch, and `TWC1` the commit
/// frame in the last 32 bytes of a block.
fn seal_segment(file: &mut [u8]) -> Option<()> {
    for at in [0, BLOCK] {
        seal(file, at + 60, crc_of(&[file.get(at..at + 60)?]));
    }
    let salt = file[24..32].to_vec();
    let mut chain = len_at(file, 48)? as u32;
    for at in (2 * BLOCK..file.len()).step_by(BLOCK) {
        if file[at..].starts_with(b"TWB1") {
            seal(file, at + 56, chain);
            chain = seal_batch(file, at, &salt).unwrap_or(chain);
        }
        let commit = at + BLOCK - 32;
        if file.get(commit..commit + 32)?.starts_with(b"TWC1") {
            seal(file, commit + 4, chain);
            seal(file, commit + 28, crc_of(&[&salt, &file[commit..commit + 28]]));
        }
    }
    Some(())
}

/// Seals a batch's header and records, and returns the checksum for its commit frame.
fn seal_batch(file: &mut [u8], at: usize, salt: &[u8]) -> Option<u32> {
    seal(file, at + 60, crc_of(&[salt, file.get(at..at + 60)?]));
    // The header has 64 bytes, with the length of the records at byte 48.
    let mut record = at + 64;
    let end = at + 64 + len_at(file, at + 48)?;
    while record < end {
        record = seal_record(file, record, salt)?;
    }
    Some(crc_of(&[salt, file.get(at..end)?]))
}

/// Seals a record and the payload that it refers to, and returns the offset of the next record.
fn seal_record(file: &mut [u8], at: usize, salt: &[u8]) -> Option<usize> {
    const ENTRY: u8 = 2;
    const BASE: u8 = 3;
    // Byte 1 is the record's kind, and bytes 2 and 3 are its length in units of 8 bytes.
    let end = at + (len_at(file, at)? >> 16) * 8;
    match *file.get(at..end)?.get(1)? {
        ENTRY => seal_payload(file, at + 32, (at + 48..end).step_by(8)),
        BASE => None,
        _ => seal_payload(file, at + 72, []),
    };
    seal(file, at + 4, crc_of(&[salt, &file[at..at + 4], &file[at + 8..end]]));
    Some(end)
}

/// An offset, a length and a checksum are at `at`. Each of `sections` locates another length and checksum.
fn seal_payload(file: &mut [u8], at: usize, sections: impl IntoIterator<Item = usize>) -> Option<()> {
    let mut start = len_at(file, at)?;
    for field in std::iter::once(at + 4).chain(sections) {
        let end = start + len_at(file, field)?;
        seal(file, field + 4, crc_of(&[file.get(start..end)?]));
        start = end;
    }
    Some(())
}

pub(super) fn wal_seeds() -> Vec<Vec<u8>> {
    let entry = |index| Entry {
        position: Position::new(1, index),
        kind: 0,
        head: PAYLOAD.into(),
        sections: vec![PAYLOAD.into()],
    };
    let append = |first| StreamBatch {
        entries: vec![entry(first), entry(first + 1)],
        state: Some(PAYLOAD.into()),
        ..StreamBatch::default()
    };
    let batches = [
        append(1),
        StreamBatch { truncate_from: Some(Index(2)), ..append(2) },
        StreamBatch { stream: StreamId(1), reset: Some(Position::new(1, 7)), ..append(8) },
        // Too large for the rest of the segment, so that a second one starts with a checkpoint.
        StreamBatch { state: Some(vec![1; 4 << 10].into()), ..append(4) },
    ];
    let disk = Arc::new(MemDisk::new());
    let (mut wal, _) = Wal::open(disk.clone(), WAL_DIR, wal_config()).unwrap();
    let used_blocks = |(_, path): &(u64, String)| {
        let mut file = read_file(&disk, path);
        file.truncate((file.iter().rposition(|byte| *byte != 0).unwrap() + 1).next_multiple_of(BLOCK));
        file
    };
    let log_after = |batch| {
        wal.append(&[batch]).unwrap();
        wal.sync().unwrap();
        wal.release(StreamId(0), Index(1));
        join(&wal.reader().segments().iter().map(used_blocks).collect::<Vec<_>>())
    };
    batches.map(log_after).into()
}

pub(super) fn identity(input: &[u8]) -> bool {
    let disk = MemDisk::new();
    let mut file = input.to_vec();
    // The body's length is at byte 12, the checksum at 16, and the body at 20.
    if let Some(body) = len_at(input, 12).and_then(|len| input.get(20..20 + len)) {
        seal(&mut file, 16, crc_of(&[&input[..16], body]));
    }
    write_file(&disk, layout::IDENTITY, &file);
    let Ok(Some(identity)) = Cap::REPEATED.check(file.len(), || Identity::load(&disk)) else { return false };
    identity.save(&disk).unwrap();
    assert_eq!(Identity::load(&disk), Ok(Some(identity)));
    true
}

pub(super) fn identity_seeds() -> Vec<Vec<u8>> {
    let disk = MemDisk::new();
    let blank = Identity::blank(PAYLOAD, 1);
    let saved = |identity: Identity| {
        identity.save(&disk).unwrap();
        read_file(&disk, layout::IDENTITY)
    };
    [blank.forced(Forcing { disk: 2, cluster: 3 }), blank].map(saved).into()
}

fn write_file(disk: &MemDisk, path: &str, bytes: &[u8]) {
    disk.open(path, OpenMode::Create).unwrap().write_at(0, bytes).unwrap();
}

fn read_file(disk: &MemDisk, path: &str) -> Vec<u8> {
    let file = disk.open(path, OpenMode::Read).unwrap();
    let mut bytes = vec![0; file.len().unwrap() as usize];
    file.read_at(0, &mut bytes).unwrap();
    bytes
}
