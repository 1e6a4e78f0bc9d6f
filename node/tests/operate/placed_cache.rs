//! Cache slots in data groups, as the clients of a member without a replica see them.
//!
//! The slot of the tag `{a}` is always in group 2000.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use crate::harness::{Cluster, Group, Server, triune, until};
use crate::kafka::command;
use crate::redis::Redis;

const SERVER: Server = Server::Triune { disk: "real" };
const FLAGS: [&str; 1] = ["--notify-keyspace-events=E$"];

#[test]
#[ignore = "a busy machine can cause an election; the gate runs it"]
fn a_member_without_a_replica_serves_every_kind_of_client() {
    let cluster = start_with_one_data_group();
    command(&cluster, "topic create orders", "").unwrap();
    serve_every_kind_of_client(&cluster, "in-one-group");

    cluster.add_data_groups(3);
    cluster.spread_slots();
    cluster.move_slots("{a}", 2000);
    serve_every_kind_of_client(&cluster, "spread");
    assert_eq!(command(&cluster, "consume orders", "").unwrap(), "in-one-group spread");
    a_backup_restores_onto_fewer_members(cluster);
}

#[test]
#[ignore = "a busy machine can cause an election; the gate runs it"]
fn a_move_of_the_group_and_a_shutdown_of_its_leader_fail_no_write_and_close_no_subscriber() {
    let mut cluster = start_with_one_data_group();
    let Roles { leader, followers: [first, second], outsider } = Roles::of(&cluster);
    let addrs = cluster.redis_addrs();
    cluster.command_succeeds("group throttle --pause");

    // The leader and the outsider exchange their roles.
    under_load(&[&addrs[leader], &addrs[first], &addrs[outsider]], || {
        cluster.command_succeeds(&format!("group move 2000 --to m{outsider},m{first},m{second}"));
        cluster.await_placement();
    });
    let roles = Roles::of(&cluster);
    assert_eq!((roles.leader, roles.outsider), (outsider, leader));

    under_load(&[&addrs[first], &addrs[roles.outsider]], || {
        cluster.terminate(roles.leader);
        assert!(until("the leader exits", || cluster.exited(roles.leader)).success());
    });
}

#[test]
fn a_group_without_a_quorum_fails_only_its_own_keys_until_it_is_recovered() {
    // Group 0 gets one voter in each zone, so it survives the loss of the first three members.
    let mut cluster = Cluster::prepare_sized(SERVER, 5);
    for (at, zone) in ["a", "a", "a", "b", "c"].into_iter().enumerate() {
        cluster.env(at, "TRIUNE_ZONE", zone);
    }
    cluster.bootstrap();
    cluster.add_data_groups(3);
    cluster.command_succeeds("group throttle --pause");
    for (group, voters, tag) in [(2000, "m0,m1,m2", "{a}"), (2001, "m3,m0,m1", "{b}"), (2002, "m3,m4,m2", "{c}")] {
        cluster.command_succeeds(&format!("group move {group} --to {voters}"));
        cluster.move_slots(tag, group);
    }
    // As the leader of group 2001, its survivor has every acknowledged write.
    cluster.await_placement();
    let addr = cluster.redis_addrs().swap_remove(4);
    assert_eq!(Redis::connect(&addr).call("SET a 1;SET b 2;SET c 3;SET d 4"), "+OK +OK +OK +OK");

    (0..3).for_each(|at| cluster.kill(at));
    until("only two groups have no leader", || {
        let is_led = |group: &Group| matches!(group.leader.as_deref(), Some("m3" | "m4"));
        let groups = cluster.groups(4)?;
        let are_lost = groups[1].leader.is_none() && groups[2].leader.is_none();
        (are_lost && is_led(&groups[0]) && is_led(&groups[3])).then_some(())
    });
    let [mut redis, mut subscriber] = [(); 2].map(|()| Redis::open(&addr).unwrap());
    for (request, group) in [("GET a", "group 2000"), ("SET b never", "group 2001")] {
        let reply = redis.call(request);
        assert!(reply.starts_with("-LOADING") && reply.contains(group), "{request}: {reply}");
    }
    assert_eq!(redis.call("INCR c;INCR d"), ":4 :5");
    assert_eq!(redis.call("MULTI;INCR c;INCR d;EXEC"), "+OK +QUEUED +QUEUED *2 :5 :6");
    assert_eq!(subscriber.call("SUBSCRIBE news"), "*3 $9 subscribe $4 news :1");
    assert_eq!(Redis::open(&cluster.redis_addrs()[3]).unwrap().call("PUBLISH news on"), ":1");
    assert_eq!(subscriber.reply(), "*3 $7 message $4 news $2 on");

    let report = cluster.command_succeeds("group recover 2001 --force");
    assert!(report.contains("continues from its replica on m3"), "{report}");
    cluster.command_succeeds("group recover 2000 --force --allow-empty");
    let mut redis = Redis::connect(&addr);
    assert_eq!(redis.call("GET a;GET b;GET c;GET d;DBSIZE"), "$-1 $1 2 $1 5 $1 6 :3");
    assert_eq!(redis.call("MULTI;INCR a;INCR b;EXEC"), "+OK +QUEUED +QUEUED *2 :1 :3");

    // The emptied group has lost its record of the moves, and takes part in the next one.
    cluster.move_slots("{a}", 2002);
    assert_eq!(redis.call("MGET a c"), "*2 $1 1 $1 5");
}

/// Starts four members with all slots in group 2000.
fn start_with_one_data_group() -> Cluster {
    let mut cluster = Cluster::prepare_sized(SERVER, 4);
    for flag in FLAGS {
        cluster.flag(flag);
    }
    cluster.bootstrap();
    cluster.add_data_groups(1);
    cluster.spread_slots();
    cluster
}

/// What each of four members is in group 2000.
struct Roles {
    leader: usize,
    followers: [usize; 2],
    /// The member without a replica.
    outsider: usize,
}

impl Roles {
    fn of(cluster: &Cluster) -> Self {
        cluster.await_placement();
        let group = cluster.groups(0).unwrap().swap_remove(1);
        let voters = Vec::from_iter(group.voters.iter().map(|name| name[1..].parse::<usize>().unwrap()));
        let outsider = (0..4).find(|at| !voters.contains(at)).unwrap();
        Self { leader: voters[0], followers: [voters[1], voters[2]], outsider }
    }
}

/// Opens connections to members that do not lead group 2000.
struct Members {
    outsider: String,
    follower: String,
}

impl Members {
    fn at_outsider(&self) -> Redis {
        Redis::connect(&self.outsider)
    }

    fn at_follower(&self) -> Redis {
        Redis::connect(&self.follower)
    }
}

fn serve_every_kind_of_client(cluster: &Cluster, round: &str) {
    let (roles, addrs) = (Roles::of(cluster), cluster.redis_addrs());
    eprintln!("{round}");
    let outsider = addrs[roles.outsider].clone();
    let follower = addrs[roles.followers[0]].clone();
    let members = &Members { outsider, follower };
    assert_eq!(members.at_outsider().call("FLUSHALL;DBSIZE"), "+OK :0");
    keyspace_commands_cover_all_groups(members);
    commands_and_pipelines_keep_their_order(members);
    blocked_clients_wake(members);
    a_watch_sees_other_members(members);
    scripts_and_functions_run(members);
    tracked_keys_are_invalidated(members);
    each_notification_arrives_once(members);
    fill_tokens_are_shared(members);
    a_transaction_reaches_all_stores(members, round);
    a_cluster_client_is_redirected(cluster, &roles);
}

/// Needs an empty database, and leaves the keys `key:0` to `key:99`.
fn keyspace_commands_cover_all_groups(members: &Members) {
    let mut redis = members.at_outsider();
    let keys = BTreeSet::from_iter((0..100).map(|n| format!("key:{n}")));
    let sets = Vec::from_iter(keys.iter().map(|key| format!("SET {key} {key}")));
    assert_eq!(redis.call(&sets.join(";")), ["+OK"; 100].join(" "));
    let keys_in =
        |reply: &str| BTreeSet::from_iter(reply.split(' ').filter(|word| word.starts_with("key:")).map(str::to_owned));

    assert_eq!(redis.call("DBSIZE"), ":100");
    assert_eq!(keys_in(&redis.call("KEYS *")), keys);
    let (mut scanned, mut cursor) = (BTreeSet::new(), "0".to_owned());
    loop {
        let reply = redis.call(&format!("SCAN {cursor} COUNT 10"));
        scanned.extend(keys_in(&reply));
        reply.split(' ').nth(2).unwrap().clone_into(&mut cursor);
        if cursor == "0" {
            break;
        }
    }
    assert_eq!(scanned, keys);
    until("INFO counts the keys", || redis.call("INFO keyspace").find("db0:keys=100,"));
}

fn commands_and_pipelines_keep_their_order(members: &Members) {
    let mut redis = members.at_outsider();
    let mut other = members.at_follower();
    let replies = redis.call("MSET {a}1 1 {a}2 2;INCR {a}1;LPUSH {a}1 x;MGET {a}1 {a}2");
    assert_eq!(replies, "+OK :2 -WRONGTYPE Operation against a key holding the wrong kind of value *2 $1 2 $1 2");
    assert_eq!(other.call("INCR {a}1"), ":3");
    assert_eq!(redis.call("GET {a}1"), "$1 3");

    // Once the slots are spread, this pipeline alternates between two groups.
    let expected = Vec::from_iter((1..=50).map(|n| format!(":{n} :{n} :{n}")));
    assert_eq!(redis.call(&["INCR {a}n;INCRBY {a}n 0;INCR {b}n"; 50].join(";")), expected.join(" "));
    assert_eq!(redis.call("SETRANGE {a}large 300000 x"), ":300001");
    assert!(redis.call("GET {a}large") == format!("$300001 {}x", "\0".repeat(300_000)));
}

fn blocked_clients_wake(members: &Members) {
    let [mut redis, mut worker, mut reader] = [(); 3].map(|()| members.at_outsider());
    assert_eq!(worker.call("BLPOP {a}jobs 0.01"), "*-1");
    worker.send("BLPOP {a}jobs 0\r\n");
    reader.send("XREAD BLOCK 0 STREAMS {a}events $\r\n");
    redis.await_blocked(2);
    assert_eq!(members.at_follower().call("RPUSH {a}jobs x y;XADD {a}events 1 f v"), ":2 $3 1-0");
    assert_eq!(worker.reply(), "*2 $7 {a}jobs $1 x");
    assert_eq!(reader.reply(), "*1 *2 $9 {a}events *1 *2 $3 1-0 *2 $1 f $1 v");
    assert_eq!(redis.call("LRANGE {a}jobs 0 -1"), "*1 $1 y");
}

fn a_watch_sees_other_members(members: &Members) {
    let mut redis = members.at_outsider();
    let mut other = members.at_follower();
    let transaction = "MULTI;INCR {a}stock;GET {a}stock;EXEC";
    assert_eq!(redis.call("WATCH {a}stock"), "+OK");
    assert_eq!(other.call("SET {a}stock 5"), "+OK");
    assert_eq!(redis.call(transaction), "+OK +QUEUED +QUEUED *-1");
    assert_eq!(redis.call("WATCH {a}stock"), "+OK");
    assert_eq!(redis.call(transaction), "+OK +QUEUED +QUEUED *2 :6 $1 6");
}

fn scripts_and_functions_run(members: &Members) {
    let mut redis = members.at_outsider();
    let mut other = members.at_follower();
    let script = "\"return redis.call('incrby', KEYS[1], ARGV[1])\"";
    assert_eq!(redis.call(&format!("EVAL {script} 1 {{a}}sum 2")), ":2");
    let loaded = other.call(&format!("SCRIPT LOAD {script}"));
    assert_eq!(redis.call(&format!("EVALSHA {} 1 {{a}}sum 3", loaded.strip_prefix("$40 ").unwrap())), ":5");
    let library = "#!lua name=l\\nredis.register_function('f', function(keys) return redis.call('incr', keys[1]) end)";
    assert_eq!(other.call(&format!("FUNCTION LOAD REPLACE \"{library}\"")), "$1 l");
    assert_eq!(redis.call("FCALL f 1 {a}sum"), ":6");
}

fn tracked_keys_are_invalidated(members: &Members) {
    let mut redis = members.at_outsider();
    let mut other = members.at_follower();
    redis.call("HELLO 3");
    assert_eq!(redis.call("CLIENT TRACKING ON;GET {a}price"), "+OK _");
    assert_eq!(other.call("SET {a}price 7"), "+OK");
    assert_eq!(redis.reply(), ">2 $10 invalidate *1 $8 {a}price");
    assert_eq!(redis.call("GET {a}price"), "$1 7");
}

fn each_notification_arrives_once(members: &Members) {
    let mut subscriber = members.at_outsider();
    assert!(subscriber.call("SUBSCRIBE __keyevent@0__:append").ends_with(":1"));
    let keys = ["{a}x", "{a}y", "{a}z"];
    for (mut redis, key) in [members.at_outsider(), members.at_follower(), members.at_outsider()].into_iter().zip(keys)
    {
        assert_eq!(redis.call(&format!("APPEND {key} v")), ":1");
    }
    for key in keys {
        let message = subscriber.reply();
        assert!(message.ends_with(key), "{key}: {message}");
    }
}

fn fill_tokens_are_shared(members: &Members) {
    let [mut redis, mut waiter] = [(); 2].map(|()| members.at_outsider());
    let mut other = members.at_follower();
    let take_token = |redis: &mut Redis| {
        let reply = redis.call("FILL.GET {a}page 600000 0");
        assert!(reply.starts_with("*2 $-1 "), "{reply}");
        reply.rsplit([' ', ':']).next().unwrap().to_owned()
    };
    let token = take_token(&mut redis);
    assert_eq!(other.call("DEL {a}page"), ":0");
    assert_eq!(redis.call(&format!("FILL.SET {{a}}page {token} stale")), ":0");

    let token = take_token(&mut other);
    waiter.send("FILL.GET {a}page 600000 600000\r\n");
    redis.await_blocked(1);
    assert_eq!(other.call(&format!("FILL.SET {{a}}page {token} fresh")), ":1");
    assert_eq!(waiter.reply(), "*2 $5 fresh $-1");
}

/// Publishes the name of the round to the topic `orders`.
fn a_transaction_reaches_all_stores(members: &Members, round: &str) {
    let mut redis = members.at_outsider();
    let order = |state: &str| {
        format!(
            "MULTI;TXN.ONCE {round} 600;SET {{a}}order {state};SET {{b}}order {state};\
             KV.PUT order {state};MQ.PRODUCE orders k {round};EXEC"
        )
    };
    let replies = redis.call(&order("paid"));
    assert!(replies.contains("+QUEUED *5 +OK +OK +OK :"), "{replies}");
    assert_eq!(redis.call(&order("paid")), replies);
    assert!(redis.call(&order("again")).ends_with("or for other commands"));
    assert_eq!(members.at_follower().call("GET {a}order;GET {b}order;KV.GET order"), "$4 paid $4 paid $4 paid");
}

fn a_cluster_client_is_redirected(cluster: &Cluster, roles: &Roles) {
    let addrs = cluster.redis_cluster_addrs();
    let call = |at: usize| Redis::connect(&addrs[at]).call("GET {a}order");
    assert_eq!(call(roles.outsider), format!("-MOVED 15495 {}", addrs[roles.leader]));
    assert_eq!(call(roles.leader), "$4 paid");
}

/// Needs what [`serve_every_kind_of_client`] has left in the cache.
fn a_backup_restores_onto_fewer_members(mut old: Cluster) {
    let file = old.dir().join("backup");
    let size = Redis::connect(&old.redis_addrs()[0]).call("DBSIZE");
    triune(&[&"backup", &file, &"--endpoints", &old.endpoints()[0]]).unwrap();
    old.check_disks();
    old.kill_all();

    let new = Cluster::restore(&file, 2, &FLAGS);
    for addr in new.redis_addrs() {
        let mut redis = Redis::connect(&addr);
        assert_eq!(redis.call("DBSIZE"), size);
        for key in (0..100).map(|n| format!("key:{n}")) {
            assert_eq!(redis.call(&format!("GET {key}")), format!("${} {key}", key.len()));
        }
    }
    let mut redis = Redis::connect(&new.redis_addrs()[1]);
    assert_eq!(redis.call("MULTI;INCR {a}n;INCR {b}n;EXEC;FCALL f 1 {a}sum"), "+OK +QUEUED +QUEUED *2 :51 :51 :7");
}

/// Runs `change` while each of these members has a writer, a subscriber, and a blocked client.
fn under_load(addrs: &[&str], change: impl FnOnce()) {
    let mut redis = Redis::connect(addrs[0]);
    assert_eq!(redis.call("FLUSHALL"), "+OK");
    let mut subscribers = Vec::from_iter(addrs.iter().map(|addr| Redis::connect(addr)));
    for subscriber in &mut subscribers {
        assert!(subscriber.call("SUBSCRIBE __keyevent@0__:incrby news").ends_with(":1"));
        assert!(subscriber.reply().ends_with(":2"));
    }
    let mut workers = Vec::from_iter(addrs.iter().map(|addr| Redis::connect(addr)));
    for (worker, addr) in workers.iter_mut().zip(addrs) {
        worker.send("BLPOP jobs 0\r\n");
        Redis::connect(addr).await_blocked(1);
    }

    let writers = Vec::from_iter(addrs.iter().map(|addr| Writer::new(addr)));
    write_during(&writers, change);

    assert!(redis.call(&format!("RPUSH jobs{}", " job".repeat(addrs.len()))).starts_with(':'));
    for worker in &mut workers {
        assert_eq!(worker.reply(), "*2 $4 jobs $3 job");
    }
    let writes: u64 = writers.iter().map(Writer::count).sum();
    for subscriber in &mut subscribers {
        for n in 0..writes {
            let message = subscriber.reply();
            assert!(message.contains("incrby"), "notification {n} of {writes}: {message}");
        }
    }
    assert_eq!(redis.call("PUBLISH news end"), format!(":{}", addrs.len()));
    for subscriber in &mut subscribers {
        assert_eq!(subscriber.reply(), "*3 $7 message $4 news $3 end", "no notification is repeated");
    }
}

/// Runs the writers from before `change` until after it.
fn write_during(writers: &[Writer<'_>], change: impl FnOnce()) {
    let is_stopped = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = SetOnDrop(&is_stopped);
        let threads = Vec::from_iter(writers.iter().map(|writer| scope.spawn(|| writer.run(&is_stopped))));
        let await_writes = || {
            for (writer, thread) in writers.iter().zip(&threads) {
                let goal = writer.count() + 10;
                until("it writes", || (writer.count() >= goal || thread.is_finished()).then_some(()));
            }
        };
        await_writes();
        change();
        await_writes();
    });
}

/// A client that increments a key of its own. Each reply shows that no write was lost or repeated.
struct Writer<'a> {
    addr: &'a str,
    count: AtomicU64,
}

impl<'a> Writer<'a> {
    const fn new(addr: &'a str) -> Self {
        Self { addr, count: AtomicU64::new(0) }
    }

    fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    fn run(&self, is_stopped: &AtomicBool) {
        let addr = self.addr;
        let mut redis = Redis::connect(addr);
        while !is_stopped.load(Ordering::Relaxed) {
            assert_eq!(redis.call(&format!("INCR {addr}")), format!(":{}", self.count() + 1), "{addr}");
            self.count.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Stops the writers even after a failed assertion. Their scope would otherwise wait for them.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
