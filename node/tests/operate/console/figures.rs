//! The figures of the first page and of the pages Clients and Sources, under a known load and as each member shows them.

use std::fs;
use std::os::unix::fs::symlink;
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use super::{ESCAPED, add_user, column, page, page_at, page_of, stat};
use crate::harness::{Cluster, Server, until};
use crate::kafka::client::{Client, batch, produce};
use crate::records::{command, secured_member};
use crate::redis::{Redis, one_member};
use crate::sources::database;

const SERVER: Server = Server::Triune { disk: "real" };
/// The shortest time between two rounds of a load.
const ROUND_INTERVAL: Duration = Duration::from_millis(200);
/// The time over which a load's rate is averaged.
const LOAD_WINDOW: Duration = Duration::from_secs(10);

/// When the rounds of a load have ended. A busy machine has fewer, so a test compares the figures with these.
#[derive(Default)]
struct Rounds(Mutex<Vec<Instant>>);

impl Rounds {
    fn per_s(&self) -> f64 {
        let recent = self.0.lock().unwrap().iter().filter(|end| end.elapsed() < LOAD_WINDOW).count();
        recent as f64 / LOAD_WINDOW.as_secs_f64()
    }
}

/// Repeats `round` until `check` returns.
fn under_load(mut round: impl FnMut(), check: impl FnOnce(&Rounds) + Send) {
    let rounds = Rounds::default();
    thread::scope(|scope| {
        let check = scope.spawn(|| check(&rounds));
        while !check.is_finished() {
            let began = Instant::now();
            round();
            rounds.0.lock().unwrap().push(Instant::now());
            thread::sleep(ROUND_INTERVAL.saturating_sub(began.elapsed()));
        }
    });
}

/// Waits until the first page of each running member has a value of this figure that is accepted.
fn await_figure(cluster: &Cluster, label: &str, accepts: impl Fn(&str) -> bool) {
    for member in cluster.running() {
        let what = format!("m{member} shows the right {label}");
        until(&what, || accepts(stat(&page_at(cluster, member, "/"), label)).then_some(()));
    }
}

/// Returns the number before this unit.
fn number(figure: &str, unit: &str) -> Option<f64> {
    figure.strip_suffix(unit)?.parse().ok()
}

/// Waits until each member shows about this many commits per second. The load must have just begun.
fn await_commit_rate(cluster: &Cluster, per_s: impl Fn() -> f64) {
    // A rate that only passes the right value on its way up must not count. A source's window has up to 15 seconds.
    let settled_at = Instant::now() + Duration::from_secs(16);
    await_figure(cluster, "Commits", |it| Instant::now() > settled_at && is_close(number(it, "/s"), per_s()));
}

/// Whether a rate is known, and within a tenth of the expected one.
fn is_close(rate: Option<f64>, expected: f64) -> bool {
    rate.is_some_and(|rate| (rate / expected - 1.0).abs() < 0.1)
}

/// Returns the latest total of the plot with this caption.
fn plotted_rate(page: &str, caption: &str) -> Option<f64> {
    let (_, plot) = page.split_once(&format!("<figcaption>{caption}</figcaption>"))?;
    let (_, latest) = plot.split_once("Latest: ")?;
    let (total, _) = latest.strip_prefix("total  ")?.split_once("/s")?;
    total.parse().ok()
}

/// Returns the requests and the KiB per second in the row of the page Clients that has this name.
fn row_rates(page: &str, name: &str) -> Option<(f64, Option<f64>)> {
    let row = page.split("<tr").find(|row| ["Client", "Topic"].iter().any(|it| column(row, it) == [name]))?;
    Some((column(row, "Requests/s")[0].parse().ok()?, number(&column(row, "Bytes/s")[0], " KiB")))
}

#[test]
fn health_and_fault_tolerance_follow_the_failures() {
    let mut cluster = Cluster::start_with(SERVER, &["--zone=east"]);
    await_figure(&cluster, "Health", |it| it == "Healthy");
    await_figure(&cluster, "Fault tolerance", |it| it == "1 member");
    command(&cluster, 0, "cluster-name shop").unwrap();
    until("the header has the name", || page(&cluster, "/topics").find(">shop</span>"));
    let first = page(&cluster, "/");
    assert_eq!([stat(&first, "Source lag"), stat(&first, "Recovery point")], ["No sources", "No archive"]);
    assert!(first.contains("It cannot tolerate the loss of zone east.") && !first.contains(">Groups</a>"), "{first}");
    assert_eq!(column(&first, "Zone"), ["east"; 3]);
    assert!(number(&column(&first, "Memory")[0], " MiB") > Some(1.0), "{first}");

    cluster.kill(2);
    await_figure(&cluster, "Fault tolerance", |it| it == "None");
    await_figure(&cluster, "Health", |it| it == "1 problem");
    cluster.kill(1);
    await_figure(&cluster, "Fault tolerance", |it| it == "No quorum");
    await_figure(&cluster, "Health", |it| it == "No leader");
}

#[test]
fn the_counts_of_keys_and_offsets_are_those_of_a_known_load() {
    let (cluster, addr) = one_member(&[]);
    let mut redis = Redis::connect(&addr);
    command(&cluster, 0, "topic create t --partitions 2").unwrap();
    redis.call(&["MQ.PRODUCE t k v PARTITION 0"; 3].join(";"));
    command(&cluster, 0, "consumer-group reset g t --to latest").unwrap();
    redis.call("MQ.PRODUCE t k v PARTITION 1;KV.PUT k 1;SET brief 1 PX 1;SET lasting 1");
    let revision = redis.call("KV.PUT k 2");

    for (path, heading, expected) in [
        ("/topics", "Partitions", &["2"][..]),
        ("/topic?name=t", "First offset", &["0", "0"]),
        ("/topic?name=t", "Next offset", &["3", "1"]),
        ("/consumer-groups", "Lag", &["1"]),
        ("/consumer-groups", "Topics", &["1"]),
        ("/consumer-group?id=g", "Offset", &["0", "3"]),
        ("/keys", "Version", &["2"]),
        ("/keys", "Mod revision", &[revision.trim_start_matches(':')]),
    ] {
        until(&format!("{heading} is {expected:?}"), || {
            (column(&page(&cluster, path), heading) == expected).then_some(())
        });
    }
    until("the key has expired", || (stat(&page(&cluster, "/cache"), "Expired") == "1").then_some(()));
    let cache = page(&cluster, "/cache");
    assert_eq!([stat(&cache, "Keys"), stat(&cache, "Evicted")], ["1", "0"]);
}

#[test]
fn commits_are_the_sum_of_the_members_without_failed_guards() {
    let cluster = Cluster::start(SERVER);
    let mut clients = [0, 1].map(|member| Redis::connect(&cluster.redis_addrs()[member]));
    let round = || {
        for redis in &mut clients {
            redis.call("MULTI;KV.PUT row 1;SET a 1;EXEC;MULTI;KV.CHECK row MOD 1;KV.PUT row 2;SET a 2;EXEC");
        }
    };
    under_load(round, |rounds| await_commit_rate(&cluster, || 2.0 * rounds.per_s()));
}

#[test]
fn request_and_byte_rates_are_the_sum_of_the_members() {
    let cluster = Cluster::start(SERVER);
    command(&cluster, 0, "topic create orders --partitions 1").unwrap();
    let mut caches = [0, 1].map(|member| Redis::connect(&cluster.redis_addrs()[member]));
    let mut producers = [0, 1].map(|member| Client::connect(&cluster.kafka_addrs()[member]));
    for redis in &mut caches {
        redis.call("CLIENT SETNAME shop");
    }
    let value = "v".repeat(4 << 10);
    let pipeline = format!("SET a {value};GET a;GET a");
    let order = produce("orders", batch(vec![0; 16 << 10]));

    let round = || {
        for (redis, producer) in caches.iter_mut().zip(&mut producers) {
            redis.call(&pipeline);
            producer.produce(&order).unwrap();
        }
    };
    under_load(round, |rounds| {
        let matches = |rate, per_round: f64| is_close(rate, per_round * rounds.per_s());
        // A rate that only passes the right value on its way up must not count. The windows have up to 20 seconds.
        let settled_at = Instant::now() + Duration::from_secs(21);
        until("the windows are full", || (Instant::now() > settled_at).then_some(()));
        for (caption, per_round) in [("Redis commands per second", 6.0), ("Kafka requests per second", 2.0)] {
            until(caption, || matches(plotted_rate(&page_at(&cluster, 2, "/"), caption), per_round).then_some(()));
        }
        // `test` is the producers' client ID. Bytes count in both directions.
        for (name, per_round, kib_per_round) in [("shop", 6.0, 24.0), ("test", 2.0, 32.0), ("orders", 2.0, 32.0)] {
            until(&format!("{name} has its rates"), || {
                let (requests, kib) = row_rates(&page_at(&cluster, 2, "/clients"), name)?;
                (matches(Some(requests), per_round) && matches(kib, kib_per_round)).then_some(())
            });
        }
        until("the topic has its rate of records", || {
            let rate = column(&page_at(&cluster, 2, "/topics"), "Records/s").pop()?;
            matches(rate.parse().ok(), 2.0).then_some(())
        });
    });
}

#[test]
fn the_recovery_point_ages_while_the_archive_is_unavailable() {
    let mut cluster = Cluster::prepare(SERVER);
    let [archive, mount] = ["archive", "mount"].map(|name| cluster.dir().join(name));
    fs::create_dir(&archive).unwrap();
    symlink(&archive, &mount).unwrap();
    cluster.flag(format!("--archive={}", mount.display()).leak());
    cluster.bootstrap();
    let is_recent = |it: &str| number(it, " s ago").is_some_and(|seconds| seconds < 3.0);
    await_figure(&cluster, "Recovery point", is_recent);

    fs::remove_file(&mount).unwrap();
    let lost_at = Instant::now();
    assert_eq!(Redis::connect(&cluster.redis_addrs()[0]).call("SET a 1"), "+OK");
    await_figure(&cluster, "Recovery point", |it| {
        let outage = lost_at.elapsed().as_secs_f64();
        number(it, " s ago").is_some_and(|seconds| seconds > 6.0 && (seconds - outage).abs() < 3.0)
    });

    symlink(&archive, &mount).unwrap();
    await_figure(&cluster, "Recovery point", is_recent);
}

#[test]
#[ignore = "needs PostgreSQL; .ci/long has it"]
fn a_source_counts_its_transactions_and_lags_while_it_is_blocked() {
    let (postgres, source) = database();
    let cluster = Cluster::start_with(SERVER, &[source]);
    await_figure(&cluster, "Source lag", |it| it == "0 ms");

    // A hundred transactions per second are more than the source's batches.
    let load = "SET synchronous_commit = off; DO $$ DECLARE began timestamptz := now(); BEGIN
        FOR n IN 1..15000 LOOP
            PERFORM triune.put('a', 'b'); UPDATE load SET sent = n WHERE is_running; EXIT WHEN NOT FOUND; COMMIT;
            PERFORM pg_sleep_until(began + n * interval '10 ms');
        END LOOP; ROLLBACK; END $$";
    postgres.sql("CREATE TABLE load AS SELECT 0 AS sent, true AS is_running");
    thread::scope(|scope| {
        scope.spawn(|| postgres.sql(load));
        await_commit_rate(&cluster, || 100.0);
        postgres.sql("UPDATE load SET is_running = false");
    });
    let sent = postgres.sql("SELECT sent FROM load");
    let applied = || stat(&page_at(&cluster, 1, "/sources"), "Applied").replace(',', "");
    until("all transactions are counted", || (applied() == sent).then_some(()));

    postgres.sql(
        "REVOKE EXECUTE ON FUNCTION triune.read FROM reader;
        SELECT triune.put('a', 'c'); SELECT triune.put('a', 'd');
        UPDATE triune.commits SET committed_at = committed_at - interval '3 hours'",
    );
    await_figure(&cluster, "Source lag", |it| it == "3 h");
    for member in 0..3 {
        let sources = page_at(&cluster, member, "/sources");
        assert_eq!(["State", "Lag", "Backlog"].map(|label| stat(&sources, label)), ["waiting", "3 h", "2"]);
        assert!(sources.contains("Lag (s)") && sources.contains(r#"aria-label="Latest: 3 h""#), "{sources}");
    }

    postgres.crash();
    await_figure(&cluster, "Source lag", |it| it == "Unknown");
}

#[test]
#[ignore = "needs PostgreSQL; the gate runs it"]
fn only_root_sees_the_tracked_tables_and_the_reasons_for_rejections() {
    let (postgres, source) = database();
    let cluster = secured_member(&[source]);
    add_user(&cluster, "monitor", &[]);
    // The source's user may not write anything.
    add_user(&cluster, "shop", &[]);
    until("the details are listed", || page_of(&cluster, "root", "/sources").find("No table is tracked"));
    postgres.sql(
        r#"CREATE TABLE "<b>" (id int PRIMARY KEY); SELECT triune.track('"<b>"', '<b>{id}', 0);
        CREATE TABLE later (id int PRIMARY KEY, gone int); SELECT triune.track('later', invalidate => '{gone}', database => 0);
        ALTER TABLE later DROP gone;
        SELECT triune.publish('secret', 'key', 'one'); SELECT triune.publish('secret', 'key', 'two')"#,
    );
    let sources = || page_of(&cluster, "root", "/sources");
    let first = until("both are rejected", || Some(sources()).filter(|page| stat(page, "Rejected") == "2"));
    assert!(first.contains("Reasons for rejections"), "{first}");
    postgres.sql(r"INSERT INTO triune.rejected (txn, n, reason, committed_at) VALUES (1, 1, E'<b>\u202e', now())");

    let sources = until("the details arrive", || {
        Some(page_of(&cluster, "root", "/sources"))
            .filter(|it| column(it, "Reason").len() == 2 && it.contains(r"u{202e}"))
    });
    let reasons = column(&sources, "Reason");
    assert_eq!(column(&sources, "Transactions"), ["1", "2"]);
    assert_eq!(reasons[0], format!(r"{ESCAPED}\u{{202e}}"));
    assert_eq!(
        reasons[1],
        postgres.sql("SELECT DISTINCT reason FROM triune.rejected WHERE txn <> 1").replace('"', "&quot;")
    );
    assert_eq!(column(&sources, "Table"), ["public.later".to_owned(), format!("public.&quot;{ESCAPED}&quot;")]);
    assert_eq!(column(&sources, "Invalidates"), ["{gone}".to_owned(), format!("{ESCAPED}{{id}}")]);
    assert!(column(&sources, "State")[0].starts_with("failing: the column gone does not exist"), "{sources}");
    assert!(sources.contains("<code>triune source retry shop</code>") && !sources.contains('`'), "{sources}");

    let limited = page_of(&cluster, "monitor", "/sources");
    assert_eq!(stat(&limited, "Rejected"), "3");
    assert!(!limited.contains("<td") && !limited.contains(ESCAPED), "{limited}");
    assert!(!limited.contains("secret") && !limited.contains("topic?name"), "{limited}");

    postgres.sql("REVOKE EXECUTE ON FUNCTION triune.list_rejections FROM reader");
    let failed = until("the error is shown", || {
        Some(page_of(&cluster, "root", "/sources")).filter(|it| it.contains("triune.allow(ROLE, 'source')"))
    });
    assert_eq!(stat(&failed, "State"), "running");
}
