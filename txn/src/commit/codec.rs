//! Messages and log records as Protocol Buffers. All share one schema, [`Fields`]; the kind says which fields apply.
//!
//! Decoding allocates at most a small multiple of the input size. Payloads share the frame's memory, and lists are
//! packed numbers, because an empty element of a repeated message takes two bytes on the wire and dozens in memory.

use std::fmt;
use std::hash::Hash;

use bytes::{Bytes, BytesMut};
use prost::Message;
use triune_transport::NodeId;

use super::{LowWaterMark, Outcome, TxnId};

/// A message with a binary encoding.
pub trait Wire: Sized + Clone + fmt::Debug + Eq + Ord + Hash {
    /// Appends the encoding to `buf`.
    fn encode(&self, buf: &mut BytesMut);

    /// Reads what [`Wire::encode`] wrote; payloads share `bytes`' memory.
    ///
    /// # Errors
    /// If the bytes are malformed. The caller drops the frame and reports the peer.
    fn decode(bytes: Bytes) -> Result<Self, WireError>;

    /// Encodes into a new buffer.
    fn to_bytes(&self) -> Bytes {
        let mut buf = BytesMut::with_capacity(64);
        self.encode(&mut buf);
        buf.freeze()
    }
}

/// Malformed bytes from a peer or a log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum WireError {
    /// The bytes end before the message does.
    #[error("message truncated")]
    Truncated,
    /// A field has an invalid value.
    #[error("malformed {field}")]
    Malformed { field: &'static str },
    /// The message was made by a newer version.
    #[error("unknown message kind {kind}")]
    UnknownKind { kind: u32 },
    /// The frame version is not supported.
    #[error("unsupported frame version {found}")]
    Version { found: u8 },
}

impl WireError {
    /// The bytes are not a valid Protocol Buffers message.
    pub(crate) const ENCODING: Self = Self::Malformed { field: "encoding" };
}

/// A message or log record. Node ids have a fixed width, so that the model checker in the tests can swap two
/// participants by replacing their ids in the encoded bytes.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Fields {
    #[prost(message, optional, tag = 1)]
    pub(crate) txn: Option<IdFields>,
    /// Usually the coordinator's low-water mark, below which its transactions are finished.
    #[prost(message, optional, tag = 2)]
    pub(crate) mark: Option<IdFields>,
    #[prost(fixed64, tag = 3)]
    pub(crate) node: u64,
    #[prost(fixed64, repeated, tag = 4)]
    pub(crate) participants: Vec<u64>,
    /// Some of the participants, such as those that have voted.
    #[prost(fixed64, repeated, tag = 5)]
    pub(crate) subset: Vec<u64>,
    #[prost(bool, optional, tag = 6)]
    pub(crate) is_commit: Option<bool>,
    /// Work, redo data or an audit note.
    #[prost(bytes = "bytes", tag = 7)]
    pub(crate) body: Bytes,
    /// A vote, or a site's state, as the protocol numbers it.
    #[prost(uint32, tag = 8)]
    pub(crate) state: u32,
    /// The boolean of a kind that has one.
    #[prost(bool, tag = 9)]
    pub(crate) flag: bool,
    /// A batch of transactions, as three numbers each.
    #[prost(fixed64, repeated, tag = 10)]
    pub(crate) txns: Vec<u64>,
    /// Whether each transaction of the batch is committed.
    #[prost(bool, repeated, tag = 11)]
    pub(crate) commits: Vec<bool>,

    // Two-phase commit.
    #[prost(uint32, tag = 12)]
    pub(crate) presumption: u32,
    #[prost(bool, tag = 13)]
    pub(crate) read_only: bool,
    #[prost(bool, tag = 14)]
    pub(crate) cooperative: bool,
    #[prost(bool, tag = 15)]
    pub(crate) decides: bool,

    // Three-phase commit and E3PC.
    #[prost(uint32, tag = 16)]
    pub(crate) rank: u32,
    #[prost(uint32, tag = 17)]
    pub(crate) attempt: u32,
    #[prost(uint32, tag = 18)]
    pub(crate) last_attempt: u32,
    #[prost(uint32, tag = 19)]
    pub(crate) last_elected: u32,
    /// The role at `node`.
    #[prost(uint32, tag = 20)]
    pub(crate) role: u32,

    // Paxos Commit.
    #[prost(message, optional, tag = 21)]
    pub(crate) ballot: Option<IdFields>,
    #[prost(message, optional, tag = 22)]
    pub(crate) promised: Option<IdFields>,
    #[prost(message, optional, tag = 23)]
    pub(crate) accepted: Option<IdFields>,

    // The coordinator's log.
    #[prost(fixed64, tag = 24)]
    pub(crate) request_hash: u64,
    /// The number of ids in a reserved block.
    #[prost(fixed64, tag = 25)]
    pub(crate) count: u64,

    /// Always written, and last, so that no prefix of a message is a message.
    #[prost(uint32, required, tag = 31)]
    pub(crate) kind: u32,
}

/// A sequence number within one incarnation of a node: a transaction id, a ballot, or (without the node) a low-water
/// mark.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct IdFields {
    #[prost(fixed64, tag = 1)]
    pub(crate) node: u64,
    #[prost(uint64, tag = 2)]
    pub(crate) boot: u64,
    #[prost(uint64, tag = 3)]
    pub(crate) number: u64,
}

impl Fields {
    pub(crate) fn new(kind: u32) -> Self {
        Self { kind, ..Self::default() }
    }

    /// Starts a message or record of this kind about `txn`.
    pub(crate) fn about(kind: u32, txn: TxnId) -> Self {
        let txn = IdFields { node: txn.coordinator.0, boot: txn.incarnation, number: txn.seq };
        Self { txn: Some(txn), ..Self::new(kind) }
    }

    pub(crate) fn with_mark(self, mark: LowWaterMark) -> Self {
        Self { mark: Some(IdFields { node: 0, boot: mark.incarnation, number: mark.seq }), ..self }
    }

    pub(crate) fn with_participants(self, nodes: &[NodeId]) -> Self {
        Self { participants: nodes.iter().map(|node| node.0).collect(), ..self }
    }

    pub(crate) fn with_subset<'a>(self, nodes: impl IntoIterator<Item = &'a NodeId>) -> Self {
        Self { subset: nodes.into_iter().map(|node| node.0).collect(), ..self }
    }

    pub(crate) fn with_outcome(self, outcome: impl Into<Option<Outcome>>) -> Self {
        Self { is_commit: outcome.into().map(|outcome| outcome == Outcome::Commit), ..self }
    }

    pub(crate) fn with_txns(self, txns: impl Iterator<Item = TxnId>) -> Self {
        Self { txns: txns.flat_map(|txn| [txn.coordinator.0, txn.incarnation, txn.seq]).collect(), ..self }
    }

    pub(crate) fn write(&self, buf: &mut BytesMut) {
        self.encode(buf).expect("the buffer grows");
    }

    pub(crate) fn to_bytes(&self) -> Bytes {
        self.encode_to_vec().into()
    }

    /// Accepts only what [`Fields::write`] writes. Protocol Buffers alone would skip a corrupt field as unknown, and
    /// give a missing one its default.
    pub(crate) fn read(bytes: Bytes) -> Result<Self, WireError> {
        Self::decode(bytes.clone()).ok().filter(|fields| fields.encode_to_vec() == bytes).ok_or(WireError::ENCODING)
    }

    pub(crate) fn txn(&self) -> Result<TxnId, WireError> {
        let id = self.txn.ok_or(WireError::Malformed { field: "txn" })?;
        Ok(TxnId::new(node_id(id.node)?, id.boot, id.number))
    }

    pub(crate) fn mark(&self) -> Result<LowWaterMark, WireError> {
        let id = self.mark.ok_or(WireError::Malformed { field: "mark" })?;
        Ok(LowWaterMark { incarnation: id.boot, seq: id.number })
    }

    pub(crate) fn node(&self) -> Result<NodeId, WireError> {
        node_id(self.node)
    }

    /// The participants as a strictly ascending list, which is not empty.
    pub(crate) fn participants(&self) -> Result<Vec<NodeId>, WireError> {
        let nodes = self.participants_if_known()?;
        if nodes.is_empty() { Err(WireError::Malformed { field: "participants" }) } else { Ok(nodes) }
    }

    /// The participants as a strictly ascending list, which may be empty.
    pub(crate) fn participants_if_known(&self) -> Result<Vec<NodeId>, WireError> {
        node_set(&self.participants)
    }

    pub(crate) fn subset<T: FromIterator<NodeId>>(&self) -> Result<T, WireError> {
        node_set(&self.subset)
    }

    pub(crate) fn outcome(&self) -> Result<Outcome, WireError> {
        self.is_commit.map(Outcome::commit_if).ok_or(WireError::Malformed { field: "outcome" })
    }

    pub(crate) fn txns(&self) -> Result<Vec<TxnId>, WireError> {
        let (txns, []) = self.txns.as_chunks::<3>() else { return Err(WireError::Malformed { field: "txns" }) };
        txns.iter().map(|&[node, boot, seq]| Ok(TxnId::new(node_id(node)?, boot, seq))).collect()
    }
}

/// Finds the variant with this number.
pub(crate) fn variant<T: Copy>(by_number: &[T], number: u32, field: &'static str) -> Result<T, WireError> {
    by_number.get(number as usize).copied().ok_or(WireError::Malformed { field })
}

const fn node_id(number: u64) -> Result<NodeId, WireError> {
    if number == 0 { Err(WireError::Malformed { field: "node" }) } else { Ok(NodeId(number)) }
}

fn node_set<T: FromIterator<NodeId>>(numbers: &[u64]) -> Result<T, WireError> {
    if !numbers.is_sorted_by(|a, b| a < b) {
        return Err(WireError::Malformed { field: "nodes" });
    }
    numbers.iter().copied().map(node_id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_count_larger_than_the_input_allocates_nothing() {
        for key in [4 << 3 | 2, 7 << 3 | 2] {
            let bytes = Bytes::from(vec![key, 0xff, 0xff, 0xff, 0xff, 0x0f, 1]);
            assert_eq!(Fields::read(bytes), Err(WireError::ENCODING));
        }
    }

    #[test]
    fn fields_round_trip() {
        let txn = TxnId::new(NodeId(7), 2, 9);
        let nodes = vec![NodeId(1), NodeId(2)];
        let fields =
            Fields::about(0, txn).with_mark(txn.position()).with_participants(&nodes).with_outcome(Outcome::Abort);
        let fields = Fields::read(fields.with_txns([txn, txn].into_iter()).to_bytes()).unwrap();
        assert_eq!((fields.txn(), fields.mark()), (Ok(txn), Ok(txn.position())));
        assert_eq!((fields.participants(), fields.outcome()), (Ok(nodes), Ok(Outcome::Abort)));
        assert_eq!(fields.txns(), Ok(vec![txn, txn]));
    }

    #[test]
    fn a_missing_or_invalid_field_is_an_error() {
        let fields = Fields { participants: vec![2, 1], subset: vec![0], txns: vec![1, 1], ..Fields::new(0) };
        assert!(fields.txn().is_err() && fields.mark().is_err() && fields.node().is_err() && fields.outcome().is_err());
        assert!(fields.participants().is_err() && fields.subset::<Vec<_>>().is_err() && fields.txns().is_err());
    }
}
