//! A backup under load, restored as clusters of other sizes and protocols.

use std::cell::Cell;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

use tokio::task::{JoinSet, spawn_blocking};
use triune_kv::pb::etcdserverpb::{PutRequest, RangeRequest, RangeResponse};
use triune_sim::checker::atomic::History;

use super::orders::{Run, WRITERS};
use crate::harness::{Cluster, MEMBERS, Server, triune, until_async};

pub async fn take_and_restore(protocol: &'static str, full: bool) {
    let (rate, orders) = if full { (5_000, 4_000) } else { (200, 100) };
    let mut cluster = Cluster::start_with(Server::Triune { disk: "real" }, &["--protocol", protocol]);
    let run = Run::connect(&mut cluster, 0).await;
    let (mut clients, puts, began) = (JoinSet::new(), Rc::new(Cell::new(0)), Instant::now());
    for number in 0..WRITERS {
        clients.spawn_local(Rc::clone(&run).write(number));
    }
    for number in 0..rate / PUTS_PER_CLIENT_PER_S {
        clients.spawn_local(put_steadily(Rc::clone(&run), number, Rc::clone(&puts)));
    }
    until_async("the cluster answers", async || (run.shared.sent() >= orders).then_some(())).await;

    // The backup must contain what has been acknowledged by now, and may contain more.
    let (acknowledged, puts_before, backup_began) = (run.history.replace(History::new()), puts.get(), Instant::now());
    let file = cluster.dir().join("backup");
    save(&cluster.endpoints()[1], &file).await;
    let (puts_during, took) = (puts.get() - puts_before, backup_began.elapsed());
    let reached = puts.get() as f64 / began.elapsed().as_secs_f64();
    eprintln!("{reached:.0} puts/s overall; {puts_during} puts during the backup, which took {took:?}");
    assert!(!full || (reached >= 0.95 * rate as f64 && puts_during > 0), "the load stayed below {rate} puts/s");
    run.shared.released.set(true);
    clients.join_all().await;
    let old_id = count_puts(&run, 0).await.header.unwrap().cluster_id;
    cluster.kill_all();

    for (protocol, size) in [("raft", 1), ("paxos", 2), ("zab", if full { 5 } else { 2 })] {
        let mut cluster = Cluster::restore(&file, size, &["--protocol", protocol]);
        let restored = Run::connect(&mut cluster, 0).await;
        for member in 0..size {
            let found =
                until_async("the cluster answers", async || restored.survey(member, run.shared.sent()).await).await;
            acknowledged.check(&found).unwrap_or_else(|violation| panic!("{protocol}, member {member}: {violation}"));
            let load = count_puts(&restored, member).await;
            assert!(load.count >= puts_before, "{} of {puts_before} puts", load.count);
            assert_ne!(load.header.unwrap().cluster_id, old_id);
        }
        let next = run.shared.sent() + 1;
        until_async("the cluster answers", async || restored.kv(0).txn(restored.transaction(next as u64)).await.ok())
            .await;
        let found = until_async("the cluster answers", async || restored.survey(size - 1, next).await).await;
        assert!(found[&(next as u64)].row && acknowledged.check(&found).is_ok());
    }
}

async fn save(endpoint: &str, file: &Path) {
    let (endpoint, file) = (endpoint.to_owned(), file.to_owned());
    spawn_blocking(move || triune(&[&"backup", &file, &"--endpoints", &endpoint])).await.unwrap().unwrap();
}

async fn put_steadily(run: Rc<Run>, client: usize, acknowledged: Rc<Cell<i64>>) {
    let mut ticks = tokio::time::interval(Duration::from_secs(1) / PUTS_PER_CLIENT_PER_S as u32);
    for n in (0_u64..).take_while(|_| !run.shared.is_over()) {
        ticks.tick().await;
        let put = PutRequest { key: format!("load/{client}/{n}").into(), value: vec![7; 256].into(), ..<_>::default() };
        run.kv(client % MEMBERS).put(put).await.expect("no write fails during a backup");
        acknowledged.set(acknowledged.get() + 1);
    }
}

async fn count_puts(run: &Run, member: usize) -> RangeResponse {
    let all = RangeRequest { key: "load/".into(), range_end: "load0".into(), count_only: true, ..<_>::default() };
    until_async("the cluster answers", async || run.kv(member).range(all.clone()).await.ok()).await.into_inner()
}

const PUTS_PER_CLIENT_PER_S: usize = 10;
