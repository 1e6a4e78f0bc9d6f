//! The cache's logged operations and their encoding.
//!
//! The member stores each as a number, a protobuf field and perhaps one section of raw bytes.
//! `cache/docs/formats.md` lists them.

use std::ops::RangeInclusive;

use bytes::Bytes;
use prost::Message;
use triune_member::limits::{TRANSACTION_BYTES_MAX, WRITE_BYTES_MAX};
use triune_member::store::{Body, CommandError, Operation, Payload, Weight};
use triune_txn::global::Branch;

use crate::model::partition::Step;
use crate::store::txn::Txn;
use crate::{Batch, Eviction};

/// A change to the cache that goes through the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Runs Redis commands.
    Batch(Batch),
    /// The cache's part of a transaction over several stores.
    Txn(Txn),
    /// Commits or aborts a prepared transaction.
    Finish(Finish),
    /// Removes up to this many expired keys. The leader proposes it.
    Expire(u32),
    /// Sets the eviction policy and deletes keys. The leader proposes it.
    Evict(Eviction),
    /// Changes slots or leaders.
    Step(Step),
}

/// The second phase of a [`Txn`] that was [prepared](Txn::prepare).
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Finish {
    /// The ID under which the transaction was prepared.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// Selects the branch. `None` aborts.
    #[prost(bool, optional, tag = "2")]
    pub succeeded: Option<bool>,
    /// True if the client's member, the coordinator, has sent it. False if the group's leader has, because the
    /// coordinator was late. This only decides who gets the results.
    #[prost(bool, tag = "3")]
    pub is_from_coordinator: bool,
}

impl Finish {
    pub(super) fn by_coordinator(id: u64, outcome: Option<Branch>) -> Self {
        Self { is_from_coordinator: true, ..Self::by_recovery(id, outcome) }
    }

    pub(super) fn by_recovery(id: u64, outcome: Option<Branch>) -> Self {
        Self { id, succeeded: outcome.map(|branch| branch == Branch::Success), is_from_coordinator: false }
    }
}

impl Operation for Op {
    const NUMBERS: RangeInclusive<u32> = 64..=95;
    // Applying any operation needs the keyspace, so each must wait while scripts have it.
    const NEEDS_PREPARE: bool = true;

    fn encode(self, body: &mut Body) {
        match self {
            Self::Batch(mut batch) => {
                body.sections.push(std::mem::take(&mut batch.commands));
                body.put_field(BATCH, &batch);
            }
            Self::Step(step) => {
                body.sections.push(step.into_bytes());
                body.put_field(STEP, &());
            }
            Self::Evict(eviction) => body.put_field(EVICT, &eviction),
            Self::Finish(finish) => body.put_field(FINISH, &finish),
            Self::Txn(txn) => body.put_field(TXN, &txn),
            Self::Expire(keys_max) => body.put_field(EXPIRE, &keys_max),
        }
    }

    fn decode(number: u32, field: Bytes, payload: &mut Payload) -> Result<Self, CommandError> {
        Ok(match number {
            BATCH => {
                let commands = payload.next().ok_or(CommandError::Malformed)?;
                let batch = Batch { commands, ..Message::decode(field)? };
                // This member would run the commands of a later release differently, so it must stop.
                if batch.revision > Batch::REVISION {
                    return Err(CommandError::Unknown { op: number });
                }
                Self::Batch(batch)
            }
            STEP => Self::Step(payload.next().and_then(Step::from_bytes).ok_or(CommandError::Malformed)?),
            EVICT => Self::Evict(Message::decode(field)?),
            TXN => match Txn::decode(field)? {
                txn if txn.revision > Batch::REVISION => return Err(CommandError::Unknown { op: number }),
                txn => Self::Txn(txn),
            },
            FINISH => Self::Finish(Message::decode(field)?),
            EXPIRE => Self::Expire(Message::decode(field)?),
            op => return Err(CommandError::Unknown { op }),
        })
    }

    /// Long reads and reads across groups are logged. A slot migration in progress must complete, or its slots stay
    /// unavailable.
    fn passes_read_only(&self) -> bool {
        match self {
            Self::Batch(batch) => !batch.may_change_keyspace(),
            Self::Txn(txn) => txn.only_reads(),
            Self::Step(step) => !matches!(step, Step::Assign(_) | Step::SetGoal(_)),
            Self::Finish(_) => true,
            Self::Expire(_) | Self::Evict(_) => false,
        }
    }

    /// The server applies `--cache-request-size-max`.
    fn own_size_limit(&self) -> Option<usize> {
        Some(if matches!(self, Self::Txn(_)) { TRANSACTION_BYTES_MAX } else { WRITE_BYTES_MAX })
    }

    /// Says what a full disk does to the operation: `Growing` ones are rejected, and `Essential` ones pass every alarm.
    fn weight(&self) -> Weight {
        match self {
            Self::Batch(batch) if batch.adds_data() => Weight::Growing,
            Self::Txn(txn) if txn.adds_data() => Weight::Growing,
            // An import is urgent once the old group has released the slots. They are unavailable until it is complete.
            Self::Step(Step::Import(import)) if !import.is_urgent => Weight::Growing,
            // A leader needs its number before it serves pub/sub and scripts, which a full disk must not stop.
            Self::Step(Step::RegisterLeader(_)) => Weight::Essential,
            // The vote has promised the commit, and the keys stay locked until it is applied.
            Self::Finish(_) => Weight::Essential,
            _ => Weight::Neutral,
        }
    }
}

impl Op {
    /// For a commit of scripts, the ID of the borrow during which they ran.
    pub(super) fn loan(&self) -> Option<u64> {
        let Self::Batch(batch) = self else { return None };
        batch.read_set.as_ref().map(|read_set| read_set.loan)
    }
}

const BATCH: u32 = 64;
const TXN: u32 = 65;
const EXPIRE: u32 = 66;
const EVICT: u32 = 67;
const FINISH: u32 = 68;
const STEP: u32 = 69;
