//! The stores of a member: which ones it has, and the calls that reach them without naming their types.
//!
//! [`StoreList`] holds what is the same in every group: each store's type and settings. `Stores` holds one group's
//! instances. Both keep the stores in the order of their operation numbers. A store's ID is the first of those numbers.

mod instance;
mod instances;
mod kind;
mod stored;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use triune_storage::{Disk, OrderedStore, PlainFile, StateFile, StoreError, StoreView, Table};
use triune_transport::{GroupId, Nanos};

pub(crate) use self::instance::Outbox;
pub(crate) use self::instances::Stores;
pub(crate) use self::kind::AllGroups;
use self::kind::{Constants, Kind, Typed, no_such_store};
pub use self::stored::StoredState;
use crate::error::{RequestError, StateError};
use crate::format::applied_state::{META_TABLE, SESSION_TABLE};
use crate::format::command::{
    CommandError, OP_NUMBER_MIN, Payload, is_lone_commit, principal, take_any_field, take_field,
};
use crate::format::shared::GENERATION_TABLE;
use crate::random::Rng;
use crate::store::{Engine, LeaderRequest, Op, Ops, Query, Reply};
use crate::users::Principal;

/// The stores of a member, each with its settings. All members of a cluster must have the same stores.
///
/// The default has the system tables, the users and the rows of plain stores. A clone shares the entries.
#[derive(Clone, Debug)]
pub struct StoreList(Arc<[Arc<dyn Kind>]>);

/// One field of the head of a command that the leader prepares.
#[derive(Debug)]
pub(crate) enum Field {
    /// A field with this number that goes into the log as it came.
    Encoded(u32, Bytes),
    Decoded(Op),
    /// The store with this ID has the operation.
    Preparing(u32),
}

impl StoreList {
    /// Returns a list without even the built-in stores, which `default` adds.
    pub(crate) fn empty() -> Self {
        Self(Arc::new([]))
    }

    /// Adds the store `E`.
    ///
    /// # Panics
    /// If it uses a table or an operation number of another store, or of the member itself.
    #[must_use]
    pub fn with<E: Engine>(self, settings: E::Settings) -> Self {
        self.try_with::<E>(settings).expect("each store has its own tables and operation numbers")
    }

    /// Like [`Self::with`], but returns a description of the clash.
    pub(crate) fn try_with<E: Engine>(&self, settings: E::Settings) -> Result<Self, String> {
        let mut kinds = self.0.to_vec();
        kinds.push(Arc::new(Typed::<E>::new(settings)));
        kinds.sort_by_key(|kind| kind.constants().id);
        let mut tables = BTreeMap::from(MEMBER_TABLES.map(|table| (table, "the member")));
        // In an entry, the field numbers below 16 are not operations.
        let mut numbers = BTreeMap::from_iter((0..16).chain(MEMBER_NUMBERS).map(|number| (number, "the member")));

        for Constants { name, properties, numbers: range, .. } in kinds.iter().map(|kind| kind.constants()) {
            for table in properties.tables.iter().chain(properties.file_tables) {
                if let Some(owner) = tables.insert(table.0, *name) {
                    return Err(format!("table {} of {name} is taken by {owner}", table.0));
                }
            }
            for number in range.clone() {
                if let Some(owner) = numbers.insert(number, *name) {
                    return Err(format!("operation number {number} of {name} is taken by {owner}"));
                }
            }
        }
        Ok(Self(kinds.into()))
    }

    /// Returns every table that can hold a part of a group's state.
    pub fn state_tables(&self) -> BTreeSet<Table> {
        self.constants()
            .flat_map(|constants| constants.properties.tables)
            .copied()
            .chain([META_TABLE, SESSION_TABLE])
            .collect()
    }

    /// Like [`Self::state_tables`], with those that a state file keeps for itself.
    pub fn all_tables(&self) -> BTreeSet<Table> {
        self.constants()
            .flat_map(|constants| constants.properties.file_tables)
            .copied()
            .chain(self.state_tables())
            .collect()
    }

    /// Returns the stores' [scattered tables](crate::store::Properties::scattered_tables).
    pub fn scattered_tables(&self) -> BTreeSet<Table> {
        self.constants().flat_map(|constants| constants.properties.scattered_tables).copied().collect()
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

    /// Lists the IDs of the stores that all members must have from bootstrap on. It leaves out those that can be added
    /// later.
    pub(crate) fn ids(&self) -> Vec<u32> {
        self.constants().filter(|constants| !constants.properties.can_be_added).map(|constants| constants.id).collect()
    }

    /// Fails unless the member has the store with this ID.
    pub(crate) fn require(&self, store: u32) -> Result<(), RequestError> {
        self.kind(store).map(drop)
    }

    /// Whether some store serves clients under the leader's lease.
    pub(crate) fn is_leased(&self) -> bool {
        self.constants().any(|constants| constants.properties.is_leased)
    }

    /// Whether one connection to this store can make any number of concurrent calls.
    pub(crate) fn is_multiplexed(&self, store: u32) -> bool {
        self.kind(store).is_ok_and(|kind| kind.constants().properties.is_multiplexed)
    }

    /// The shortest `Properties::wait_max` of these stores.
    pub(crate) fn wait_max(&self, stores: impl IntoIterator<Item = u32>) -> Nanos {
        stores
            .into_iter()
            .flat_map(|store| self.kind(store))
            .map(|it| it.constants().properties.wait_max)
            .fold(Nanos::MAX, Nanos::min)
    }

    /// The smallest `Properties::write_bytes_min` of these stores.
    pub(crate) fn write_bytes_min(&self, stores: impl IntoIterator<Item = u32>) -> usize {
        stores
            .into_iter()
            .flat_map(|store| self.kind(store))
            .map(|it| it.constants().properties.write_bytes_min)
            .min()
            .unwrap_or(0)
    }

    /// Lets each store validate and complete its operation. See `Engine::admit`.
    pub(crate) fn admit(&self, ops: &mut Ops, rng: &mut Rng) -> Result<(), RequestError> {
        let ops = match ops {
            Ops::One(op) => std::slice::from_mut(op),
            Ops::All(ops) => ops,
        };
        if ops.is_empty() || !are_of_distinct_stores(ops) {
            return Err(RequestError::Invalid("a commit takes one operation each of one or more stores".into()));
        }
        for op in ops {
            self.kind(op.store())?.admit(op, rng)?;
        }
        Ok(())
    }

    pub(crate) fn admit_query(&self, query: &Query, corrupt: bool) -> Result<(), RequestError> {
        self.kind(query.store)?.admit_query(query, corrupt)
    }

    /// Checks that a command's head contains only operations of these stores. It does not decode them.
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
        // A single operation can be marked as a transaction, and is then treated like one of several.
        let is_transaction = is_lone_commit(&head);
        let mut payload = sections.into_iter();
        let first = self.take_op(&mut head, &mut payload)?;
        if head.is_empty() && !is_transaction {
            return Ok(Ops::One(first));
        }
        let mut ops = Vec::with_capacity(self.0.len());
        ops.push(first);
        while !head.is_empty() {
            ops.push(self.take_op(&mut head, &mut payload)?);
            if !are_of_distinct_stores(&ops) {
                return Err(CommandError::Malformed);
            }
        }
        Ok(Ops::All(ops))
    }

    /// Splits a head into its fields, and decodes the operations that the leader may have to prepare.
    pub(crate) fn decode_to_prepare(&self, mut head: Bytes, sections: Vec<Bytes>) -> Result<Vec<Field>, CommandError> {
        // Only an operation's decoder knows which sections are its own.
        let decodes_all = !sections.is_empty();
        let mut payload = sections.into_iter();
        let mut fields = Vec::new();
        while !head.is_empty() {
            let (number, field) = take_any_field(&mut head)?;
            let owner = if number < OP_NUMBER_MIN { None } else { Some(self.owner_of(number)?) };
            fields.push(match owner.filter(|kind| decodes_all || kind.constants().needs_prepare) {
                Some(kind) => Field::Decoded(kind.decode(number, field, &mut payload)?),
                None => Field::Encoded(number, field),
            });
        }
        Ok(fields)
    }

    /// Decodes the leader's response to `request`.
    pub(crate) fn reply(&self, request: &LeaderRequest, response: Bytes) -> Result<Reply, RequestError> {
        self.kind(request.store)?.decode_response(response).ok_or(RequestError::Unknown)
    }

    /// Whether a store has reached its own size limit over these groups, according to `Engine::is_full`.
    pub(crate) fn is_any_full<'a>(&self, groups: &(impl Iterator<Item = &'a Stores> + Clone)) -> bool {
        self.0.iter().any(|kind| kind.is_full(&mut groups.clone()))
    }

    pub(crate) fn can_use_data_groups(&self) -> bool {
        self.constants().any(|constants| constants.properties.in_every_group)
    }

    pub(crate) fn coordinate(&self, groups: &mut dyn AllGroups) {
        for kind in self.0.iter() {
            kind.coordinate(groups);
        }
    }

    /// Reads the revision from the rows of group 0. It is 0 if no store has one.
    pub(crate) fn stored_revision(&self, rows: &dyn StoreView) -> Result<i64, StateError> {
        self.0.iter().map(|kind| kind.stored_revision(rows)).sum()
    }

    /// Returns the operation and the successful reply of each `BackupGuard::Freeze` in this group.
    pub(crate) fn freezes(&self, group: GroupId, id: u64, ms: u64) -> Vec<(Op, Reply)> {
        self.0.iter().filter(|kind| kind.constants().is_in(group)).filter_map(|kind| kind.freeze(id, ms)).collect()
    }

    /// Returns the query of each `BackupGuard::Layout`.
    pub(crate) fn layout_queries(&self) -> Vec<Query> {
        self.0.iter().filter_map(|kind| kind.layout_query()).collect()
    }

    /// Interprets a store's reply to its layout query.
    pub(crate) fn layout_version(&self, store: u32, reply: Reply) -> Option<u64> {
        self.kind(store).ok()?.layout_version(reply)
    }

    fn take_op(&self, head: &mut Bytes, payload: &mut Payload) -> Result<Op, CommandError> {
        let (number, field) = take_field(head)?;
        self.owner_of(number)?.decode(number, field, payload)
    }

    fn owner_of(&self, number: u32) -> Result<&dyn Kind, CommandError> {
        let owner = self.0.iter().find(|kind| kind.constants().numbers.contains(&number));
        owner.map(Arc::as_ref).ok_or(CommandError::Unknown { op: number })
    }

    fn kind(&self, store: u32) -> Result<&dyn Kind, RequestError> {
        self.0.iter().find(|kind| kind.constants().id == store).map(Arc::as_ref).ok_or_else(no_such_store)
    }

    fn constants(&self) -> impl Iterator<Item = &Constants> {
        self.0.iter().map(|kind| kind.constants())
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
    use crate::system::UserStore;

    #[test]
    #[should_panic = "is taken"]
    fn no_two_stores_share_a_table_or_an_operation_number() {
        let _twice = StoreList::default().with::<UserStore>(());
    }
}
