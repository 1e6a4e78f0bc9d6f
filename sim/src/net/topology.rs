//! The shapes of network partitions: full, one-way and partial. `Chaos` draws them, and `Net::apply` blocks their links.
//!
//! The three partial ones are those in which leader election is known to fail or to flap: *quorum loss* (`Star`: all
//! but the hub lose their quorum), *constrained election* (`Bridge` with an out-of-date middle) and *chained* (`Chain`).
//!
//! Source: Ng, Haridi and Carbone, "Omni-Paxos: breaking the barriers of partial connectivity" (EuroSys 2023), §2.

use std::collections::{BTreeMap, BTreeSet};

use triune_transport::NodeId;

use crate::Rng;

/// A partition of the network, described by the links that still work.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Topology {
    /// The node can neither send nor receive.
    Isolate(NodeId),
    /// The node can receive but not send.
    Mute(NodeId),
    /// The node can send but not receive.
    Deaf(NodeId),
    /// Frames from the first to the second are lost; the other direction works.
    OneWay(NodeId, NodeId),
    /// Separates these nodes from all others.
    Split(BTreeSet<NodeId>),
    /// Only links with the hub work. With the old leader among the leaves: quorum loss.
    Star(NodeId),
    /// Two sides, connected only through the middle node.
    Bridge {
        /// Connected to all nodes.
        middle: NodeId,
        /// One side. All remaining nodes form the other.
        left: BTreeSet<NodeId>,
    },
    /// Each node reaches only its neighbours in this list. Other nodes are isolated.
    Chain(Vec<NodeId>),
}

impl Topology {
    /// Whether frames from `from` to `to` pass.
    pub(crate) fn connects(&self, from: NodeId, to: NodeId) -> bool {
        if from == to {
            return true;
        }
        match self {
            Self::Isolate(node) => from != *node && to != *node,
            Self::Mute(node) => from != *node,
            Self::Deaf(node) => to != *node,
            Self::OneWay(a, b) => (from, to) != (*a, *b),
            Self::Split(side) => side.contains(&from) == side.contains(&to),
            Self::Star(hub) => from == *hub || to == *hub,
            Self::Bridge { middle, left } => {
                from == *middle || to == *middle || left.contains(&from) == left.contains(&to)
            }
            Self::Chain(order) => {
                let place: BTreeMap<_, _> = order.iter().enumerate().map(|(i, node)| (*node, i)).collect();
                match (place.get(&from), place.get(&to)) {
                    (Some(a), Some(b)) => a.abs_diff(*b) == 1,
                    _ => false,
                }
            }
        }
    }

    /// A random shape over `members`; `None` with fewer than two.
    pub(crate) fn draw(rng: &mut Rng, members: &[NodeId]) -> Option<Self> {
        if members.len() < 2 {
            return None;
        }
        let mut order = members.to_vec();
        rng.shuffle(&mut order);
        let (first, rest) = order.split_first()?;
        let second = *rest.first()?;
        // The range includes both ends. `first` is never on this side, so the other side is not empty either.
        let side_len = rng.range(1, rest.len() as u64) as usize;
        Some(match rng.below(8) {
            0 => Self::Isolate(*first),
            1 => Self::Mute(*first),
            2 => Self::Deaf(*first),
            3 => Self::OneWay(*first, second),
            4 => Self::Split(rest.iter().copied().take(side_len).collect()),
            5 => Self::Star(*first),
            // At most half of `rest`, rounded up, is on the left. With three or more members, some remain on the right.
            6 => Self::Bridge { middle: *first, left: rest.iter().copied().take(side_len.div_ceil(2)).collect() },
            _ => Self::Chain(order),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The links that pass among 1, 2, 3, 4, as `from>to`.
    fn check(topology: &Topology, expected: &str) {
        let mut links = Vec::new();
        for from in 1..=4 {
            for to in 1..=4 {
                if from != to && topology.connects(NodeId(from), NodeId(to)) {
                    links.push(format!("{from}>{to}"));
                }
            }
        }
        assert_eq!(links.join(" "), expected, "{topology:?}");
    }

    #[test]
    fn each_shape_passes_what_its_name_says() {
        let set = |ids: &[u64]| ids.iter().map(|n| NodeId(*n)).collect::<BTreeSet<_>>();
        check(&Topology::Isolate(NodeId(1)), "2>3 2>4 3>2 3>4 4>2 4>3");
        check(&Topology::Mute(NodeId(1)), "2>1 2>3 2>4 3>1 3>2 3>4 4>1 4>2 4>3");
        check(&Topology::Deaf(NodeId(1)), "1>2 1>3 1>4 2>3 2>4 3>2 3>4 4>2 4>3");
        check(&Topology::OneWay(NodeId(1), NodeId(2)), "1>3 1>4 2>1 2>3 2>4 3>1 3>2 3>4 4>1 4>2 4>3");
        check(&Topology::Split(set(&[1, 2])), "1>2 2>1 3>4 4>3");
        check(&Topology::Star(NodeId(2)), "1>2 2>1 2>3 2>4 3>2 4>2");
        check(&Topology::Bridge { middle: NodeId(4), left: set(&[1]) }, "1>4 2>3 2>4 3>2 3>4 4>1 4>2 4>3");
        check(&Topology::Chain([3, 1, 2, 4].map(NodeId).to_vec()), "1>2 1>3 2>1 2>4 3>1 4>2");
    }

    #[test]
    fn every_draw_cuts_something() {
        let members = [1, 2, 3].map(NodeId);
        let mut rng = Rng::new(4);
        let mut kinds = BTreeSet::new();
        for _ in 0..200 {
            let topology = Topology::draw(&mut rng, &members).unwrap();
            let pairs = members.iter().flat_map(|a| members.iter().map(move |b| (*a, *b)));
            assert!(pairs.into_iter().any(|(a, b)| !topology.connects(a, b)), "{topology:?}");
            kinds.insert(format!("{topology:?}").split(['(', ' ']).next().unwrap().to_owned());
        }
        assert_eq!(kinds.len(), 8, "{kinds:?}");
        assert_eq!(Topology::draw(&mut rng, &[NodeId(1)]), None);
    }
}
