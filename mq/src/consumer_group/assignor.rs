//! Assigns partitions to the consumers of a consumer group (KIP-848). `consumer.rs` calls it for each new epoch, and
//! numbers the consumers from 0.
//!
//! `uniform` evens out the number of partitions per consumer and moves few of them. `range` gives a consumer the same
//! partition numbers in each topic, which joins across topics need.

use std::collections::{BTreeMap, BTreeSet};

use crate::wire::messages;

messages! {
    /// What a consumer group needs to know about a topic.
    #[derive(Copy)]
    pub struct Topic {
        id: u128,
        partitions: i32,
    }

    #[derive(Copy, Eq, PartialOrd, Ord)]
    pub(super) struct Partition {
        topic_id: u128,
        index: i32,
    }
}

pub(super) type Partitions = BTreeSet<Partition>;
/// A topic and its consumers, of which there is at least one, in ascending order.
pub(super) type Subscription = (Topic, Vec<usize>);

pub(super) const UNIFORM: &str = "uniform";
pub(super) const RANGE: &str = "range";

/// Returns the owner of each partition. Each topic is cut into consecutive ranges whose sizes differ by at most one.
pub(super) fn range(topics: &[Subscription]) -> BTreeMap<Partition, usize> {
    let mut owners = BTreeMap::new();
    for (topic, consumers) in topics {
        let mut rest = topic.all();
        for (served, consumer) in consumers.iter().enumerate() {
            let share = rest.len().div_ceil(consumers.len() - served);
            owners.extend(rest.by_ref().take(share).map(|partition| (partition, *consumer)));
        }
    }
    owners
}

/// Returns the owner of each partition. A partition stays with its owner in `before` unless the balance needs it.
pub(super) fn uniform(topics: &[Subscription], before: &BTreeMap<Partition, usize>) -> BTreeMap<Partition, usize> {
    let mut plan = Plan::default();
    for (topic, consumers) in topics {
        for consumer in consumers {
            plan.loads.entry(*consumer).or_default();
        }
        for partition in topic.all() {
            if let Some(owner) = before.get(&partition).filter(|owner| consumers.binary_search(owner).is_ok()) {
                plan.give(partition, *owner);
            }
        }
    }

    let total: usize = topics.iter().map(|(topic, _)| topic.all().len()).sum();
    let average = total / plan.loads.len().max(1);
    // Each number is the load that an owner may keep in one pass. `usize::MAX` only places the free partitions. The
    // next two take the surplus, which is the whole work with equal subscriptions. The passes with 0 even out what
    // unequal subscriptions leave.
    for load_kept in [usize::MAX, average + 1, average, 0, 0] {
        for subscription in topics {
            plan.level(subscription, load_kept);
        }
    }
    plan.owners
}

impl Topic {
    fn all(self) -> impl ExactSizeIterator<Item = Partition> {
        (0..self.partitions).map(move |index| Partition { topic_id: self.id, index })
    }
}

/// An assignment while it is being balanced.
#[derive(Default)]
struct Plan {
    owners: BTreeMap<Partition, usize>,
    /// The number of partitions of each consumer.
    loads: BTreeMap<usize, usize>,
}

impl Plan {
    /// Gives the least loaded subscriber each partition that is free, or whose owner has more than `load_kept` and at
    /// least two more than that subscriber.
    fn level(&mut self, (topic, consumers): &Subscription, load_kept: usize) {
        let mut by_load: BTreeSet<_> = consumers.iter().map(|consumer| self.ranked(*consumer)).collect();
        for partition in topic.all() {
            let (least, receiver) = *by_load.first().expect("a subscription has a consumer");
            let owner = self.owners.get(&partition).map(|owner| self.ranked(*owner));
            if owner.is_none_or(|(load, _)| load > load_kept.max(least + 1)) {
                self.give(partition, receiver);
                // Both the old owner and the receiver have a new load.
                for before @ (_, consumer) in owner.into_iter().chain([(least, receiver)]) {
                    by_load.remove(&before);
                    by_load.insert(self.ranked(consumer));
                }
            }
        }
    }

    fn give(&mut self, partition: Partition, consumer: usize) {
        *self.loads.entry(consumer).or_default() += 1;
        if let Some(previous) = self.owners.insert(partition, consumer) {
            *self.loads.entry(previous).or_default() -= 1;
        }
    }

    /// Returns the consumer's load and its number, which sort the least loaded consumer first.
    fn ranked(&self, consumer: usize) -> (usize, usize) {
        (self.loads.get(&consumer).copied().unwrap_or(0), consumer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topics(sizes: &[i32], consumers: usize) -> Vec<Subscription> {
        (0..).zip(sizes).map(|(id, &partitions)| (Topic { id, partitions }, (0..consumers).collect())).collect()
    }

    #[test]
    fn uniform_is_even_and_moves_only_the_partitions_of_the_consumer_that_joins_or_leaves() {
        for sizes in [&[1; 23][..], &[40], &[3, 17, 1, 8]] {
            let mut before = BTreeMap::new();
            let mut count_before = 0;
            for count in (1..30).chain((1..29).rev()) {
                let after = uniform(&topics(sizes, count), &before);
                let changed = count.max(count_before) - 1;
                let total = sizes.iter().sum::<i32>() as usize;
                let load = |consumer| after.values().filter(|owner| **owner == consumer).count();
                assert!(after.len() == total && (0..count).all(|at| load(at) - total / count <= 1));
                assert!(before.iter().all(|(at, old)| after[at] == *old || [after[at], *old].contains(&changed)));
                before = after;
                count_before = count;
            }
        }
    }

    #[test]
    fn uniform_respects_unequal_subscriptions() {
        let mut topics = topics(&[3, 3], 2);
        let before = uniform(&topics, &BTreeMap::new());
        topics[1].1 = vec![0];
        assert!(uniform(&topics, &before).into_values().eq([1, 1, 1, 0, 0, 0]));
    }

    #[test]
    fn range_aligns_the_partitions_of_equal_topics() {
        assert!(range(&topics(&[4, 4], 3)).into_values().eq([0, 0, 1, 2].repeat(2)));
    }
}
