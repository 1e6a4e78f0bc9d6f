//! The logged operations on the system tables. The member makes them from administrative calls.

use std::ops::RangeInclusive;

use bytes::Bytes;
use prost::Message;

use super::record::{ClientAddrs, Intent, MemberRecord};
use crate::member::command::{Body, CommandError, Payload};
use crate::member::stores::engine::{Operation, Weight};

/// A change of the system tables.
#[derive(Clone, Debug, PartialEq)]
#[expect(missing_docs, reason = "the types describe the variants")]
pub enum Op {
    FormCluster(FormCluster),
    MemberUpdate(MemberUpdate),
    MemberJoin(MemberJoin),
    Alarm(AlarmOp),
    MemberAdd(MemberAdd),
    MemberChange(MemberChange),
    MemberAddress(MemberAddress),
    MemberBind(MemberBind),
    /// The leader cannot make this change now, so its client gets an error.
    MemberWithdraw(MemberChange),
}

impl Operation for Op {
    const NUMBERS: RangeInclusive<u32> = 17..=25;

    fn encode(self, body: &mut Body) {
        match &self {
            Self::FormCluster(op) => body.put_field(17, op),
            Self::MemberUpdate(op) => body.put_field(18, op),
            Self::MemberJoin(op) => body.put_field(19, op),
            Self::Alarm(op) => body.put_field(20, op),
            Self::MemberAdd(op) => body.put_field(21, op),
            Self::MemberChange(op) => body.put_field(22, op),
            Self::MemberAddress(op) => body.put_field(23, op),
            Self::MemberBind(op) => body.put_field(24, op),
            Self::MemberWithdraw(op) => body.put_field(25, op),
        }
    }

    fn decode(number: u32, field: Bytes, _: &mut Payload) -> Result<Self, CommandError> {
        Ok(match number {
            17 => Self::FormCluster(Message::decode(field)?),
            18 => Self::MemberUpdate(Message::decode(field)?),
            19 => Self::MemberJoin(Message::decode(field)?),
            20 => Self::Alarm(Message::decode(field)?),
            21 => Self::MemberAdd(Message::decode(field)?),
            22 => Self::MemberChange(Message::decode(field)?),
            23 => Self::MemberAddress(Message::decode(field)?),
            24 => Self::MemberBind(Message::decode(field)?),
            25 => Self::MemberWithdraw(Message::decode(field)?),
            op => return Err(CommandError::Unknown { op }),
        })
    }

    fn weight(&self) -> Weight {
        Weight::Essential
    }
}

/// Writes the member table, if there is none yet.
#[derive(Clone, PartialEq, Message)]
pub struct FormCluster {
    #[prost(message, repeated, tag = "1")]
    pub(crate) members: Vec<MemberRecord>,
    /// How many groups the cluster has; 0 (written before there were any but group 0): one.
    #[prost(uint32, tag = "2")]
    pub(crate) groups: u32,
    /// What replicates their logs; empty (written before there was a choice): raft.
    #[prost(string, tag = "3")]
    pub(crate) protocols: String,
}

/// What a member says of itself at its start.
#[derive(Clone, PartialEq, Message)]
pub struct MemberUpdate {
    #[prost(fixed64, tag = "1")]
    pub(crate) disk: u64,
    #[prost(string, tag = "2")]
    pub(crate) version: String,
    #[prost(string, tag = "3")]
    pub(crate) peer_addr: String,
    #[prost(string, repeated, tag = "4")]
    pub(crate) client_urls: Vec<String>,
    #[prost(message, optional, boxed, tag = "5")]
    pub(crate) addrs: Option<Box<ClientAddrs>>,
}

/// A disk wants to come in place of a member's lost one.
#[derive(Clone, PartialEq, Message)]
pub struct MemberJoin {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(fixed64, tag = "2")]
    pub(crate) disk: u64,
    #[prost(string, tag = "3")]
    pub(crate) peer_addr: String,
    /// The disks that the member had, coming ones as well, when this was asked. It holds for them alone: the disk that
    /// asked may be lost, and the next one be coming, before this is logged.
    #[prost(fixed64, repeated, tag = "4")]
    pub(crate) over: Vec<u64>,
}

/// Adds a member that has not started. Its id is drawn from the envelope's seed.
#[derive(Clone, PartialEq, Message)]
pub struct MemberAdd {
    #[prost(string, tag = "1")]
    pub(crate) peer_addr: String,
    /// Empty: the process that comes says it.
    #[prost(string, tag = "2")]
    pub(crate) name: String,
    /// It is promoted by hand, not once it has caught up.
    #[prost(bool, tag = "3")]
    pub(crate) learner: bool,
}

/// Asks for a change of a member's place.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct MemberChange {
    #[prost(fixed64, tag = "1")]
    pub(crate) member: u64,
    #[prost(enumeration = "Intent", tag = "2")]
    pub(crate) intent: i32,
}

/// Peers reach a member at another address.
#[derive(Clone, PartialEq, Message)]
pub struct MemberAddress {
    #[prost(fixed64, tag = "1")]
    pub(crate) member: u64,
    #[prost(string, tag = "2")]
    pub(crate) peer_addr: String,
}

/// The process of an added member is there: its name and disk.
#[derive(Clone, PartialEq, Message)]
pub struct MemberBind {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(fixed64, tag = "2")]
    pub(crate) disk: u64,
    #[prost(string, tag = "3")]
    pub(crate) peer_addr: String,
}

/// Rides in a configuration entry of group 0: which member it is about, so that the member table changes with the
/// configuration, whatever was logged between the leader's look at the table and this entry.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct ConfigContext {
    /// 0: a disk that the table does not name is taken out.
    #[prost(fixed64, tag = "1")]
    pub(crate) member: u64,
    /// The disk that comes in, or votes from here on; 0: none does.
    #[prost(fixed64, tag = "2")]
    pub(crate) disk: u64,
    /// Where peers reach that disk's process.
    #[prost(string, tag = "3")]
    pub(crate) peer_addr: String,
    /// The member goes.
    #[prost(bool, tag = "4")]
    pub(crate) removes: bool,
    /// A new cluster was forced out of the member that had this disk; 0: none was.
    #[prost(fixed64, tag = "5")]
    pub(crate) forced_from: u64,
    /// That member's name.
    #[prost(string, tag = "6")]
    pub(crate) forced_name: String,
}

/// Raises or clears an alarm.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct AlarmOp {
    /// Clear it.
    #[prost(bool, tag = "1")]
    pub(crate) clear: bool,
    /// Whose; 0 with `clear`: everybody's.
    #[prost(fixed64, tag = "2")]
    pub(crate) member: u64,
    /// A number of `alarm_number`; 0 with `clear`: all kinds.
    #[prost(uint32, tag = "3")]
    pub(crate) alarm: u32,
}
