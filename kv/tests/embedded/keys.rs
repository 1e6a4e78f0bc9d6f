//! Reads, writes, lists and watches.

use futures_util::FutureExt as _;
use tokio::task::JoinSet;
use triune_kv::codec::Raw;
use triune_kv::pb::etcdserverpb::PutRequest;
use triune_kv::pb::etcdserverpb::kv_client::KvClient;
use triune_kv::{Change, DecodeError, ErrorKind, KvStream};
use triune_sim::cancel_at;

use crate::{BRIEFLY, collect, compact, count, kind, next, soon, start, until};

/// Checks the next items of a watch, apart from its reports of an outage.
async fn expect(watch: &mut KvStream<Change<usize>>, expected: &[&str]) {
    let mut seen = Vec::new();
    let reading = async {
        while seen.len() < expected.len() {
            match next(watch).await {
                Ok(Change::Put(entry)) => seen.push(format!("{}={}", entry.key, entry.value)),
                Ok(Change::Delete { key, .. }) => seen.push(format!("-{key}")),
                Ok(marker) => seen.push(format!("{marker:?}")),
                Err(error) if error.kind() == ErrorKind::Unavailable => {}
                Err(error) => seen.push(format!("{:?}", error.kind())),
            }
        }
    };
    soon(reading).await;
    assert_eq!(seen, expected);
}

#[tokio::test]
async fn a_value_is_json_under_its_prefix_and_survives_its_leader() {
    let mut cluster = start(3).await;
    let leader = cluster.leader().await;
    let revision = cluster.client(leader).kv::<[u8; 2]>("pair/").put(7, &[1, 2]).await.unwrap();
    cluster.crash(leader).await;

    let pairs = cluster.client((leader + 1) % 3).kv::<String>("pair/").codec::<Raw>();
    let entry = pairs.get(7).await.unwrap().unwrap();
    assert_eq!([entry.key.as_str(), entry.full_key(), entry.value.as_str()], ["7", "pair/7", "[1,2]"]);
    assert_eq!(entry.revision, revision);
    assert!(pairs.delete(7).await.unwrap());
    assert!(!pairs.delete(7).await.unwrap());
    assert_eq!(pairs.get(7).await.unwrap(), None);
    cluster.stop().await;
}

#[tokio::test]
async fn conditions_prevent_lost_updates_and_the_failed_one_is_named() {
    let cluster = start(1).await;
    let numbers = cluster.client(0).kv::<usize>("n/");
    numbers.put("a", &0).if_absent().await.unwrap();
    assert_eq!(kind(numbers.put("a", &9).if_absent().await), ErrorKind::Conflict);
    let stale = numbers.get("a").await.unwrap().unwrap();

    let mut tasks = JoinSet::new();
    for _ in 0..5 {
        let numbers = numbers.clone();
        tasks.spawn(async move {
            loop {
                let entry = numbers.get("a").await.unwrap().unwrap();
                let Err(error) = numbers.put("a", &(entry.value + 1)).if_unchanged(&entry).await else { return };
                assert_eq!(error.kind(), ErrorKind::Conflict);
            }
        });
    }
    tasks.join_all().await;

    let error = numbers.put("b", &0).if_absent().if_unchanged(&stale).await.unwrap_err();
    assert_eq!(error.to_string(), r#"the key "n/a" has changed"#);
    assert_eq!(kind(numbers.delete("a").if_unchanged(&stale).await), ErrorKind::Conflict);
    let current = numbers.get("a").await.unwrap().unwrap();
    assert_eq!(current.value, 5);
    assert!(numbers.delete("a").if_unchanged(&current).await.unwrap());
    assert_eq!(count(&cluster.client(0), "").await, 0);
    cluster.stop().await;
}

#[tokio::test]
async fn the_pages_of_a_list_have_one_revision_or_end_with_an_error() {
    let cluster = start(1).await;
    let client = cluster.client(0);
    let numbers = client.kv::<usize>("n/");
    // Each value fills a page.
    let padded = format!("1{}", " ".repeat(300 << 10));
    for key in ["n/a", "n/b", "n/c", "n0"] {
        client.kv::<String>("").codec::<Raw>().put(key, &padded).await.unwrap();
    }
    let list = numbers.list().await.unwrap();
    let mut watch = numbers.watch().await.unwrap();
    let mut slow_list = numbers.list().await.unwrap();
    let mut slow_watch = numbers.watch().await.unwrap();
    numbers.delete("c").await.unwrap();
    numbers.put("d", &2).await.unwrap();
    assert_eq!(collect(list).await.into_iter().map(|entry| entry.key).collect::<String>(), "abc");
    expect(&mut watch, &["a=1", "b=1", "c=1", "Synced", "-c", "d=2"]).await;

    compact(&client).await;
    assert_eq!(next(&mut slow_list).await.unwrap().key, "a");
    assert_eq!(kind(next(&mut slow_list).await), ErrorKind::Unavailable);
    assert!(slow_list.next().await.is_none());
    expect(&mut slow_watch, &["a=1", "Reset", "a=1", "b=1", "d=2", "Synced"]).await;

    let mut cut_short = numbers.list().await.unwrap();
    cluster.stop().await;
    assert_eq!(next(&mut cut_short).await.unwrap().key, "a");
    assert_eq!(kind(next(&mut cut_short).await), ErrorKind::Stopped);
}

#[tokio::test]
async fn streams_continue_after_an_entry_that_does_not_decode() {
    let cluster = start(1).await;
    let client = cluster.client(0);
    let numbers = client.kv::<usize>("n/");
    let mut watch = numbers.watch().await.unwrap();
    client.kv::<bool>("n/").put("a", &true).await.unwrap();
    let binary_key = PutRequest { key: b"n/\xff".to_vec().into(), value: "1".into(), ..Default::default() };
    KvClient::new(client.channel()).put(binary_key).await.unwrap();
    numbers.put("b", &2).await.unwrap();
    expect(&mut watch, &["Synced", "Decode", "Decode", "b=2"]).await;

    let error = numbers.get("a").await.unwrap_err();
    let cause = error.downcast_ref::<DecodeError>().unwrap();
    assert_eq!(cause.location, "n/a");
    assert_eq!(cause.bytes, "true");

    let mut list = numbers.list().await.unwrap();
    assert_eq!(kind(next(&mut list).await), ErrorKind::Decode);
    assert_eq!(next(&mut list).await.unwrap().value, 2);
    cluster.stop().await;
}

#[tokio::test]
async fn a_watch_starts_over_if_its_changes_are_compacted() {
    let cluster = start(1).await;
    let numbers = cluster.client(0).kv::<usize>("n/");
    numbers.put("a", &1).await.unwrap();
    let mut watch = numbers.watch().await.unwrap();
    numbers.delete("a").await.unwrap();
    numbers.put("b", &2).await.unwrap();
    compact(&cluster.client(0)).await;
    expect(&mut watch, &["a=1", "Synced", "Reset", "b=2", "Synced"]).await;
    numbers.put("c", &3).await.unwrap();
    expect(&mut watch, &["c=3"]).await;
    cluster.stop().await;
}

#[tokio::test]
async fn an_isolated_member_serves_nothing_stale_and_its_watch_resumes() {
    let mut cluster = start(3).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let majority = cluster.client(leader).kv::<usize>("n/");
    let isolated = cluster.client(follower).timeout(10 * BRIEFLY).kv::<usize>("n/");
    let mut watch = None;
    until(async || watch.insert(isolated.watch().await).is_ok()).await;
    let mut watch = watch.unwrap().unwrap();
    majority.put("a", &1).await.unwrap();
    expect(&mut watch, &["Synced", "a=1"]).await;

    cluster.isolate(follower);
    majority.put("a", &2).await.unwrap();
    majority.delete("a").await.unwrap();
    assert_eq!(kind(next(&mut watch).await), ErrorKind::Unavailable);
    assert_eq!(kind(isolated.get("a").await), ErrorKind::Unavailable);
    assert_eq!(kind(cluster.client(follower).timeout(BRIEFLY).lock("job").await), ErrorKind::Unavailable);
    cluster.heal();
    expect(&mut watch, &["a=2", "-a"]).await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_dropped_put_is_applied_at_most_once_and_a_dropped_next_loses_nothing() {
    let cluster = start(1).await;
    let numbers = cluster.client(0).kv::<usize>("n/");
    let mut watch = numbers.watch().await.unwrap();
    expect(&mut watch, &["Synced"]).await;
    for point in 0..8 {
        assert!(watch.next().now_or_never().is_none());
        let put = tokio::spawn(numbers.put("a", &point).into_future());
        match soon(cancel_at(point, watch.next())).await {
            Some(item) => assert!(matches!(item, Some(Ok(Change::Put(entry))) if entry.value == point)),
            None => expect(&mut watch, &[format!("a={point}").as_str()]).await,
        }
        put.await.unwrap().unwrap();
    }

    let mut point = 0;
    while cancel_at(point, numbers.put("a", &point)).await.is_none() {
        point += 1;
    }
    let mut last = None;
    while last != Some(point) {
        let Ok(Change::Put(entry)) = next(&mut watch).await else { panic!("expected a put") };
        assert!(last < Some(entry.value));
        last = Some(entry.value);
    }
    cluster.stop().await;
}

#[tokio::test]
async fn a_client_that_outlives_its_member_is_stopped_and_does_not_prevent_a_restart() {
    let mut cluster = start(1).await;
    let client = cluster.client(0);
    let numbers = client.kv::<usize>("n/");
    let mut watch = numbers.watch().await.unwrap();
    numbers.put("a", &1).await.unwrap();
    expect(&mut watch, &["Synced", "a=1"]).await;

    cluster.restart(0).await.unwrap();
    assert!(soon(watch.next()).await.is_none());
    assert_eq!(kind(numbers.put("b", &2).await), ErrorKind::Stopped);
    assert_eq!(kind(numbers.watch().await), ErrorKind::Stopped);
    assert_eq!(kind(client.lock("job").await), ErrorKind::Stopped);
    assert_eq!(count(&cluster.client(0), "").await, 1);
    cluster.stop().await;
}
