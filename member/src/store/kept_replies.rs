//! The replies to the operations of one entry, in a form that a store can keep in its rows.
//!
//! A reply normally exists only at the member whose client waits. A store that must repeat it later, at any member,
//! asks for it with [`Operation::keeps_replies`](super::Operation::keeps_replies).

use bytes::Bytes;
use prost::Message;

use super::{Engine, id_of};

/// The result of [`Engine::encode_reply`] for each store.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct KeptReplies {
    #[prost(message, repeated, tag = "1")]
    by_store: Vec<OfStore>,
}

/// The ID of a store, and its reply.
#[derive(Clone, PartialEq, Eq, Message)]
struct OfStore(#[prost(uint32, tag = "1")] u32, #[prost(bytes = "bytes", tag = "2")] Bytes);

impl KeptReplies {
    /// The size limit of all replies together.
    pub const BYTES_MAX: usize = 64 << 10;

    /// Encodes a reply for [`Engine::encode_reply`], unless it is too large.
    pub fn encode_within(reply: &impl Message, bytes_max: usize) -> Option<Bytes> {
        (reply.encoded_len() <= bytes_max).then(|| reply.encode_to_vec().into())
    }

    /// Decodes the reply of the store `E`. Returns `None` if the entry had no operation for it.
    pub fn get<E: Engine, M: Message + Default>(&self) -> Option<M> {
        let OfStore(_, reply) = self.by_store.iter().find(|OfStore(store, _)| *store == id_of::<E>())?;
        M::decode(reply.clone()).ok()
    }

    /// Adds the reply of the store `E`. Returns `None` if it cannot be kept.
    pub fn with<E: Engine>(self, reply: &E::Reply) -> Option<Self> {
        self.with_encoded(id_of::<E>(), |bytes_max| E::encode_reply(reply, bytes_max))
    }

    pub(crate) fn with_encoded(mut self, store: u32, encode: impl FnOnce(usize) -> Option<Bytes>) -> Option<Self> {
        let used: usize = self.by_store.iter().map(|OfStore(_, reply)| reply.len()).sum();
        self.by_store.push(OfStore(store, encode(Self::BYTES_MAX.saturating_sub(used))?));
        Some(self)
    }
}
