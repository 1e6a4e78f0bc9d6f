//! Ballots (*Paxos Made Simple* 2.2; Omni-Paxos 5.2): totally ordered, and each only ever used by one proposer (P2).
//!
//! ```text
//!   63   62 ............ 44   43 ............ 8   7 ...... 0
//!    0   configuration, from 1      n, from 1        rank
//! ```
//! A ballot is an [`Epoch`], so logs and leases compare it like a term. The rank is the proposer's position among the
//! sorted voters, which makes it unique. The configuration number increases at each stop-sign and is the most
//! significant part: every ballot of one configuration is lower than every ballot of the next.
//!
//! The ground ballot of a configuration has n = 0 and no proposer. A replica promises and accepts it when it learns
//! that the preceding stop-sign is decided. A leader of the new configuration therefore adopts a log that includes the
//! stop-sign.
//!
//! The highest rank has no proposer either. A replica promises such a ceiling ballot to reject every leader it has
//! followed.

use triune_storage::Epoch;
use triune_transport::NodeId;

use crate::Configuration;

const RANK_BITS: u32 = 8;
const CEILING_RANK: u64 = (1 << RANK_BITS) - 1;
const N_BITS: u32 = 36;
const CONFIG_SHIFT: u32 = RANK_BITS + N_BITS;

const _: () = assert!(CONFIG_SHIFT < 63, "a ballot leaves the top bit free: the wire rejects it");

/// The configuration number of a ballot. 0 for ballot zero.
pub(super) const fn config_of(ballot: Epoch) -> u64 {
    ballot.0 >> CONFIG_SHIFT
}

/// The ground ballot of a configuration, which is below that of any proposer in it.
pub(super) const fn ground(config: u64) -> Epoch {
    Epoch(config << CONFIG_SHIFT)
}

/// The lowest ceiling ballot at or above `ballot`.
pub(crate) const fn ceiling(ballot: Epoch) -> Epoch {
    Epoch(ballot.0 | CEILING_RANK)
}

/// The lowest ballot of `node` above `above` in configuration `config`. `None` if `node` is not a voter, or `above`
/// belongs to a later configuration.
pub(super) fn next(voters: &Configuration, config: u64, node: NodeId, above: Epoch) -> Option<Epoch> {
    let rank = voters.voters.iter().position(|voter| *voter == node)? as u64;
    if config_of(above) > config || rank >= CEILING_RANK {
        return None;
    }
    let above = above.max(ground(config));
    let n = (above.0 >> RANK_BITS) + 1;
    Some(Epoch(n << RANK_BITS | rank)).filter(|ballot| config_of(*ballot) == config)
}

/// The parts of a ballot, for reports and pictures. They are displayed as `configuration.n.rank`.
#[cfg(feature = "check")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BallotParts {
    /// The number of the configuration, from 1. It is 0 only in ballot zero.
    pub configuration: u64,
    /// The ballot's number within that configuration. It is 0 in the ground ballot, which has no proposer.
    pub n: u64,
    /// The proposer's position among the sorted voters, from 0.
    pub rank: u64,
}

#[cfg(feature = "check")]
impl From<Epoch> for BallotParts {
    fn from(ballot: Epoch) -> Self {
        let n = (ballot.0 >> RANK_BITS) & ((1 << N_BITS) - 1);
        Self { configuration: config_of(ballot), n, rank: ballot.0 & CEILING_RANK }
    }
}

#[cfg(feature = "check")]
impl std::fmt::Display for BallotParts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}.{}", self.configuration, self.n, self.rank)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pick_ballot(voters: &[u64], config: u64, node: u64, above: Epoch) -> Option<Epoch> {
        next(&Configuration::of(voters.iter().copied().map(NodeId)), config, NodeId(node), above)
    }

    #[test]
    fn two_voters_never_draw_the_same_ballot() {
        let (a, b) = (pick_ballot(&[1, 2, 3], 1, 1, Epoch::ZERO), pick_ballot(&[1, 2, 3], 1, 2, Epoch::ZERO));
        assert!(a < b && a.is_some());
        assert!(pick_ballot(&[1, 2, 3], 1, 1, b.unwrap()) > b, "the next is above whatever was seen");
    }

    #[test]
    fn a_removed_voter_cannot_outbid_the_next_configuration() {
        // Node 3 keeps picking ballots in configuration 1; node 4 has its rank in configuration 2.
        let mut stale = Epoch::ZERO;
        for _ in 0..1_000 {
            stale = pick_ballot(&[1, 2, 3], 1, 3, stale).unwrap();
        }
        let fresh = pick_ballot(&[1, 2, 4], 2, 4, Epoch::ZERO).unwrap();
        assert!(stale < ground(2) && ground(2) < fresh);
        assert_eq!(pick_ballot(&[1, 2, 3], 1, 3, fresh), None, "it cannot pick a ballot above a later configuration's");
    }

    #[test]
    fn a_non_voter_has_no_ballot() {
        assert_eq!(pick_ballot(&[1, 2], 1, 9, Epoch::ZERO), None);
    }
}
