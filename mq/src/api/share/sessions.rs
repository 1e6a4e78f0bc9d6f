//! Share sessions: the partitions that each consumer fetches from this member.
//!
//! The handlers of ShareFetch and ShareAcknowledge call `open`, then `advance` for each request, and `close`. Session
//! memory is accounted by the name family of the share group's id.
//!
//! 1. A session belongs to the connection that opened it and ends with it. Other connections can use it.
//! 2. Sessions are local. The locks that they have acquired are replicated, and outlive this member.
//! 3. A connection owns few sessions, and each has few partitions that were missing or forbidden when it added them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;
use triune_listener::login::random;
use triune_transport::GroupId;

use crate::api::session::ConnectionId;
use crate::share::{LockHolder, Partition};
use crate::wire::ErrorCode;
use crate::{UsageByFamily, family};

/// All share sessions of this member.
#[derive(Debug)]
pub(super) struct Sessions(Mutex<Table>);

/// The id of a share group, and the id of its member.
pub(super) type Name = (String, String);

/// What a request needs of its session.
pub(super) struct Consumer {
    pub(super) name: Name,
    pub(super) holder: LockHolder,
    /// The session's partitions. Each ShareFetch starts at another one, so that all get their turn.
    pub(super) partitions: Vec<Partition>,
    pub(super) peers: Arc<Peers>,
}

/// What the consumers of one share group have in common at this member.
#[derive(Debug, Default)]
pub(super) struct Peers {
    /// A lock for each group. Without it, all waiting consumers would read and acquire the same new record.
    turns: Mutex<BTreeMap<GroupId, Arc<tokio::sync::Mutex<()>>>>,
    /// Signals that an acknowledgement may have made records available.
    pub(super) acknowledged: Notify,
}

impl Peers {
    pub(super) fn turn_in(&self, group: GroupId) -> Arc<tokio::sync::Mutex<()>> {
        Arc::clone(self.turns.lock().entry(group).or_default())
    }
}

/// How a request changes its session.
#[derive(Default)]
pub(super) struct Change {
    pub(super) epoch: i32,
    /// Whether the request is a ShareFetch.
    pub(super) is_fetch: bool,
    pub(super) added: Vec<Partition>,
    /// The partitions of `added` that do not exist or that the user may not read.
    pub(super) unusable: Vec<Partition>,
    pub(super) forgotten: Vec<Partition>,
}

#[derive(Debug, Default)]
struct Table {
    by_name: BTreeMap<Name, Session>,
    by_connection: BTreeSet<(ConnectionId, Name)>,
    /// The sums of [`Session::size`], by the family of the share group's id.
    sizes: UsageByFamily,
    size_max: usize,
}

#[derive(Debug)]
struct Session {
    connection: ConnectionId,
    /// Identifies this session in the replicated locks.
    holder: LockHolder,
    next_epoch: i32,
    /// Selects the partition that comes first. With the epoch, a consumer that alternates between ShareFetch and
    /// ShareAcknowledge would starve every second partition.
    fetches: usize,
    wanted: BTreeSet<Partition>,
    /// The partitions of `wanted` that were unusable when they were added. They stay wanted: a client names a partition
    /// only once, so it would never get the records of one that was dropped because this replica lagged.
    unusable: BTreeSet<Partition>,
    /// The partitions in which the session may have locks.
    used: BTreeSet<Partition>,
    peers: Arc<Peers>,
}

impl Sessions {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self(Mutex::new(Table { size_max: bytes_max / PARTITION_BYTES, ..Table::default() }))
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.lock().sizes.total() * PARTITION_BYTES
    }

    /// Starts a session at epoch 0. It inherits the locks of one that it replaces.
    pub(super) fn open(&self, name: &Name, connection: ConnectionId) -> Result<(), ErrorCode> {
        let mut table = self.0.lock();
        if table.owned_by(connection).filter(|owned| *owned != name).count() >= CONNECTION_SESSIONS_MAX {
            return Err(ErrorCode::SHARE_SESSION_LIMIT_REACHED);
        }
        let (holder, used) = match table.remove(name) {
            Some(old) => (old.holder, old.used),
            None if !table.sizes.has_capacity(family(&name.0), EMPTY_SIZE, table.size_max) => {
                return Err(ErrorCode::SHARE_SESSION_LIMIT_REACHED);
            }
            None => (LockHolder::new(&name.1, u64::from_le_bytes(random())), BTreeSet::new()),
        };
        // The sessions of one share group have the same `Peers`.
        let other = table.by_name.range((name.0.clone(), String::new())..).next().filter(|(it, _)| it.0 == name.0);
        let peers = other.map(|(_, session)| Arc::clone(&session.peers)).unwrap_or_default();
        let session = Session {
            connection,
            holder,
            next_epoch: OPEN,
            fetches: 0,
            wanted: BTreeSet::new(),
            unusable: BTreeSet::new(),
            used,
            peers,
        };
        table.sizes.resize(family(&name.0), 0, session.size());
        table.by_connection.insert((connection, name.clone()));
        table.by_name.insert(name.clone(), session);
        Ok(())
    }

    /// Accepts the next request of a session. The last one must be followed by [`Sessions::close`].
    pub(super) fn advance(&self, name: Name, change: Change) -> Result<Consumer, ErrorCode> {
        let Table { by_name, sizes, size_max, .. } = &mut *self.0.lock();
        let session = by_name.get_mut(&name).ok_or(ErrorCode::SHARE_SESSION_NOT_FOUND)?;
        if ![session.next_epoch, CLOSE].contains(&change.epoch) {
            return Err(ErrorCode::INVALID_SHARE_SESSION_EPOCH);
        }

        let added: Vec<_> = change.added.into_iter().filter(|it| !session.wanted.contains(it)).collect();
        let group_family = family(&name.0);
        let old_size = session.size();
        let fits = sizes.has_capacity(group_family, added.len(), *size_max)
            && session.wanted.len() + added.len() <= SESSION_PARTITIONS_MAX;
        if !added.is_empty() && !fits {
            return Err(ErrorCode::SHARE_SESSION_LIMIT_REACHED);
        }
        let unusable: Vec<_> = change.unusable.into_iter().filter(|it| !session.wanted.contains(it)).collect();
        if session.unusable.len() + unusable.len() > UNUSABLE_MAX {
            return Err(ErrorCode::SHARE_SESSION_LIMIT_REACHED);
        }

        session.wanted.extend(added);
        session.unusable.extend(unusable);
        for partition in &change.forgotten {
            session.wanted.remove(partition);
            session.unusable.remove(partition);
        }
        sizes.resize(group_family, old_size, session.size());
        // The epoch wraps to 1, because 0 opens a session.
        session.next_epoch = session.next_epoch.checked_add(1).unwrap_or(1);
        session.fetches = session.fetches.wrapping_add(change.is_fetch.into());

        let mut partitions: Vec<_> = session.wanted.iter().copied().collect();
        partitions.rotate_left(session.fetches % session.wanted.len().max(1));
        Ok(Consumer { name, holder: session.holder, partitions, peers: Arc::clone(&session.peers) })
    }

    /// Remembers where locks must be released when the session ends. At the memory limit, they are left to time out.
    pub(super) fn will_lock(&self, name: &Name, partitions: impl Iterator<Item = Partition>) {
        let Table { by_name, sizes, size_max, .. } = &mut *self.0.lock();
        let Some(session) = by_name.get_mut(name) else { return };
        let group_family = family(&name.0);
        for partition in partitions {
            if !sizes.has_capacity(group_family, 1, *size_max) {
                continue;
            }
            if session.used.insert(partition) {
                sizes.resize(group_family, 0, 1);
            }
        }
    }

    /// Closes a session, and returns its consumer with the partitions in which it may have locks.
    pub(super) fn close(&self, name: Name) -> Option<Consumer> {
        let Session { holder, used, peers, .. } = self.0.lock().remove(&name)?;
        Some(Consumer { name, holder, partitions: used.into_iter().collect(), peers })
    }

    pub(super) fn of_connection(&self, connection: ConnectionId) -> Vec<Name> {
        self.0.lock().owned_by(connection).cloned().collect()
    }
}

impl Table {
    fn owned_by(&self, connection: ConnectionId) -> impl Iterator<Item = &Name> {
        let later = self.by_connection.range((connection, Name::default())..);
        later.take_while(move |(owner, _)| *owner == connection).map(|(_, name)| name)
    }

    fn remove(&mut self, name: &Name) -> Option<Session> {
        let session = self.by_name.remove(name)?;
        self.by_connection.remove(&(session.connection, name.clone()));
        self.sizes.resize(family(&name.0), session.size(), 0);
        Some(session)
    }
}

impl Session {
    /// Returns the session's memory, in units of [`PARTITION_BYTES`].
    fn size(&self) -> usize {
        EMPTY_SIZE + self.wanted.len() + self.used.len()
    }
}

/// The epoch of the request that opens a session.
pub(super) const OPEN: i32 = 0;
/// The epoch of the request that closes a session.
pub(super) const CLOSE: i32 = -1;
/// The estimated memory of one partition in a session. It is the unit of all sizes in this file.
const PARTITION_BYTES: usize = 50;
/// The size of a session without partitions.
const EMPTY_SIZE: usize = 100;
const SESSION_PARTITIONS_MAX: usize = 50_000;
/// The maximum number of sessions of one connection. A consumer needs one.
const CONNECTION_SESSIONS_MAX: usize = 4;
/// The maximum number of partitions of a session that were missing or forbidden when it added them.
const UNUSABLE_MAX: usize = 100;

#[cfg(test)]
mod tests {
    use super::*;

    const REJECTED: Result<(), ErrorCode> = Err(ErrorCode::SHARE_SESSION_LIMIT_REACHED);

    fn name(member: usize) -> Name {
        ("g".into(), member.to_string())
    }

    #[test]
    fn a_connection_owns_few_sessions() {
        let sessions = Sessions::new(1 << 20);
        let greedy = ConnectionId::new();
        let other = ConnectionId::new();
        let open = |member, connection| sessions.open(&name(member), connection);
        (0..CONNECTION_SESSIONS_MAX).for_each(|member| open(member, greedy).unwrap());
        assert_eq!([open(99, greedy), open(0, greedy)], [REJECTED, Ok(())]);
        assert_eq!([open(99, other), open(99, greedy)], [Ok(()), REJECTED]);
        assert!(sessions.close(name(0)).is_some() && open(99, greedy).is_ok());
    }

    #[test]
    fn the_sessions_of_one_group_leave_capacity_for_others() {
        let sessions = Sessions::new(1 << 20);
        let open = |name| sessions.open(&name, ConnectionId::new());
        assert_eq!((0..300).filter(|member| open(name(*member)).is_ok()).count(), 190);
        assert_eq!([open(name(300)), open(("other".into(), "0".into()))], [REJECTED, Ok(())]);
    }

    #[test]
    fn locks_do_not_count_against_the_partitions_of_a_session() {
        let sessions = Sessions::new(100 << 20);
        sessions.open(&name(0), ConnectionId::new()).unwrap();
        let add = |epoch, added| sessions.advance(name(0), Change { epoch, added, ..Change::default() }).map(drop);
        let all_but_one: Vec<Partition> = (1..50_000).map(|index| (1, index)).collect();
        assert_eq!(add(0, all_but_one.clone()), Ok(()));
        sessions.will_lock(&name(0), all_but_one.into_iter());
        assert_eq!(add(1, vec![(1, 0)]), Ok(()));
        assert_eq!(add(2, vec![(2, 0)]), REJECTED);
    }

    #[test]
    fn acknowledgements_between_fetches_starve_no_partition() {
        let sessions = Sessions::new(1 << 20);
        sessions.open(&name(0), ConnectionId::new()).unwrap();
        let firsts = [0, 2].map(|epoch| {
            let fetch = Change { epoch, is_fetch: true, added: vec![(1, 0), (1, 1)], ..Change::default() };
            let consumer = sessions.advance(name(0), fetch).unwrap();
            sessions.advance(name(0), Change { epoch: epoch + 1, ..Change::default() }).unwrap();
            consumer.partitions[0]
        });
        assert_ne!(firsts[0], firsts[1]);
    }

    #[test]
    fn a_session_keeps_few_unusable_partitions() {
        let sessions = Sessions::new(1 << 20);
        sessions.open(&name(0), ConnectionId::new()).unwrap();
        let add = |epoch, topic_id, count, forgotten| {
            let added: Vec<_> = (0..count as i32).map(|index| (topic_id, index)).collect();
            sessions
                .advance(name(0), Change { epoch, is_fetch: true, unusable: added.clone(), added, forgotten })
                .map(drop)
        };
        assert_eq!([add(0, 1, UNUSABLE_MAX + 1, vec![]), add(0, 1, UNUSABLE_MAX, vec![])], [REJECTED, Ok(())]);
        assert_eq!(
            [add(1, 2, 1, vec![]), add(1, 1, 1, vec![(1, 5)]), add(2, 2, 1, vec![])],
            [REJECTED, Ok(()), Ok(())]
        );
    }
}
