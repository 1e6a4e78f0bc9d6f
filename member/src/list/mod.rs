//! The stores of a member: which ones it has, and the calls that reach them without naming their types.
//!
//! [`StoreList`] holds what is the same in every group: each store's type and settings. `Stores` holds one group's
//! instances. Both keep the stores in the order of their operation numbers. A store's *id* is the first of those numbers.

mod instance;
mod instances;
mod kind;
mod stored;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use triune_storage::{Disk, OrderedStore, PlainFile, StateFile, StoreError, Table};
use triune_transport::{GroupId, Nanos};

pub(crate) use self::instance::Outbox;
pub(crate) use self::instances::Stores;
pub(crate) use self::kind::AllGroups;
use self::kind::{Facts, Kind, Typed, no_such_store};
pub use self::stored::StoredState;
use crate::accounts::Principal;
use crate::error::Refusal;
use crate::format::command::{CommandError, Payload, is_lone_commit, principal, take_field};
use crate::format::mark::{MARK_TABLE, SESSION_TABLE};
use crate::format::shared::GENERATION_TABLE;
use crate::rng::Rng;
use crate::store::{LeaderState, Op, Ops, Query, Question, Reply};
use crate::system::SystemStore;
use crate::users::UserStore;

/// The stores of a member, each with its settings. All members of a cluster must have the same stores.
///
/// The default has the system tables and the users. A clone shares the entries.
#[derive(Clone, Debug)]
pub struct StoreList(Arc<[Arc<dyn Kind>]>);

impl Default for StoreList {
    fn default() -> Self {
        Self(Arc::new([])).with::<SystemStore>(()).with::<UserStore>(())
    }
}

impl StoreList {
    /// Adds the store `E`.
    ///
    /// # Panics
    /// If it uses a table or an operation number of another store, or of the member itself.
    #[must_use]
    pub fn with<E: LeaderState>(self, settings: E::Settings) -> Self {
        let mut kinds = self.0.to_vec();
        kinds.push(Arc::new(Typed::<E>::new(settings)));
        kinds.sort_by_key(|kind| kind.facts().id);
        let mut tables = BTreeSet::from(MEMBER_TABLES);
        let mut numbers = BTreeSet::from(MEMBER_NUMBERS);

        for Facts { name, tables: own, file_tables, numbers: range, .. } in kinds.iter().map(|kind| kind.facts()) {
            for table in own.iter().chain(*file_tables) {
                let is_free = tables.insert(table.0);
                assert!(is_free, "table {} of {name} is taken", table.0);
            }
            for number in range.clone() {
                let is_free = numbers.insert(number);
                assert!(number >= 16 && is_free, "operation number {number} of {name} is taken");
            }
        }
        Self(kinds.into())
    }

    /// Returns every table that can hold a part of a group's state.
    pub fn state_tables(&self) -> BTreeSet<Table> {
        self.facts().flat_map(|facts| facts.tables).copied().chain([MARK_TABLE, SESSION_TABLE]).collect()
    }

    /// Like [`Self::state_tables`], with those that a state file keeps for itself.
    pub fn all_tables(&self) -> BTreeSet<Table> {
        self.facts().flat_map(|facts| facts.file_tables).copied().chain(self.state_tables()).collect()
    }

    /// Returns the stores' [`Engine::SCATTERED_TABLES`](crate::store::Engine::SCATTERED_TABLES).
    pub fn scattered_tables(&self) -> BTreeSet<Table> {
        self.facts().flat_map(|facts| facts.scattered_tables).copied().collect()
    }

    /// Wraps a group's rows in the state file that the stores need, and cleans that up after a crash.
    pub(crate) fn open_file(
        &self,
        group: GroupId,
        rows: Arc<dyn OrderedStore>,
        disk: &Arc<dyn Disk>,
    ) -> Result<Arc<dyn StateFile>, StoreError> {
        for kind in self.0.iter() {
            if let Some(file) = kind.open_file(group, &rows, disk)? {
                return Ok(file);
            }
        }
        Ok(Arc::new(PlainFile::new(rows)))
    }

    /// Lists the ids of the stores that all members must have from formation on. It leaves out those that can be added
    /// later.
    pub(crate) fn ids(&self) -> Vec<u32> {
        self.facts().filter(|facts| !facts.can_be_added).map(|facts| facts.id).collect()
    }

    /// Fails unless the member has the store with this id.
    pub(crate) fn require(&self, store: u32) -> Result<(), Refusal> {
        self.kind(store).map(drop)
    }

    pub(crate) fn leased_groups(&self) -> u32 {
        self.facts().map(|facts| facts.leased_groups).max().unwrap_or(0)
    }

    pub(crate) fn is_multiplexed(&self, store: u32) -> bool {
        self.kind(store).is_ok_and(|kind| kind.facts().is_multiplexed)
    }

    pub(crate) fn defers_only_reads(&self, store: u32) -> bool {
        self.kind(store).is_ok_and(|kind| kind.facts().defers_only_reads)
    }

    /// The shortest `Engine::WAIT_MAX` of these stores.
    pub(crate) fn wait_max(&self, stores: impl IntoIterator<Item = u32>) -> Nanos {
        stores.into_iter().flat_map(|store| self.kind(store)).map(|it| it.facts().wait_max).fold(Nanos::MAX, Nanos::min)
    }

    /// The smallest `Engine::WRITE_BYTES_MIN` of these stores.
    pub(crate) fn write_bytes_min(&self, stores: impl IntoIterator<Item = u32>) -> usize {
        stores.into_iter().flat_map(|store| self.kind(store)).map(|it| it.facts().write_bytes_min).min().unwrap_or(0)
    }

    /// Lets each store validate and complete its operation. See `Engine::admit`.
    pub(crate) fn admit(&self, ops: &mut Ops, rng: &mut Rng) -> Result<(), Refusal> {
        let ops = match ops {
            Ops::One(op) => std::slice::from_mut(op),
            Ops::All(ops) => ops,
        };
        if ops.is_empty() || !are_of_distinct_stores(ops) {
            return Err(Refusal::Invalid("a commit takes one operation each of one or more stores".into()));
        }
        for op in ops {
            self.kind(op.store())?.admit(op, rng)?;
        }
        Ok(())
    }

    pub(crate) fn admit_query(&self, query: &Query, corrupt: bool) -> Result<(), Refusal> {
        self.kind(query.store)?.admit_query(query, corrupt)
    }

    /// Checks that a head consists of operations of these stores, without decoding them.
    pub(crate) fn check_framing(&self, mut head: Bytes) -> Result<(), CommandError> {
        principal::<Principal>(&head)?;
        loop {
            self.owner_of(take_field(&mut head)?.0)?;
            if head.is_empty() {
                return Ok(());
            }
        }
    }

    /// Decodes the operations of a log entry. `format/command.rs` describes the head and the sections.
    pub(crate) fn decode(&self, mut head: Bytes, sections: Vec<Bytes>) -> Result<Ops, CommandError> {
        let is_commit = is_lone_commit(&head);
        let mut payload = sections.into_iter();
        let first = self.take_op(&mut head, &mut payload)?;
        if head.is_empty() && !is_commit {
            return Ok(Ops::One(first));
        }
        let mut ops = vec![first];
        while !head.is_empty() {
            ops.push(self.take_op(&mut head, &mut payload)?);
            if !are_of_distinct_stores(&ops) {
                return Err(CommandError::Malformed);
            }
        }
        Ok(Ops::All(ops))
    }

    /// Decodes the leader's response to `question`.
    pub(crate) fn reply(&self, question: &Question, response: Bytes) -> Result<Reply, Refusal> {
        self.kind(question.store)?.decode_response(response).ok_or(Refusal::Unknown)
    }

    /// Whether a store has reached its own size limit over these groups, according to `Engine::is_full`.
    pub(crate) fn is_any_full<'a>(&self, groups: &(impl Iterator<Item = &'a Stores> + Clone)) -> bool {
        self.0.iter().any(|kind| kind.is_full(&mut groups.clone()))
    }

    pub(crate) fn can_use_data_groups(&self) -> bool {
        self.facts().any(|facts| facts.in_data_groups)
    }

    pub(crate) fn coordinate(&self, groups: &mut dyn AllGroups) {
        for kind in self.0.iter() {
            kind.coordinate(groups);
        }
    }

    fn take_op(&self, head: &mut Bytes, payload: &mut Payload) -> Result<Op, CommandError> {
        let (number, field) = take_field(head)?;
        self.owner_of(number)?.decode(number, field, payload)
    }

    fn owner_of(&self, number: u32) -> Result<&dyn Kind, CommandError> {
        let owner = self.0.iter().find(|kind| kind.facts().numbers.contains(&number));
        owner.map(Arc::as_ref).ok_or(CommandError::Unknown { op: number })
    }

    fn kind(&self, store: u32) -> Result<&dyn Kind, Refusal> {
        self.0.iter().find(|kind| kind.facts().id == store).map(Arc::as_ref).ok_or_else(no_such_store)
    }

    fn facts(&self) -> impl Iterator<Item = &Facts> {
        self.0.iter().map(|kind| kind.facts())
    }
}

fn are_of_distinct_stores(ops: &[Op]) -> bool {
    ops.iter().enumerate().all(|(at, op)| ops.iter().take(at).all(|earlier| earlier.store() != op.store()))
}

/// The tables that no store may use: the storage engine's own, the sessions, and the generations of the shared file.
const MEMBER_TABLES: [u8; 3] = [0, SESSION_TABLE.0, GENERATION_TABLE.0];
/// The operation that opens a session. The other numbers of `ControlOp` lie in the range of the system tables.
const MEMBER_NUMBERS: [u32; 1] = [16];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic = "is taken"]
    fn no_two_stores_share_a_table_or_an_operation_number() {
        let _twice = StoreList::default().with::<UserStore>(());
    }
}
