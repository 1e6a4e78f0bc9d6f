//! Which protocol replicates which group's log. Settled when the cluster is formed: a log of one protocol means nothing
//! to another, so a member that was told otherwise does not start.
//!
//! As text: the protocol of all groups, then by commas those that differ: `raft`, `zab,3=raft`.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use triune_consensus::paxos::Paxos;
use triune_consensus::raft::Raft;
use triune_consensus::zab::Zab;
use triune_consensus::{Config, Forced, Protocol as _, RecoverError, Recovered, Seat, paxos, raft, zab};
use triune_transport::{GroupId, Nanos, NodeId};

use super::replica::Replica;

/// A protocol this member can run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum ProtocolKind {
    /// [`triune_consensus::raft`].
    #[default]
    Raft,
    /// [`triune_consensus::paxos`].
    Paxos,
    /// [`triune_consensus::zab`].
    Zab,
}

impl ProtocolKind {
    /// All there are.
    pub const ALL: [Self; 3] = [Self::Raft, Self::Paxos, Self::Zab];

    /// The name in settings, data directories and the table of groups.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Raft => Raft::NAME,
            Self::Paxos => Paxos::NAME,
            Self::Zab => Zab::NAME,
        }
    }

    fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.name() == name)
    }

    /// A replica from what its disk held.
    ///
    /// # Errors
    /// As [`triune_consensus::Protocol::recover`].
    pub fn recover(self, config: Config, now: Nanos, from: Recovered) -> Result<Box<dyn Replica>, RecoverError> {
        Ok(match self {
            Self::Raft => Box::new(Seat::<Raft>::recover(config, now, from)?),
            Self::Paxos => Box::new(Seat::<Paxos>::recover(config, now, from)?),
            Self::Zab => Box::new(Seat::<Zab>::recover(config, now, from)?),
        })
    }

    /// What makes `node` the only voter of `group`, whose majority is lost, out of what a stopped replica's disk holds.
    ///
    /// # Errors
    /// As [`triune_consensus::Protocol::recover`]: nothing is forced out of a damaged log.
    pub fn force_sole_voter(
        self,
        group: GroupId,
        from: Recovered,
        node: NodeId,
        context: Bytes,
    ) -> Result<Forced, RecoverError> {
        match self {
            Self::Raft => raft::force_sole_voter(group, from, node, context),
            Self::Paxos => paxos::force_sole_voter(group, from, node, context),
            Self::Zab => zab::force_sole_voter(group, from, node, context),
        }
    }
}

/// What replicates each group's log.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Protocols {
    /// Of every group that is not named.
    rest: ProtocolKind,
    /// Invariant: none is `rest`, so that equal choices are equal texts.
    named: BTreeMap<GroupId, ProtocolKind>,
}

impl Protocols {
    /// What replicates this group's log.
    #[must_use]
    pub fn of(&self, group: GroupId) -> ProtocolKind {
        self.named.get(&group).copied().unwrap_or(self.rest)
    }

    /// The greatest group that is named; the cluster must have it.
    #[must_use]
    pub fn group_max(&self) -> Option<GroupId> {
        self.named.last_key_value().map(|(group, _)| *group)
    }
}

impl From<ProtocolKind> for Protocols {
    fn from(rest: ProtocolKind) -> Self {
        Self { rest, named: BTreeMap::new() }
    }
}

impl fmt::Display for Protocols {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.rest.name())?;
        self.named.iter().try_for_each(|(group, kind)| write!(f, ",{}={}", group.0, kind.name()))
    }
}

impl FromStr for Protocols {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut words = text.split(',');
        let rest = words.next().and_then(ProtocolKind::named).ok_or(EXPECTED)?;
        let mut named = BTreeMap::new();
        for word in words {
            let (group, kind) = word.split_once('=').ok_or(EXPECTED)?;
            let group = GroupId(group.parse().map_err(|_| EXPECTED)?);
            let kind = ProtocolKind::named(kind).ok_or(EXPECTED)?;
            if named.insert(group, kind).is_some() {
                return Err("each group once");
            }
        }
        named.retain(|_, kind| *kind != rest);
        Ok(Self { rest, named })
    }
}

const EXPECTED: &str = "raft, paxos or zab, optionally followed by exceptions for groups, as in raft,3=zab";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_choice_is_written_as_it_is_read() {
        for text in ["raft", "paxos", "zab,3=raft", "raft,1=paxos,7=zab"] {
            assert_eq!(text.parse::<Protocols>().unwrap().to_string(), text);
        }
        let some: Protocols = "raft,7=zab,1=paxos".parse().unwrap();
        assert_eq!([0, 1, 7].map(|group| some.of(GroupId(group)).name()), ["raft", "paxos", "zab"]);
        assert_eq!(some.group_max(), Some(GroupId(7)));
        assert_eq!("raft,0=raft".parse(), Ok(Protocols::default()), "what does not differ is not named");
        for text in ["", "paxos2", "raft,", "raft,1", "raft,x=raft", "raft,1=raft,1=raft", "1=raft", "raft,-1=raft"] {
            assert!(text.parse::<Protocols>().is_err(), "{text}");
        }
    }
}
