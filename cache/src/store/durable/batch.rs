//! What a connection sends to the log, and what it gets back.
//!
//! A [`Batch`] is the body of a log entry or of a read, and [`Replies`] is its result. A job for a leader has a
//! batch too. The field numbers are part of the log format.

use bytes::Bytes;

use super::{Receipt, Section};
use crate::model::command::Command;
use crate::model::databases::{DATABASES, TABLES};
use crate::model::error::{Error, Result};
use crate::model::keyspace::{Freshness, Watch};
use crate::model::number::parse_int;
use crate::model::partition::SlotSet;
use crate::model::resp::{BULK_BYTES_MAX, Parser, Splices};

/// Commands that run atomically: a transaction, or the pipelines of one or more connections.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Batch {
    /// The database selected at the start.
    #[prost(uint32, tag = "1")]
    pub db: u32,
    /// Whether the replies use RESP3.
    #[prost(bool, tag = "2")]
    pub resp3: bool,
    /// RESP requests: data commands and `SELECT`.
    #[prost(bytes = "bytes", tag = "3")]
    pub commands: Bytes,
    /// Whether this is the body of `MULTI`. No command blocks then, and memory is checked once, at the start.
    #[prost(bool, tag = "4")]
    pub multi: bool,
    /// The keys of `WATCH`. Nothing runs if one of them has changed.
    #[prost(message, repeated, tag = "5")]
    pub watches: Vec<Watch>,
    /// The sender's `maxmemory`, or 0 for no limit. It is logged so that members with different settings decide alike.
    #[prost(uint64, tag = "6")]
    pub bytes_max: u64,
    /// What the other groups leave of `maxmemory` on this group's members. The leader sets it, and it replaces
    /// [`Self::bytes_max`] as the limit of the keyspace.
    #[prost(uint64, optional, tag = "50")]
    pub group_bytes_max: Option<u64>,
    /// The [`REVISION`](Self::REVISION) of the member that made the batch.
    #[prost(uint32, tag = "7")]
    pub revision: u32,
    /// Whether any command writes or adds data, as two bits of [`Flags`](crate::Flags). A sender that has parsed the
    /// commands sets it, so that the replicas parse them only to run them. `None` makes them compute it.
    #[prost(uint32, optional, tag = "8")]
    pub flags: Option<u32>,
    /// The unit in which `~` trims a stream. 0 represents Redis' default of 100 entries.
    #[prost(uint32, tag = "20")]
    pub stream_node_entries: u32,
    /// Whether the command has waited before. A value of another type at its key is then no error.
    #[prost(bool, tag = "21")]
    pub has_blocked: bool,
    /// Whether the client has `CLIENT NO-TOUCH` on. This changes nothing that is replicated.
    #[prost(bool, tag = "22")]
    pub no_touch: bool,
    /// Whether the client has `CLIENT NO-WORK-LIMIT` on. No command of a pipeline is then rejected for its work.
    #[prost(bool, tag = "29")]
    pub no_work_limit: bool,
    /// Whether the sender accepts [`Replies::splices`]. Only a read that skips the log produces any.
    #[prost(bool, tag = "31")]
    pub accepts_splices: bool,
    /// Whether the leader has held the batch for so long that its client may have timed out. It is then rejected.
    #[prost(bool, tag = "32")]
    pub is_stale: bool,
    /// Whether the commands are those of a SQL source. No invalidation shortens the life of their values.
    #[prost(bool, tag = "33")]
    pub is_from_source: bool,
    /// The sender's limit on the replies, if it is below 512 MiB. It is logged, because it can make a write fail.
    #[prost(uint32, optional, tag = "34")]
    pub reply_mib_max: Option<u32>,
    /// Identifies a client that has `CLIENT TRACKING` on, so that its member recognizes the changes as its own.
    #[prost(fixed64, optional, tag = "30")]
    pub tracker: Option<u64>,
    /// Set if scripts produced the batch.
    #[prost(message, optional, boxed, tag = "40")]
    pub read_set: Option<Box<ReadSet>>,
    /// Set if the batch is a write that a member has forwarded, or an inquiry about one.
    #[prost(message, optional, boxed, tag = "41")]
    pub receipt: Option<Box<Receipt>>,
    /// For commands on all keys: a hash of the slots that the sender expects this group to have. 0 represents all
    /// slots.
    #[prost(fixed64, tag = "15")]
    pub slots_digest: u64,
    /// If not empty, the commands are divided into these parts, which run like separate batches. Only a log entry can
    /// have sections.
    #[prost(message, repeated, tag = "9")]
    pub sections: Vec<Section>,
}

impl Batch {
    pub(crate) const fn freshness(&self) -> Freshness {
        if self.is_from_source { Freshness::Current } else { Freshness::Unknown }
    }

    /// The size above which the keyspace rejects new data, or 0 for no limit.
    pub(super) fn keyspace_bytes_max(&self) -> u64 {
        self.group_bytes_max.unwrap_or(self.bytes_max)
    }

    pub(crate) fn reply_bytes_max(&self) -> usize {
        self.reply_mib_max.map_or(BULK_BYTES_MAX, |mib| (mib as usize) << 20)
    }

    /// The bytes of commands and watched keys.
    pub(crate) fn request_bytes(&self) -> usize {
        self.commands.len() + self.watches.iter().map(|watch| watch.key.len()).sum::<usize>()
    }

    /// The database that a number in this batch represents. Only scripts can reach the hidden databases, which have
    /// the functions and the outcome of each connection's last script.
    pub(crate) fn database(&self, number: i64) -> Option<u8> {
        let db = u8::try_from(number).ok();
        match self.read_set {
            None => db.filter(|db| *db < DATABASES),
            Some(_) => db.filter(|db| *db < TABLES),
        }
    }

    /// Whether the batch reached the right group, which has these `slots`, or all for `None`. False if its sender's routes
    /// were stale.
    pub(crate) fn belongs_to(&self, slots: Option<&SlotSet>) -> bool {
        let slots_of_scripts = self.read_set.as_ref().and_then(|read_set| read_set.slots_digest);
        if slots_of_scripts.is_some_and(|digest| digest != slots.map_or(SlotSet::DIGEST_OF_ALL, SlotSet::digest)) {
            return false;
        }
        let Some(slots) = slots else {
            // Any other digest means that the sender expects only a part of the slots here, and the rest elsewhere.
            return self.slots_digest == SlotSet::DIGEST_OF_ALL;
        };

        // Each section starts in a database of its own. A batch without sections has all commands in `rest`.
        let mut rest = &*self.commands;
        for section in &self.sections {
            let (commands, later) = rest.split_at(section.command_bytes.min(rest.len() as u64) as usize);
            if !self.are_served(slots, section.db, commands) {
                return false;
            }
            rest = later;
        }
        let is_served = |watch: &Watch| u8::try_from(watch.db).ok().is_none_or(|db| slots.contains_key(db, &watch.key));
        self.are_served(slots, self.db, rest) && self.watched_and_read_keys().all(is_served)
    }

    /// Whether a group with these `slots` may run some of the batch's `commands`, which start in the database `db`.
    fn are_served(&self, slots: &SlotSet, db: u32, mut commands: &[u8]) -> bool {
        let mut parser = Parser::default();
        let mut db = self.database(db.into()).unwrap_or(0);
        while let Ok(Some(args)) = parser.parse(commands) {
            match Command::resolve(&args) {
                Ok(command) if command.name == "select" => {
                    db = args.last().and_then(|db| self.database(parse_int(db)?)).unwrap_or(db)
                }
                // In a script, a command on all keys covers only this group, and the read set has its slots.
                Ok(command) if self.read_set.is_some() && command.spans_slots() => {}
                Ok(command) if !slots.serves_command(db, command, &args, self.slots_digest) => return false,
                _ => {}
            }
            commands = commands.split_at(args.consumed).1;
        }
        true
    }

    /// Iterates over the keys that the batch uses outside its commands: those of scripts, and the watched ones.
    pub(super) fn watched_and_read_keys(&self) -> impl Iterator<Item = &Watch> {
        let of_scripts = self.read_set.iter().flat_map(|scripts| &scripts.reads);
        of_scripts.chain(&self.watches).chain(self.sections.iter().flat_map(|section| &section.watches))
    }
}

/// The maximum bytes of RESP in a command, in a `MULTI`, or in the write commands that a script calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestLimit(pub usize);

impl RequestLimit {
    /// The prefix of the error for a request above the limit.
    pub(crate) const EXCEEDED: &str = "LIMIT request is too large";

    pub(crate) fn check(self, bytes: usize) -> Result {
        if bytes <= self.0 { Ok(()) } else { Err(self.exceeded()) }
    }

    pub(crate) fn exceeded(self) -> Error {
        let advice = "nothing was changed; raise --cache-request-size-max";
        format!("{}: its commands exceed {} bytes, and {advice}", Self::EXCEEDED, self.0).into()
    }
}

impl Default for RequestLimit {
    fn default() -> Self {
        Self(64 << 20)
    }
}

/// What scripts observed during their speculative execution: keys, time and random seed.
///
/// A [`Batch`] with a read set commits the scripts' writes only if those keys are unchanged.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ReadSet {
    /// The time at which the scripts see the keys, on the log's clock of elapsed time.
    #[prost(uint64, tag = "1")]
    pub now_ms: u64,
    /// Replaces the entry's seed.
    #[prost(fixed64, tag = "2")]
    pub seed: u64,
    /// The keys that must be unchanged, each with its [version](Watch::version). A missing key has 0, or a number
    /// that identifies its fill token. The mark of an invalidated key changes the number.
    #[prost(message, repeated, tag = "3")]
    pub reads: Vec<Watch>,
    /// If set, no key at all may have changed since the replica's digest had this value.
    #[prost(fixed64, optional, tag = "4")]
    pub digest: Option<u64>,
    /// If set, the replica's hash seed must still have this value. It changes with the first entry.
    #[prost(fixed64, optional, tag = "5")]
    pub hash_seed: Option<u64>,
    /// The ID of the [`Loan`](crate::Loan) on which the scripts ran. It is meaningful only on the replica that lent.
    #[prost(uint64, tag = "6")]
    pub loan: u64,
    /// If set, the digest of the slots that the group must have. A list of keys is complete only for those.
    #[prost(fixed64, optional, tag = "9")]
    pub slots_digest: Option<u64>,
    /// The memory limit that the scripts have observed, or 0 for none. It tells the leader when to evict.
    #[prost(uint64, tag = "20")]
    pub bytes_max: u64,
    /// The wall-clock time that the scripts see, minus [`Self::now_ms`]. A commit needs the same at the replica.
    #[prost(sint64, tag = "15")]
    pub wall_offset_ms: i64,
}

/// The leader's decision on eviction.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Eviction {
    /// The name of the [`Policy`](crate::Policy) from now on.
    #[prost(string, tag = "1")]
    pub(super) policy: String,
    /// The keys to delete. Each is deleted only if it still has this version.
    #[prost(message, repeated, tag = "2")]
    pub(super) victims: Vec<Watch>,
}

impl Eviction {
    /// Whether the eviction names no key. It then only sets the policy.
    pub(crate) fn is_empty(&self) -> bool {
        self.victims.is_empty()
    }
}

/// The result of a [`Batch`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Replies {
    /// One RESP reply for each command that ran. The array header of `EXEC` is not included.
    pub bytes: Vec<u8>,
    /// The offset in `bytes` at which each reply ends.
    pub ends: Vec<usize>,
    /// The large strings that `bytes` leaves out, if the batch [accepts](Batch::accepts_splices) that.
    pub splices: Splices,
    /// Why no further command ran.
    pub end: End,
    /// For a batch with [sections](Batch::sections), their results. Resend the sections without one.
    pub sections: Vec<Self>,
}

impl Replies {
    /// The size of the replies as the client gets them.
    pub(super) fn total_bytes(&self) -> usize {
        self.bytes.len() + self.splices.bytes()
    }

    /// Whether these replies come from a receipt that has left out some of them. Those are empty.
    pub(crate) fn has_omissions(&self) -> bool {
        let has_empty = self.ends.first() == Some(&0) || !self.ends.is_sorted_by(|before, end| before < end);
        (has_empty && self.splices.bytes() == 0) || self.sections.iter().any(Self::has_omissions)
    }

    /// Like [`Self::total_bytes`], with the replies of all sections.
    pub(crate) fn bytes_with_sections(&self) -> usize {
        self.total_bytes() + self.sections.iter().map(Self::total_bytes).sum::<usize>()
    }
}

/// How a [`Batch`] ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum End {
    /// No command has to wait. A pipeline with large replies may have ended early: resend the rest.
    #[default]
    Complete,
    /// The next command would block. Resend it and the rest when one of its keys is ready. Bytes after the last reply
    /// are the request to send in its place.
    Blocked {
        /// How long the client wants to wait. 0 means no limit.
        timeout_ms: u64,
    },
    /// A watched key has changed. Nothing ran.
    WatchFailed,
    /// The transaction adds data and the keyspace is above its limit. Nothing ran.
    OutOfMemory,
    /// The estimate of the transaction is above the work limit. Nothing ran.
    TooMuchWork,
    /// The group does not have the slots, or a key is locked by a transaction. Nothing ran. Retry
    /// when one of these has changed. A [stale](Batch::is_stale) batch also ends this way.
    TryAgain,
    /// A batch with this [`Receipt`] may have run before, and its replies are not stored. Nothing ran now.
    Unknown,
}
