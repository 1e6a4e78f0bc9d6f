//! When a member reports that the member table is complete enough for clients.

use triune_member::api::Call;
use triune_transport::Nanos;

use super::kit::Cluster;
use super::serving::secs;
use crate::typed::Reply;

#[test]
fn an_initial_member_is_ready_only_with_the_client_urls_of_all_initial_members() {
    let mut c = Cluster::new(3);
    let mut ready = [false; 3];
    while ready.contains(&false) {
        assert!(c.now < secs(20), "not all became ready: {ready:?}");
        c.run_for(Nanos::from_millis(1));
        for (n, ready) in ready.iter_mut().enumerate() {
            *ready = is_ready(&mut c, n);
            assert!(!*ready || announced(&c, n) == 3);
        }
    }
}

#[test]
fn a_connected_initial_member_is_awaited_for_half_a_minute() {
    let mut c = Cluster::new(3);
    let late = c.nodes[2].id;
    c.cut = [0, 1].map(|n| (late, c.nodes[n].id)).into();
    c.run_for(secs(20));
    assert_eq!((announced(&c, 0), is_ready(&mut c, 0)), (2, false));
    c.run_for(secs(11));
    assert!(is_ready(&mut c, 0) && !is_ready(&mut c, 2));
}

#[test]
fn a_dead_initial_member_does_not_block_readiness_even_when_it_returns() {
    let mut c = Cluster::new(3);
    c.stop(2);
    c.run_for(secs(10));
    assert!(is_ready(&mut c, 0) && is_ready(&mut c, 1));

    c.stop(0);
    c.start(0);
    assert!(!is_ready(&mut c, 0));
    c.run_for(secs(10));
    assert!(is_ready(&mut c, 0));

    c.start(2);
    assert!(is_ready(&mut c, 0) && !is_ready(&mut c, 2));
    c.run_for(secs(5));
    assert!(is_ready(&mut c, 2));
}

fn is_ready(c: &mut Cluster, n: usize) -> bool {
    let Ok(Reply::Status(status)) = c.call(n, Call::Status) else { panic!("no status") };
    status.is_announced
}

fn announced(c: &Cluster, n: usize) -> usize {
    c.member(n).members().filter(|record| !record.client_urls.is_empty()).count()
}
