//! The logged operations on the system tables. The member makes them from administrative calls.

use std::ops::RangeInclusive;

use bytes::Bytes;
use prost::Message;

use super::record::{ClientAddrs, Intent, MemberRecord};
use crate::format::command::{Body, CommandError, Payload};
use crate::placement::op::Change;
pub use crate::placement::op::PlacementOp;
use crate::store::{Operation, Weight};

/// A change of the system tables.
#[derive(Clone, Debug, PartialEq)]
#[expect(missing_docs, reason = "the types describe the variants")]
pub enum Op {
    FormCluster(FormCluster),
    MemberUpdate(MemberUpdate),
    MemberReplace(MemberReplace),
    Alarm(AlarmOp),
    MemberAdd(MemberAdd),
    MemberChange(MemberChange),
    MemberAddress(MemberAddress),
    MemberBind(MemberBind),
    /// The leader cannot make this change now, so its client gets an error.
    MemberWithdraw(MemberChange),
    /// Names the cluster. An empty text removes the name.
    SetName(String),
    /// Sets the public keys to which the archive is encrypted. An empty text turns encryption off.
    SetRecipients(String),
    Placement(PlacementOp),
}

impl Operation for Op {
    /// 26, 27, 29 and 30 belong to the operations on the group itself.
    const NUMBERS: RangeInclusive<u32> = 17..=31;

    fn encode(self, body: &mut Body) {
        match &self {
            Self::FormCluster(op) => body.put_field(17, op),
            Self::MemberUpdate(op) => body.put_field(18, op),
            Self::MemberReplace(op) => body.put_field(19, op),
            Self::Alarm(op) => body.put_field(20, op),
            Self::MemberAdd(op) => body.put_field(21, op),
            Self::MemberChange(op) => body.put_field(22, op),
            Self::MemberAddress(op) => body.put_field(23, op),
            Self::MemberBind(op) => body.put_field(24, op),
            Self::MemberWithdraw(op) => body.put_field(25, op),
            Self::Placement(op) => body.put_field(28, op),
            Self::SetName(name) => body.put_field(31, &SetProperty { name: name.clone(), recipients: None }),
            Self::SetRecipients(keys) => {
                body.put_field(31, &SetProperty { name: String::new(), recipients: Some(keys.clone()) });
            }
        }
    }

    /// The members and their groups are not part of the restored data. But a new member would not be read-only.
    fn passes_read_only(&self) -> bool {
        !matches!(self, Self::MemberAdd(_))
    }

    fn decode(number: u32, field: Bytes, _: &mut Payload) -> Result<Self, CommandError> {
        Ok(match number {
            17 => Self::FormCluster(Message::decode(field)?),
            18 => Self::MemberUpdate(Message::decode(field)?),
            19 => Self::MemberReplace(Message::decode(field)?),
            20 => Self::Alarm(Message::decode(field)?),
            21 => Self::MemberAdd(Message::decode(field)?),
            22 => Self::MemberChange(Message::decode(field)?),
            23 => Self::MemberAddress(Message::decode(field)?),
            24 => Self::MemberBind(Message::decode(field)?),
            25 => Self::MemberWithdraw(Message::decode(field)?),
            28 => Self::Placement(Message::decode(field)?),
            31 => match SetProperty::decode(field)? {
                SetProperty { recipients: Some(keys), .. } => Self::SetRecipients(keys),
                SetProperty { name, .. } => Self::SetName(name),
            },
            op => return Err(CommandError::Unknown { op }),
        })
    }

    fn weight(&self) -> Weight {
        Weight::Essential
    }
}

impl From<Change> for Op {
    fn from(change: Change) -> Self {
        Self::Placement(PlacementOp { change: Some(change) })
    }
}

/// Encodes the operations that share the store's last number. Without `recipients`, it sets the name.
#[derive(Clone, PartialEq, Message)]
struct SetProperty {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, optional, tag = "2")]
    recipients: Option<String>,
}

/// Writes the member table, if there is none yet.
#[derive(Clone, PartialEq, Message)]
pub struct FormCluster {
    #[prost(message, repeated, tag = "1")]
    pub(crate) members: Vec<MemberRecord>,
    /// The value of `--protocol`.
    #[prost(string, tag = "2")]
    pub(crate) protocols: String,
}

/// The version and addresses that a member announces at startup.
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
    /// The newest cluster version that the member's binary understands.
    #[prost(uint32, tag = "6")]
    pub(crate) version_max: u32,
}

/// Requests that a new disk replace a member's lost one.
#[derive(Clone, PartialEq, Message)]
pub struct MemberReplace {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(fixed64, tag = "2")]
    pub(crate) disk: u64,
    #[prost(string, tag = "3")]
    pub(crate) peer_addr: String,
    /// The member's current and incoming disks when the request was made. If they have changed, it is rejected.
    #[prost(fixed64, repeated, tag = "4")]
    pub(crate) expected_disks: Vec<u64>,
}

/// Adds a member that has not started. Its ID is drawn from the envelope's seed.
#[derive(Clone, PartialEq, Message)]
pub struct MemberAdd {
    #[prost(string, tag = "1")]
    pub(crate) peer_addr: String,
    /// If empty, the joining process supplies the name.
    #[prost(string, tag = "2")]
    pub(crate) name: String,
    /// Keeps the member a learner in all groups, until an operator promotes it.
    #[prost(bool, tag = "3")]
    pub(crate) learner: bool,
}

/// Requests the promotion, demotion or removal of a member.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct MemberChange {
    #[prost(fixed64, tag = "1")]
    pub(crate) member: u64,
    #[prost(enumeration = "Intent", tag = "2")]
    pub(crate) intent: i32,
    /// In a promotion, the ID of the voter that becomes a learner in the same step, or 0.
    #[prost(fixed64, tag = "3")]
    pub(crate) replaces: u64,
}

impl MemberChange {
    pub(crate) const fn new(member: u64, intent: Intent) -> Self {
        Self { member, intent: intent as i32, replaces: 0 }
    }
}

/// Changes a member's peer address.
#[derive(Clone, PartialEq, Message)]
pub struct MemberAddress {
    #[prost(fixed64, tag = "1")]
    pub(crate) member: u64,
    #[prost(string, tag = "2")]
    pub(crate) peer_addr: String,
}

/// Binds an added member to the name and disk of its process.
#[derive(Clone, PartialEq, Message)]
pub struct MemberBind {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(fixed64, tag = "2")]
    pub(crate) disk: u64,
    #[prost(string, tag = "3")]
    pub(crate) peer_addr: String,
}

/// Part of a configuration entry of group 0. It identifies the member, so that the table and the configuration change
/// together even if the table changed after the entry was proposed.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct ConfigContext {
    /// The member's ID, or 0 if the entry removes a disk that the table does not list.
    #[prost(fixed64, tag = "1")]
    pub(crate) member: u64,
    /// The disk that is added or promoted, or 0.
    #[prost(fixed64, tag = "2")]
    pub(crate) disk: u64,
    /// The peer address of that disk's process.
    #[prost(string, tag = "3")]
    pub(crate) peer_addr: String,
    /// Whether the member is removed.
    #[prost(bool, tag = "4")]
    pub(crate) removes: bool,
    /// After a forced recovery, the disk ID that the survivor had before it. Otherwise 0.
    #[prost(fixed64, tag = "5")]
    pub(crate) forced_from: u64,
    /// The survivor's name.
    #[prost(string, tag = "6")]
    pub(crate) forced_name: String,
    /// The operator knows that the survivor has every committed entry, so no number jumps.
    #[prost(bool, tag = "7")]
    pub(crate) is_exact: bool,
}

impl ConfigContext {
    /// Describes the forced recovery that makes the member `name`, which had `old_disk`, a cluster of its own.
    pub(crate) fn forced(name: &str, old_disk: u64) -> Self {
        Self { forced_from: old_disk, forced_name: name.to_owned(), ..Self::default() }
    }
}

/// Raises or clears an alarm.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct AlarmOp {
    #[prost(bool, tag = "1")]
    pub(crate) clear: bool,
    /// The member ID. With `clear`, 0 means all members.
    #[prost(fixed64, tag = "2")]
    pub(crate) member: u64,
    /// 1 for NOSPACE, 2 for CORRUPT, 16 for the quota. With `clear`, 0 means all kinds.
    #[prost(uint32, tag = "3")]
    pub(crate) alarm: u32,
}
