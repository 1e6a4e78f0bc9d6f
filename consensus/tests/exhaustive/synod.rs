//! Tests of the Synod's claims, and an exhaustive search of a small scope.

use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher as _};

use triune_consensus::paxos::synod::*;
use triune_storage::IoSeq;
use triune_transport::NodeId;

const IDS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

fn ballot(n: u64, proposer: u64) -> Ballot {
    Ballot { n, proposer: NodeId(proposer) }
}

fn vote(n: u64, proposer: u64, value: u8) -> Vote<u8> {
    Vote { ballot: ballot(n, proposer), value }
}

fn take(synod: &mut Synod<u8>, from: u64, msg: SynodMsg<u8>) -> Vec<SynodEffect<u8>> {
    synod.step(SynodInput::Message { from: NodeId(from), msg })
}

fn replies(effects: &[SynodEffect<u8>]) -> Vec<&SynodMsg<u8>> {
    effects
        .iter()
        .filter_map(|effect| if let SynodEffect::Send { msg, .. } = effect { Some(msg) } else { None })
        .collect()
}

/// P1a (2.2): an acceptor accepts a proposal if and only if it has not responded to a prepare of a higher number.
#[test]
fn an_acceptor_accepts_nothing_below_its_promise() {
    let mut acceptor = Synod::new(IDS[2], IDS);
    take(&mut acceptor, 1, SynodMsg::Phase1a { ballot: ballot(2, 1) });
    assert!(take(&mut acceptor, 2, SynodMsg::Phase2a(vote(1, 2, 7))).is_empty());
    assert!(take(&mut acceptor, 2, SynodMsg::Phase1a { ballot: ballot(1, 2) }).is_empty());
    assert!(!take(&mut acceptor, 1, SynodMsg::Phase2a(vote(2, 1, 7))).is_empty());
}

/// 2.5: an acceptor records its response in stable storage before it sends it, and nothing new is written for what it
/// said before.
#[test]
fn promise_and_accept_wait_for_their_writes() {
    let mut acceptor = Synod::new(IDS[2], IDS);
    let promised = take(&mut acceptor, 1, SynodMsg::Phase1a { ballot: ballot(1, 1) });
    let [SynodEffect::Persist { seq, state }, SynodEffect::Send { after, .. }] = promised.as_slice() else {
        panic!("{promised:?}");
    };
    assert_eq!((seq, state.promised), (after, ballot(1, 1)));
    let again = take(&mut acceptor, 1, SynodMsg::Phase1a { ballot: ballot(1, 1) });
    assert!(matches!(again.as_slice(), [SynodEffect::Send { after: IoSeq(1), .. }]), "{again:?}");
    let accepted = take(&mut acceptor, 1, SynodMsg::Phase2a(vote(1, 1, 7)));
    assert!(matches!(accepted.first(), Some(SynodEffect::Persist { seq: IoSeq(2), .. })));
}

/// P2c (2.2): the value of the highest-numbered proposal among the responses, or any if there were none.
#[test]
fn a_proposer_proposes_the_value_of_the_highest_ballot_accepted() {
    let mut proposer = Synod::new(IDS[0], IDS);
    proposer.step(SynodInput::Propose(9));
    let promise = |accepted| SynodMsg::Phase1b { ballot: ballot(1, 1), accepted };
    assert!(take(&mut proposer, 2, promise(Some(vote(0, 3, 4)))).is_empty(), "one of three is no majority");
    let proposed = take(&mut proposer, 3, promise(None));
    assert_eq!(replies(&proposed), vec![&SynodMsg::Phase2a(vote(1, 1, 4)); 3]);
    assert!(take(&mut proposer, 1, promise(None)).is_empty(), "once");
}

#[test]
fn a_free_proposer_proposes_its_own() {
    let mut proposer = Synod::new(IDS[0], IDS);
    proposer.step(SynodInput::Propose(9));
    let promise = || SynodMsg::Phase1b { ballot: ballot(1, 1), accepted: None };
    take(&mut proposer, 2, promise());
    assert_eq!(replies(&take(&mut proposer, 3, promise())).first(), Some(&&SynodMsg::Phase2a(vote(1, 1, 9))));
}

/// 2.5: a proposer remembers the highest number it has tried, so that it never uses one twice.
#[test]
fn a_ballot_is_not_drawn_twice_after_a_restart() {
    let mut proposer = Synod::new(IDS[0], IDS);
    let effects = proposer.step(SynodInput::Propose(9));
    let Some(SynodEffect::Persist { seq, state }) = effects.first() else { panic!("{effects:?}") };
    let waits = effects.iter().skip(1).all(|e| matches!(e, SynodEffect::Send { after, .. } if after == seq));
    assert!(waits, "a ballot is not sent before it is durable");
    let mut again = Synod::recover(IDS[0], IDS, state.clone());
    let next = again.step(SynodInput::Propose(8));
    assert_eq!(replies(&next).first(), Some(&&SynodMsg::Phase1a { ballot: ballot(2, 1) }));
}

/// Messages from non-members are ignored.
#[test]
fn only_members_are_heard() {
    let mut learner = Synod::new(IDS[0], IDS);
    for from in [7, 8, 9] {
        assert!(take(&mut learner, from, SynodMsg::Phase2b(vote(1, 7, 1))).is_empty());
    }
}

/// A message sent stays in flight forever: it can arrive late, again, or never. A write completes immediately, or is
/// lost with the process, which starts again from its disk: a slow disk shows only by late messages, and those the
/// network has already.
#[derive(Clone)]
struct World {
    processes: [Synod<u8>; 3],
    /// What the process that may crash has durably.
    disk: Durable<u8>,
    /// (to, from, message).
    net: BTreeSet<(NodeId, NodeId, SynodMsg<u8>)>,
    tries: [u8; 3],
    crashes: u8,
}

/// An acceptor that does not propose.
const CRASHES: usize = 2;

impl World {
    fn new(tries: [u8; 3], crashes: u8) -> Self {
        let processes = IDS.map(|id| Synod::new(id, IDS));
        Self { processes, disk: Durable::default(), net: BTreeSet::new(), tries, crashes }
    }

    /// Handles an input, and completes its writes.
    fn step(&self, at: usize, input: SynodInput<u8>) -> Self {
        let mut next = self.clone();
        for effect in next.processes[at].step(input) {
            match effect {
                SynodEffect::Persist { state, .. } if at == CRASHES => next.disk = state,
                SynodEffect::Persist { .. } => {}
                SynodEffect::Send { to, msg, .. } => next.say(at, to, msg),
                // Votes stay in flight: `chosen` counts them there, for a learner that receives all.
                SynodEffect::Chosen(value) => panic!("{value} was learned from undelivered votes"),
            }
        }
        next
    }

    /// Crashes before the step's write is durable, dropping the messages that waited for it.
    fn step_and_crash(&self, input: SynodInput<u8>) -> Self {
        let mut next = Self { crashes: self.crashes - 1, ..self.clone() };
        let effects = next.processes[CRASHES].step(input);
        let lost = effects.iter().find_map(|effect| match effect {
            SynodEffect::Persist { seq, .. } => Some(*seq),
            _ => None,
        });
        for effect in effects {
            if let SynodEffect::Send { to, msg, after } = effect
                && lost.is_none_or(|lost| after < lost)
            {
                next.say(CRASHES, to, msg);
            }
        }
        next.processes[CRASHES] = Synod::recover(IDS[CRASHES], IDS, self.disk.clone());
        next
    }

    fn say(&mut self, from: usize, to: NodeId, msg: SynodMsg<u8>) {
        self.net.insert((to, IDS[from], msg));
    }

    /// The values that a majority voted for in one ballot.
    fn chosen(&self) -> BTreeSet<u8> {
        let mut votes: BTreeMap<&Vote<u8>, BTreeSet<NodeId>> = BTreeMap::new();
        for (_, from, msg) in &self.net {
            if let SynodMsg::Phase2b(vote) = msg {
                votes.entry(vote).or_default().insert(*from);
            }
        }
        votes.into_iter().filter(|(_, voters)| voters.len() >= 2).map(|(vote, _)| vote.value).collect()
    }

    fn next(&self) -> Vec<Self> {
        let mut all = Vec::new();
        for (to, from, msg) in self.net.iter().filter(|(_, _, msg)| !matches!(msg, SynodMsg::Phase2b(_))) {
            let at = to.0 as usize - 1;
            let input = SynodInput::Message { from: *from, msg: msg.clone() };
            if at == CRASHES && self.crashes > 0 {
                all.push(self.step_and_crash(input.clone()));
            }
            all.push(self.step(at, input));
        }
        for at in 0..3 {
            if self.tries[at] > 0 {
                let mut next = self.clone();
                next.tries[at] -= 1;
                all.push(next.step(at, SynodInput::Propose(at as u8)));
            }
        }
        all
    }

    /// Hashes all state that affects behaviour. A collision among a few million states has a probability below one in a
    /// million.
    fn fingerprint(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        let Self { processes, disk, net, tries, crashes } = self;
        (processes, disk, net, tries, crashes).hash(&mut hasher);
        hasher.finish()
    }
}

/// Explores every state reachable from `root`. Returns their number, and in how many each value is chosen.
fn search(root: World) -> (usize, BTreeMap<u8, usize>) {
    let (mut seen, mut queue) = (HashSet::from([root.fingerprint()]), VecDeque::from([root]));
    let mut chosen = BTreeMap::new();
    while let Some(world) = queue.pop_front() {
        let values = world.chosen();
        assert!(values.len() <= 1, "two values were chosen: {values:?}");
        for value in values {
            *chosen.entry(value).or_insert(0) += 1;
        }
        queue.extend(world.next().into_iter().filter(|next| seen.insert(next.fingerprint())));
        assert!(seen.len() < 3_000_000, "the scope is not small");
    }
    (seen.len(), chosen)
}

/// A learner needs a majority in one ballot, and reports the chosen value once.
#[test]
fn a_learner_learns_from_a_majority_of_one_ballot() {
    let mut learner = Synod::new(IDS[0], IDS);
    assert!(take(&mut learner, 2, SynodMsg::Phase2b(vote(1, 2, 7))).is_empty());
    assert!(take(&mut learner, 3, SynodMsg::Phase2b(vote(2, 3, 7))).is_empty(), "two ballots, one vote each");
    assert_eq!(take(&mut learner, 1, SynodMsg::Phase2b(vote(2, 3, 7))), [SynodEffect::Chosen(7)]);
    assert!(take(&mut learner, 2, SynodMsg::Phase2b(vote(2, 3, 7))).is_empty());
    assert_eq!(learner.chosen(), Some(&7));
}

/// Two proposers, one ballot each, every order, repetition and loss of every message, one crash of an acceptor.
#[test]
#[ignore = "seconds, in the sim profile"]
fn whatever_happens_one_value_is_chosen() {
    let (states, chosen) = search(World::new([1, 1, 0], 1));
    println!("{states} states, chosen in {chosen:?}");
    assert_eq!(chosen.len(), 2, "either can be");
}
