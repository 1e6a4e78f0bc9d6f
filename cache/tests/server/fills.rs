//! Fill tokens, through several members. `hot_keys.rs` counts their log entries.

use crate::cluster::{Cluster, Conn, start};

const MISS: &str = "FILL.GET k 1000 5000";

#[track_caller]
fn token(cluster: &mut Cluster, conn: Conn) -> String {
    cluster.deliver();
    cluster.output(conn).strip_prefix("*2 $-1 $16 ").expect("a token").to_owned()
}

#[test]
fn a_thousand_misses_on_three_members_cause_one_load() {
    let (mut cluster, [_, loader, _]) = start();
    cluster.send(loader, MISS);
    let token = token(&mut cluster, loader);
    let herd: Vec<_> = (0..1000).map(|index| cluster.connect(index % 3)).collect();
    herd.iter().for_each(|conn| cluster.check(*conn, MISS, ""));
    cluster.check(loader, &format!("FILL.SET k {token} v EX 9;FILL.SET k {token} w;TTL k"), ":1 :0 :9");
    herd.iter().for_each(|conn| cluster.expect(*conn, "*2 $1 v $-1"));
}

#[test]
fn a_slow_loader_cannot_store_its_value_and_the_next_waiter_takes_over() {
    for end in ["DEL k", "GETDEL k", "FLUSHDB", "MULTI;SET k 1;DEL k;EXEC", "FILL.CANCEL k TOKEN", "expiry"] {
        let (mut cluster, [writer, slow, waiter]) = start();
        cluster.send(slow, MISS);
        let old = token(&mut cluster, slow);
        cluster.check(waiter, MISS, "");
        match end {
            "expiry" => cluster.advance(1100),
            _ => cluster.send(writer, &end.replace("TOKEN", &old)),
        }
        cluster.advance(50);
        let new = token(&mut cluster, waiter);
        cluster.check(slow, &format!("FILL.SET k {old} old;FILL.SET k {new} new;GET k"), ":0 :1 $3 new");
    }
}

#[test]
fn a_waiter_gives_up_at_its_timeout() {
    let (mut cluster, [loader, waiter, _]) = start();
    cluster.send(loader, MISS);
    cluster.check(waiter, "FILL.GET k 1000 0;FILL.GET k 1000 200", "*-1");
    cluster.advance(200);
    cluster.expect(waiter, "*-1");
}
