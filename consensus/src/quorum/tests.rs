//! Tests of quorum sizes, their intersection and their encoding.

use proptest::prelude::*;

use super::*;

fn nodes(ids: impl IntoIterator<Item = u64>) -> BTreeSet<NodeId> {
    ids.into_iter().map(NodeId).collect()
}

fn zones(of: &[(u64, u16)]) -> BTreeMap<NodeId, Zone> {
    of.iter().map(|(node, zone)| (NodeId(*node), Zone(*zone))).collect()
}

fn five(system: QuorumSystem) -> Configuration {
    Configuration::of((1..=5).map(NodeId)).with_quorums(system)
}

fn sized(election: u32, commit: u32) -> QuorumSystem {
    QuorumSystem { election, commit, ..QuorumSystem::default() }
}

/// A system of at most six voters and one learner; most are valid.
fn system() -> impl Strategy<Value = QuorumSystem> {
    let weights = prop::collection::btree_map((1..7_u64).prop_map(NodeId), 1..5_u32, 0..4);
    let places = prop::collection::btree_map((1..7_u64).prop_map(NodeId), (0..3_u16).prop_map(Zone), 0..7);
    let witnesses = prop::collection::btree_set((1..7_u64).prop_map(NodeId), 0..3);
    (0..8_u32, 0..8_u32, 0..3_u16, weights, places, witnesses).prop_map(
        |(election, commit, commit_zones, weights, zones, witnesses)| {
            let (election, commit) = (election.saturating_sub(2), commit.saturating_sub(3));
            QuorumSystem { election, commit, commit_zones, weights, zones, witnesses }
        },
    )
}

fn configuration() -> impl Strategy<Value = Configuration> {
    let voters = || prop::collection::btree_set((1..7_u64).prop_map(NodeId), 1..6);
    (voters(), prop::option::of(voters()), system(), system()).prop_map(|(voters, outgoing, new, old)| {
        let learners = nodes(1..7).difference(&voters).copied().collect();
        let outgoing = outgoing.unwrap_or_default();
        let old = if outgoing.is_empty() { QuorumSystem::default() } else { old };
        Configuration { voters, outgoing, learners, quorums: Quorums::new(new, old) }
    })
}

fn valid() -> impl Strategy<Value = Configuration> {
    configuration().prop_filter("not valid", |config| config.validate().is_ok())
}

fn subsets() -> impl Iterator<Item = BTreeSet<NodeId>> {
    (0..64_u32).map(|bits| nodes((1..7).filter(|id| bits >> (id - 1) & 1 == 1)))
}

/// A naive reference that checks weights, zones and payloads one by one.
fn commits_naively(config: &Configuration, those: &BTreeSet<NodeId>) -> bool {
    let half = |voters: &BTreeSet<NodeId>, system: &QuorumSystem| {
        let weigh = |node: &NodeId| u64::from(*system.weights.get(node).unwrap_or(&1));
        let total: u64 = voters.iter().map(weigh).sum();
        let with: u64 = voters.intersection(those).map(weigh).sum();
        let full: BTreeSet<_> =
            voters.intersection(those).filter(|node| !system.witnesses.contains(node)).copied().collect();
        let places: BTreeSet<_> = full.iter().filter_map(|node| system.zones.get(node)).collect();
        let needed = if system.commit == 0 { total / 2 + 1 } else { u64::from(system.commit) };
        with >= needed && places.len() >= usize::from(system.commit_zones) && !full.is_empty()
    };
    half(&config.voters, config.quorums.incoming())
        && (config.outgoing.is_empty() || half(&config.outgoing, config.quorums.outgoing()))
}

proptest! {
    /// openraft#1802: an optimised scan that lost its order committed without a quorum.
    #[test]
    fn the_commit_index_is_the_largest_that_a_commit_quorum_holds(
        config in valid(),
        held in prop::collection::vec(0..20_u64, 7),
    ) {
        let held = |node: NodeId| Index(held[usize::try_from(node.0).unwrap() - 1]);
        let reached = |index: u64| {
            let those = config.members().into_iter().filter(|node| held(*node).0 >= index).collect();
            commits_naively(&config, &those)
        };
        let naive = (0..20).filter(|index| reached(*index)).max().unwrap();
        prop_assert_eq!(config.commit_index(held), Index(naive));
    }

    #[test]
    fn more_than_a_handful_of_voters_are_counted_alike(held in prop::collection::vec(0..20_u64, 1..20)) {
        let config = Configuration::of((1..=held.len() as u64).map(NodeId));
        let reached = |index: u64| held.iter().filter(|h| **h >= index).count() * 2 > held.len();
        let naive = held.iter().copied().filter(|index| reached(*index)).max().unwrap();
        let held = |node: NodeId| Index(held[usize::try_from(node.0).unwrap() - 1]);
        prop_assert_eq!(config.commit_index(held), Index(naive));
    }

    #[test]
    #[ignore = "slow: .ci/run has it"]
    fn required_quorums_intersect(config in valid()) {
        let counted = |those: &BTreeSet<NodeId>| {
            let has = |node: NodeId| those.contains(&node);
            (config.is_election_quorum(has), config.is_commit_quorum(has), config.is_read_quorum(has))
        };
        let sets: Vec<_> = subsets().map(|those| (counted(&those), those)).collect();
        prop_assert!(sets.iter().any(|((elects, ..), _)| *elects));
        prop_assert!(sets.iter().any(|((_, commits, _), _)| *commits));
        for ((elects, ..), a) in sets.iter().filter(|((elects, ..), _)| *elects) {
            for ((other, commits, reads), b) in &sets {
                let must = *elects && (*other || *commits || *reads);
                prop_assert!(!must || !a.is_disjoint(b), "{:?} and {:?} do not intersect", a, b);
            }
        }
        for ((_, commits, reads), those) in &sets {
            prop_assert_eq!(*commits, commits_naively(&config, those));
            prop_assert!(!commits || *reads, "a commit quorum can confirm the leader");
        }
    }

    #[test]
    fn a_quorum_that_grows_stays_one(config in valid(), more in 1..7_u64) {
        for those in subsets() {
            let mut larger = those.clone();
            larger.insert(NodeId(more));
            let (a, b) = (|node: NodeId| those.contains(&node), |node: NodeId| larger.contains(&node));
            prop_assert!(!config.is_election_quorum(a) || config.is_election_quorum(b));
            prop_assert!(!config.is_commit_quorum(a) || config.is_commit_quorum(b));
            prop_assert!(!config.is_read_quorum(a) || config.is_read_quorum(b));
        }
    }

    /// Every election quorum on one side of a change intersects every quorum on the other.
    #[test]
    fn quorums_intersect_across_a_change(from in valid(), to in configuration()) {
        let from = from.left();
        prop_assume!(from.validate().is_ok());
        let next = Configuration { outgoing: BTreeSet::new(), ..to };
        let Ok(next) = from.transition_to(next) else { return Ok(()) };
        let mut steps = vec![from.clone(), next.clone()];
        if next.is_joint() {
            steps.push(next.left());
        }
        for (a, b) in steps.iter().zip(steps.iter().skip(1)).flat_map(|(a, b)| [(a, b), (b, a)]) {
            for one in subsets().filter(|those| a.is_election_quorum(|node| those.contains(&node))) {
                let rest = |node: NodeId| !one.contains(&node);
                prop_assert!(!b.is_commit_quorum(rest), "{:?} elects, the rest commits", one);
                prop_assert!(!b.is_election_quorum(rest), "{:?} elects, so does the rest", one);
                prop_assert!(!b.is_read_quorum(rest), "{:?} elects, the rest reads", one);
            }
        }
    }

    #[test]
    fn what_is_written_is_read_back(config in configuration()) {
        let mut buf = BytesMut::new();
        config.put(&mut buf);
        buf.put_u8(7);
        let mut bytes = buf.freeze();
        for cut in 0..bytes.len() - 1 {
            prop_assert!(Configuration::take(&mut bytes.slice(..cut)).is_err());
        }
        prop_assert_eq!(Configuration::take(&mut bytes), Ok(config.clone()));
        prop_assert_eq!(&bytes[..], &[7]);
        prop_assert_eq!(Quorums::decode(config.quorums.encode()), Ok(config.quorums));
    }

    #[test]
    fn a_malformed_quorum_system_is_rejected(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
        if let Ok(quorums) = Quorums::decode(bytes.clone().into()) {
            prop_assert!(quorums.are_majorities() || quorums.encode() == bytes);
        }
    }
}

#[test]
fn majorities_are_encoded_without_a_quorum_system() {
    let mut buf = BytesMut::new();
    Configuration { learners: nodes([9]), ..Configuration::of(nodes([1, 2])) }.put(&mut buf);
    let expected = [&[2, 0][..], &1_u64.to_le_bytes(), &2_u64.to_le_bytes(), &[0, 0, 1, 0], &9_u64.to_le_bytes()];
    assert_eq!(buf, expected.concat());
    assert!(Quorums::default().encode().is_empty());
}

#[test]
fn the_size_that_elects_follows_from_the_one_that_commits() {
    for (commit, election) in [(0, 3), (1, 5), (2, 4), (3, 3), (4, 3), (5, 3)] {
        let config = five(sized(0, commit));
        assert_eq!(config.validate(), Ok(()));
        let least = (1..=5).find(|n| config.is_election_quorum(|node| node.0 <= *n));
        assert_eq!(least, Some(election), "commit {commit}");
    }
}

#[test]
fn invalid_settings_are_rejected_with_a_reason() {
    let checks = [
        (sized(3, 2), QuorumError::DisjointPhases { election: 3, commit: 2, total: 5 }),
        (sized(2, 4), QuorumError::DisjointElections { election: 2, total: 5 }),
        (sized(6, 0), QuorumError::Unreachable { size: 6, total: 5 }),
        (sized(0, 6), QuorumError::Unreachable { size: 6, total: 5 }),
        (
            QuorumSystem { weights: [(NodeId(2), 0)].into(), ..QuorumSystem::default() },
            QuorumError::ZeroWeight { node: NodeId(2) },
        ),
        (
            QuorumSystem { zones: zones(&[(6, 1)]), ..QuorumSystem::default() },
            QuorumError::UnknownNode { node: NodeId(6) },
        ),
        (QuorumSystem { witnesses: nodes(1..=5), ..QuorumSystem::default() }, QuorumError::NoPayload),
        (
            QuorumSystem {
                commit_zones: 2,
                zones: zones(&[(1, 1), (2, 1), (3, 2)]),
                witnesses: nodes([3]),
                ..QuorumSystem::default()
            },
            QuorumError::TooFewZones { wanted: 2, found: 1 },
        ),
    ];
    for (system, error) in checks {
        assert_eq!(five(system).validate(), Err(error));
    }
    assert_eq!(Configuration::default().validate(), Err(QuorumError::NoVoters));
}

#[test]
fn a_quorum_is_a_sum_of_weights() {
    let config = five(QuorumSystem { weights: [(NodeId(1), 5)].into(), ..QuorumSystem::default() });
    assert!(config.is_commit_quorum(|node| node.0 == 1), "5 of 9");
    assert!(!config.is_election_quorum(|node| node.0 > 1), "four voters weigh 4 of 9");
    let held = |node: NodeId| Index(if node.0 == 1 { 3 } else { 8 });
    assert_eq!(config.commit_index(held), Index(3));
}

#[test]
fn a_commit_waits_for_its_zones_and_an_election_does_not() {
    let zones = zones(&[(1, 1), (2, 1), (3, 1), (4, 2), (5, 2)]);
    let config = five(QuorumSystem { commit_zones: 2, zones, ..QuorumSystem::default() });
    let one_zone = |node: NodeId| node.0 <= 3;
    assert!(config.is_election_quorum(one_zone) && config.is_read_quorum(one_zone));
    assert!(!config.is_commit_quorum(one_zone));
    let held = |node: NodeId| Index([9, 9, 9, 4, 2][usize::try_from(node.0).unwrap() - 1]);
    assert_eq!(config.commit_index(held), Index(4));
}

#[test]
fn witnesses_alone_commit_nothing() {
    let config = Configuration::of(nodes([1, 2, 3]))
        .with_quorums(QuorumSystem { witnesses: nodes([2, 3]), ..QuorumSystem::default() });
    assert!(config.is_read_quorum(|node| node.0 > 1));
    assert!(!config.is_commit_quorum(|node| node.0 > 1));
    assert!(config.is_commit_quorum(|node| node.0 < 3));
    assert!(config.is_witness(NodeId(3)) && !config.is_witness(NodeId(1)));
}

#[test]
fn only_majorities_change_in_single_steps() {
    let four = Configuration { voters: nodes(1..=4), ..five(QuorumSystem::default()) };
    assert!(!five(QuorumSystem::default()).transition_to(four.clone()).unwrap().is_joint());
    let flexible = five(sized(4, 2));
    let transition_to = flexible.transition_to(Configuration { voters: four.voters, ..flexible.clone() }).unwrap();
    assert_eq!((transition_to.outgoing.len(), transition_to.quorums.outgoing()), (5, &sized(4, 2)));
    let counted = five(QuorumSystem::default()).transition_to(flexible.clone()).unwrap();
    assert_eq!((&counted.outgoing, counted.left()), (&counted.voters, flexible.clone()));
    let learner = Configuration { learners: nodes([9]), ..flexible.clone() };
    assert!(!flexible.transition_to(learner).unwrap().is_joint(), "a learner changes no quorum");
}

#[test]
fn a_removed_voter_is_forgotten_and_a_replacement_inherits_its_settings() {
    let system = QuorumSystem {
        weights: [(NodeId(5), 2)].into(),
        zones: zones(&[(5, 7)]),
        witnesses: nodes([5]),
        ..QuorumSystem::default()
    };
    let before = Configuration { learners: nodes([6]), ..five(system) };
    let removed = before.transition_to(Configuration { voters: nodes(1..=4), ..before.clone() }).unwrap();
    assert!(removed.left().quorums.are_majorities());
    let replaced = Configuration {
        voters: nodes([1, 2, 3, 4, 6]),
        learners: BTreeSet::new(),
        quorums: Quorums::of(before.quorums.incoming().replaced(NodeId(5), NodeId(6))),
        ..before.clone()
    };
    let replaced = before.transition_to(replaced).unwrap();
    assert!(replaced.is_joint());
    let system = replaced.left().quorums.incoming().clone();
    assert_eq!(system.weights, [(NodeId(6), 2)].into());
    assert_eq!((system.zones, system.witnesses), (zones(&[(6, 7)]), nodes([6])));
}

#[test]
fn a_witness_stays_one_and_a_voter_never_becomes_one() {
    let witness = |ids: &[u64]| QuorumSystem { witnesses: nodes(ids.iter().copied()), ..QuorumSystem::default() };
    let with = |ids: &[u64]| Configuration { learners: nodes([6]), ..five(witness(ids)) };
    let fixed = |node| Err(QuorumError::WitnessFixed { node: NodeId(node) });
    assert_eq!(with(&[]).transition_to(with(&[2])), fixed(2));
    assert_eq!(with(&[2]).transition_to(with(&[])), fixed(2));
    assert_eq!(with(&[6]).transition_to(with(&[])), fixed(6));
    assert!(with(&[]).transition_to(with(&[6])).is_ok(), "a learner may: only later entries are withheld");
}
