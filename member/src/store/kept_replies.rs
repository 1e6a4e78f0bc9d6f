//! The replies to the operations of one entry, in a form that a store can keep in its rows.
//!
//! A reply normally exists only at the member whose client waits. A store that must repeat it later, at any member,
//! asks for it with [`Operation::keeps_replies`](super::Operation::keeps_replies).

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;

use super::{Engine, id_of};

/// The result of [`Engine::encode_reply`] for each store.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct KeptReplies {
    #[prost(btree_map = "uint32, bytes", tag = "1")]
    by_store: BTreeMap<u32, Bytes>,
}

impl KeptReplies {
    /// The size limit of all replies together.
    pub const BYTES_MAX: usize = 64 << 10;

    /// Encodes a reply for [`Engine::encode_reply`], unless it is too large.
    pub fn encode_within(reply: &impl Message, bytes_max: usize) -> Option<Bytes> {
        (reply.encoded_len() <= bytes_max).then(|| reply.encode_to_vec().into())
    }

    /// Decodes the reply of the store `E`. Returns `None` if the entry had no operation for it.
    pub fn get<E: Engine, M: Message + Default>(&self) -> Option<M> {
        M::decode(self.by_store.get(&id_of::<E>())?.clone()).ok()
    }

    /// Adds the reply of the store `E`. Returns `None` if it cannot be kept.
    pub fn with<E: Engine>(self, reply: &E::Reply) -> Option<Self> {
        self.with_encoded(id_of::<E>(), |bytes_max| E::encode_reply(reply, bytes_max))
    }

    pub(crate) fn with_encoded(mut self, store: u32, encode: impl FnOnce(usize) -> Option<Bytes>) -> Option<Self> {
        let used: usize = self.by_store.values().map(Bytes::len).sum();
        self.by_store.insert(store, encode(Self::BYTES_MAX.saturating_sub(used))?);
        Some(self)
    }
}
