//! Client sessions: the replicated state that makes commands exactly-once (Raft thesis 6.3).
//!
//! A proposer resends a command if it gets no response. Each command therefore carries (session, seq), and the
//! [`SessionTable`] detects duplicates at apply time. The table is a deterministic function of the log.
//!
//! ```text
//!              acked_below
//!  seq  ───────────┼──▓▓▓▓──▓▓─▓──────────────┼────────▶
//!        forgotten │ ▓ = applied              └ `acked_below + WINDOW_MAX`
//!        (stale)   └ the oldest that the proposer may still send
//! ```
//!
//! A session's id is the index of the entry that opened it, so ids are never reused. A late duplicate of an old open
//! command only starts another session and closes the current one, whose proposer then reopens. It cannot make an old
//! command valid again.
//!
//! 1. A (session, seq) is applied at most once.
//! 2. A command of a session that is not open is rejected.
//! 3. A member has at most one open session. Beyond 4,096 sessions, the least recently used session is closed.
//! 4. Applied seqs are remembered from `acked_below` on, and never further ahead than `WINDOW_MAX`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use triune_storage::Index;

/// The maximum number of open sessions.
const SESSIONS_MAX: usize = 4096;

/// How far a seq may lie above its session's `acked_below`.
const WINDOW_MAX: u64 = 1 << 20;

/// The maximum number of disjoint ranges of applied seqs in a session. Proposers stay far below it.
const RUNS_MAX: usize = 65_536;

/// The index of the entry that opened the session. 0 means no session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct SessionId(pub u64);

/// A command's number in its session, from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Seq(pub u64);

/// Identifies a command for duplicate detection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct SessionTag {
    /// The proposer's session.
    pub session: SessionId,
    /// The command's number in that session.
    pub seq: Seq,
    /// Every smaller seq has received its response and is never resent.
    pub acked_below: Seq,
}

/// What apply must do with a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verdict {
    /// The command is new, and is now recorded as applied. Apply it.
    Fresh,
    /// The command was already applied. Skip it.
    Applied,
    /// The proposer no longer waits for the command. Skip it.
    Stale,
    /// The session is not open. Skip the command. The proposer opens a new session and may propose again with a new
    /// seq.
    UnknownSession,
    /// The command is more than 2²⁰ ahead of `acked_below`, or its session has 65,536 gaps. Skip it. A correct proposer
    /// never causes this.
    TooFar,
}

/// The result of opening a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Opened {
    /// The session now open for that member and boot.
    pub session: SessionId,
    /// The member's previous session, or the least recently used one if the table was full.
    pub closed: Vec<SessionId>,
}

/// Every open session of one group. It is stored as one row (a key and a value) per session.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SessionTable {
    sessions: BTreeMap<SessionId, Session>,
    /// The open session of each member. Invariant: exactly the inverse of `sessions`.
    by_member: BTreeMap<u64, SessionId>,
    /// The sessions whose rows have changed since the last [`SessionTable::take_changes`].
    changed: BTreeSet<SessionId>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Session {
    member: u64,
    /// The start of the member's process that opened the session. A restarted member gets a new session.
    boot: u64,
    acked_below: Seq,
    /// The index of the last entry that used the session.
    used: Index,
    /// The ranges of applied seqs, as first → last. Invariant: all ≥ `acked_below`, with a gap between any two.
    runs: BTreeMap<u64, u64>,
}

/// A row that does not decode.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum SessionRowError {
    /// The row is too short or too long.
    #[error("session row of {bytes} bytes has the wrong length")]
    Length { bytes: usize },
    /// The row has an unknown layout.
    #[error("session row has unsupported version {found}")]
    Version { found: u8 },
    /// The row conflicts with itself or another row.
    #[error("session rows are inconsistent")]
    Inconsistent,
}

impl SessionTable {
    /// A table without sessions.
    pub fn new() -> Self {
        Self::default()
    }

    /// Applies the command at `index` that opens a session for `boot` of `member`. A duplicate for the current session
    /// changes nothing.
    pub fn open(&mut self, index: Index, member: u64, boot: u64) -> Opened {
        let mut closed = Vec::new();
        if let Some(current) = self.by_member.get(&member).copied() {
            if self.sessions.get(&current).is_some_and(|session| session.boot == boot) {
                return Opened { session: current, closed };
            }
            self.close(current);
            closed.push(current);
        }
        while self.sessions.len() >= SESSIONS_MAX {
            let Some(unused) = self.sessions.iter().min_by_key(|(_, s)| s.used).map(|(id, _)| *id) else { break };
            self.close(unused);
            closed.push(unused);
        }

        let id = SessionId(index.0);
        let session = Session { member, boot, acked_below: Seq(1), used: index, runs: BTreeMap::new() };
        let reused = self.sessions.insert(id, session);
        assert!(reused.is_none(), "one entry opens one session");
        self.by_member.insert(member, id);
        self.changed.insert(id);
        debug_assert!(self.is_consistent());
        Opened { session: id, closed }
    }

    /// Closes a session, so that its commands are rejected. Returns whether it was open.
    pub fn close(&mut self, id: SessionId) -> bool {
        let Some(session) = self.sessions.remove(&id) else { return false };
        self.by_member.remove(&session.member);
        self.changed.insert(id);
        true
    }

    /// Decides whether to apply the command `tag` at `index`, and records it if so.
    pub fn check(&mut self, index: Index, tag: SessionTag) -> Verdict {
        let Some(session) = self.sessions.get_mut(&tag.session) else { return Verdict::UnknownSession };
        self.changed.insert(tag.session);
        session.used = index;
        // A correct proposer never acknowledges the command that it is sending, so cap the value.
        session.forget_below(tag.acked_below.min(tag.seq));
        if tag.seq < session.acked_below {
            Verdict::Stale
        } else if session.is_applied(tag.seq) {
            Verdict::Applied
        } else if tag.seq.0 - session.acked_below.0 > WINDOW_MAX || session.runs.len() >= RUNS_MAX {
            Verdict::TooFar
        } else {
            session.mark(tag.seq);
            Verdict::Fresh
        }
    }

    /// Whether the command is applied, and its proposer has not acknowledged that yet.
    pub fn remembers(&self, session: SessionId, seq: Seq) -> bool {
        self.sessions.get(&session).is_some_and(|session| session.is_applied(seq))
    }

    /// The open session of `member`, and the boot that opened it.
    pub fn of_member(&self, member: u64) -> Option<(SessionId, u64)> {
        let id = self.by_member.get(&member)?;
        self.sessions.get(id).map(|session| (*id, session.boot))
    }

    /// The number of open sessions.
    pub fn len(&self) -> usize {
        self.sessions.len()
    }

    /// Whether none is open.
    pub fn is_empty(&self) -> bool {
        self.sessions.is_empty()
    }

    /// Every row, by key. Two tables are equal exactly if their rows are.
    pub fn rows(&self) -> impl Iterator<Item = (Bytes, Bytes)> + '_ {
        self.sessions.iter().map(|(id, session)| (row_key(*id), session.encode()))
    }

    /// The rows that changed since the last call, by key; `None`: the row was deleted.
    pub fn take_changes(&mut self) -> Vec<(Bytes, Option<Bytes>)> {
        let changed = std::mem::take(&mut self.changed);
        changed.into_iter().map(|id| (row_key(id), self.sessions.get(&id).map(Session::encode))).collect()
    }

    /// Rebuilds a table from its rows.
    ///
    /// # Errors
    /// If a row is corrupt. Treat the whole state as corrupt.
    pub fn from_rows<K: AsRef<[u8]>, V: AsRef<[u8]>>(
        rows: impl IntoIterator<Item = (K, V)>,
    ) -> Result<Self, SessionRowError> {
        let mut table = Self::new();
        for (key, value) in rows {
            let key = key.as_ref();
            let id = key.try_into().map(u64::from_be_bytes);
            let id = SessionId(id.map_err(|_| SessionRowError::Length { bytes: key.len() })?);
            let session = Session::decode(value.as_ref())?;
            let member = session.member;
            let is_duplicate_id = table.sessions.insert(id, session).is_some();
            let is_duplicate_member = table.by_member.insert(member, id).is_some();
            if is_duplicate_id || is_duplicate_member || table.sessions.len() > SESSIONS_MAX {
                return Err(SessionRowError::Inconsistent);
            }
        }
        Ok(table)
    }

    fn is_consistent(&self) -> bool {
        self.sessions.len() == self.by_member.len()
            && self.sessions.len() <= SESSIONS_MAX
            && self.sessions.iter().all(|(id, s)| self.by_member.get(&s.member) == Some(id))
    }
}

impl Session {
    fn is_applied(&self, seq: Seq) -> bool {
        self.runs.range(..=seq.0).next_back().is_some_and(|(_, last)| *last >= seq.0)
    }

    /// Records `seq` as applied, and joins the ranges next to it.
    fn mark(&mut self, seq: Seq) {
        assert!(!self.is_applied(seq), "a seq is marked once");
        let first_of_range_below =
            self.runs.range(..seq.0).next_back().filter(|(_, last)| **last + 1 == seq.0).map(|(first, _)| *first);
        let last_of_range_above = self.runs.remove(&(seq.0 + 1));
        self.runs.insert(first_of_range_below.unwrap_or(seq.0), last_of_range_above.unwrap_or(seq.0));
    }

    /// Forgets the applied seqs below `acked_below`.
    fn forget_below(&mut self, acked_below: Seq) {
        if acked_below <= self.acked_below {
            return;
        }
        self.acked_below = acked_below;
        while let Some(run) = self.runs.first_entry() {
            let first = *run.key();
            let last = *run.get();
            if first >= acked_below.0 {
                break;
            }
            run.remove();
            if last >= acked_below.0 {
                self.runs.insert(acked_below.0, last);
            }
        }
    }

    fn encode(&self) -> Bytes {
        let mut buf = BytesMut::with_capacity(ROW_FIXED_BYTES + self.runs.len() * RUN_BYTES);
        buf.put_u8(ROW_VERSION);
        buf.put_u64_le(self.member);
        buf.put_u64_le(self.boot);
        buf.put_u64_le(self.acked_below.0);
        buf.put_u64_le(self.used.0);
        for (first, last) in &self.runs {
            buf.put_u64_le(*first);
            buf.put_u64_le(*last);
        }
        buf.freeze()
    }

    fn decode(mut row: &[u8]) -> Result<Self, SessionRowError> {
        let bytes = row.len();
        if bytes < ROW_FIXED_BYTES || !(bytes - ROW_FIXED_BYTES).is_multiple_of(RUN_BYTES) {
            return Err(SessionRowError::Length { bytes });
        }
        let version = row.get_u8();
        if version != ROW_VERSION {
            return Err(SessionRowError::Version { found: version });
        }

        let member = row.get_u64_le();
        let boot = row.get_u64_le();
        let acked_below = Seq(row.get_u64_le());
        let used = Index(row.get_u64_le());
        let mut runs = BTreeMap::new();
        // The lowest seq at which the next range may start. Adjacent ranges are always joined, so that is two above the
        // end of the previous one. The bound on `last` keeps this sum from overflowing.
        let mut least = acked_below.0;
        while row.has_remaining() {
            let first = row.get_u64_le();
            let last = row.get_u64_le();
            if first < least || last < first || last > u64::MAX - 2 {
                return Err(SessionRowError::Inconsistent);
            }
            runs.insert(first, last);
            least = last + 2;
        }
        Ok(Self { member, boot, acked_below, used, runs })
    }
}

/// The key of a session's row. It is big-endian, so that rows sort by id.
fn row_key(id: SessionId) -> Bytes {
    Bytes::copy_from_slice(&id.0.to_be_bytes())
}

const ROW_VERSION: u8 = 1;
const ROW_FIXED_BYTES: usize = 1 + 4 * 8;
const RUN_BYTES: usize = 16;

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn tag(session: u64, seq: u64, acked_below: u64) -> SessionTag {
        SessionTag { session: SessionId(session), seq: Seq(seq), acked_below: Seq(acked_below) }
    }

    fn open(table: &mut SessionTable, index: u64, member: u64, boot: u64) -> SessionId {
        table.open(Index(index), member, boot).session
    }

    #[test]
    fn a_command_sent_twice_is_applied_once() {
        let mut table = SessionTable::new();
        open(&mut table, 5, 1, 77);
        assert_eq!(table.check(Index(6), tag(5, 1, 1)), Verdict::Fresh);
        assert_eq!(table.check(Index(7), tag(5, 1, 1)), Verdict::Applied);
        assert_eq!(table.check(Index(8), tag(5, 3, 1)), Verdict::Fresh);
        assert_eq!(table.check(Index(9), tag(5, 2, 1)), Verdict::Fresh);
        assert_eq!(table.check(Index(10), tag(5, 2, 1)), Verdict::Applied);
    }

    #[test]
    fn acknowledged_commands_are_forgotten_and_never_applied_again() {
        let mut table = SessionTable::new();
        open(&mut table, 5, 1, 77);
        for seq in 1..=3 {
            assert_eq!(table.check(Index(5 + seq), tag(5, seq, 1)), Verdict::Fresh);
        }
        assert_eq!(table.check(Index(9), tag(5, 4, 4)), Verdict::Fresh);
        for seq in 1..=3 {
            assert_eq!(table.check(Index(9 + seq), tag(5, seq, 1)), Verdict::Stale);
        }
        assert_eq!(table.sessions[&SessionId(5)].runs, BTreeMap::from([(4, 4)]));
    }

    #[test]
    fn a_new_boot_closes_the_older_session_of_its_member_only() {
        let mut table = SessionTable::new();
        open(&mut table, 5, 1, 77);
        open(&mut table, 6, 2, 88);
        let opened = table.open(Index(7), 1, 78);
        assert_eq!(opened, Opened { session: SessionId(7), closed: vec![SessionId(5)] });
        assert_eq!(table.check(Index(8), tag(5, 1, 1)), Verdict::UnknownSession);
        assert_eq!(table.check(Index(9), tag(6, 1, 1)), Verdict::Fresh);
        assert_eq!(table.check(Index(10), tag(7, 1, 1)), Verdict::Fresh);
        assert_eq!(table.of_member(1), Some((SessionId(7), 78)));
    }

    #[test]
    fn a_late_duplicate_open_does_not_revive_old_commands() {
        let mut table = SessionTable::new();
        open(&mut table, 5, 1, 77);
        assert_eq!(table.check(Index(6), tag(5, 1, 1)), Verdict::Fresh);
        assert_eq!(open(&mut table, 7, 1, 77), SessionId(5), "a duplicate of the current open command changes nothing");
        open(&mut table, 8, 1, 78);
        assert_eq!(open(&mut table, 9, 1, 77), SessionId(9), "a copy of an older one opens another session");
        assert_eq!(table.check(Index(10), tag(5, 1, 1)), Verdict::UnknownSession);
    }

    #[test]
    #[ignore = "slow: .ci/run has it"]
    fn the_least_recently_used_session_is_evicted() {
        let mut table = SessionTable::new();
        for n in 1..=SESSIONS_MAX as u64 {
            open(&mut table, n, n, 0);
        }
        assert_eq!(table.check(Index(5000), tag(1, 1, 1)), Verdict::Fresh);
        let opened = table.open(Index(5001), 5001, 0);
        assert_eq!(opened.closed, vec![SessionId(2)]);
        assert_eq!(table.len(), SESSIONS_MAX);
    }

    #[test]
    fn a_seq_far_ahead_is_rejected() {
        let mut table = SessionTable::new();
        open(&mut table, 5, 1, 77);
        assert_eq!(table.check(Index(6), tag(5, WINDOW_MAX + 2, 1)), Verdict::TooFar);
        assert_eq!(table.check(Index(7), tag(5, u64::MAX, 1)), Verdict::TooFar);
        assert_eq!(table.check(Index(8), tag(5, WINDOW_MAX + 1, 1)), Verdict::Fresh);
    }

    #[test]
    fn corrupt_rows_are_rejected() {
        let mut table = SessionTable::new();
        open(&mut table, 5, 1, 77);
        assert_eq!(table.check(Index(6), tag(5, 1, 1)), Verdict::Fresh);
        let (key, row) = table.rows().next().unwrap();
        for len in 0..row.len() {
            if len != ROW_FIXED_BYTES {
                let error = SessionTable::from_rows([(&key, row.slice(..len))]).unwrap_err();
                assert_eq!(error, SessionRowError::Length { bytes: len });
            }
        }
        let mut newer = row.to_vec();
        newer[0] = 2;
        assert_eq!(SessionTable::from_rows([(&key, newer)]).unwrap_err(), SessionRowError::Version { found: 2 });
        let mut reversed = row.to_vec();
        reversed[ROW_FIXED_BYTES + 8] = 0;
        assert_eq!(SessionTable::from_rows([(&key, reversed)]).unwrap_err(), SessionRowError::Inconsistent);
    }

    /// A naive reference that never forgets anything.
    #[derive(Default)]
    struct Model {
        open: BTreeMap<u64, (u64, u64, u64)>,
        applied: BTreeSet<(u64, u64)>,
    }

    impl Model {
        fn open(&mut self, index: u64, member: u64, boot: u64) {
            if self.open.values().any(|(m, b, _)| (*m, *b) == (member, boot)) {
                return;
            }
            self.open.retain(|_, (m, ..)| *m != member);
            self.open.insert(index, (member, boot, 1));
        }

        fn check(&mut self, tag: SessionTag) -> Verdict {
            let Some((_, _, acked)) = self.open.get_mut(&tag.session.0) else { return Verdict::UnknownSession };
            *acked = tag.acked_below.0.min(tag.seq.0).max(*acked);
            if tag.seq.0 < *acked {
                Verdict::Stale
            } else if self.applied.insert((tag.session.0, tag.seq.0)) {
                Verdict::Fresh
            } else {
                Verdict::Applied
            }
        }
    }

    #[derive(Clone, Debug)]
    enum Step {
        Open { member: u64, boot: u64 },
        Check { back: u64, seq: u64, acked_below: u64 },
        Reload,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            1 => (1..4u64, 0..3u64).prop_map(|(member, boot)| Step::Open { member, boot }),
            12 => (0..40u64, 1..24u64, 0..24u64)
                .prop_map(|(back, seq, acked_below)| Step::Check { back, seq, acked_below }),
            1 => Just(Step::Reload),
        ]
    }

    proptest! {
        #[test]
        fn the_table_does_what_the_model_does(steps in proptest::collection::vec(step(), 1..200)) {
            let (mut table, mut model) = (SessionTable::new(), Model::default());
            let mut rows = BTreeMap::new();
            for (at, step) in steps.into_iter().enumerate() {
                let index = at as u64 + 1;
                match step {
                    Step::Open { member, boot } => {
                        table.open(Index(index), member, boot);
                        model.open(index, member, boot);
                    }
                    Step::Check { back, seq, acked_below } => {
                        let tag = tag(index.saturating_sub(back), seq, acked_below);
                        prop_assert_eq!(table.check(Index(index), tag), model.check(tag));
                    }
                    Step::Reload => {
                        for (key, row) in table.take_changes() {
                            match row {
                                Some(row) => rows.insert(key, row),
                                None => rows.remove(&key),
                            };
                        }
                        let reloaded = SessionTable::from_rows(&rows).unwrap();
                        prop_assert_eq!(&reloaded, &table);
                        prop_assert_eq!(reloaded.rows().collect::<BTreeMap<_, _>>(), rows.clone());
                        table = reloaded;
                    }
                }
                let open = table.sessions.keys().map(|id| id.0).collect::<Vec<_>>();
                prop_assert_eq!(open, model.open.keys().copied().collect::<Vec<_>>());
                prop_assert!(table.is_consistent());
            }
        }

        #[test]
        fn resent_and_reordered_commands_are_applied_once(
            drawn in 1..60u64,
            noise in proptest::collection::vec((0..60usize, any::<bool>()), 0..300),
        ) {
            let mut table = SessionTable::new();
            open(&mut table, 1, 9, 9);
            let mut sent: Vec<_> = (1..=drawn).map(|seq| tag(1, seq, 1)).collect();
            let mut fresh = BTreeMap::<Seq, u32>::new();
            let mut index = 1;
            for (pick, more) in noise {
                index += 1;
                let tag = sent[pick % sent.len()];
                if table.check(Index(index), tag) == Verdict::Fresh {
                    *fresh.entry(tag.seq).or_default() += 1;
                }
                if more {
                    let seq = Seq(sent.len() as u64 + 1);
                    let oldest_pending = sent.iter().map(|tag| tag.seq).find(|seq| !fresh.contains_key(seq));
                    sent.push(SessionTag { seq, acked_below: oldest_pending.unwrap_or(seq), ..tag });
                }
            }
            prop_assert!(fresh.values().all(|times| *times == 1));
            for tag in sent {
                let again = table.check(Index(index + 1), tag);
                prop_assert!(fresh.contains_key(&tag.seq) != (again == Verdict::Fresh));
            }
        }
    }
}
