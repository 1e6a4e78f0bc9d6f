//! A round's access to keys: it borrows the keyspace of this member's replica, and prepares the commit.
//!
//! The commands run in a [`Draft`], which undoes them at the end and leaves the commit: one log entry with their
//! writes. A round may need several attempts, and borrows the keyspace for each.

use triune_transport::GroupId;

use super::ScriptHost;
use super::draft::{CallOrigin, Draft, Interruption};
use super::receipts::{Receipt, Receipts};
use crate::messages::{Context, DurableRequest, DurableResult, Reply};
use crate::model::error::Error;
use crate::model::partition::SlotSet;
use crate::store::durable::RequestLimit;
use crate::{Batch, Call, Command, DATABASES, Loan, Protocol, Watch, Writer};

#[derive(Debug)]
pub(crate) struct Workspace {
    group: GroupId,
    /// The leader's keys, or `None` for all. While slots move, the replica may have others, and rejects the commit.
    slots: Option<SlotSet>,
    slots_digest: u64,
    limit: RequestLimit,
    /// The number of earlier attempts that ended in a conflict or a recall.
    pub(crate) failures: u32,
    /// Whether the commit is part of a transaction across stores, which is logged even if the scripts have only read.
    pub(crate) is_always_logged: bool,

    /// `None` unless an attempt is running.
    loan: Option<(Loan, Draft)>,
    receipts: Receipts,
    /// Once it is set, no command runs.
    pub(crate) failure: Option<Failure>,
    /// Set when an attempt has succeeded.
    pub(crate) commit: Option<DurableRequest>,
}

/// Why an attempt has no commit.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The replica has taken its keyspace back.
    Recalled,
    /// The replica cannot lend its keyspace at present.
    NoLoan,
    /// The running command must get this error and leave no trace.
    Rejected(Error),
    /// The round cannot run. A job gets this error if it fails in a round of its own too.
    Unavailable(Error),
}

impl Workspace {
    pub(crate) fn new(group: GroupId, slots: Option<SlotSet>, limit: RequestLimit, failures: u32) -> Self {
        Self {
            group,
            slots_digest: slots.as_ref().map_or(SlotSet::DIGEST_OF_ALL, SlotSet::digest),
            slots,
            limit,
            failures,
            is_always_logged: false,
            loan: None,
            receipts: Receipts::default(),
            failure: None,
            commit: None,
        }
    }

    pub(super) const fn failure(&self) -> Option<&Failure> {
        self.failure.as_ref()
    }

    pub(super) fn fail(&mut self, failure: Failure) {
        self.failure = Some(failure);
    }

    /// Begins an attempt. It waits until the replica has applied the cache's entries that are in flight.
    pub(super) fn borrow(&mut self, host: &mut dyn ScriptHost, seed: u64) {
        self.receipts = Receipts::default();
        let begun = match host.durable(self.group, DurableRequest::AcquireLoan(self.failures)) {
            DurableResult::Loan(loan) => Draft::new(&loan, host.read().unix_ms, seed, self.slots_digest)
                .map(|draft| (loan, draft))
                .map_err(Failure::from),
            DurableResult::Rejected(error) => Err(Failure::Unavailable(error.into())),
            _ => Err(Failure::NoLoan),
        };
        (self.loan, self.failure) = match begun {
            Ok(loan) => (Some(loan), None),
            Err(failure) => (None, Some(failure)),
        };
        let Some((_, draft)) = &mut self.loan else { return };
        if self.is_always_logged {
            draft.list_all_keys();
        }
        // Only during a first attempt can a flush need the keyspace. The member's loop then waits for the running
        // command and the undo, so long work is left to the second attempt.
        if self.failures == 0 {
            draft.keep_short();
        }
    }

    /// Begins a script or a `MULTI` of `batch`. It gets the whole size limit.
    pub(super) const fn begin_request(&mut self, batch: &Batch) {
        if let Some((_, draft)) = &mut self.loan {
            draft.begin_request(self.limit, batch.freshness());
        }
    }

    /// Ends an attempt, and sets `commit` unless it has failed. `template` is the batch of its first job.
    pub(super) fn finish(&mut self, host: &mut dyn ScriptHost, template: &Batch) {
        let Some((loan, mut draft)) = self.loan.take() else { return };
        self.receipts.append_to(&mut draft);
        let commit = draft.finish(template);
        if self.failure.is_none() {
            // A round without writes needs no log entry, only the proof that this member was up to date. After a failure
            // it is logged anyway, because a commit in the log always has the gate's protection.
            let only_reads = commit.commands.is_empty() && commit.watches.is_empty();
            if self.is_always_logged || !(only_reads && self.failures == 0 && loan.confirms(&commit)) {
                self.commit = Some(DurableRequest::Write(commit));
                return;
            }
            self.commit = Some(DurableRequest::Read(commit));
        }
        // The replica blocks other writes until it sees the commit, so it must learn that none will be logged.
        host.durable(self.group, DurableRequest::ReleaseLoan(loan.number()));
    }

    /// The draft of the running attempt.
    pub(super) fn draft(&self) -> &Draft {
        &self.loan.as_ref().expect("jobs run only on a borrowed keyspace").1
    }

    /// The size that the replica will have after the commit.
    pub(super) fn used_bytes(&self) -> u64 {
        self.receipts.used_bytes(self.draft())
    }

    /// Returns the connection's receipt, and makes the commit depend on it. Check `failure` afterwards.
    pub(super) fn receipt(&mut self, context: &Context) -> Option<Receipt> {
        let (_, draft) = self.loan.as_mut().filter(|_| self.failure.is_none())?;
        self.receipts.find(draft, context).unwrap_or_else(|interruption| {
            self.failure = Some(interruption.into());
            None
        })
    }

    pub(super) fn has_capacity_for_receipt(&self, bytes_max: u64) -> bool {
        self.receipts.has_capacity(self.draft(), bytes_max)
    }

    /// Replaces the connection's receipt, which was `old`. `bytes_max` is `maxmemory`, or 0 for no limit.
    pub(super) fn store_receipt(&mut self, context: &Context, old: Option<&Receipt>, reply: &Reply, bytes_max: u64) {
        let kept = self.receipts.reply_to_keep(self.draft(), reply, bytes_max);
        self.receipts.replace(context, old, kept);
    }

    /// Whether the keys have the versions that `WATCH` saw. Nothing must have been written yet.
    pub(super) fn watch(&mut self, watches: &[Watch]) -> bool {
        self.with_draft(|draft| draft.watch(watches)).unwrap_or(false)
    }

    /// Passes a string to `read`. Returns `None` if the attempt has failed.
    pub(super) fn string<R>(&mut self, db: u8, key: &[u8], read: impl FnOnce(Option<&[u8]>) -> R) -> Option<R> {
        self.with_draft(|draft| draft.read_string(db, key, read))
    }

    /// Runs an internal command.
    pub(super) fn write(&mut self, db: u8, args: &[&[u8]]) {
        let command = Command::resolve(args).expect("the command is valid");
        let call = Call { command, args, db, now_ms: self.draft().now_ms(), in_multi: true };
        self.execute(call, CallOrigin::Direct, &mut Writer::new(&mut Vec::new(), Protocol::Resp2));
    }

    pub(super) fn execute(&mut self, call: Call<'_>, origin: CallOrigin, out: &mut Writer<'_>) {
        if self.reaches_other_group(call) {
            return out.error(Error::OTHER_GROUP);
        }
        let start = out.buffer.len();
        if self.with_draft(|draft| draft.execute(call, origin, out)).is_none() {
            out.buffer.truncate(start);
            out.error(INTERRUPTED);
        }
    }

    fn with_draft<R>(&mut self, work: impl FnOnce(&mut Draft) -> Result<R, Interruption>) -> Option<R> {
        let (_, draft) = self.loan.as_mut().filter(|_| self.failure.is_none())?;
        work(draft).map_err(|interruption| self.failure = Some(interruption.into())).ok()
    }

    fn reaches_other_group(&self, Call { command, args, db, .. }: Call<'_>) -> bool {
        let Some(slots) = self.slots.as_ref().filter(|_| db < DATABASES) else { return false };
        match command.name {
            "flushall" => true,
            // As in Redis Cluster, such a command covers the part of the database that is here.
            name if name != "swapdb" && command.spans_slots() => !slots.has_part_of(db),
            _ => slots.lacks_keys_of(db, command, args),
        }
    }
}

impl From<Interruption> for Failure {
    fn from(interruption: Interruption) -> Self {
        match interruption {
            Interruption::Recalled => Self::Recalled,
            Interruption::Rejected(error) => Self::Rejected(error),
        }
    }
}

/// The reply to a command of an attempt that has failed. No client gets it.
pub(super) const INTERRUPTED: Error = Error::new("ERR the script was interrupted");
