//! The typed client on real members without a Redis port.
//!
//! Tests that count loads have one member, because an election may cost a fill token.

#![allow(clippy::unwrap_used, reason = "a test")]

use std::future::pending;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};
use triune_cache::codec::Raw;
use triune_cache::config::{MemoryLimit, Settings};
use triune_cache::internal;
use triune_cache::internal::store::limits;
use triune_cache::listener::Listeners;
use triune_cache::listener::login::Verifiers as _;
use triune_cache::member::BoxError;
use triune_cache::member::api::Call;
use triune_cache::member::host::{Host, LocalCluster};
use triune_cache::member::users::{Op, Password};
use triune_cache::{Cache, Client, DecodeError, Error, ErrorKind};
use triune_sim::cancel_at;

#[tokio::test]
async fn values_are_json_strings_under_their_prefix_and_database() {
    let cluster = start(1, Settings::default()).await;
    let client = cluster.client(0);
    for database in [0, 8] {
        let lists = client.cache::<Vec<u8>>("list:").database(database);
        assert_eq!(lists.get(7).await.unwrap(), None);
        lists.set(7, &vec![1, 2]).await.unwrap();
        assert_eq!(lists.get(7).await.unwrap(), Some(vec![1, 2]));
        assert_eq!(redis(&client, &format!("SELECT {database}; GET list:7; TTL list:7")).await, "+OK $5 [1,2] :-1");
        assert_eq!(lists.clone().database(database + 1).get(7).await.unwrap(), None);
        assert!(lists.remove(7).await.unwrap());
        assert!(!lists.remove(7).await.unwrap());
    }
    cluster.stop().await;
}

#[tokio::test]
async fn stored_and_loaded_values_expire() {
    let cluster = start(1, Settings::default()).await;
    let cache = numbers(&cluster.client(0), 0);
    cache.clone().ttl(Duration::MAX).set("lasting", &1).await.unwrap();
    let brief = cache.ttl(Duration::from_nanos(1));
    brief.set("set", &1).await.unwrap();
    brief.get_or_load("loaded", || found(1)).await.unwrap();
    for key in ["set", "loaded"] {
        until(async || brief.get(key).await.unwrap().is_none()).await;
    }
    assert_eq!(brief.get("lasting").await.unwrap(), Some(1));
    cluster.stop().await;
}

#[tokio::test]
async fn many_callers_cause_one_load_for_each_key() {
    let cluster = start(1, Settings::default()).await;
    let cache = numbers(&cluster.client(0), 0);
    for (keys, callers) in [(0..1, 10_000), (1..301, 900)] {
        let loads = Arc::new(AtomicUsize::new(0));
        let mut tasks = JoinSet::new();
        for key in keys.clone().cycle().take(callers) {
            let cache = cache.clone();
            let loads = Arc::clone(&loads);
            tasks.spawn(async move {
                let value = cache.get_or_load(key, async || counted(&loads, key).await).await;
                assert_eq!(value.unwrap(), key);
            });
        }
        tasks.join_all().await;
        assert_eq!(loads.load(Ordering::Relaxed), keys.count());
    }
    cluster.stop().await;
}

#[tokio::test]
async fn misses_on_distinct_keys_share_log_entries() {
    const KEYS: u32 = 2_000;
    let cluster = start(1, Settings::default()).await;
    let cache = numbers(&cluster.client(0), 0);
    let applied = async || cluster.member_client(0).status().await.unwrap().1.applied;
    let before = applied().await;
    try_join_all((0..KEYS).map(|key| cache.get_or_load(key, move || found(key)))).await.unwrap();
    let entries = applied().await - before;
    assert!((2..u64::from(KEYS / 2)).contains(&entries), "{entries} entries");

    let values = try_join_all((0..KEYS).map(|key| cache.get(key))).await.unwrap();
    assert_eq!(values, Vec::from_iter((0..KEYS).map(Some)));
    cluster.stop().await;
}

#[tokio::test]
async fn a_load_from_before_an_invalidation_is_neither_shared_nor_stored() {
    let cluster = start(1, Settings::default()).await;
    let cache = numbers(&cluster.client(0), 0);
    let old = HeldLoad::begin(&cache, "removed").await;
    cache.remove("removed").await.unwrap();
    let new = HeldLoad::begin(&cache, "removed").await;
    assert_eq!(old.finish(Ok(1)).await.unwrap(), 1);
    assert_eq!(cache.get("removed").await.unwrap(), None);
    assert_eq!(new.finish(Ok(2)).await.unwrap(), 2);
    assert_eq!(cache.get("removed").await.unwrap(), Some(2));

    let old = HeldLoad::begin(&cache, "set").await;
    cache.set("set", &2).await.unwrap();
    old.finish(Ok(1)).await.unwrap();
    assert_eq!(cache.get("set").await.unwrap(), Some(2));
    cluster.stop().await;
}

#[tokio::test]
async fn a_waiter_gets_the_value_or_takes_over() {
    let cluster = start(1, Settings::default()).await;
    let client = cluster.client(0);
    let cache = numbers(&client, 0);
    for (key, expected) in [("succeeds", 1), ("fails", 2), ("is dropped", 2)] {
        let first = HeldLoad::begin(&cache, key).await;
        let other = cache.clone();
        let waiter = tokio::spawn(async move { other.get_or_load(key, || found(2)).await });
        until(async || has_blocked_connection(&client).await).await;
        match key {
            "succeeds" => assert_eq!(first.finish(Ok(1)).await.unwrap(), 1),
            "fails" => assert_eq!(kind(first.finish(missing().await).await), ErrorKind::Load),
            _ => first.task.abort(),
        }
        assert_eq!(timeout(PATIENCE, waiter).await.unwrap().unwrap().unwrap(), expected, "the loader {key}");
        assert_eq!(cache.get(key).await.unwrap(), Some(expected));
    }
    cluster.stop().await;
}

#[tokio::test]
async fn each_caller_gets_the_error_of_its_own_loader() {
    let cluster = start(1, Settings::default()).await;
    let cache = numbers(&cluster.client(0), 0);
    for result in join_all((0..100).map(|_| cache.get_or_load("k", missing))).await {
        assert_eq!(result.unwrap_err().downcast_ref::<io::Error>().unwrap().kind(), io::ErrorKind::NotFound);
    }
    let conflict = Error::new(ErrorKind::Conflict, "from another store");
    assert_eq!(kind(cache.get_or_load("k", async || Err(conflict)).await), ErrorKind::Conflict);
    assert_eq!(cache.get_or_load("k", || found(1)).await.unwrap(), 1);
    cluster.stop().await;
}

#[tokio::test]
async fn a_loader_may_load_other_keys_and_its_own() {
    let cluster = start(1, Settings::default()).await;
    let cache = numbers(&cluster.client(0), 0);
    let innermost = async || cache.get_or_load("outer", || found(1)).await;
    let inner = async || cache.get_or_load("inner", innermost).await;
    assert_eq!(timeout(PATIENCE, cache.get_or_load("outer", inner)).await.unwrap().unwrap(), 1);
    assert_eq!(cache.get("inner").await.unwrap(), Some(1));
    assert_eq!(cache.get("outer").await.unwrap(), Some(1));
    cluster.stop().await;
}

#[tokio::test]
async fn a_hung_loader_is_replaced_and_a_slow_one_gets_more_time() {
    let cluster = start(1, Settings::default()).await;
    let cache = numbers(&cluster.client(0), 0);
    let hasty = cache.clone().load_time(Duration::from_millis(10));
    let hung = HeldLoad::begin(&hasty, "hung").await;
    assert_eq!(cache.get_or_load("hung", || found(2)).await.unwrap(), 2);
    assert_eq!(hung.finish(Ok(1)).await.unwrap(), 1);
    assert_eq!(cache.get("hung").await.unwrap(), Some(2));

    // The first of two callers that have missed together hangs.
    tokio::select! {
        biased;
        _ = hasty.get_or_load("shared", pending::<io::Result<u32>>) => {}
        value = hasty.get_or_load("shared", || found(2)) => assert_eq!(value.unwrap(), 2),
    }

    let slow = || async {
        sleep(Duration::from_millis(300)).await;
        found(3).await
    };
    until(async || {
        assert_eq!(hasty.get_or_load("slow", slow).await.unwrap(), 3);
        cache.get("slow").await.unwrap().is_some()
    })
    .await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_value_that_does_not_decode_is_reported_by_get_and_replaced_by_a_load() {
    let cluster = start(1, Settings::default()).await;
    let client = cluster.client(0);
    client.cache::<String>("n:").codec::<Raw>().set(1, &"old".to_owned()).await.unwrap();
    let cache = numbers(&client, 0);
    let error = cache.get(1).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Decode);
    let cause = error.downcast_ref::<DecodeError>().unwrap();
    assert_eq!(cause.location, "n:1");
    assert_eq!(cause.bytes, "old");
    assert_eq!(cache.get_or_load(1, || found(5)).await.unwrap(), 5);
    assert_eq!(cache.get(1).await.unwrap(), Some(5));
    assert_eq!(redis(&client, "LPUSH n:list a").await, ":1");
    assert_eq!(kind(numbers(&client, 0).get_or_load("list", || found(5)).await), ErrorKind::Invalid);
    cluster.stop().await;
}

#[tokio::test]
async fn a_full_cache_rejects_writes_and_still_shares_loads() {
    let cluster = start(1, Settings { maxmemory: MemoryLimit::Bytes(1 << 20), ..Settings::default() }).await;
    let blobs = blobs(&cluster.client(0), 0);
    blobs.set("large", &vec![0; 2 << 20]).await.unwrap();
    let cache = numbers(&cluster.client(0), 0);
    assert_eq!(kind(cache.set(1, &1).await), ErrorKind::Exhausted);

    let loads = AtomicUsize::new(0);
    let values = try_join_all((0..20).map(|_| cache.get_or_load(1, || counted(&loads, 7)))).await;
    assert_eq!(values.unwrap(), [7; 20]);
    assert_eq!(loads.into_inner(), 1);
    assert_eq!(cache.get(1).await.unwrap(), None);

    assert!(blobs.remove("large").await.unwrap());
    until(async || cache.set(2, &2).await.is_ok()).await;
    timeout(PATIENCE, cache.get_or_load(1, || found(8))).await.unwrap().unwrap();
    assert_eq!(cache.get(1).await.unwrap(), Some(8));
    cluster.stop().await;
}

#[tokio::test]
async fn a_load_without_space_for_a_token_is_returned() {
    let cluster = LocalCluster::start_with(
        1,
        |member| {
            member.limits.set(limits::FILL_BYTES, 1);
        },
        async |host: &mut Host| add(host, &Settings::default()),
    );
    let cluster = cluster.await.unwrap();
    let cache = numbers(&cluster.client(0), 0);
    assert_eq!(timeout(PATIENCE, cache.get_or_load(1, || found(7))).await.unwrap().unwrap(), 7);
    assert_eq!(cache.get(1).await.unwrap(), None);
    cluster.stop().await;
}

#[tokio::test]
async fn a_value_above_the_limit_fails_alone() {
    let cluster = start(1, Settings { request_bytes_max: 2 << 20, ..Settings::default() }).await;
    let blobs = blobs(&cluster.client(0), 0);
    let values = [vec![1; 10], vec![2; 5 << 20], vec![3; 1 << 20]];
    let results = join_all(values.iter().map(|value| blobs.set(value.len(), value))).await;
    let errors = Vec::from_iter(results.iter().map(|result| result.as_ref().err().map(Error::kind)));
    assert_eq!(errors, [None, Some(ErrorKind::Invalid), None]);
    assert!(blobs.get(1 << 20).await.unwrap().as_ref() == values.last());
    cluster.stop().await;
}

#[tokio::test]
async fn every_call_can_be_dropped_at_every_await() {
    let cluster = start(1, Settings::default()).await;
    let client = cluster.client(0);
    let cache = numbers(&client, 0);
    // Another user has another connection.
    let other = numbers(&client.as_user("other"), 0);
    for point in 0.. {
        let set = cancel_at(point, cache.set("k", &1)).await;
        other.set("k", &2).await.unwrap();
        let get = cancel_at(point, cache.get("missing")).await;
        assert_eq!(cache.get("k").await.unwrap(), Some(2), "point {point}");

        let remove = cancel_at(point, cache.remove("k")).await;
        other.set("k", &3).await.unwrap();
        assert_eq!(cache.get("k").await.unwrap(), Some(3), "point {point}");

        // A leaked token would make the second load wait.
        let load = cancel_at(point, cache.get_or_load(point, || found(4))).await;
        assert_eq!(timeout(PATIENCE, other.get_or_load(point, || found(4))).await.unwrap().unwrap(), 4);
        assert_eq!(cache.get(point).await.unwrap(), Some(4), "point {point}");
        if set.is_some() && get.is_some() && remove.is_some() && load.is_some() {
            break;
        }
    }
    cluster.stop().await;
}

#[tokio::test]
async fn a_write_is_not_resent_after_its_connection_is_lost() {
    let cluster = start(1, Settings::default()).await;
    let client = cluster.client(0);
    let cache = numbers(&client, 0);
    let stalled = stalled_write(&client, "sent").await;
    let hasty = numbers(&client.timeout(Duration::from_millis(10)), 0);
    assert_eq!(kind(hasty.set("queued", &1).await), ErrorKind::Unavailable);
    assert_eq!(cache.get("sent").await.unwrap(), None, "reads do not wait for writes");

    redis(&client, "CLIENT KILL TYPE normal; CLIENT UNPAUSE").await;
    assert_eq!(kind(stalled.await.unwrap()), ErrorKind::OutcomeUnknown);
    cache.set("later", &1).await.unwrap();
    assert_eq!(cache.get("sent").await.unwrap(), None);
    assert_eq!(cache.get("queued").await.unwrap(), None);

    // The loss of an idle connection fails no write.
    redis(&client, "CLIENT KILL TYPE normal").await;
    cache.get("later").await.unwrap();
    cache.set("later", &2).await.unwrap();
    cluster.stop().await;
}

#[tokio::test]
async fn a_stalled_write_is_withdrawn_when_its_caller_has_gone() {
    let cluster = start(1, Settings::default()).await;
    let client = cluster.client(0);
    let stalled = stalled_write(&client, "k").await;
    stalled.abort();
    assert!(stalled.await.is_err());
    internal::settle(&client).await.unwrap();
    assert_eq!(redis(&client, "CLIENT UNPAUSE; SET later 1; EXISTS n:k").await, "+OK +OK :0");
    cluster.stop().await;
}

#[tokio::test]
async fn a_token_is_cancelled_even_after_its_callers_timeout() {
    let cluster = start(1, Settings::default()).await;
    let client = cluster.client(0);
    let brief = Duration::from_millis(500);
    let hasty = numbers(&client.timeout(brief), 0);
    let stall_and_fail = || async {
        let _detached = stalled_write(&client, "ahead").await;
        missing().await
    };
    until(async || kind(hasty.get_or_load("k", stall_and_fail).await) == ErrorKind::Load).await;
    // Meanwhile the cancellation waits behind the stalled write.
    sleep(2 * brief).await;
    assert_eq!(redis(&client, "CLIENT UNPAUSE").await, "+OK");
    let cache = numbers(&client, 0);
    assert_eq!(timeout(PATIENCE, cache.get_or_load("k", || found(1))).await.unwrap().unwrap(), 1);
    cluster.stop().await;
}

#[tokio::test]
async fn every_member_serves_across_a_partition_and_a_crash() {
    let mut cluster = start(3, Settings::default()).await;
    for member in 0..3 {
        let here = numbers(&cluster.client(member), 0).load_time(Duration::from_secs(2));
        let there = numbers(&cluster.client((member + 1) % 3), 0);
        until(async || {
            assert_eq!(here.get_or_load(member, || found(1)).await.unwrap(), 1);
            there.get(member).await.unwrap() == Some(1)
        })
        .await;
        until(async || there.remove(member).await.is_ok()).await;
        assert_eq!(here.get(member).await.unwrap(), None);
    }

    let isolated = cluster.leader().await;
    cluster.isolate(isolated);
    let hasty = cluster.client(isolated).timeout(Duration::from_millis(300));
    let minority = numbers(&hasty, 0);
    // The writes of several connections must not share a log entry, which none of them could withdraw.
    let users = ["a", "b", "c", "d"].map(|user| numbers(&hasty.as_user(user), 0));
    for result in join_all(users.iter().map(|cache| cache.set("k", &1))).await {
        assert!(matches!(kind(result), ErrorKind::OutcomeUnknown | ErrorKind::Unavailable));
    }
    let majority = numbers(&cluster.client(cluster.leader().await), 0);
    until(async || majority.set("k", &2).await.is_ok()).await;
    assert_eq!(kind(minority.get("k").await), ErrorKind::Unavailable);
    until(async || kind(minority.set("k", &3).await) == ErrorKind::Unavailable).await;
    internal::settle(&cluster.client(isolated)).await.unwrap();
    cluster.heal();
    let healed = numbers(&cluster.client(isolated), 0);
    until(async || healed.set("later", &1).await.is_ok()).await;
    assert_eq!(healed.get("k").await.unwrap(), Some(2));

    let crashed = cluster.leader().await;
    let doomed = numbers(&cluster.client(crashed), 0).load_time(Duration::from_millis(500));
    let _orphan = HeldLoad::begin(&doomed, "orphan").await;
    cluster.crash(crashed).await;
    let survivor = numbers(&cluster.client((crashed + 1) % 3), 0).load_time(Duration::from_secs(2));
    assert_eq!(survivor.get("k").await.unwrap(), Some(2));
    assert_eq!(survivor.get_or_load("orphan", || found(4)).await.unwrap(), 4);
    cluster.stop().await;
}

#[tokio::test]
async fn permissions_apply_as_on_a_port() {
    let cluster = start(1, Settings::default()).await;
    let root = cluster.client(0);
    numbers(&root, 0).set(1, &1).await.unwrap();
    assert_eq!(redis(&root, "ACL SETUSER default -@all; ACL SETUSER reader on %R~n:* +@read").await, "+OK +OK");
    // The user `default` does not stand for the program.
    numbers(&root, 0).set(1, &2).await.unwrap();
    let enable = Op::Bootstrap(Box::new(Password::hash(b"secret")));
    cluster.member_client(0).execute(Call::write(enable)).await.unwrap();
    numbers(&root, 0).set(1, &3).await.unwrap();

    let reader = root.as_user("reader");
    let cache = numbers(&reader, 0);
    let stranger = root.as_user("stranger");
    assert_eq!(cache.get_or_load(1, missing).await.unwrap(), 3);
    let denials = [
        kind(cache.set(1, &4).await),
        kind(cache.remove(1).await),
        kind(cache.get_or_load(2, || found(4)).await),
        kind(blobs(&reader, 0).get(1).await),
        kind(numbers(&reader, 1).get(1).await),
        kind(numbers(&stranger, 0).get(1).await),
        kind(blobs(&stranger, 0).set(1, &vec![0; 500_000]).await),
    ];
    assert_eq!(denials, [ErrorKind::PermissionDenied; 7]);
    assert!(redis(&reader, "GET n:1; DEL n:1").await.starts_with("$1 3 -NOPERM"));

    assert_eq!(redis(&root, "ACL SETUSER reader off").await, "+OK");
    assert_eq!(kind(cache.get(1).await), ErrorKind::PermissionDenied);
    cluster.stop().await;
}

#[tokio::test]
async fn a_client_outlives_its_member() {
    let mut cluster = start(1, Settings::default()).await;
    let client = cluster.client(0);
    let cache = numbers(&client, 0);
    cache.set("k", &1).await.unwrap();
    let load = HeldLoad::begin(&cache, "held").await;
    let other = cache.clone();
    let waiter = tokio::spawn(async move { other.get_or_load("held", missing).await });
    until(async || has_blocked_connection(&client).await).await;
    let mut stream = client.connect();

    cluster.stop_member(0).await;
    assert_eq!(kind(waiter.await.unwrap()), ErrorKind::Stopped);
    assert_eq!(load.finish(Ok(2)).await.unwrap(), 2);
    assert_eq!(stream.read_to_end(&mut Vec::new()).await.unwrap(), 0);
    cluster.restart(0).await.unwrap();
    assert_eq!(kind(cache.get("k").await), ErrorKind::Stopped);
    assert_eq!(kind(cache.set("k", &2).await), ErrorKind::Stopped);
    assert_eq!(numbers(&cluster.client(0), 0).get("k").await.unwrap(), Some(1));
    cluster.stop().await;
}

#[test]
fn a_load_can_be_dropped_after_its_runtime() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let cluster = runtime.block_on(start(1, Settings::default()));
    let cache = numbers(&cluster.client(0), 0);
    let (begin, began) = oneshot::channel();
    let mut load = Box::pin(cache.get_or_load(1, || {
        begin.send(()).unwrap();
        pending::<io::Result<u32>>()
    }));
    runtime.block_on(async {
        tokio::select! {
            result = &mut load => panic!("the load has ended: {result:?}"),
            _ = began => cluster.stop().await,
        }
    });
    drop(runtime);
    drop(load);
}

#[tokio::test]
async fn wrong_settings_are_errors() {
    let setup = async |host: &mut Host| {
        let listeners = Listeners::new(host, Default::default());
        for (path, wrong) in [
            ("redis.cluster_database", Settings { cluster_database: 16, ..Settings::default() }),
            ("cache.request_size_max", Settings { request_bytes_max: 0, ..Settings::default() }),
            ("cache.request_size_max", Settings { request_bytes_max: usize::MAX, ..Settings::default() }),
            ("cache.maxmemory", Settings { maxmemory: MemoryLimit::Percent(101), ..Settings::default() }),
        ] {
            assert!(triune_cache::add(host, &listeners, &wrong).unwrap_err().to_string().starts_with(path), "{path}");
        }
        Ok::<_, BoxError>(triune_cache::add(host, &listeners, &Settings::default())?)
    };
    let cluster = LocalCluster::start_with(1, |_| {}, setup).await.unwrap();
    let client = cluster.client(0);
    assert_eq!(kind(numbers(&client, 16).get(1).await), ErrorKind::Invalid);
    assert_eq!(kind(internal::remove_step(&numbers(&client, 16), 1)), ErrorKind::Invalid);
    let expired = numbers(&client, 0).ttl(Duration::ZERO);
    assert_eq!(kind(expired.set(1, &1).await), ErrorKind::Invalid);
    assert_eq!(kind(internal::set_step(&expired, 1, &1)), ErrorKind::Invalid);
    assert_eq!(kind(expired.get_or_load(1, || found(1)).await), ErrorKind::Invalid);
    for (key, load_time) in [(1, Duration::ZERO), (2, Duration::MAX)] {
        let extreme = numbers(&client.timeout(Duration::MAX), 0).load_time(load_time);
        assert_eq!(extreme.get_or_load(key, || found(1)).await.unwrap(), 1);
    }
    cluster.stop().await;
}

/// A call of `get_or_load` whose loader has begun, and waits for the test.
struct HeldLoad {
    result: oneshot::Sender<io::Result<u32>>,
    task: JoinHandle<Result<u32, Error>>,
}

impl HeldLoad {
    async fn begin(cache: &Cache<u32>, key: &'static str) -> Self {
        let (begin, began) = oneshot::channel();
        let (result, loaded) = oneshot::channel::<io::Result<u32>>();
        let load = || async move {
            begin.send(()).unwrap();
            loaded.await.unwrap()
        };
        let cache = cache.clone();
        let task = tokio::spawn(async move { cache.get_or_load(key, load).await });
        timeout(PATIENCE, began).await.unwrap().unwrap();
        Self { result, task }
    }

    async fn finish(self, result: io::Result<u32>) -> Result<u32, Error> {
        self.result.send(result).unwrap();
        self.task.await.unwrap()
    }
}

fn add(host: &mut Host, settings: &Settings) -> Result<Client, BoxError> {
    let listeners = Listeners::new(host, Default::default());
    Ok(triune_cache::add(host, &listeners, settings)?.timeout(PATIENCE))
}

async fn start(members: usize, settings: Settings) -> LocalCluster<Client> {
    LocalCluster::start_with(members, |_| {}, async move |host: &mut Host| add(host, &settings)).await.unwrap()
}

fn numbers(client: &Client, database: u8) -> Cache<u32> {
    client.cache("n:").database(database).load_time(2 * PATIENCE)
}

fn blobs(client: &Client, database: u8) -> Cache<Vec<u8>, Raw> {
    client.cache("blob:").database(database).codec()
}

async fn found(value: u32) -> io::Result<u32> {
    tokio::task::yield_now().await;
    Ok(value)
}

async fn counted(loads: &AtomicUsize, value: u32) -> io::Result<u32> {
    loads.fetch_add(1, Ordering::Relaxed);
    found(value).await
}

async fn missing() -> io::Result<u32> {
    Err(io::ErrorKind::NotFound.into())
}

#[track_caller]
fn kind<T: std::fmt::Debug>(result: Result<T, Error>) -> ErrorKind {
    result.unwrap_err().kind()
}

/// Runs commands on a new connection, and returns the replies with spaces for line breaks.
async fn redis(client: &Client, commands: &str) -> String {
    let mut stream = client.connect();
    stream.write_all(format!("{commands}; QUIT; ").replace("; ", "\r\n").as_bytes()).await.unwrap();
    let mut replies = String::new();
    stream.read_to_string(&mut replies).await.unwrap();
    replies.strip_suffix("\r\n+OK\r\n").unwrap().replace("\r\n", " ")
}

async fn has_blocked_connection(client: &Client) -> bool {
    redis(client, "CLIENT LIST").await.contains("flags=b")
}

/// Pauses all writes, and starts one that then waits in the server.
async fn stalled_write(client: &Client, key: &'static str) -> JoinHandle<Result<(), Error>> {
    let cache = numbers(client, 0);
    cache.remove(key).await.unwrap();
    assert_eq!(redis(client, "CLIENT PAUSE 600000 WRITE").await, "+OK");
    let write = tokio::spawn(async move { cache.set(key, &1).await });
    until(async || has_blocked_connection(client).await).await;
    write
}

async fn until(mut condition: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !condition().await {
        assert!(Instant::now() < deadline, "the condition never held");
        sleep(Duration::from_millis(10)).await;
    }
}

/// Only a failing test waits this long. It is shorter than the life of a fill token.
const PATIENCE: Duration = Duration::from_secs(60);
