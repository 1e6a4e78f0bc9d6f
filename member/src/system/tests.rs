//! The rules of the system tables, one test each.

use bytes::Bytes;
use triune_storage::{MemStore, OrderedStore};
use triune_transport::{ClusterId, NodeId};

use super::op::*;
use super::tables::{GONE_MAX, LEARNERS_MAX, member_key};
use super::*;

fn formed() -> Vec<FormedMember> {
    ["b", "a", "c"]
        .iter()
        .zip([20, 10, 30])
        .map(|(name, disk)| FormedMember {
            name: (*name).to_owned(),
            disk: NodeId(disk),
            peer_addr: format!("{name}:2380"),
        })
        .collect()
}

fn reread(system: &mut System) -> System {
    let store = MemStore::new();
    let mut batch = StoreBatch::default();
    system.take_rows(&mut batch);
    store.commit(batch).unwrap();
    System::read(&*store.view().unwrap()).unwrap()
}

#[test]
fn the_first_table_is_written_once_and_ordered_by_name() {
    let mut system = System::default();
    assert!(system.form(first_records(ClusterId(9), &formed())));
    assert!(!system.form(first_records(ClusterId(8), &formed())));
    let names: Vec<_> = system.members.values().map(|r| (r.ordinal, r.name.as_str(), r.disk)).collect();
    assert_eq!(names, [(1, "a", 10), (2, "b", 20), (3, "c", 30)]);
    let ids: BTreeSet<u64> = system.members.values().map(|r| r.member_id).collect();
    assert_eq!(ids.len(), 3);
    assert_eq!(ids, first_records(ClusterId(9), &formed()).iter().map(|r| r.member_id).collect());
}

#[test]
fn rows_read_as_written() {
    let mut system = System::default();
    system.form(first_records(ClusterId(9), &formed()));
    system.alarm(AlarmOp { clear: false, member: 5, alarm: 1 });
    system.apply_config(Configuration::of([NodeId(10), NodeId(20)]), &ConfigContext::default(), Index(4));
    let read = reread(&mut system);
    assert_eq!(read.members, system.members);
    assert_eq!(read.alarms, system.alarms);
}

#[test]
fn a_replaced_disk_keeps_the_member() {
    let mut system = System::default();
    system.form(first_records(ClusterId(9), &formed()));
    let before = system.members[&2].clone();
    let join = MemberReplace { name: "b".into(), disk: 21, peer_addr: "b2:2380".into(), expected_disks: vec![20] };
    assert_eq!(system.request_replacement(&join), Ok(()));
    assert_eq!(system.members[&2].peers().collect::<Vec<_>>(), [(NodeId(20), "b:2380"), (NodeId(21), "b2:2380")]);
    let joint = Configuration {
        voters: [10, 21, 30].map(NodeId).into(),
        outgoing: [10, 20, 30].map(NodeId).into(),
        ..Configuration::default()
    };
    system.apply_config(joint, &ConfigContext::default(), Index(5));
    assert_eq!(system.members[&2].disk, 20, "the old disk still votes");
    system.apply_config(Configuration::of([10, 21, 30].map(NodeId)), &ConfigContext::default(), Index(6));
    let after = system.members[&2].clone();
    assert_eq!((after.disk, after.peer_addr.as_str(), after.joining_disk), (21, "b2:2380", 0));
    assert_eq!((after.member_id, after.ordinal), (before.member_id, before.ordinal));
    assert_eq!(reread(&mut system).members, system.members);
}

#[test]
fn a_disk_cannot_join_under_two_names_nor_an_unknown_one() {
    let mut system = System::default();
    system.form(first_records(ClusterId(9), &formed()));
    let join = |name: &str, disk| MemberReplace { name: name.into(), disk, ..MemberReplace::default() };
    assert_eq!(system.request_replacement(&join("x", 99)), Err(RequestError::MemberNotFound));
    assert_eq!(system.request_replacement(&join("a", 20)), Err(RequestError::MemberNotFound));
    assert_eq!(system.request_replacement(&join("a", 0)), Err(RequestError::MemberNotFound));
}

#[test]
fn a_late_copy_of_an_old_request_brings_no_replaced_disk_back() {
    let mut system = System::default();
    system.form(first_records(ClusterId(9), &formed()));
    let join = |disk| MemberReplace { name: "b".into(), disk, peer_addr: "b:2380".into(), expected_disks: vec![20] };
    assert_eq!(system.request_replacement(&join(21)), Ok(()));
    system.apply_config(Configuration::of([10, 21, 30].map(NodeId)), &ConfigContext::default(), Index(5));
    assert_eq!(system.request_replacement(&join(20)), Err(RequestError::MemberNotFound));
    assert_eq!(system.request_replacement(&join(21)), Ok(()));
    assert_eq!((system.members[&2].disk, system.members[&2].joining_disk), (21, 0));
}

#[test]
fn before_the_first_table_no_rejection_is_permanent() {
    let mut system = System::default();
    assert_eq!(system.request_replacement(&join_b(21, &[])), Err(RequestError::Unhealthy));
    system.form(first_records(ClusterId(9), &formed()));
    assert_eq!(system.request_replacement(&join_b(21, &[20])), Ok(()));
    let stranger = MemberReplace { name: "z".into(), ..join_b(31, &[]) };
    assert_eq!(system.request_replacement(&stranger), Err(RequestError::MemberNotFound));
}

#[test]
fn a_late_request_of_a_disk_lost_again_does_not_push_the_next_one_aside() {
    let overtaken = Err(RequestError::Overtaken { name: "b".into() });
    let coming = |system: &System| (system.members[&2].joining_disk, system.members[&2].next_disk);
    // Whether a copy of the late intent was logged in time as well, or not.
    for over in [&[20][..], &[20, 21]] {
        let mut system = of_three();
        if over.contains(&21) {
            assert_eq!(system.request_replacement(&join_b(21, &[20])), Ok(()));
        }
        assert_eq!(system.request_replacement(&join_b(22, over)), Ok(()));
        assert_eq!(system.request_replacement(&join_b(21, &[20])), overtaken);
        assert_eq!(coming(&system), (22, 0));
        assert_eq!(system.request_replacement(&join_b(22, &[20])), Ok(()), "its own copies change nothing");
        assert_eq!(system.request_replacement(&join_b(23, &[20, 22])), Ok(()), "lost in turn");
        assert_eq!(coming(&system), (23, 0));
    }
}

#[test]
fn a_disk_that_votes_already_is_not_pushed_aside_by_the_next() {
    let mut system = of_three();
    assert_eq!(system.request_replacement(&join_b(21, &[20])), Ok(()));
    let joint = Configuration {
        voters: [10, 21, 30].map(NodeId).into(),
        outgoing: [10, 20, 30].map(NodeId).into(),
        ..Configuration::default()
    };
    system.apply_config(joint, &ConfigContext::default(), Index(5));
    assert_eq!(system.request_replacement(&join_b(22, &[20, 21])), Err(RequestError::StillHere { name: "b".into() }));
    system.apply_config(Configuration::of([10, 21, 30].map(NodeId)), &ConfigContext::default(), Index(6));
    assert_eq!(system.members[&2].disk, 21, "the table names every voter");
    assert_eq!(system.request_replacement(&join_b(22, &[21])), Ok(()));
}

fn of_three() -> System {
    let mut system = System::default();
    system.form(first_records(ClusterId(9), &formed()));
    system
}

/// A request to replace b's disk, made when b had the disks `over`.
fn join_b(disk: u64, over: &[u64]) -> MemberReplace {
    MemberReplace { name: "b".into(), disk, peer_addr: format!("b{disk}:2380"), expected_disks: over.into() }
}

fn about(system: &System, disk: u64) -> ConfigContext {
    let record = system.members.values().find(|r| r.peers().any(|(node, _)| node.0 == disk)).unwrap();
    let (_, addr) = record.peers().find(|(node, _)| node.0 == disk).unwrap();
    ConfigContext { member: record.member_id, disk, peer_addr: addr.to_owned(), ..ConfigContext::default() }
}

fn add(addr: &str, name: &str, learner: bool) -> MemberAdd {
    MemberAdd { peer_addr: addr.into(), name: name.into(), learner }
}

fn bind(name: &str, disk: u64, addr: &str) -> MemberBind {
    MemberBind { name: name.into(), disk, peer_addr: addr.into() }
}

fn intent(member: u64, intent: Intent) -> MemberChange {
    MemberChange::new(member, intent)
}

#[test]
fn a_replace_logged_while_another_is_on_its_way_leaves_no_voter_out_of_the_table() {
    let mut system = of_three();
    system.request_replacement(&join_b(21, &[20])).unwrap();
    // The leader appends the joint change for 21; it is preceded in the log by the request of another empty disk.
    let on_its_way = about(&system, 21);
    system.request_replacement(&join_b(22, &[20, 21])).unwrap();
    let joint = Configuration {
        voters: [10, 21, 30].map(NodeId).into(),
        outgoing: [10, 20, 30].map(NodeId).into(),
        ..Configuration::default()
    };
    let names = |system: &System, config: &Configuration| {
        let disks: BTreeSet<NodeId> = system.members.values().flat_map(|r| r.peers().map(|(n, _)| n)).collect();
        config.members().is_subset(&disks)
    };
    system.apply_config(joint.clone(), &on_its_way, Index(5));
    assert!(names(&system, &joint), "a voter is out of the table: {:?}", system.members[&2]);
    let after = Configuration::of([10, 21, 30].map(NodeId));
    system.apply_config(after.clone(), &ConfigContext::default(), Index(6));
    assert!(names(&system, &after));
    let record = system.members[&2].clone();
    assert_eq!((record.disk, record.peer_addr.as_str()), (21, "b21:2380"));
    assert_eq!((record.joining_disk, record.joining_addr.as_str()), (22, "b22:2380"), "its turn comes");
    assert_eq!(reread(&mut system).members, system.members);
}

#[test]
fn a_learners_lost_disk_is_replaced_too_whatever_is_requested_meanwhile() {
    let mut system = of_three();
    system.add(&add("d:2380", "", true), 7).unwrap();
    system.bind(&bind("d", 40, "d:2380")).unwrap();
    let with = |learners: &[u64]| Configuration {
        learners: learners.iter().map(|disk| NodeId(*disk)).collect(),
        ..Configuration::of([10, 20, 30].map(NodeId))
    };
    system.apply_config(with(&[40]), &about(&system, 40), Index(5));
    let join = |disk, over: &[u64]| MemberReplace { name: "d".into(), ..join_b(disk, over) };
    system.request_replacement(&join(41, &[40])).unwrap();
    system.apply_config(with(&[40, 41]), &about(&system, 41), Index(6));
    assert_eq!((system.members[&4].disk, system.members[&4].joining_disk), (40, 41));
    let on_its_way = about(&system, 41);
    system.request_replacement(&join(42, &[40, 41])).unwrap();
    system.apply_config(with(&[41]), &on_its_way, Index(7));
    let record = &system.members[&4];
    assert_eq!((record.disk, record.joining_disk, record.learner), (41, 42, true));
    assert_eq!(record.former_disks, [40]);
}

#[test]
fn an_added_member_starts_learns_and_votes() {
    let mut system = of_three();
    let added = system.add(&add("d:2380", "", false), 77).unwrap();
    assert_eq!((added.ordinal, added.disk, added.learner, added.stays_learner), (4, 0, true, false));
    assert_eq!(added.peers().count(), 0, "there is no peer to dial yet");
    assert_eq!(system.bind(&bind("x", 40, "e:2380")), Err(RequestError::NotAdded));
    assert_eq!(system.bind(&bind("a", 40, "d:2380")), Err(RequestError::MemberExists), "the name is taken");
    assert_eq!(system.bind(&bind("d", 40, "d:2380")), Ok(()));
    assert_eq!(system.bind(&bind("d", 40, "d:2380")), Ok(()), "asked again");
    assert_eq!(system.bind(&bind("d", 41, "d:2380")), Err(RequestError::MemberExists));
    let learns = Configuration { learners: [NodeId(40)].into(), ..Configuration::of([10, 20, 30].map(NodeId)) };
    system.apply_config(learns, &about(&system, 40), Index(5));
    assert!(system.members[&4].learner);
    system.apply_config(Configuration::of([10, 20, 30, 40].map(NodeId)), &about(&system, 40), Index(6));
    let record = &system.members[&4];
    assert_eq!((record.learner, record.stays_learner, record.member_id), (false, false, added.member_id));
    assert_eq!(reread(&mut system).members, system.members);
}

#[test]
fn a_process_is_matched_by_its_address_or_by_the_name_it_was_added_with() {
    let mut system = of_three();
    system.add(&add("d:2380", "d", true), 1).unwrap();
    system.add(&add("e:2380", "", true), 2).unwrap();
    assert_eq!(system.bind(&bind("z", 40, "d:2380")), Err(RequestError::NotAdded), "that one is d's");
    assert_eq!(system.bind(&bind("e", 50, "e:2380")), Ok(()));
    assert_eq!(system.bind(&bind("d", 40, "elsewhere:2380")), Ok(()));
    assert_eq!((system.members[&4].disk, system.members[&4].peer_addr.as_str()), (40, "elsewhere:2380"));
    assert_eq!(system.members[&5].disk, 50);
}

#[test]
fn a_disk_that_came_later_replays_the_log_to_the_same_table() {
    // Unlike the others, this member was not given the initial configuration.
    let told = Configuration::of([10, 20, 30].map(NodeId));
    let mut first = System { config: Arc::new(told), ..System::default() };
    let mut late = System::default();
    for system in [&mut first, &mut late] {
        system.form(first_records(ClusterId(9), &formed()));
        let voter = system.members[&1].member_id;
        assert_eq!(system.request_change(intent(voter, Intent::Remove), Index(4)), Ok(false));
    }
    assert_eq!((first.members, first.config), (late.members, late.config));
}

#[test]
fn no_member_is_added_before_the_first_table_is_written() {
    let mut system = System::default();
    assert_eq!(system.add(&add("d:2380", "", false), 1), Err(RequestError::Unhealthy));
    assert!(system.form(first_records(ClusterId(9), &formed())));
    assert!(system.add(&add("d:2380", "", false), 1).is_ok());
}

#[test]
fn invalid_additions_are_rejected() {
    let mut system = of_three();
    assert_eq!(system.add(&add("a:2380", "", false), 1), Err(RequestError::PeerUrlExists));
    assert_eq!(system.add(&add("d:2380", "a", false), 1), Err(RequestError::MemberExists));
    system.add(&add("d:2380", "", false), 1).unwrap();
    system.add(&add("e:2380", "", false), 2).unwrap();
    for n in 0..LEARNERS_MAX {
        system.add(&add(&format!("l{n}:2380"), "", true), 10 + n as u64).unwrap();
    }
    assert_eq!(system.add(&add("f:2380", "", true), 3), Err(RequestError::TooManyLearners { max: LEARNERS_MAX }));
    let ids: BTreeSet<u64> = system.members.values().map(|r| r.member_id).collect();
    assert_eq!(ids.len(), 5 + LEARNERS_MAX);
}

#[test]
fn a_sixth_member_is_added_but_votes_only_in_place_of_another() {
    let mut system = of_three();
    let ids = [("d", 40), ("e", 50), ("f", 60)].map(|(name, disk)| {
        let addr = format!("{name}:2380");
        let added = system.add(&add(&addr, name, false), disk).unwrap();
        system.bind(&bind(name, disk, &addr)).unwrap();
        added.member_id
    });
    system.apply_config(Configuration::of([10, 20, 30, 40, 50].map(NodeId)), &ConfigContext::default(), Index(5));
    let promotion = intent(ids[2], Intent::Promote);
    assert_eq!(system.request_change(promotion, Index(6)), Err(RequestError::TooManyVoters { max: 5 }));
    assert_eq!(system.request_change(MemberChange { replaces: ids[0], ..promotion }, Index(7)), Ok(false));
    assert_eq!(system.request_change(promotion, Index(8)), Ok(false));
    assert_eq!(system.members[&6].replaces, ids[0], "it is still a swap");
}

#[test]
fn an_id_drawn_twice_is_drawn_again() {
    let mut system = of_three();
    let first = system.add(&add("d:2380", "", true), 7).unwrap();
    let second = system.add(&add("e:2380", "", true), 7).unwrap();
    assert_ne!(first.member_id, second.member_id);
}

#[test]
fn impossible_changes_are_rejected() {
    let mut system = of_three();
    let voter = system.members[&1].member_id;
    let at = Index(9);
    assert_eq!(system.request_change(intent(1, Intent::Remove), at), Err(RequestError::MemberNotFound));
    assert_eq!(system.request_change(intent(1, Intent::Promote), at), Err(RequestError::MemberNotFound));
    assert_eq!(system.request_change(intent(voter, Intent::Promote), at), Err(RequestError::NotLearner));
    let pending = system.add(&add("d:2380", "", true), 7).unwrap().member_id;
    assert_eq!(system.request_change(intent(pending, Intent::Promote), at), Err(RequestError::LearnerNotReady));
    let ids: Vec<u64> = system.members.values().filter(|r| !r.learner).map(|r| r.member_id).collect();
    assert_eq!(system.request_change(intent(ids[0], Intent::Remove), at), Ok(false));
    assert_eq!(system.request_change(intent(ids[0], Intent::Remove), at), Ok(false), "asked again");
    assert_eq!(system.request_change(intent(ids[1], Intent::Remove), at), Ok(false));
    assert_eq!(system.request_change(intent(ids[2], Intent::Remove), at), Err(RequestError::NotEnoughStarted));
    assert!(system.withdraw(intent(ids[1], Intent::Remove)));
    assert!(!system.withdraw(intent(ids[1], Intent::Remove)));
    assert_eq!(system.request_change(intent(ids[2], Intent::Remove), at), Ok(false));
}

#[test]
fn a_removed_member_is_remembered_and_its_number_is_not_given_again() {
    let mut system = of_three();
    let last = system.members[&3].clone();
    system.request_replacement(&MemberReplace { name: "c".into(), ..join_b(31, &[30]) }).unwrap();
    system.request_change(intent(last.member_id, Intent::Remove), Index(4)).unwrap();
    let removes = ConfigContext { member: last.member_id, removes: true, ..ConfigContext::default() };
    system.apply_config(Configuration::of([10, 20].map(NodeId)), &removes, Index(5));
    assert!(!system.members.contains_key(&3));
    assert!(system.is_gone(30) && system.is_gone(31), "the coming disk goes with it");
    let mut read = reread(&mut system);
    assert_eq!((&read.members, &read.gone), (&system.members, &system.gone));
    assert_eq!(read.bind(&bind("c", 30, "c:2380")), Err(RequestError::DiskIsGone));
    assert_eq!(read.add(&add("c:2380", "c", false), 1).unwrap().ordinal, 4);
}

#[test]
fn a_member_that_never_started_is_dropped_at_once() {
    let mut system = of_three();
    let added = system.add(&add("d:2380", "", false), 7).unwrap();
    assert_eq!(system.request_change(intent(added.member_id, Intent::Remove), Index(4)), Ok(true));
    assert_eq!(system.members.len(), 3);
    assert_eq!(system.add(&add("d:2380", "", false), 7).map(|r| r.ordinal), Ok(5));
}

#[test]
fn removed_members_are_forgotten_in_order_past_the_bound() {
    let mut system = of_three();
    for n in 0..=GONE_MAX as u64 {
        let added = system.add(&add("d:2380", "", true), n).unwrap();
        system.request_change(intent(added.member_id, Intent::Remove), Index(10 + n)).unwrap();
    }
    assert_eq!(system.gone.len(), GONE_MAX);
    assert_eq!(system.gone.first_key_value().map(|(index, _)| *index), Some(11));
    assert_eq!(reread(&mut system).gone, system.gone);
}

#[test]
fn an_old_member_is_listed_as_removed_after_many_newer_ones() {
    let mut system = of_three();
    for n in 0..6 {
        let added = system.add(&add("d:2380", "", true), n).unwrap();
        system.request_change(intent(added.member_id, Intent::Remove), Index(10 + n)).unwrap();
    }
    system.drop_member(1, Index(20));
    assert_eq!(reread(&mut system).removed_ordinals(), [1, 9, 8, 7, 6]);
}

#[test]
fn an_address_belongs_to_one_member() {
    let mut system = of_three();
    let id = system.members[&1].member_id;
    let to = |addr: &str| MemberAddress { member: id, peer_addr: addr.into() };
    assert_eq!(system.set_address(&to("b:2380")), Err(RequestError::PeerUrlExists));
    assert_eq!(system.set_address(&to("a2:2380")), Ok(()));
    assert_eq!(system.members[&1].peer_addr, "a2:2380");
    assert_eq!(system.set_address(&MemberAddress { member: 1, ..to("x:1") }), Err(RequestError::MemberNotFound));
}

#[test]
fn a_forced_cluster_keeps_one_member_under_its_id_and_its_new_disk() {
    let mut system = System::default();
    system.form(first_records(ClusterId(9), &formed()));
    let before = system.members[&2].clone();
    for record in system.members.clone().values() {
        system.alarm(AlarmOp { clear: false, member: record.member_id, alarm: 1 });
    }
    let about = ConfigContext { forced_from: 20, forced_name: "b".into(), ..ConfigContext::default() };
    system.apply_config(Configuration::of([NodeId(77)]), &about, Index(8));
    let after = system.members.values().cloned().collect::<Vec<_>>();
    assert_eq!(after.len(), 1);
    assert_eq!((after[0].disk, after[0].member_id, after[0].ordinal), (77, before.member_id, before.ordinal));
    assert_eq!((after[0].former_disks.as_slice(), after[0].learner), (&[20][..], false));
    assert_eq!(system.alarms.iter().copied().collect::<Vec<_>>(), [(before.member_id, AlarmKind::NoSpace)]);
    let bind = MemberBind { name: "c".into(), disk: 30, peer_addr: "c:2380".into() };
    assert_eq!(system.bind(&bind), Err(RequestError::DiskIsGone), "an old disk never comes back");
    let read = reread(&mut system);
    assert_eq!((&read.members, &read.alarms), (&system.members, &system.alarms));
}

#[test]
fn a_removed_member_can_be_made_a_cluster_of_its_own() {
    let mut system = System::default();
    system.form(first_records(ClusterId(9), &formed()));
    let out = ConfigContext { member: system.members[&2].member_id, removes: true, ..ConfigContext::default() };
    system.apply_config(Configuration::of([10, 30].map(NodeId)), &out, Index(7));
    let about = ConfigContext { forced_from: 20, forced_name: "b".into(), ..ConfigContext::default() };
    system.apply_config(Configuration::of([NodeId(77)]), &about, Index(8));
    let after = system.members.values().map(|r| (r.name.as_str(), r.disk, r.ordinal)).collect::<Vec<_>>();
    assert_eq!(after, [("b", 77, 4)], "ordinals are never used twice");
}

#[test]
fn alarms_are_cleared_by_member_and_kind() {
    let mut system = System::default();
    system.alarm(AlarmOp { clear: false, member: 5, alarm: 1 });
    system.alarm(AlarmOp { clear: false, member: 6, alarm: 1 });
    system.alarm(AlarmOp { clear: false, member: 6, alarm: 2 });
    assert_eq!(system.alarm(AlarmOp { clear: true, member: 6, alarm: 1 }), [(6, AlarmKind::NoSpace)]);
    assert!(system.is_alarmed(AlarmKind::NoSpace));
    assert_eq!(system.alarm(AlarmOp { clear: true, member: 0, alarm: 0 }).len(), 2);
    assert!(reread(&mut system).alarms.is_empty());
}

#[test]
fn a_restore_keeps_the_recipients_but_not_the_name() {
    use crate::format::restore::{Rewind, detach};

    let mut system = System::default();
    system.set_name("shop".into());
    system.set_recipients("age1".into());
    let mut batch = StoreBatch::default();
    system.take_rows(&mut batch);
    let store = MemStore::new();
    store.commit(batch).unwrap();
    let changes = detach(&*store.view().unwrap(), None, Rewind::default()).unwrap();
    store.commit(changes).unwrap();
    let restored = System::read(&*store.view().unwrap()).unwrap();
    assert_eq!([restored.name, restored.recipients], ["", "age1"]);
}

#[test]
fn a_corrupt_row_is_found() {
    let store = MemStore::new();
    let ops = vec![(META_TABLE, member_key(1), Some(Bytes::from_static(b"\xff")))];
    store.commit(StoreBatch { ops }).unwrap();
    let view = store.view().unwrap();
    assert_eq!(member_table(&*view), Err(StateError::Corrupt { key: member_key(1).to_vec() }));
}

#[test]
fn the_system_tables_conform() {
    let draw = |rng: &mut Rng| {
        let (n, flag) = (rng.draw() % 6, rng.draw().is_multiple_of(2));
        let (name, peer_addr) = (format!("m{n}"), format!("m{n}:2380"));
        match rng.draw() % 6 {
            5 => Op::SetRecipients(if flag { name } else { String::new() }),
            4 => Op::SetName(if flag { name } else { String::new() }),
            0 => Op::FormCluster(FormCluster {
                members: first_records(ClusterId(9), &formed()),
                protocols: "raft".into(),
            }),
            1 => Op::MemberAdd(MemberAdd { peer_addr, name, learner: flag }),
            2 => Op::MemberBind(MemberBind { name, disk: 100 + n, peer_addr }),
            _ => Op::Alarm(AlarmOp { clear: flag, member: n, alarm: 1 }),
        }
    };
    crate::store::conformance::run::<SystemStore>(draw, &[Query::MemberList, Query::Alarms { member: 0, alarm: None }]);
}
