//! Limits that all clients share.

use triune_member::api::*;
use triune_member::limits::Level;
use triune_member::testing::MemberLimits;
use triune_member::users::Op;
use triune_transport::{Channel, Nanos};

use super::kit::*;
use crate::typed::Reply;

fn add_role(c: &mut Cluster, n: usize, name: &str) -> Result<Reply, RequestError> {
    c.call(n, Call::write(Op::AddRole(name.into())))
}

fn level(c: &mut Cluster, n: usize) -> Option<Level> {
    let Ok(Reply::Status(status)) = c.call(n, Call::Status) else { panic!("no status") };
    status
        .usage
        .iter()
        .find(|(setting, _)| *setting == triune_member::limits::AUTH_RECORDS.name)
        .map(|(_, level)| level)
}

#[test]
fn the_leaders_value_holds_after_a_restart_and_a_snapshot_until_another_member_leads() {
    let mut limits = MemberLimits::default();
    limits.shared.set(triune_member::limits::AUTH_RECORDS, 1);
    let mut c = Cluster::with(3, limits, 800);
    c.settle();
    add_role(&mut c, 0, "a").unwrap();
    let (leader, follower) = (c.leader().unwrap(), c.a_follower());

    c.limits = MemberLimits::default();
    for missed in [0, 50] {
        c.run_for(Nanos::from_secs(1));
        c.stop(follower);
        for _ in 0..missed {
            c.call(leader, put("k", "v")).unwrap();
            c.run_for(Nanos::from_millis(20));
        }
        c.start(follower);
        c.run_for(Nanos::from_secs(2));
        assert!(matches!(add_role(&mut c, follower, "b"), Err(RequestError::Exhausted(_))));
        assert_eq!(level(&mut c, follower), Some(Level { used: 1, max: 1 }));
    }
    assert_eq!(c.nodes[follower].installs, 1);

    for n in 0..3 {
        c.stop(n);
        c.start(n);
    }
    c.settle();
    c.run_for(Nanos::from_secs(1));
    add_role(&mut c, 0, "b").unwrap();
    c.run_for(Nanos::from_secs(1));
    c.check_digests();
}

#[test]
fn the_writes_of_one_store_leave_space_for_those_of_another() {
    fill_with_puts(MemberLimits { waiting_bytes_max: 10_000, ..MemberLimits::default() });
    fill_with_puts(MemberLimits { waiting_max: 100, ..MemberLimits::default() });
}

fn fill_with_puts(limits: MemberLimits) {
    let mut c = Cluster::with(3, limits, LONG_LOG);
    c.settle();
    let n = c.a_follower();
    c.mute = Some(Channel::Forward);
    let last = (0..200).map(|_| c.ask(n, put("k", "v"))).last().unwrap();
    assert_eq!(c.answer(n, last).1, Err(RequestError::Busy));
    let other = c.ask(n, Call::write(Op::AddRole("r".repeat(100))));
    c.mute = None;
    assert!(c.answer(n, other).1.is_ok());
}

#[test]
#[ignore = "slow: .ci/long has it"]
fn by_default_20_000_requests_wait() {
    let mut c = Cluster::with(3, MemberLimits::default(), LONG_LOG);
    c.settle();
    let n = c.a_follower();
    c.mute = Some(Channel::Forward);
    let puts = count_until_busy(&mut c, n, || put("k", "v"));
    // The member's own requests count too.
    assert!((15_990..=16_000).contains(&puts), "{puts}");
    assert_eq!(count_until_busy(&mut c, n, || Call::write(Op::AddRole("r".into()))), 4_000);
}

#[test]
#[ignore = "slow: .ci/long has it"]
fn by_default_one_store_gets_its_share_of_128_mib_of_waiting_writes() {
    let mut c = Cluster::with(3, MemberLimits::default(), LONG_LOG);
    c.settle();
    let n = c.a_follower();
    c.mute = Some(Channel::Forward);
    let value = "v".repeat(1 << 20);
    assert_eq!(count_until_busy(&mut c, n, || put("k", &value)), 128 * 10 / 11);
}

/// Returns how many calls wait before one is rejected. No time passes meanwhile.
fn count_until_busy(c: &mut Cluster, n: usize, call: impl Fn() -> Call) -> usize {
    let mut count = 0;
    loop {
        let id = c.ask(n, call());
        if c.nodes[n].answers.contains_key(&id) {
            assert_eq!(c.answer(n, id).1, Err(RequestError::Busy));
            return count;
        }
        count += 1;
    }
}
