//! A degraded leader: it runs, but its disk or links are faulty. The clients of the other members must be served again.
//!
//! `TRIUNE_FULL=1` also checks that this takes at most 3 s, which needs an optimised build and a quiet machine.
//! `.ci/long degraded_members` runs that.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use triune_kv::pb::etcdserverpb::auth_client::AuthClient;
use triune_kv::pb::etcdserverpb::lease_client::LeaseClient;
use triune_kv::pb::etcdserverpb::{self as pb, LeaseGrantRequest, LeaseKeepAliveRequest};
use triune_mq::wire::{ErrorCode, InitProducerIdRequest};

use crate::harness::{Cluster, LinkFault, Links, Server, triune, until};
use crate::kafka::client::{Client, batch, produce};
use crate::monitoring::metric;
use crate::redis::Redis;
use crate::{channel, put, runtime};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Degradation {
    HangingDisk,
    SlowDisk,
    LossyLinks,
    FlappingLinks(LinkFault),
}

#[test]
fn a_leader_whose_disk_hangs_steps_down_and_is_reported() {
    run("raft", Degradation::HangingDisk);
}

#[test]
fn a_member_that_has_handed_over_for_a_slow_disk_sends_kafka_clients_to_the_leader() {
    let mut cluster = Cluster::prepare(Server::Triune { disk: "slow" });
    cluster.bootstrap();
    let degraded = until("a member leads", || (0..3).find(|at| gauge(&cluster, *at, "etcd_server_is_leader") == 1.0));
    let degraded_addr = cluster.kafka_addrs().swap_remove(degraded);
    let mut client = Client::connect(&degraded_addr);
    client.create("t");
    let record = produce("t", batch("v"));
    let init = InitProducerIdRequest { transactional_id: Some("id".into()), ..Default::default() };

    let clients = Clients::default();
    thread::scope(|scope| {
        let _stop = StopOnDrop(&clients);
        // Without writes, the disk would not seem slow.
        scope.spawn(|| clients.write_keys(&cluster, (degraded + 1) % 3));
        delay_disk(&cluster, degraded, 500, "much slower than the others");
        let moved = ErrorCode::NOT_LEADER_OR_FOLLOWER;
        until("a producer is redirected", || (client.produce(&record) == Err(moved)).then_some(()));
        until("a consumer is redirected", || (client.fetch("t", 0, 0) == Err(moved)).then_some(()));
        until("a transaction is redirected", || {
            (client.call(&init).error_code == ErrorCode::NOT_COORDINATOR).then_some(())
        });

        let leader_addr = until("the metadata names another member", || {
            let metadata = client.metadata("t", false);
            let leader = metadata.topics[0].partitions.first()?.leader_id;
            let broker = metadata.brokers.iter().find(|broker| broker.node_id == leader)?;
            Some(format!("{}:{}", broker.host, broker.port)).filter(|addr| *addr != degraded_addr)
        });
        Client::connect(&leader_addr).produce(&record).unwrap();
    });
    std::fs::remove_file(cluster.data(degraded).join(DELAY_FILE)).unwrap();
}

#[test]
#[ignore = "minutes: .ci/long has it, optimised"]
fn the_others_serve_during_each_degradation_on_each_protocol() {
    for protocol in ["raft", "paxos", "zab"] {
        for degradation in [
            Degradation::HangingDisk,
            Degradation::SlowDisk,
            Degradation::LossyLinks,
            Degradation::FlappingLinks(LinkFault::Down),
            Degradation::FlappingLinks(LinkFault::Unanswered),
        ] {
            run(protocol, degradation);
        }
    }
}

#[test]
#[ignore = "seconds: .ci/long has it"]
fn a_user_renews_a_lease_through_a_member_whose_disk_hangs() {
    let mut cluster = Cluster::prepare(Server::Triune { disk: "slow" });
    cluster.bootstrap();
    let degraded = until("a member leads", || (0..3).find(|at| gauge(&cluster, *at, "etcd_server_is_leader") == 1.0));
    runtime().block_on(async {
        let channel = channel(&cluster.endpoints()[degraded]);
        let mut leases = LeaseClient::new(channel.clone());
        let id = leases.lease_grant(LeaseGrantRequest { ttl: 600, id: 0 }).await.unwrap().into_inner().id;
        let mut auth = AuthClient::new(channel);
        for name in ["root", "alice"] {
            let user = pb::AuthUserAddRequest { name: name.into(), password: "secret".into(), ..Default::default() };
            auth.user_add(user).await.unwrap();
        }
        auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() }).await.unwrap();
        auth.auth_enable(pb::AuthRequest::default()).await.unwrap();
        let login = pb::AuthenticateRequest { name: "alice".into(), password: "secret".into() };
        let token = auth.authenticate(login).await.unwrap().into_inner().token;

        std::fs::write(cluster.data(degraded).join(DELAY_FILE), "600000").unwrap();
        let grant = || {
            let mut request = tonic::Request::new(LeaseGrantRequest { ttl: 600, id: 0 });
            request.metadata_mut().insert("token", token.parse().unwrap());
            request
        };
        // A write fails once the member has found that its disk hangs.
        while leases.lease_grant(grant()).await.is_ok() {}
        let mut renewal = tonic::Request::new(futures_util::stream::iter([LeaseKeepAliveRequest { id }]));
        renewal.metadata_mut().insert("token", token.parse().unwrap());
        let response = leases.lease_keep_alive(renewal).await.unwrap().into_inner().message().await.unwrap();
        assert_eq!(response.unwrap().ttl, 600);
    });
    std::fs::remove_file(cluster.data(degraded).join(DELAY_FILE)).unwrap();
}

#[test]
fn an_entry_that_takes_seconds_on_the_leaders_links_causes_no_election() {
    let mut cluster = Cluster::prepare(Server::Triune { disk: "slow" });
    let links = Links::between(&mut cluster);
    cluster.bootstrap();
    let leader = until("a member leads", || (0..3).find(|at| gauge(&cluster, *at, "etcd_server_is_leader") == 1.0));
    let leader_changes = || [0, 1, 2].map(|at| gauge(&cluster, at, "etcd_server_leader_changes_seen_total"));
    let before = leader_changes();

    links.inject(leader, LinkFault::Slow { bytes_per_s: 4_000_000 });
    let value = "v".repeat(10_000_000);
    let mut redis = Redis::connect(&cluster.redis_addrs()[leader]);
    redis.send(format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${}\r\n{value}\r\n", value.len()));
    assert_eq!(redis.reply(), "+OK");
    for addr in cluster.redis_addrs() {
        assert_eq!(Redis::connect(&addr).call("STRLEN k"), ":10000000");
    }
    assert_eq!(leader_changes(), before);
}

#[test]
fn a_follower_whose_disk_hangs_notifies_the_clients_that_wait_there() {
    let mut cluster = Cluster::prepare(Server::Triune { disk: "slow" });
    cluster.bootstrap();
    let leader = until("a member leads", || (0..3).find(|at| gauge(&cluster, *at, "etcd_server_is_leader") == 1.0));
    let degraded = (leader + 1) % 3;
    let [mut writer, mut tracker, mut subscriber, mut worker] =
        [leader, degraded, degraded, degraded].map(|at| Redis::connect(&cluster.redis_addrs()[at]));
    let mut consumer = Client::connect(&cluster.kafka_addrs()[degraded]);
    consumer.create("t");
    subscriber.call("SUBSCRIBE news");
    worker.send("BLPOP jobs 0\r\n");
    tracker.await_blocked(1);
    tracker.call("HELLO 3;CLIENT TRACKING ON;GET price");

    std::fs::write(cluster.data(degraded).join(DELAY_FILE), "600000").unwrap();
    assert_eq!(writer.call("SET other 1"), "+OK");
    assert_eq!(consumer.fetch("t", 0, i32::MAX), Err(ErrorCode::NOT_LEADER_OR_FOLLOWER));
    assert_eq!(tracker.reply(), ">2 $10 invalidate _");
    assert_eq!(subscriber.reply(), "CLOSED");
    // An attempt that was still in the log has an unknown outcome.
    let reply = worker.reply();
    assert!(reply.starts_with("-LOADING") || reply == "CLOSED", "{reply}");
    std::fs::remove_file(cluster.data(degraded).join(DELAY_FILE)).unwrap();
}

fn run(protocol: &'static str, degradation: Degradation) {
    let mut cluster = Cluster::prepare(Server::Triune { disk: "slow" });
    for flag in ["--protocol", protocol] {
        cluster.flag(flag);
    }
    let links = Links::between(&mut cluster);
    cluster.bootstrap();
    // The topic stays in group 0, whose leader becomes degraded. That member also leads one of the data groups.
    Client::connect(&cluster.kafka_addrs()[0]).create("t");
    cluster.add_data_groups(3);
    let degraded = until("a member leads", || (0..3).find(|at| gauge(&cluster, *at, "etcd_server_is_leader") == 1.0));
    let other = (degraded + 1) % 3;
    let mut redis = Redis::connect(&cluster.redis_addrs()[other]);
    assert_eq!(redis.call("SET kept v"), "+OK");

    let clients = Clients::default();
    thread::scope(|scope| {
        // A failed assertion must stop the clients too, or the scope would wait for them.
        let _stop = StopOnDrop(&clients);
        scope.spawn(|| clients.write_keys(&cluster, other));
        scope.spawn(|| clients.write_cache(&cluster, other));
        scope.spawn(|| clients.produce(&cluster, other));
        // A member whose disk is degraded still forwards renewals.
        let has_faulty_disk = matches!(degradation, Degradation::HangingDisk | Degradation::SlowDisk);
        let via = if has_faulty_disk { degraded } else { other };
        let cluster = &cluster;
        let clients = &clients;
        scope.spawn(move || clients.renew_lease(cluster, via));
        clients.await_each();
        clients.forget_outages();
        match degradation {
            Degradation::HangingDisk => delay_disk(cluster, degraded, 600_000, "The disk is stalled"),
            Degradation::SlowDisk => delay_disk(cluster, degraded, 500, "much slower than the others"),
            Degradation::LossyLinks => {
                links.inject(degraded, LinkFault::Lossy { percent: 30 });
                thread::sleep(LINKS_DEGRADED_FOR);
            }
            Degradation::FlappingLinks(fault) => flap(&links, degraded, fault),
        }
        clients.await_each();
    });
    let outages = clients.outages();
    eprintln!("{protocol}, {degradation:?}: {outages:.1?}");
    if std::env::var_os("TRIUNE_FULL").is_some() {
        assert!(outages.values().all(|outage| *outage <= OUTAGE_MAX), "{outages:?}");
    }

    links.repair();
    if matches!(degradation, Degradation::HangingDisk | Degradation::SlowDisk) {
        assert_eq!(redis.call("GET kept"), "$1 v");
        std::fs::remove_file(cluster.data(degraded).join(DELAY_FILE)).unwrap();
    }
    let writes = || runtime().block_on(async { put(&channel(&cluster.endpoints()[degraded]), "k", b"v").await.ok() });
    until("the degraded member serves again", writes);
}

/// Makes each sync take `delay_ms`, and waits until the member leads nothing and `triune status` shows `problem`.
fn delay_disk(cluster: &Cluster, degraded: usize, delay_ms: u64, problem: &str) {
    std::fs::write(cluster.data(degraded).join(DELAY_FILE), delay_ms.to_string()).unwrap();
    until("the member has handed over", || (gauge(cluster, degraded, "triune_groups_led") == 0.0).then_some(()));
    assert!(gauge(cluster, degraded, "triune_member_condition") >= 1.0);
    let endpoints = format!("--endpoints={}", cluster.endpoints()[(degraded + 1) % 3]);
    let line = format!("{problem} (reported by m{degraded})");
    until(&line, || triune(&[&"status", &endpoints]).ok().filter(|text| text.contains(&line)));
}

fn flap(links: &Links, degraded: usize, fault: LinkFault) {
    let started = Instant::now();
    while started.elapsed() < LINKS_DEGRADED_FOR {
        links.inject(degraded, fault);
        thread::sleep(Duration::from_millis(300));
        links.repair();
        thread::sleep(Duration::from_millis(500));
    }
}

fn gauge(cluster: &Cluster, at: usize, name: &str) -> f64 {
    until(name, || runtime().block_on(metric(&cluster.endpoints()[at], name)))
}

/// One client of each kind. Each repeats a request until it is stopped.
#[derive(Default)]
struct Clients {
    is_stopped: AtomicBool,
    /// For each kind, its last success and the longest time between two.
    served: Mutex<BTreeMap<&'static str, (Instant, Duration)>>,
}

struct StopOnDrop<'a>(&'a Clients);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.is_stopped.store(true, Ordering::Relaxed);
    }
}

impl Clients {
    const KINDS: usize = 4;

    fn write_keys(&self, cluster: &Cluster, at: usize) {
        let runtime = runtime();
        let channel = runtime.block_on(async { channel(&cluster.endpoints()[at]) });
        self.repeat("keys", || runtime.block_on(put(&channel, "k", b"v")).is_ok());
    }

    fn write_cache(&self, cluster: &Cluster, at: usize) {
        let mut redis = Redis::connect(&cluster.redis_addrs()[at]);
        self.repeat("cache", || redis.call("SET k v") == "+OK");
    }

    fn produce(&self, cluster: &Cluster, at: usize) {
        let mut client = Client::connect(&cluster.kafka_addrs()[at]);
        client.create("t");
        self.repeat("queue", || client.produce(&produce("t", batch("v"))).is_ok());
    }

    fn renew_lease(&self, cluster: &Cluster, at: usize) {
        let runtime = runtime();
        let mut client = runtime.block_on(async { LeaseClient::new(channel(&cluster.endpoints()[at])) });
        let id = runtime.block_on(client.lease_grant(LeaseGrantRequest { ttl: 5, id: 0 })).unwrap().into_inner().id;
        self.repeat("lease", || {
            let response = runtime.block_on(async {
                let requests = futures_util::stream::iter([LeaseKeepAliveRequest { id }]);
                client.lease_keep_alive(requests).await?.into_inner().message().await
            });
            let ttl = response.ok().flatten().map(|response| response.ttl);
            assert_ne!(ttl, Some(0), "a lease that is renewed all the time has expired");
            ttl.is_some()
        });
    }

    fn repeat(&self, kind: &'static str, mut request: impl FnMut() -> bool) {
        while !self.is_stopped.load(Ordering::Relaxed) {
            if request() {
                let mut served = self.served.lock().unwrap();
                let (at, outage) = served.entry(kind).or_insert_with(|| (Instant::now(), Duration::ZERO));
                *outage = at.elapsed().max(*outage);
                *at = Instant::now();
            }
            thread::sleep(Duration::from_millis(50));
        }
    }

    /// Waits until each kind is served once more.
    fn await_each(&self) {
        let since = Instant::now();
        let served = || self.served.lock().unwrap().values().filter(|(at, _)| *at > since).count();
        until("each kind of client is served", || (served() == Self::KINDS).then_some(()));
    }

    fn forget_outages(&self) {
        for (_, outage) in self.served.lock().unwrap().values_mut() {
            *outage = Duration::ZERO;
        }
    }

    fn outages(&self) -> BTreeMap<&'static str, Duration> {
        self.served.lock().unwrap().iter().map(|(kind, (_, outage))| (*kind, *outage)).collect()
    }
}

/// The file that controls `--disk slow`.
pub const DELAY_FILE: &str = "sync-delay-ms";
/// Bad links need not move the leader, so there is no condition to wait for.
const LINKS_DEGRADED_FOR: Duration = Duration::from_secs(10);
const OUTAGE_MAX: Duration = Duration::from_secs(3);
