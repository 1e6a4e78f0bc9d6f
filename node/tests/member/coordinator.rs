//! The coordinator of one `MSET` across two data groups. The test plays the groups, for the cases that no checker sees.

use triune_cache::internal::acl::Rules;
use triune_cache::internal::partition::Routing;
use triune_cache::internal::store::{CacheReply, Op};
use triune_cache::internal::txn::{Step, Txn};
use triune_member::api::{Call, Header, Reply, RequestError};
use triune_member::store::Ops;
use triune_transport::{GroupId, Nanos};
use triune_txn::global::{Branch, Coordinator, Error, Next, Now, Options, RetryReason, Transaction, Vote};

#[test]
fn a_client_that_disconnects_releases_its_keys_and_commits_nothing() {
    let (mut coordinator, _) = preparing();
    assert!(coordinator.abandon(), "the groups may hold keys");
    let aborts = calls(step(&mut coordinator, 0, vec![vote(), vote()]));
    assert_eq!(Vec::from_iter(aborts.iter().map(|call| written(call).0)), [2000, 2001]);
    assert!(aborts.iter().all(|call| format!("{:?}", written(call).1).contains("succeeded: None")), "{aborts:?}");
    let end = step(&mut coordinator, 0, vec![Ok(CacheReply::Done); 2]);
    assert!(matches!(end, Next::Done(Err(Error::Rejected(_)))), "{end:?}");
}

#[test]
fn a_stale_vote_costs_an_attempt_until_the_time_is_up() {
    for seconds in [9, 10] {
        let (mut coordinator, _) = preparing();
        let aborts = calls(step(&mut coordinator, 0, vec![vote(), Err(RetryReason::Stale.into())]));
        assert_eq!(Vec::from_iter(aborts.iter().map(|call| written(call).0)), [2000]);
        match (seconds, step(&mut coordinator, seconds, vec![Ok(CacheReply::Done)])) {
            (9, Next::Pause(_)) => {}
            (10, Next::Done(Err(Error::Rejected(error)))) => assert_eq!(error, RetryReason::Stale.into()),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn a_busy_group_is_tried_again_only_after_an_unanswered_prepare() {
    let meet_busy_group = |coordinator: &mut Coordinator, seconds| {
        calls(step(coordinator, seconds, vec![vote(), Err(RequestError::Busy)]));
        step(coordinator, seconds, vec![Ok(CacheReply::Done)])
    };
    let is_busy = |next| matches!(next, Next::Done(Err(Error::Rejected(RequestError::Busy))));
    assert!(is_busy(meet_busy_group(&mut preparing().0, 0)));

    let (mut coordinator, _) = preparing();
    calls(step(&mut coordinator, 1, vec![vote(), Err(RequestError::TimedOut)]));
    step(&mut coordinator, 2, vec![Ok(CacheReply::Done), Err(RequestError::TimedOut)]);
    prepare(&mut coordinator);
    let next = meet_busy_group(&mut coordinator, 2);
    assert!(matches!(next, Next::Pause(pause) if pause >= Nanos::from_millis(500)), "{next:?}");
    prepare(&mut coordinator);
    assert!(is_busy(meet_busy_group(&mut coordinator, 10)));
}

#[test]
fn the_user_needs_the_permissions_for_the_command_and_no_others() {
    let (_, prepares) = preparing();
    for (rules, is_denied) in [("~a ~c +mset", false), ("~c +mset", true), ("~* +@all -mset", true)] {
        let rules: Rules = rules.parse().unwrap();
        let denies = |call: &Call| matches!(written(call).1, Op::Txn(txn) if txn.denied_key(&rules).is_some());
        assert_eq!(prepares.iter().any(denies), is_denied, "{rules:?}");
    }
}

/// Returns a coordinator that waits for the votes on these prepares.
fn preparing() -> (Coordinator, Vec<Call>) {
    let mut transaction = Transaction::default();
    transaction.push::<Txn>(Branch::Success, Step::command(8, &["MSET", "c", "1", "a", "1"].map(Into::into)).unwrap());
    let mut coordinator = Coordinator::new(transaction, Options::default(), 1, true);
    let prepares = prepare(&mut coordinator);
    (coordinator, prepares)
}

/// Begins an attempt, and returns its prepares.
fn prepare(coordinator: &mut Coordinator) -> Vec<Call> {
    step(coordinator, 0, Vec::new());
    let mut routing = Routing::default();
    routing.layout.map = routing.layout.map.with_database(8).spread(&[0, 2000, 2001].map(GroupId));
    let slots = CacheReply::Slots(Box::new(routing));
    calls(step(coordinator, 0, vec![Ok(slots)]))
}

fn step(coordinator: &mut Coordinator, seconds: u64, answers: Vec<Result<CacheReply, RequestError>>) -> Next {
    let answers = answers.into_iter().map(|answer| answer.map(|reply| (Header::default(), Reply::of(reply))));
    coordinator.step(Now { elapsed: Nanos::from_secs(seconds), log_ms: 0 }, answers.collect())
}

fn vote() -> Result<CacheReply, RequestError> {
    Ok(CacheReply::Vote(Vote { serial: 1, compares_hold: true, vetoes: Vec::new(), results: None }))
}

fn calls(next: Next) -> Vec<Call> {
    let Next::Calls { calls, .. } = next else { panic!("{next:?}") };
    calls
}

fn written(call: &Call) -> (u32, &Op) {
    let Call::Write { group, ops: Ops::One(op) } = call else { panic!("{call:?}") };
    (group.0, op.get().unwrap())
}
