//! The fuzz targets, shared by the libFuzzer binary and by `node/tests/fuzz_corpus.rs`.
//!
//! A target passes one input to production decoders. It fails by panicking: in the decoder, over the allocation cap,
//! or on a property of the decoded value. Where a target covers several decoders, the first byte selects one.

mod backup;
mod batch;
pub(crate) mod cap;
mod certificate;
mod commit;
mod consensus;
mod etcd;
mod files;
mod kafka;
mod member;
mod rdb;
mod repair;
mod resp;
mod sasl;
mod scripts;
mod share;
mod slots;
mod transfer;
mod transport;

use bytes::Bytes;

pub(crate) struct Target {
    pub(crate) name: &'static str,
    /// Decodes one input and returns whether it was valid.
    pub(crate) run: fn(&[u8]) -> bool,
    /// Generates valid inputs to start from.
    pub(crate) seeds: fn() -> Vec<Vec<u8>>,
}

pub(crate) const TARGETS: &[Target] = &[
    Target { name: "transport", run: transport::connection, seeds: transport::seeds },
    Target { name: "certificate", run: certificate::common_name, seeds: certificate::seeds },
    Target { name: "consensus", run: consensus::message, seeds: consensus::message_seeds },
    Target { name: "hard-state", run: consensus::hard_state, seeds: consensus::hard_state_seeds },
    Target { name: "commit", run: commit::message, seeds: commit::message_seeds },
    Target { name: "commit-log", run: commit::log, seeds: commit::log_seeds },
    Target { name: "member", run: member::message, seeds: member::message_seeds },
    Target { name: "snapshot", run: member::snapshot, seeds: member::snapshot_seeds },
    Target { name: "transfer", run: transfer::stream, seeds: transfer::seeds },
    Target { name: "backup", run: backup::file, seeds: backup::seeds },
    Target { name: "wal", run: files::wal, seeds: files::wal_seeds },
    Target { name: "identity", run: files::identity, seeds: files::identity_seeds },
    Target { name: "batch", run: batch::produce, seeds: batch::seeds },
    Target { name: "kafka", run: kafka::requests, seeds: kafka::seeds },
    Target { name: "kafka-response", run: kafka::response, seeds: kafka::response_seeds },
    Target { name: "kafka-txn", run: kafka::transactions, seeds: kafka::transaction_seeds },
    Target { name: "kafka-share", run: share::operations, seeds: share::seeds },
    Target { name: "kafka-delivery", run: kafka::delivery, seeds: kafka::delivery_seeds },
    Target { name: "queue-repair", run: repair::message, seeds: repair::seeds },
    Target { name: "sasl", run: sasl::tokens, seeds: sasl::seeds },
    Target { name: "resp", run: resp::stream, seeds: resp::stream_seeds },
    Target { name: "scripts", run: scripts::decoders, seeds: scripts::decoders_seeds },
    Target { name: "acl", run: resp::rules, seeds: resp::rules_seeds },
    Target { name: "rdb", run: rdb::value, seeds: rdb::seeds },
    Target { name: "rdb-file", run: rdb::file, seeds: rdb::file_seeds },
    Target { name: "cache-rows", run: resp::rows, seeds: resp::rows_seeds },
    Target { name: "cache-slots", run: slots::steps, seeds: slots::seeds },
    Target { name: "etcd", run: etcd::request, seeds: etcd::request_seeds },
    Target { name: "gateway", run: etcd::json, seeds: etcd::json_seeds },
    Target { name: "authority", run: etcd::authority, seeds: etcd::authority_seeds },
];

/// The content of values in seeds. A test changes it to show that mutations get past the checksums.
pub(crate) const PAYLOAD: &str = "payload";

impl Target {
    pub(crate) fn named(name: &str) -> &'static Self {
        let found = TARGETS.iter().find(|target| target.name == name);
        found.unwrap_or_else(|| panic!("there is no fuzz target named {name:?}"))
    }
}

/// Splits an input into its selector byte and the rest.
fn select(input: &[u8]) -> (u8, Bytes) {
    input.split_first().map_or_else(Default::default, |(first, rest)| (*first, Bytes::copy_from_slice(rest)))
}

fn with_selector(selector: u8, body: impl AsRef<[u8]>) -> Vec<u8> {
    [&[selector], body.as_ref()].concat()
}

/// Splits an input into parts, each after a 16-bit length. The last part may be short.
fn split(mut input: &[u8]) -> Vec<Bytes> {
    let mut parts = Vec::new();
    while let Some((len, rest)) = input.split_first_chunk() {
        let (part, rest) = rest.split_at(rest.len().min(u16::from_le_bytes(*len).into()));
        parts.push(Bytes::copy_from_slice(part));
        input = rest;
    }
    parts
}

/// The inverse of [`split`].
fn join(parts: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let framed = |part: &[u8]| [&u16::try_from(part.len()).unwrap().to_le_bytes(), part].concat();
    parts.iter().flat_map(|part| framed(part.as_ref())).collect()
}

/// Appends zeros to `prefix` until it is valid. This gives a seed for a message kind without listing its fields.
fn zero_filled(prefix: &[u8], run: fn(&[u8]) -> bool) -> Option<Vec<u8>> {
    // Stops at 96 zeros.
    (0..96).map(|zeros| [prefix, &vec![0; zeros]].concat()).find(|input| run(input))
}

/// Reads the little-endian `u32` at `at`.
fn len_at(bytes: &[u8], at: usize) -> Option<usize> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?) as usize)
}

fn crc_of(parts: &[&[u8]]) -> u32 {
    parts.iter().fold(0, |crc, part| crc32c::crc32c_append(crc, part))
}

/// Stores the correct checksum at `at`, so that a mutated input reaches the code behind the check. A field of zeros is
/// left alone, so that the code for a wrong checksum is reachable too.
fn seal(bytes: &mut [u8], at: usize, crc: u32) {
    if len_at(bytes, at).is_some_and(|stored| stored != 0) {
        bytes[at..at + 4].copy_from_slice(&crc.to_le_bytes());
    }
}
