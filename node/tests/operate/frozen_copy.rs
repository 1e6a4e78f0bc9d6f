//! `triune dev --from`: a copy in which everything can be read, nothing can be written, and nothing expires.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use tonic::transport::Channel;
use triune_kv::pb::etcdserverpb::kv_client::KvClient;
use triune_kv::pb::etcdserverpb::lease_client::LeaseClient;
use triune_kv::pb::etcdserverpb::{LeaseGrantRequest, LeaseTimeToLiveRequest, PutRequest};
use triune_mq::testing::wire::FindCoordinatorRequest;
use triune_mq::wire::*;

use crate::harness::{Cluster, Server, free_ports_offset, triune, until, until_async};
use crate::kafka::client::{Client, batch, produce};
use crate::redis::Redis;
use crate::{channel, get, put, runtime};

/// A running `triune dev --from`. It is killed on drop.
pub struct FrozenCopy {
    child: Child,
    offset: u16,
    log: PathBuf,
}

impl FrozenCopy {
    /// Returns once the copy has printed its first command.
    pub fn start(file: &Path, data_dir: &Path, flags: &[&str]) -> Self {
        let offset = free_ports_offset();
        let log = data_dir.with_extension("log");
        let mut command = Command::new(env!("CARGO_BIN_EXE_triune"));
        command.args(["dev", "--port-offset", &offset.to_string()]).args(flags);
        command.arg("--from").arg(file).arg("--data-dir").arg(data_dir);
        let mut child = command.stdout(Stdio::piped()).stderr(File::create(&log).unwrap()).spawn().unwrap();
        let first = BufReader::new(child.stdout.take().unwrap()).lines().next();
        let copy = Self { child, offset, log };
        assert!(first.is_some_and(|line| line.unwrap().contains(" get ")), "{}", copy.log());
        copy
    }

    pub fn kafka(&self) -> Client {
        Client::connect(&self.addr(9_092))
    }

    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    fn addr(&self, default_port: u16) -> String {
        format!("127.0.0.1:{}", default_port + self.offset)
    }
}

impl Drop for FrozenCopy {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn a_backup_that_is_older_than_its_deadlines_can_be_read_but_not_changed() {
    let mut old = Cluster::prepare_sized(Server::Triune { disk: "real" }, 1);
    // The retention is 1 ms, so any retention pass would remove it.
    old.flag("--mq-cleanup-interval=1h");
    old.bootstrap();
    old.divide_slots_among_three_groups();
    crate::kafka::command(&old, "topic create t --set retention.ms=1 --set triune.group=2000", "").unwrap();
    Client::connect(&old.kafka_addrs()[0]).produce(&produce("t", batch("record"))).unwrap();
    let mut redis = Redis::connect(&old.redis_addrs()[0]);
    assert_eq!(redis.call("SET a 1;SET b 2;SET c 3"), "+OK +OK +OK");

    // On a slow machine, the keys may expire before the backup has them.
    let runtime = runtime();
    let file = old.dir().join("backup");
    let mut ttl_s = 1;
    let revision = until("a backup has the keys", || {
        ttl_s *= 2;
        let revision = runtime.block_on(async { put_with_lease(&channel(&old.endpoints()[0]), ttl_s).await });
        redis.call(&format!("SET brief 1 EX {ttl_s}"));
        triune(&[&"backup", &file, &"--endpoints", &old.endpoints()[0]]).unwrap();
        let leased = runtime.block_on(async { get(&channel(&old.endpoints()[0]), "leased", false).await.unwrap() });
        (leased.is_some() && redis.call("EXISTS brief") == ":1").then_some(revision)
    });
    until("the key has expired in the original", || (redis.call("EXISTS brief") == ":0").then_some(()));
    old.kill_all();

    let dev_dir = old.dir().join("dev");
    let of_normal_run = dev_dir.join("m1");
    fs::create_dir_all(&of_normal_run).unwrap();
    for members in ["--members=1", "--members=3"] {
        let copy = FrozenCopy::start(&file, &dev_dir, &[members, "--mq-cleanup-interval=50ms"]);
        runtime.block_on(async {
            let channel = channel(&copy.addr(2_379));
            let ask = LeaseTimeToLiveRequest { id: ttl_s, keys: false };
            let left_s =
                async || LeaseClient::new(channel.clone()).lease_time_to_live(ask).await.unwrap().get_ref().ttl;
            until_async("the lease has less than a second left", async || (left_s().await <= 0).then_some(())).await;
            // The leader counts on its own clock, and nothing shows when it has decided on the revocation.
            tokio::time::sleep(Duration::from_millis(1_100)).await;
            let status = put(&channel, "new", b"1").await.unwrap_err();
            assert_eq!(status.message(), format!("etcdserver: {REJECTION}"));
        });
        assert_cache_is_frozen(&copy);
        assert_queue_is_frozen(&copy);
        let again = triune(&[&"backup", &old.dir().join("again"), &"--endpoints", &copy.addr(2_379)]).unwrap();
        assert!(again.contains(&format!("revision {revision}, with 2 data groups")), "{again}");
        assert!(runtime.block_on(async { get(&channel(&copy.addr(2_379)), "leased", false).await.unwrap() }).is_some());
        assert!(!copy.log().contains("ERROR"), "{}", copy.log());
    }
    assert_eq!(of_normal_run.read_dir().unwrap().count(), 0);
}

/// Grants a lease whose id is its TTL, and returns the revision of its key.
async fn put_with_lease(channel: &Channel, ttl_s: i64) -> i64 {
    LeaseClient::new(channel.clone()).lease_grant(LeaseGrantRequest { id: ttl_s, ttl: ttl_s }).await.unwrap();
    let request = PutRequest { key: "leased".into(), lease: ttl_s, ..PutRequest::default() };
    KvClient::new(channel.clone()).put(request).await.unwrap().into_inner().header.unwrap().revision
}

fn assert_cache_is_frozen(copy: &FrozenCopy) {
    let mut redis = Redis::connect(&copy.addr(6_379));
    assert_eq!(redis.call("GET brief;DBSIZE"), "$1 1 :4");
    assert_eq!(redis.call("MULTI;MGET a b c;EXEC"), "+OK +QUEUED *1 *3 $1 1 $1 2 $1 3");
    assert_eq!(redis.call("EVAL \"return redis.call('GET', KEYS[1])\" 1 a"), "$1 1");
    let script = "EVAL \"return redis.call('DEL', KEYS[1])\" 1 a";
    for write in ["SET a 2", "MULTI;DEL a b c;EXEC", "FLUSHALL", script] {
        let reply = redis.call(write);
        assert!(reply.contains(REJECTION), "{write}: {reply}");
    }
}

fn assert_queue_is_frozen(copy: &FrozenCopy) {
    let brokers = format!("--brokers={}", copy.addr(9_092));
    let error = triune(&[&"topic", &"delete", &"t", &brokers]).unwrap_err();
    assert!(error.contains(REJECTION), "{error}");
    assert_eq!(triune(&[&"consume", &"t", &brokers]).unwrap(), "record\n");

    // A consumer group works, and its first generation shows that each run begins afresh.
    let mut kafka = copy.kafka();
    let found = kafka.call_in_version(2, &FindCoordinatorRequest { key: "g".into(), ..Default::default() });
    let mut coordinator = Client::connect(&format!("{}:{}", found.host, found.port));
    let join = coordinator.new_member(1_000);
    let member = coordinator.call(&join);
    assert_eq!((member.error_code, member.generation_id), (ErrorCode::NONE, 1));

    let request = produce("t", batch("more"));
    let rejected = until("the leader answers", || {
        let metadata = kafka.metadata("t", false);
        let leader = metadata.brokers.iter().find(|it| it.node_id == metadata.topics[0].partitions[0].leader_id)?;
        let mut response = Client::connect(&format!("{}:{}", leader.host, leader.port)).call(&request);
        let result = response.responses[0].partition_responses.remove(0);
        (result.error_code != ErrorCode::NOT_LEADER_OR_FOLLOWER).then_some(result)
    });
    assert_eq!(rejected.error_code, ErrorCode::INVALID_REQUEST);
    assert_eq!(rejected.error_message.as_deref(), Some(REJECTION));
}

const REJECTION: &str = "this cluster is a read-only copy of a backup";
