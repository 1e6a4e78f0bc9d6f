//! A store's type together with its settings: everything that needs no instance of the store, or all of them.
//!
//! `StoreList` keeps one [`Kind`] for each store. Through it, the member reads the constants of an `Engine` and calls its
//! functions without `self`, such as `load` and `admit`, without knowing the type.

use std::any::type_name;
use std::fmt;
use std::marker::PhantomData;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use triune_storage::{Disk, OrderedStore, StateFile, StoreError, StoreView};
use triune_transport::{GroupId, Nanos};

use super::instance::{Loaded, LoadedStore, Outbox};
use super::instances::Stores;
use crate::error::{RequestError, StateError};
use crate::format::command::{CommandError, Payload};
use crate::ids::FIRST_GROUP;
use crate::random::Rng;
use crate::store::{BackupGuard, Context, Engine, Groups, Op, Operation, Properties, Query, Reply, id_of};

/// The constants of an `Engine`.
#[derive(Debug)]
pub(super) struct Constants {
    pub(super) name: &'static str,
    pub(super) id: u32,
    pub(super) numbers: RangeInclusive<u32>,
    pub(super) properties: Properties,
    pub(super) needs_prepare: bool,
}

impl Constants {
    /// Whether the group has this store. Group 0 has every store.
    pub(super) fn is_in(&self, group: GroupId) -> bool {
        self.properties.in_every_group || group == FIRST_GROUP
    }
}

/// The functions of any store that have no `self`.
pub(super) trait Kind: fmt::Debug + Send + Sync {
    fn constants(&self) -> &Constants;
    fn open_file(
        &self,
        group: GroupId,
        rows: &Arc<dyn OrderedStore>,
        disk: &Arc<dyn Disk>,
    ) -> Result<Option<Arc<dyn StateFile>>, StoreError>;
    fn load(&self, rows: &Arc<dyn OrderedStore>) -> Result<Box<dyn Loaded>, StateError>;
    fn admit(&self, op: &mut Op, rng: &mut Rng) -> Result<(), RequestError>;
    fn admit_query(&self, query: &Query, corrupt: bool) -> Result<(), RequestError>;
    fn decode(&self, number: u32, field: Bytes, payload: &mut Payload) -> Result<Op, CommandError>;
    fn decode_response(&self, response: Bytes) -> Option<Reply>;
    fn is_full(&self, groups: &mut dyn Iterator<Item = &Stores>) -> bool;
    fn coordinate(&self, groups: &mut dyn AllGroups);
    fn stored_revision(&self, rows: &dyn StoreView) -> Result<i64, StateError>;
    fn freeze(&self, id: u64, ms: u64) -> Option<(Op, Reply)>;
    fn layout_query(&self) -> Option<Query>;
    fn layout_version(&self, reply: Reply) -> Option<u64>;
}

/// The [`Kind`] of the store `E`.
#[derive(Debug)]
pub(super) struct Typed<E: Engine> {
    constants: Constants,
    settings: Arc<E::Settings>,
}

impl<E: Engine> Typed<E> {
    pub(super) fn new(settings: E::Settings) -> Self {
        let constants = Constants {
            name: type_name::<E>(),
            id: id_of::<E>(),
            numbers: E::Op::NUMBERS,
            properties: E::PROPERTIES,
            needs_prepare: E::Op::NEEDS_PREPARE,
        };
        Self { constants, settings: Arc::new(settings) }
    }
}

impl<E: Engine> Kind for Typed<E> {
    fn constants(&self) -> &Constants {
        &self.constants
    }

    fn open_file(
        &self,
        group: GroupId,
        rows: &Arc<dyn OrderedStore>,
        disk: &Arc<dyn Disk>,
    ) -> Result<Option<Arc<dyn StateFile>>, StoreError> {
        E::open_file(group, rows, disk)
    }

    fn load(&self, rows: &Arc<dyn OrderedStore>) -> Result<Box<dyn Loaded>, StateError> {
        Ok(Box::new(LoadedStore::<E> { stored: E::load(rows)?, settings: Arc::clone(&self.settings) }))
    }

    fn admit(&self, op: &mut Op, rng: &mut Rng) -> Result<(), RequestError> {
        E::admit(op.get_mut().ok_or_else(no_such_store)?, &self.settings, rng)
    }

    fn admit_query(&self, query: &Query, corrupt: bool) -> Result<(), RequestError> {
        E::admit_query(query.get::<E>().ok_or_else(no_such_store)?, &self.settings, corrupt)
    }

    fn decode(&self, number: u32, field: Bytes, payload: &mut Payload) -> Result<Op, CommandError> {
        E::Op::decode(number, field, payload).map(Op::from)
    }

    fn decode_response(&self, response: Bytes) -> Option<Reply> {
        E::decode_response(response).map(Reply::of)
    }

    fn is_full(&self, groups: &mut dyn Iterator<Item = &Stores>) -> bool {
        E::is_full(groups.filter_map(Stores::get))
    }

    fn coordinate(&self, groups: &mut dyn AllGroups) {
        E::coordinate(&mut GroupsOf(groups, PhantomData));
    }

    fn stored_revision(&self, rows: &dyn StoreView) -> Result<i64, StateError> {
        E::stored_revision(rows)
    }

    fn freeze(&self, id: u64, ms: u64) -> Option<(Op, Reply)> {
        let BackupGuard::Freeze { op, success } = E::backup_guard()? else { return None };
        Some((Op::from(op(id, ms)), Reply::of(success)))
    }

    fn layout_query(&self) -> Option<Query> {
        let BackupGuard::Layout { query, .. } = E::backup_guard()? else { return None };
        Some(Query::new::<E>(query))
    }

    fn layout_version(&self, reply: Reply) -> Option<u64> {
        let BackupGuard::Layout { version, .. } = E::backup_guard()? else { return None };
        version(reply.downcast::<E::Reply>()?)
    }
}

/// The rejection for a store that the member lacks, even if one of its stores has the same numbers.
pub(super) fn no_such_store() -> RequestError {
    RequestError::Invalid("this member does not have the store".into())
}

/// [`Groups`] for any store. The state machine implements it.
pub(crate) trait AllGroups {
    fn now(&self) -> Nanos;
    fn data_group_count(&self) -> u32;
    /// The lowest group with a replica here whose number is above `after`.
    fn next_hosted(&self, after: GroupId) -> Option<GroupId>;
    fn stores(&self, group: GroupId) -> Option<&Stores>;
    fn leads(&self, group: GroupId) -> bool;
    fn propose(&mut self, group: GroupId, op: Op);
    fn offer(&mut self, group: GroupId, op: Op);
    fn update(&mut self, group: GroupId, change: &mut dyn FnMut(&mut Stores, &mut Outbox));
}

/// Gives the store `E` its typed view of [`AllGroups`].
struct GroupsOf<'a, E>(&'a mut dyn AllGroups, PhantomData<E>);

impl<E: Engine> Groups<E> for GroupsOf<'_, E> {
    fn now(&self) -> Nanos {
        self.0.now()
    }

    fn data_group_count(&self) -> u32 {
        self.0.data_group_count()
    }

    fn hosted_data_groups(&self) -> impl Iterator<Item = GroupId> {
        std::iter::successors(self.0.next_hosted(FIRST_GROUP), |last| self.0.next_hosted(*last))
    }

    fn other<O: Engine>(&self, group: GroupId) -> Option<&O> {
        self.0.stores(group)?.get()
    }

    fn leads(&self, group: GroupId) -> bool {
        self.0.leads(group)
    }

    fn propose(&mut self, group: GroupId, op: impl Operation) {
        self.0.propose(group, op.into());
    }

    fn offer(&mut self, group: GroupId, op: impl Operation) {
        self.0.offer(group, op.into());
    }

    fn update(&mut self, group: GroupId, change: impl FnOnce(&mut E, &mut Context<E>)) {
        // `AllGroups` is object-safe, so it cannot take an `FnOnce`.
        let mut change = Some(change);
        self.0.update(group, &mut |stores, outbox| {
            if let Some(change) = change.take() {
                stores.with(outbox, change);
            }
        });
    }
}
