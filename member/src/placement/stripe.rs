//! The data groups that share one store's load equally.

use triune_transport::GroupId;

use crate::ids::{DATA_GROUPS_MAX, FIRST_DATA_GROUP, is_data_group};

/// The data groups over which a store divides its load evenly, as the cache does with its slots.
///
/// They can be few among many idle ones, so an even number of all groups on each member says little about that load.
/// The planner therefore balances the replicas and the leaders of the stripe first.
///
/// Collect it from group IDs. Those that are not of a data group are ignored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stripe([u64; DATA_GROUPS_MAX.div_ceil(u64::BITS) as usize]);

impl Stripe {
    pub(crate) fn contains(&self, group: GroupId) -> bool {
        place_of(group).is_some_and(|(word, bit)| self.0.get(word).is_some_and(|word| word & bit != 0))
    }
}

impl FromIterator<GroupId> for Stripe {
    fn from_iter<I: IntoIterator<Item = GroupId>>(groups: I) -> Self {
        let mut stripe = Self::default();
        for (word, bit) in groups.into_iter().filter_map(place_of) {
            *stripe.0.get_mut(word).expect("each data group has a bit") |= bit;
        }
        stripe
    }
}

/// The position of a data group's word, and its bit in that word.
fn place_of(group: GroupId) -> Option<(usize, u64)> {
    let number = is_data_group(group).then(|| group.0 - FIRST_DATA_GROUP.0)?;
    Some(((number / u64::BITS) as usize, 1 << (number % u64::BITS)))
}
