//! What identifies a request, and each record that it appends.
//!
//! A consumer that writes to another system remembers a record's identity there, and so recognizes a second copy. The
//! offset cannot serve for that: a redrive, or a replay after a restore, gives the same record another one.

use bytes::Bytes;
use ring::digest::{Context, SHA256};
use triune_listener::login::random;
use triune_mq::internal::{CommitOffset, Publish, Step, Txn};
use triune_txn::global::{Branch, CursorTxn, Transaction};
use triune_txn::source::TxnId;

/// Returns a hash of a user and of the commands that it has sent, each with its database.
pub(super) fn fingerprint<'a>(user: &[u8], commands: impl Iterator<Item = &'a (u8, Vec<Bytes>)>) -> u64 {
    let mut hasher = Hasher::new(user);
    for (db, args) in commands {
        hasher.add(&[&[*db][..], &(args.len() as u64).to_le_bytes()].concat());
        if let Some((name, rest)) = args.split_first() {
            hasher.add(&name.to_ascii_uppercase());
            rest.iter().for_each(|arg| hasher.add(arg));
        }
    }
    hasher.finish() as u64
}

/// Gives each record of the transaction an identity, unless it has one.
///
/// A second run gives the same identities if the transaction has an id, or is guarded by an offset that it commits.
/// Otherwise they are random. `topic_id` is that of [`guarded_commit`], because a recreated topic repeats its offsets.
pub(super) fn identify_records(transaction: &mut Transaction, topic_id: Option<[u8; 16]>) {
    let Some(queue) = transaction.get::<Txn>() else { return };
    let records = || queue.success.iter().chain(&queue.failure).filter_map(Step::as_publish);
    if records().all(has_identity) {
        return;
    }
    let first = match hash_of_guard(transaction, topic_id) {
        Some(mut hasher) => {
            // An id that has expired may be used again for other records.
            for Publish { topic, key, value, .. } in records() {
                hasher.add(topic.as_bytes());
                hasher.add(key.as_deref().unwrap_or_default());
                hasher.add(value.as_deref().unwrap_or_default());
            }
            hasher.finish()
        }
        None => u128::from_le_bytes(random()),
    };

    let Txn { success, failure, .. } = transaction.part::<Txn>();
    for (step, index) in success.iter_mut().chain(failure).zip(0..) {
        if let Step::Publish(record) = step {
            set_identity(record, uuid(first ^ index).into());
        }
    }
}

/// Hashes what keeps the transaction from running twice, if it has such a guard.
fn hash_of_guard(transaction: &Transaction, topic_id: Option<[u8; 16]>) -> Option<Hasher> {
    let cursors = transaction.get::<CursorTxn>().map_or(&[][..], |cursors| cursors.branch(Branch::Success));
    // Of all cursors, only ids expire.
    if let Some(id) = cursors.iter().find(|step| step.ttl_ms.is_some()) {
        return Some(Hasher::new(id.name.as_bytes()));
    }
    let commit = guarded_commit(transaction)?;
    let mut hasher = Hasher::new(&topic_id?);
    hasher.add(commit.consumer_group.as_bytes());
    hasher.add(&commit.partition.to_le_bytes());
    hasher.add(&commit.offset.to_le_bytes());
    Some(hasher)
}

/// Returns the first offset that the transaction commits, if it compares offsets and appends records.
pub(super) fn guarded_commit(transaction: &Transaction) -> Option<&CommitOffset> {
    let Txn { compares, success, .. } = transaction.get()?;
    let is_wanted = !compares.is_empty() && success.iter().any(|step| step.as_publish().is_some());
    success.iter().find_map(Step::as_commit).filter(|_| is_wanted)
}

/// Adds the header, unless the record has it.
pub(super) fn set_identity(record: &mut Publish, identity: Bytes) {
    if !has_identity(record) {
        record.headers.push((Bytes::from_static(Publish::IDENTITY_HEADER.as_bytes()), Some(identity)));
    }
}

fn has_identity(record: &Publish) -> bool {
    record.headers.iter().any(|(name, _)| name == Publish::IDENTITY_HEADER)
}

/// Returns a UUID of version 8, whose other bits an application chooses (RFC 9562, section 5.8).
fn uuid(bits: u128) -> String {
    const MASK: u128 = 0xf << 76 | 0b11 << 62;
    const VERSION_AND_VARIANT: u128 = 8 << 76 | 0b10 << 62;
    TxnId(bits & !MASK | VERSION_AND_VARIANT).to_string()
}

/// Hashes a list of byte strings. Each has its length before it, so that no two lists give the same input.
struct Hasher(Context);

impl Hasher {
    fn new(first: &[u8]) -> Self {
        let mut hasher = Self(Context::new(&SHA256));
        hasher.add(first);
        hasher
    }

    fn add(&mut self, bytes: &[u8]) {
        self.0.update(&(bytes.len() as u64).to_le_bytes());
        self.0.update(bytes);
    }

    fn finish(self) -> u128 {
        u128::from_le_bytes(*self.0.finish().as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
    }
}
