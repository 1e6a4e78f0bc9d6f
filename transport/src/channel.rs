//! Channels, lanes and link sessions: how traffic between two members is multiplexed.
//!
//! A [`Channel`] orders frames, and a [`Lane`] is a connection. The channels of the main lane are interleaved, even
//! within a large frame, which avoids head-of-line blocking. Snapshots have their own connection.

/// A numbered stream of frames between two members.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u8)]
pub enum Channel {
    /// Heartbeats and read-index rounds.
    Heartbeat = 0,
    /// Elections.
    Vote = 1,
    /// Log replication.
    Log = 2,
    /// Commands forwarded to the leader, and their rejections.
    Forward = 3,
    /// Snapshot chunks, on a connection of their own.
    Bulk = 4,
    /// Requests and responses outside the log, such as lease renewals, which must not wait behind commands.
    Service = 5,
}

impl Channel {
    /// Every channel, in the order of its number.
    pub const ALL: [Self; 6] = [Self::Heartbeat, Self::Vote, Self::Log, Self::Forward, Self::Bulk, Self::Service];

    /// The channel with this number, if there is one.
    pub const fn from_u8(n: u8) -> Option<Self> {
        match n {
            0 => Some(Self::Heartbeat),
            1 => Some(Self::Vote),
            2 => Some(Self::Log),
            3 => Some(Self::Forward),
            4 => Some(Self::Bulk),
            5 => Some(Self::Service),
            _ => None,
        }
    }

    /// The connection this channel travels on.
    pub const fn lane(self) -> Lane {
        match self {
            Self::Bulk => Lane::Bulk,
            _ => Lane::Main,
        }
    }
}

/// One of the two connections from a member to a peer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Lane {
    /// Carries every channel except [`Channel::Bulk`].
    Main,
    /// Carries [`Channel::Bulk`].
    Bulk,
}

/// Identifies a gapless sequence of frames from one peer on one lane. Increases with each session; never 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct LinkSession(pub u64);
