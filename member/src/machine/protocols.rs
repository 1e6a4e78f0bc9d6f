//! The replication protocol of each group. It is fixed at bootstrap, because one protocol cannot read another's log.
//!
//! The text form is a default followed by exceptions: `raft`, `zab,2000=raft`.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use triune_consensus::paxos::{self, Paxos};
use triune_consensus::raft::{self, Raft};
use triune_consensus::zab::{self, Zab};
use triune_consensus::{BufferedReplica, Config, Forced, Protocol as _, RecoverError, Recovered};
use triune_transport::{GroupId, Nanos, NodeId};

use crate::ids::{FIRST_GROUP, is_data_group};
use crate::machine::replica::Replica;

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
    /// Every protocol that `--protocol` accepts.
    pub const ALL: [Self; 3] = [Self::Raft, Self::Paxos, Self::Zab];

    /// The name in settings, data directories and the table of groups.
    #[must_use]
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Raft => Raft::NAME,
            Self::Paxos => Paxos::NAME,
            Self::Zab => Zab::NAME,
        }
    }

    fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.name() == name)
    }

    /// Rebuilds a replica from its on-disk state.
    ///
    /// # Errors
    /// As [`triune_consensus::Protocol::recover`].
    pub(crate) fn recover(self, config: Config, now: Nanos, from: Recovered) -> Result<Box<dyn Replica>, RecoverError> {
        Ok(match self {
            Self::Raft => Box::new(BufferedReplica::<Raft>::recover(config, now, from)?),
            Self::Paxos => Box::new(BufferedReplica::<Paxos>::recover(config, now, from)?),
            Self::Zab => Box::new(BufferedReplica::<Zab>::recover(config, now, from)?),
        })
    }

    /// Builds the log write that makes `node` the only voter of `group`, for `triune recover`.
    ///
    /// # Errors
    /// As [`triune_consensus::Protocol::recover`]. A corrupt log is rejected.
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

/// The parsed value of `--protocol`.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Protocols {
    /// The protocol of groups without an exception.
    default: ProtocolKind,
    /// The exceptions. None of them has the protocol `default`, so that equal values have the same text.
    exceptions: BTreeMap<GroupId, ProtocolKind>,
}

impl Protocols {
    /// Returns the group's exception, or else the default.
    #[must_use]
    pub(crate) fn of(&self, group: GroupId) -> ProtocolKind {
        self.exceptions.get(&group).copied().unwrap_or(self.default)
    }
}

impl From<ProtocolKind> for Protocols {
    fn from(default: ProtocolKind) -> Self {
        Self { default, exceptions: BTreeMap::new() }
    }
}

impl fmt::Display for Protocols {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.default.name())?;
        for (group, kind) in &self.exceptions {
            write!(f, ",{}={}", group.0, kind.name())?;
        }
        Ok(())
    }
}

impl FromStr for Protocols {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.to_ascii_lowercase();
        let mut words = crate::settings::list(&text);
        let default = words.next().and_then(ProtocolKind::named).ok_or(EXPECTED)?;
        let mut exceptions = BTreeMap::new();
        for word in words {
            let (group, kind) = crate::settings::pair(word).ok_or(EXPECTED)?;
            let group = GroupId(group.parse().map_err(|_| EXPECTED)?);
            let kind = ProtocolKind::named(kind).ok_or(EXPECTED)?;
            if group != FIRST_GROUP && !is_data_group(group) {
                return Err("exceptions only for group 0 and for data groups, which are numbered from 2000 to 2255");
            }
            if exceptions.insert(group, kind).is_some() {
                return Err("at most one protocol per group");
            }
        }
        exceptions.retain(|_, kind| *kind != default);
        Ok(Self { default, exceptions })
    }
}

const EXPECTED: &str = "raft, paxos or zab, optionally followed by exceptions for groups, as in raft,2000=zab";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_choice_is_written_as_it_is_read() {
        for text in ["raft", "paxos", "zab,0=raft", "raft,2000=paxos,2255=zab"] {
            assert_eq!(text.parse::<Protocols>().unwrap().to_string(), text);
        }
        let some: Protocols = "raft,2007=zab,2001=paxos".parse().unwrap();
        assert_eq!([0, 2001, 2007].map(|group| some.of(GroupId(group)).name()), ["raft", "paxos", "zab"]);
        for text in ["raft,1999=zab", "raft,2256=zab"] {
            assert!(text.parse::<Protocols>().is_err(), "no group can have the number in {text}");
        }
        assert_eq!("raft,0=raft".parse(), Ok(Protocols::default()), "what does not differ is not named");
        for text in ["", "paxos2", "raft,1", "raft,x=raft", "raft,0=raft,0=raft", "0=raft", "raft,-1=raft"] {
            assert!(text.parse::<Protocols>().is_err(), "{text}");
        }
    }
}
