//! Client quotas: the rates that users and client ids may produce and consume (KIP-13, KIP-55).
//!
//! The queue only stores them. Each broker measures and throttles its own clients.

use std::collections::BTreeMap;
use std::sync::Arc;

use prost::Message;
use triune_storage::{StoreError, StoreView};

use super::rows::{self, Malformed};
use crate::tables;

/// The clients that a quota applies to. An empty name is the default, which applies to each name separately.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct Entity {
    /// The user's name. With `None`, all users share the quota.
    #[prost(string, optional, tag = "1")]
    pub user: Option<String>,
    /// The client id. With `None`, all client ids share the quota.
    #[prost(string, optional, tag = "2")]
    pub client_id: Option<String>,
}

/// An entity and a direction of its traffic.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct QuotaKey {
    /// The clients. At least one of the two parts is set.
    #[prost(message, required, tag = "1")]
    pub entity: Entity,
    /// True for fetched records, and false for produced ones.
    #[prost(bool, tag = "2")]
    pub consumes: bool,
}

/// Sets or removes one quota.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct QuotaChange {
    /// The quota to change. The caller limits the length of its names.
    #[prost(message, required, tag = "1")]
    pub key: QuotaKey,
    /// The new rate. 0 removes the quota.
    #[prost(uint64, tag = "2")]
    pub bytes_per_second: u64,
}

/// All quotas, in bytes per second. Cloning does not copy them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Quotas(pub(super) Arc<BTreeMap<QuotaKey, u64>>);

impl Quotas {
    /// Lists the quotas by entity.
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (&QuotaKey, &u64)> {
        self.0.iter()
    }

    /// Returns the most specific quota for a client. As in Kafka, the user takes precedence over the client id.
    pub(crate) fn find(&self, user: &str, client_id: &str, consumes: bool) -> Option<(&QuotaKey, &u64)> {
        let candidates = |name| [Some(name), Some(""), None].into_iter().map(|name| name.map(String::from));
        let mut entities = candidates(user)
            .flat_map(|user| candidates(client_id).map(move |client_id| Entity { user: user.clone(), client_id }));
        entities.find_map(|entity| self.0.get_key_value(&QuotaKey { entity, consumes }))
    }

    pub(super) fn load(view: &dyn StoreView) -> Result<Self, StoreError> {
        let mut all = BTreeMap::new();
        rows::load(view, tables::QUOTAS, |key, rate: u64| {
            if rate == 0 {
                return Err(Malformed);
            }
            all.insert(QuotaKey::decode(key).or(Err(Malformed))?, rate);
            Ok(())
        })?;
        Ok(Self(all.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::queue::tests::{restart, setup};

    fn change(user: Option<&str>, client_id: Option<&str>, bytes_per_second: u64) -> QuotaChange {
        let entity = Entity { user: user.map(String::from), client_id: client_id.map(String::from) };
        QuotaChange { key: QuotaKey { entity, consumes: false }, bytes_per_second }
    }

    #[test]
    fn the_most_specific_quota_applies_after_a_restart() {
        let ((mut queue, _), [user, id, default]) = (setup(), ["ann", "app", ""].map(Some));
        let order = [
            (user, id),
            (user, default),
            (user, None),
            (default, id),
            (default, default),
            (default, None),
            (None, id),
            (None, default),
        ];
        queue.alter_quotas(
            order.into_iter().zip(1..).map(|((user, client_id), rate)| change(user, client_id, rate)).collect(),
        );
        assert_eq!(queue.quotas().find("ann", "app", true), None);
        for ((user, client_id), rate) in order.into_iter().zip(1..) {
            restart(&mut queue);
            assert_eq!(queue.quotas().find("ann", "app", false).unwrap().1, &rate);
            queue.alter_quotas(vec![change(user, client_id, 0)]);
        }
    }

    #[test]
    fn the_number_of_quotas_is_bounded() {
        let (mut queue, _) = setup();
        let mut set = |users: std::ops::Range<usize>| {
            queue.alter_quotas(users.map(|n| change(Some(&n.to_string()), None, 1)).collect())
        };
        assert_eq!([set(1..10_001), set(0..2), set(1..2)], [true, false, true]);
    }
}
