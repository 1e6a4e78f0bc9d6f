//! Roles, addresses, transaction ids and the coordinator's low-water mark.

use std::fmt;

use triune_transport::NodeId;

/// A state machine's role in a commit protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Role {
    /// Begins transactions and requests votes.
    Coordinator = 0,
    /// Owns a resource, votes, and applies the outcome.
    Participant = 1,
    /// Finishes the transactions of a failed coordinator, in protocols that have a separate machine for this.
    Recovery = 2,
    /// Stores the participants' votes (Paxos Commit).
    Acceptor = 3,
    /// Proposes on behalf of unresponsive participants (Paxos Commit).
    Leader = 4,
}

impl Role {
    /// Every role, in the order of its number.
    pub const ALL: [Self; 5] = [Self::Coordinator, Self::Participant, Self::Recovery, Self::Acceptor, Self::Leader];

    /// The role with this number.
    pub const fn from_u8(n: u8) -> Option<Self> {
        match n {
            0 => Some(Self::Coordinator),
            1 => Some(Self::Participant),
            2 => Some(Self::Recovery),
            3 => Some(Self::Acceptor),
            4 => Some(Self::Leader),
            _ => None,
        }
    }
}

/// Identifies a state machine by node and role.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address {
    /// The node that hosts the machine.
    pub node: NodeId,
    /// Selects one of that node's machines.
    pub role: Role,
}

impl Address {
    /// The coordinator at `node`.
    pub const fn coordinator(node: NodeId) -> Self {
        Self { node, role: Role::Coordinator }
    }

    /// The participant at `node`.
    pub const fn participant(node: NodeId) -> Self {
        Self { node, role: Role::Participant }
    }

    /// The recovery machine at `node`.
    pub const fn recovery(node: NodeId) -> Self {
        Self { node, role: Role::Recovery }
    }

    /// The acceptor at `node`.
    pub const fn acceptor(node: NodeId) -> Self {
        Self { node, role: Role::Acceptor }
    }

    /// The leader at `node`.
    pub const fn leader(node: NodeId) -> Self {
        Self { node, role: Role::Leader }
    }
}

/// A transaction id. It is never reused and identifies the coordinator.
///
/// The ids of one coordinator sort in the order they were issued. An id includes the coordinator's incarnation, or boot
/// number, which its log counts, so ids stay unique after a crash.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TxnId {
    /// Only this node may presume the transaction's outcome.
    pub coordinator: NodeId,
    /// The coordinator's boot number ([`Recovered::boot`](crate::commit::Recovered)), from 1.
    pub incarnation: u64,
    /// The sequence number within that boot, from 1.
    pub seq: u64,
}

impl TxnId {
    /// The transaction `seq` of boot `incarnation` of `coordinator`.
    pub const fn new(coordinator: NodeId, incarnation: u64, seq: u64) -> Self {
        Self { coordinator, incarnation, seq }
    }

    /// Returns the transaction's position among those of its coordinator, for comparison with a low-water mark.
    pub const fn position(self) -> LowWaterMark {
        LowWaterMark { incarnation: self.incarnation, seq: self.seq }
    }
}

/// A coordinator's low-water mark. All its transactions below the mark are finished, and other sites can forget them.
///
/// The low-water mark never decreases within a boot. After a crash the coordinator may announce a lower one, which has
/// no effect: transactions below any announced mark are durably finished.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct LowWaterMark {
    /// The coordinator's boot number.
    pub incarnation: u64,
    /// The sequence number within that boot, from 1.
    pub seq: u64,
}

impl fmt::Debug for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}@{:x}", self.role, self.node.0)
    }
}

impl fmt::Debug for TxnId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "t{self}")
    }
}

/// Writes `coordinator.incarnation.seq`, with the coordinator in hexadecimal. Operators type this form.
impl fmt::Display for TxnId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}.{}.{}", self.coordinator.0, self.incarnation, self.seq)
    }
}

impl fmt::Debug for LowWaterMark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "<{}.{}", self.incarnation, self.seq)
    }
}
