//! Little-endian encoding, and a cursor that checks every length against the remaining input.
//!
//! Decoding allocates at most a small multiple of the input size. A list's count is checked before allocating, and
//! payloads share the frame's memory.

use std::fmt;
use std::hash::Hash;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use triune_transport::NodeId;

use super::{Address, Digest, Mark, Outcome, Role, TxnId};

/// A message or log record as bytes.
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

    /// Hashes the message for exhaustive search. The default hashes the encoding. Override it if the message names
    /// nodes and the search treats participants as interchangeable.
    fn digest(&self, to: &mut Digest) {
        to.bytes(&self.to_bytes());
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
    /// Extra bytes follow the message.
    #[error("{bytes} trailing bytes after the message")]
    Trailing { bytes: usize },
    /// A field has an invalid value.
    #[error("malformed {field}")]
    Malformed { field: &'static str },
    /// Made by a newer version.
    #[error("unknown message kind {kind}")]
    UnknownKind { kind: u8 },
    /// The frame version is not supported.
    #[error("unsupported frame version {found}")]
    Version { found: u8 },
}

/// Reads fields from the front of a buffer.
#[derive(Clone, Debug)]
pub struct Cursor(Bytes);

impl Cursor {
    /// A cursor at the start of `bytes`.
    pub const fn new(bytes: Bytes) -> Self {
        Self(bytes)
    }

    /// Checks that nothing is left.
    ///
    /// # Errors
    /// [`WireError::Trailing`] otherwise.
    pub fn end(self) -> Result<(), WireError> {
        if self.0.is_empty() { Ok(()) } else { Err(WireError::Trailing { bytes: self.0.len() }) }
    }

    /// One byte.
    ///
    /// # Errors
    /// [`WireError::Truncated`].
    pub fn u8(&mut self) -> Result<u8, WireError> {
        self.0.try_get_u8().map_err(|_| WireError::Truncated)
    }

    /// A 16-bit number.
    ///
    /// # Errors
    /// [`WireError::Truncated`].
    pub fn u16(&mut self) -> Result<u16, WireError> {
        self.0.try_get_u16_le().map_err(|_| WireError::Truncated)
    }

    /// A 32-bit number.
    ///
    /// # Errors
    /// [`WireError::Truncated`].
    pub fn u32(&mut self) -> Result<u32, WireError> {
        self.0.try_get_u32_le().map_err(|_| WireError::Truncated)
    }

    /// A 64-bit number.
    ///
    /// # Errors
    /// [`WireError::Truncated`].
    pub fn u64(&mut self) -> Result<u64, WireError> {
        self.0.try_get_u64_le().map_err(|_| WireError::Truncated)
    }

    /// A byte that is 0 or 1.
    ///
    /// # Errors
    /// [`WireError::Malformed`] for any other.
    pub fn bool(&mut self, field: &'static str) -> Result<bool, WireError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(WireError::Malformed { field }),
        }
    }

    /// A string of bytes with a 32-bit length before it.
    ///
    /// # Errors
    /// [`WireError::Truncated`].
    pub fn bytes(&mut self) -> Result<Bytes, WireError> {
        let len = self.u32()? as usize;
        if len > self.0.len() {
            return Err(WireError::Truncated);
        }
        Ok(self.0.split_to(len))
    }

    /// A node, never 0.
    ///
    /// # Errors
    /// [`WireError::Malformed`] for 0.
    pub fn node(&mut self) -> Result<NodeId, WireError> {
        match self.u64()? {
            0 => Err(WireError::Malformed { field: "node" }),
            n => Ok(NodeId(n)),
        }
    }

    /// A list with a 16-bit count before it, each element at least `bytes_min` long.
    ///
    /// # Errors
    /// [`WireError::Truncated`] if the input is too short for the count, or the error of `element`.
    pub fn list<T>(
        &mut self,
        bytes_min: usize,
        mut element: impl FnMut(&mut Self) -> Result<T, WireError>,
    ) -> Result<Vec<T>, WireError> {
        let count = usize::from(self.u16()?);
        if count * bytes_min.max(1) > self.0.len() {
            return Err(WireError::Truncated);
        }
        // The input's length bounds the count. Growing by doubling could take twice the memory.
        let mut list = Vec::with_capacity(count);
        for _ in 0..count {
            list.push(element(self)?);
        }
        Ok(list)
    }

    /// A list of nodes.
    ///
    /// # Errors
    /// As [`Cursor::list`].
    pub fn nodes(&mut self) -> Result<Vec<NodeId>, WireError> {
        self.list(8, Self::node)
    }

    /// A transaction id.
    ///
    /// # Errors
    /// If the input is truncated or malformed.
    pub fn txn(&mut self) -> Result<TxnId, WireError> {
        Ok(TxnId { coordinator: self.node()?, incarnation: self.u64()?, seq: self.u64()? })
    }

    /// A low-water mark.
    ///
    /// # Errors
    /// If the input is truncated or malformed.
    pub fn mark(&mut self) -> Result<Mark, WireError> {
        Ok(Mark { incarnation: self.u64()?, seq: self.u64()? })
    }

    /// An address.
    ///
    /// # Errors
    /// If the input is truncated or malformed.
    pub fn address(&mut self) -> Result<Address, WireError> {
        let role = Role::from_u8(self.u8()?).ok_or(WireError::Malformed { field: "role" })?;
        Ok(Address { node: self.node()?, role })
    }

    /// An outcome.
    ///
    /// # Errors
    /// If the input is truncated or malformed.
    pub fn outcome(&mut self) -> Result<Outcome, WireError> {
        Ok(if self.bool("outcome")? { Outcome::Commit } else { Outcome::Abort })
    }

    /// An optional value, preceded by a presence byte.
    ///
    /// # Errors
    /// If the presence byte is invalid, or `element` fails.
    pub fn option<T>(
        &mut self,
        element: impl FnOnce(&mut Self) -> Result<T, WireError>,
    ) -> Result<Option<T>, WireError> {
        if self.bool("presence")? { element(self).map(Some) } else { Ok(None) }
    }
}

/// Appends a string of bytes with its length; at most 4 GiB, which every limit is far below.
pub fn put_bytes(buf: &mut BytesMut, bytes: &[u8]) {
    debug_assert!(u32::try_from(bytes.len()).is_ok(), "limits are checked before anything is encoded");
    buf.put_u32_le(bytes.len() as u32);
    buf.put_slice(bytes);
}

/// Appends a list with its count; at most 65,535 elements, which every limit is far below.
pub fn put_list<T>(buf: &mut BytesMut, list: &[T], mut element: impl FnMut(&mut BytesMut, &T)) {
    debug_assert!(u16::try_from(list.len()).is_ok(), "limits are checked before anything is encoded");
    buf.put_u16_le(list.len() as u16);
    list.iter().for_each(|one| element(buf, one));
}

/// Appends a list of nodes.
pub fn put_nodes(buf: &mut BytesMut, nodes: &[NodeId]) {
    put_list(buf, nodes, |buf, node| buf.put_u64_le(node.0));
}

/// Appends a transaction id.
pub fn put_txn(buf: &mut BytesMut, txn: TxnId) {
    buf.put_u64_le(txn.coordinator.0);
    buf.put_u64_le(txn.incarnation);
    buf.put_u64_le(txn.seq);
}

/// Appends a low-water mark.
pub fn put_mark(buf: &mut BytesMut, mark: Mark) {
    buf.put_u64_le(mark.incarnation);
    buf.put_u64_le(mark.seq);
}

/// Appends an address.
pub fn put_address(buf: &mut BytesMut, address: Address) {
    buf.put_u8(address.role as u8);
    buf.put_u64_le(address.node.0);
}

/// Appends an outcome.
pub fn put_outcome(buf: &mut BytesMut, outcome: Outcome) {
    buf.put_u8(u8::from(outcome == Outcome::Commit));
}

/// Appends an optional value, preceded by a presence byte.
pub fn put_option<T>(buf: &mut BytesMut, option: Option<T>, element: impl FnOnce(&mut BytesMut, T)) {
    buf.put_u8(u8::from(option.is_some()));
    if let Some(one) = option {
        element(buf, one);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_count_larger_than_the_input_allocates_nothing() {
        let mut cursor = Cursor::new(Bytes::from_static(&[0xff, 0xff, 1, 2, 3]));
        assert_eq!(cursor.nodes(), Err(WireError::Truncated));
        let mut cursor = Cursor::new(Bytes::from_static(&[0xff, 0xff, 0xff, 0xff, 1]));
        assert_eq!(cursor.bytes(), Err(WireError::Truncated));
    }

    #[test]
    fn fields_come_back_as_they_went() {
        let mut buf = BytesMut::new();
        let txn = TxnId::new(NodeId(7), 2, 9);
        put_txn(&mut buf, txn);
        put_mark(&mut buf, txn.mark());
        put_address(&mut buf, Address::acceptor(NodeId(3)));
        put_nodes(&mut buf, &[NodeId(1), NodeId(2)]);
        put_option(&mut buf, Some(Outcome::Commit), put_outcome);
        put_bytes(&mut buf, b"body");
        let mut cursor = Cursor::new(buf.freeze());
        assert_eq!(cursor.txn(), Ok(txn));
        assert_eq!(cursor.mark(), Ok(txn.mark()));
        assert_eq!(cursor.address(), Ok(Address::acceptor(NodeId(3))));
        assert_eq!(cursor.nodes(), Ok(vec![NodeId(1), NodeId(2)]));
        assert_eq!(cursor.option(Cursor::outcome), Ok(Some(Outcome::Commit)));
        assert_eq!(cursor.bytes().unwrap(), "body");
        assert_eq!(cursor.end(), Ok(()));
    }
}
