//! Data from before log time and the time of day were two clocks. The simulator covers steps of the clock.

use triune_cache::{Batch, store as cache};
use triune_member::api::Call;
use triune_member::store::Ops;
use triune_member::{MemberLimits, fuzz};
use triune_transport::{GroupId, Nanos};

use super::kit::Cluster;
use crate::typed::Reply;

#[test]
fn a_stamp_that_is_a_day_ahead_neither_stops_expiry_nor_expires_keys_of_other_groups() {
    let mut c = Cluster::with_groups(3, 2, MemberLimits::default(), 10_000);
    c.settle();
    assert_eq!(run(&mut c, 1, "SET old x EX 3600\n"), "+OK");
    c.run_for(Nanos::from_secs(5));
    for n in 0..3 {
        c.stop(n);
        let files = &c.nodes[n].disk.files;
        for (rows, ahead_ms) in [(files.first.clone(), 86_400_000), (files.others(2).remove(0), 0)] {
            fuzz::use_one_clock(&*rows, ahead_ms).unwrap();
        }
    }
    (0..3).for_each(|n| c.start(n));
    c.settle();
    for group in [0, 1] {
        // The members' system clocks show 1,700,000,000 s.
        assert_eq!(run(&mut c, group, "SET lock x PX 1000\nSET later x EXAT 1700003600\n"), "+OK +OK");
        c.run_for(Nanos::from_secs(2));
        assert_eq!(run(&mut c, group, "EXISTS lock\nEXISTS later\n"), ":0 :1");
    }
    assert_eq!(run(&mut c, 1, "EXISTS old\n"), ":1");
    c.check_digests();
}

fn run(c: &mut Cluster, group: u32, commands: &'static str) -> String {
    let batch = Batch { db: 8, multi: true, commands: commands.into(), ..Batch::default() };
    let reply = c.call(0, Call::Write { group: GroupId(group), ops: Ops::One(cache::Op::Batch(batch).into()) });
    let Ok(Reply::Cache(cache::CacheReply::Replies(replies))) = reply else { panic!("{reply:?}") };
    String::from_utf8_lossy(&replies.bytes).trim().replace("\r\n", " ")
}
