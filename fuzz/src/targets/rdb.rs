//! The payload of `RESTORE`, to which the target adds the version and the checksum, and the files of an import.

use triune_cache::internal::{Batch, encode_request};
use triune_cache::testing::{Durable, ReplyPolicy, Stamp};

use super::cap::Cap;
use super::resp::{FILL, reloaded};

/// A value that is accepted must survive a restart, and its own payload must give the same value.
pub(super) fn value(input: &[u8]) -> bool {
    let mut replica = Durable::default();
    // Compression expands one byte to 44 elements. Beyond that, the decoder's own limit applies.
    if !Cap::BUFFERED.check(4096 * (input.len() + 16), || restore(&mut replica, b"a", input)) {
        return false;
    }
    let body = dump(&mut replica, b"a");
    replica = reloaded(&mut replica);
    assert!(restore(&mut replica, b"b", &body));
    assert!(dump(&mut replica, b"a") == body && dump(&mut replica, b"b") == body);
    run(
        &mut replica,
        "XINFO STREAM a FULL\nXREADGROUP GROUP g c STREAMS a >\nXAUTOCLAIM a g d 0 0\nXADD a * f v\n".into(),
    );
    true
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let mut replica = Durable::default();
    run(&mut replica, FILL.into());
    // Each encoded collection has two elements.
    let listpack = b"\x0d\x0d\0\0\0\x02\0\x81a\x02\xdf\xff\x02\xff";
    let ziplist = b"\x10\x10\0\0\0\x0d\0\0\0\x02\0\0\x01a\x03\xf2\xff";
    // Each begins with its RDB type: 0 string (here with LZF), 11 intset, 12 and 13 sorted set and hash as a ziplist,
    // 14 quicklist, 16 and 17 hash and sorted set as a listpack, 18 quicklist of listpacks.
    let compact: [[&[u8]; 2]; 8] = [
        [&[0], b"\xc3\x05\x14\0a\xe0\x0a\0"],
        [&[11], b"\x0a\x02\0\0\0\x01\0\0\0\x07\0"],
        [&[12], ziplist],
        [&[13], ziplist],
        [&[14, 1], ziplist],
        [&[16], listpack],
        [&[17], listpack],
        [&[18, 1, 2], listpack],
    ];
    // These are keys that the commands in `FILL` create, one of each type.
    b"shltzx".iter().map(|key| dump(&mut replica, &[*key])).chain(compact.map(|parts| parts.concat())).collect()
}

pub(super) fn file(input: &[u8]) -> bool {
    Cap::BUFFERED.check(4096 * (input.len() + 16), || triune_cache::testing::verify(input)).is_ok()
}

/// A checksum of 0 is not checked.
pub(super) fn file_seeds() -> Vec<Vec<u8>> {
    let expiring = b"\x18\x01\0\0\0\0\0\0\0\x01\x02\x01f\x01v".to_vec();
    let module = b"\x07\x01\x02\x01\x05\x01a\0".to_vec();
    let array = b"\x1c\x01\0\0\0\x01a".to_vec();
    // The version, then the opcodes AUX, FUNCTION2, SELECTDB, RESIZEDB and EXPIRETIME_MS.
    let start = b"REDIS0014\xfa\x01a\xc0\x01\xf5\x01f\xfe\x01\xfb\x01\x01\xfc\x01\0\0\0\0\0\0\0";
    let file = |value: Vec<u8>| [start, &value[..1], b"\x01k", &value[1..], b"\xff\0\0\0\0\0\0\0\0"].concat();
    seeds().into_iter().chain([expiring, module, array]).map(file).collect()
}

/// Appends RDB version 10 and Redis' CRC-64 to `body`, and returns whether `RESTORE` accepts that.
fn restore(replica: &mut Durable, key: &[u8], body: &[u8]) -> bool {
    let mut payload = [body, &[10, 0]].concat();
    let mut request = Vec::new();
    let shift = |crc: u64, _| (crc >> 1) ^ ((crc & 1) * 0x95ac_9329_ac4b_c9b5);
    payload.extend(payload.iter().fold(0, |crc, byte| (0..8).fold(crc ^ u64::from(*byte), shift)).to_le_bytes());
    encode_request(&[b"RESTORE", key, b"0", &payload], &mut request);
    run(replica, request) == b"+OK\r\n"
}

fn dump(replica: &mut Durable, key: &[u8]) -> Vec<u8> {
    let reply = run(replica, [b"DUMP ", key, b"\n"].concat());
    // Drops the bulk string's header, and 12 bytes at its end: the version, the checksum and CRLF.
    reply[reply.iter().position(|byte| *byte == b'\n').unwrap() + 1..reply.len() - 12].to_vec()
}

fn run(replica: &mut Durable, commands: Vec<u8>) -> Vec<u8> {
    replica
        .apply(
            &Batch { db: 8, commands: commands.into(), ..Batch::default() },
            Stamp { now_ms: 1, seed: 1 },
            ReplyPolicy::Collect,
        )
        .bytes
}
