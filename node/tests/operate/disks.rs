//! Disks that are lost, fall behind, fill up, or fail.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::task::JoinSet;
use triune_kv::pb::etcdserverpb::cluster_client::ClusterClient;
use triune_kv::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use triune_kv::pb::etcdserverpb::{HashKvRequest, MemberListRequest, MemberRemoveRequest};
use triune_storage::{Disk as _, DiskError, DiskFile, FileDisk, OpenMode};

use super::{GoodClient, channel, get, put, runtime, serving};
use crate::harness::{Cluster, Server, until_async};

/// Waits until the member has applied `revision`.
async fn hash_kv_at(endpoint: &str, revision: i64) -> u32 {
    let channel = channel(endpoint);
    until_async("the member hashes its state", || async {
        let request = HashKvRequest { revision };
        Some(MaintenanceClient::new(channel.clone()).hash_kv(request).await.ok()?.into_inner().hash)
    })
    .await
}

/// Writes `count` keys of `bytes` bytes, 32 at a time.
async fn fill(endpoint: &str, prefix: &str, count: usize, bytes: usize) -> i64 {
    let channel = channel(endpoint);
    let value = vec![b'x'; bytes];
    let write_every_32nd = async |first: usize| {
        let mut last = 0;
        for n in (first..count).step_by(32) {
            let key = format!("{prefix}{n}");
            last = until_async("a put succeeds", || async { put(&channel, &key, &value).await.ok() }).await;
        }
        last
    };
    join_all((0..32).map(write_every_32nd)).await.into_iter().max().unwrap()
}

#[test]
fn a_wiped_member_comes_back_by_itself_and_votes_again() {
    runtime().block_on(async {
        let mut cluster = Cluster::start(Server::Triune { disk: "real" });
        let endpoints = cluster.endpoints();
        let members = |list: triune_kv::pb::etcdserverpb::MemberListResponse| {
            let mut ids: Vec<_> = list.members.iter().map(|m| (m.name.clone(), m.id, m.is_learner)).collect();
            ids.sort();
            ids
        };
        let list = || async {
            let mut client = ClusterClient::new(channel(&cluster.endpoints()[0]));
            client.member_list(MemberListRequest { linearizable: true }).await.ok().map(tonic::Response::into_inner)
        };
        let before = members(until_async("members are listed", list).await);
        assert_eq!(before.len(), 3);
        fill(&endpoints[0], "k", 200, 100).await;
        let good = GoodClient::start(&endpoints[0]);
        cluster.kill(2);
        std::fs::remove_dir_all(cluster.data(2)).unwrap();
        cluster.launch(2);
        let wiped = channel(&endpoints[2]);
        serving(&wiped).await;
        assert!(get(&wiped, "k199", true).await.unwrap().is_some(), "the state is back");
        // It keeps its member id, and becomes a voter again.
        until_async("it votes again", || async {
            let mut client = ClusterClient::new(channel(&endpoints[0]));
            let now = client.member_list(MemberListRequest { linearizable: true }).await.ok()?.into_inner();
            (members(now) == before).then_some(())
        })
        .await;
        good.saw_no_failure().await;
        // Its vote counts: with another member down, the remaining two still serve.
        cluster.kill(1);
        until_async("the cluster serves with its vote", || async { put(&wiped, "after", b"1").await.ok() }).await;

        let log = cluster.log_text(2);
        let from_itself = log.lines().find(|line| line.contains("wrong node id") && line.contains(r#"name="m2""#));
        assert_eq!(from_itself, None, "it has dialed its old disk ID");
    });
}

/// Flips a bit in a stopped member's log, in a value counted back from the newest.
fn corrupt_log(data: &Path, prefix: &str, before_newest: usize) {
    let mut found = BTreeMap::new();
    for file in std::fs::read_dir(data.join("wal")).unwrap() {
        let path = file.unwrap().path();
        let bytes = std::fs::read(&path).unwrap();
        let places = bytes.windows(prefix.len()).enumerate().filter(|(_, window)| *window == prefix.as_bytes());
        for (at, _) in places {
            let digits = bytes.get(at + prefix.len()..at + prefix.len() + DIGITS);
            let number = digits.and_then(|digits| std::str::from_utf8(digits).ok()?.parse::<u64>().ok());
            found.extend(number.map(|number| (number, (path.clone(), at as u64))));
        }
    }
    let (path, at) = found.into_values().rev().nth(before_newest).expect("the log holds what was written");
    let file = std::fs::File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 1], at).unwrap();
}

const DIGITS: usize = 8;

/// Entries after the last flush are still needed, so corrupt ones are fetched from the leader.
#[test]
fn a_corrupt_log_is_repaired_from_the_leader_and_the_member_votes_again() {
    runtime().block_on(async {
        let mut cluster = Cluster::start(Server::Triune { disk: "real" });
        let endpoints = cluster.endpoints();
        let whole_again = |cluster: &Cluster| cluster.log_text(2).matches("log repair complete").count();
        let (number, stop) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
        let mut writers = JoinSet::new();
        for _ in 0..16 {
            let (client, number, stop) = (channel(&endpoints[0]), Arc::clone(&number), Arc::clone(&stop));
            writers.spawn(async move {
                while !stop.load(Ordering::Relaxed) {
                    let n = number.fetch_add(1, Ordering::Relaxed);
                    // An election may interrupt one of them without a response.
                    let _ = put(&client, "damaged", format!("value {n:0DIGITS$}").as_bytes()).await;
                }
            });
        }
        // If the state was flushed just before the kill, the member does not need the corrupt entry.
        for _ in 0..20 {
            let before = number.load(Ordering::Relaxed);
            until_async("enough is written", || async {
                (number.load(Ordering::Relaxed) > before + 500).then_some(())
            })
            .await;
            cluster.kill(2);
            corrupt_log(&cluster.data(2), "value ", 40);
            cluster.launch(2);
            serving(&channel(&endpoints[2])).await;
            if whole_again(&cluster) > 0 {
                break;
            }
        }
        stop.store(true, Ordering::Relaxed);
        writers.join_all().await;
        until_async("the corrupt log is repaired", || async { (whole_again(&cluster) > 0).then_some(()) }).await;
        assert!(
            !cluster
                .data(2)
                .read_dir()
                .unwrap()
                .any(|entry| { entry.unwrap().file_name().to_string_lossy().starts_with("retired") })
        );
        let revision = put(&channel(&endpoints[0]), "after", b"1").await.unwrap();
        let hash = |at: usize| hash_kv_at(&endpoints[at], revision);
        assert_eq!(hash(0).await, hash(2).await);
        // Its vote counts: with another member down, the remaining two still serve.
        cluster.kill(1);
        let mended = channel(&endpoints[2]);
        until_async("the cluster serves with its vote", || async { put(&mended, "vote", b"1").await.ok() }).await;
    });
}

/// With two voters, the other cannot lead alone, so a new disk id could never be admitted.
#[test]
fn a_corrupt_log_that_cannot_be_repaired_is_left_in_place() {
    runtime().block_on(async {
        let mut cluster = Cluster::start(Server::Triune { disk: "real" });
        let endpoints = cluster.endpoints();
        let client = channel(&endpoints[0]);
        until_async("one of three is removed", || async {
            let mut members = ClusterClient::new(client.clone());
            let list = members.member_list(MemberListRequest { linearizable: true }).await.ok()?.into_inner().members;
            let Some(last) = list.iter().find(|member| member.name == "m2") else { return Some(()) };
            let _ = members.member_remove(MemberRemoveRequest { id: last.id }).await;
            None
        })
        .await;
        // If the state was flushed just before the kill, the member does not need the corrupt entry.
        let mut ended = None;
        for round in 0..20 {
            for n in 0..300 {
                let value = format!("value {:0DIGITS$}", round * 300 + n);
                until_async("a write is taken", || async { put(&client, "damaged", value.as_bytes()).await.ok() })
                    .await;
            }
            cluster.kill(1);
            corrupt_log(&cluster.data(1), "value ", 5);
            cluster.launch(1);
            let again = channel(&endpoints[1]);
            while ended.is_none() && get(&again, "damaged", false).await.is_err() {
                ended = cluster.exited(1);
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            if ended.is_some() {
                break;
            }
        }
        let text = cluster.log_text(1);
        assert_eq!(ended.and_then(|status| status.code()), Some(1), "{text}");
        assert!(text.contains("left in place") && text.contains("triune recover"), "{text}");
        let names = cluster.data(1).read_dir().unwrap().map(|entry| entry.unwrap().file_name()).collect::<Vec<_>>();
        assert!(!names.iter().any(|name| name.to_string_lossy().starts_with("retired")), "{names:?}");
    });
}

#[test]
fn a_follower_far_behind_catches_up_while_writes_continue() {
    runtime().block_on(async {
        // 8 MiB of state at 2 MiB/s: the snapshot takes several seconds on any machine.
        let flags = ["--consensus-log-retention-size", "1MiB", "--consensus-snapshot-rate", "2MiB"];
        let mut cluster = Cluster::start_with(Server::Triune { disk: "real" }, &flags);
        let endpoints = cluster.endpoints();
        cluster.kill(2);
        fill(&endpoints[0], "behind", 4_000, 2_048).await;
        let good = GoodClient::start(&endpoints[0]);
        // The log is compacted only after a flush. One may be running, the next covers these writes, and a third
        // follows the compaction.
        for endpoint in &endpoints[..2] {
            let flushes = || crate::monitoring::metric(endpoint, "etcd_disk_backend_commit_duration_seconds_count");
            let enough = flushes().await.unwrap() + 3.0;
            until_async("the log is released", || async { flushes().await.filter(|count| *count >= enough) }).await;
        }
        let began = std::time::Instant::now();
        cluster.launch(2);
        // The first chunk creates this file. The transfer then stays unfinished for as long as the follower is paused.
        let successor = cluster.data(2).join(triune_storage::layout::group_successor(0));
        until_async("the snapshot begins", || async { successor.exists().then_some(()) }).await;
        cluster.pause(2);
        let before = good.writes();
        until_async("writes continue during the transfer", || async { (good.writes() > before + 10).then_some(()) })
            .await;
        cluster.resume(2);
        let late = channel(&endpoints[2]);
        serving(&late).await;
        let took = began.elapsed();
        let revision = put(&late, "last", b"1").await.unwrap();
        assert_eq!(hash_kv_at(&endpoints[0], revision).await, hash_kv_at(&endpoints[2], revision).await);
        assert!(cluster.log_text(2).contains("snapshot"), "it came by a snapshot, not entry by entry");
        assert!(took > Duration::from_secs(3), "the snapshot is held to its rate, and took {took:?}");
        good.saw_no_failure().await;
    });
}

/// `triune dev` in a directory of its own.
struct Dev {
    child: Child,
    offset: u16,
    dir: std::path::PathBuf,
}

impl Dev {
    fn start(extra: &[&str]) -> (Self, String) {
        Self::start_in(crate::harness::scratch(), crate::harness::free_ports_offset(), extra)
    }

    /// Returns once it has printed its instructions, or exited.
    fn start_in(dir: std::path::PathBuf, offset: u16, extra: &[&str]) -> (Self, String) {
        let mut command = Command::new(env!("CARGO_BIN_EXE_triune"));
        command.args(["dev", "--port-offset", &offset.to_string(), "--data-dir"]).arg(&dir).args(extra);
        let log = std::fs::File::create(dir.with_extension("log")).unwrap();
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log).spawn().unwrap();
        let out = BufReader::new(child.stdout.take().unwrap());
        let mut block = String::new();
        for line in out.lines() {
            let line = line.unwrap();
            block.push_str(&line);
            block.push('\n');
            if block.contains("etcdctl") {
                break;
            }
        }
        (Self { child, offset, dir }, block)
    }

    fn endpoint(&self, member: u16) -> String {
        format!("127.0.0.1:{}", 2_379 + 100 * (member - 1) + self.offset)
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.dir.with_extension("log")).unwrap_or_default()
    }

    fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        self.kill();
        if !std::thread::panicking() {
            let _ = std::fs::remove_dir_all(&self.dir);
            let _ = std::fs::remove_file(self.dir.with_extension("log"));
        }
    }
}

#[test]
fn dev_prints_instructions_once_all_members_are_ready() {
    runtime().block_on(async {
        let (dev, block) = Dev::start(&[]);
        assert!(block.contains(&dev.endpoint(1)), "{block}");
        for member in 1..=3 {
            put(&channel(&dev.endpoint(member)), "ready", b"1").await.unwrap();
        }
    });
}

#[test]
fn dev_starts_again_without_a_removed_member() {
    runtime().block_on(async {
        let (mut dev, _) = Dev::start(&[]);
        let second = dev.endpoint(2);
        until_async("a put succeeds", || async { put(&channel(&second), "kept", b"1").await.ok() }).await;
        crate::harness::triune(&[&"member", &"remove", &"m1", &"--timeout=60s", &"--endpoints", &second]).unwrap();
        until_async("m1 stops", || std::future::ready(dev.log().find("because it was removed"))).await;
        dev.kill();

        let restart = async || {
            let (mut again, block) = Dev::start_in(dev.dir.clone(), dev.offset, &[]);
            assert!(block.contains(&second), "{block}{}", again.log());
            let kept =
                until_async("a get succeeds", || async { get(&channel(&second), "kept", false).await.ok() }).await;
            assert_eq!(kept.unwrap(), b"1");
            again.kill();
            again
        };
        let _keeps_the_data = restart().await;
        std::fs::remove_dir_all(dev.dir.join("m1")).unwrap();
        restart().await;
    });
}

#[test]
fn dev_and_start_leave_each_others_data_alone() {
    runtime().block_on(async {
        let mut cluster = Cluster::prepare(Server::Triune { disk: "real" });
        let member = channel(&cluster.endpoints()[1]);
        cluster.start_by(1, &[]);
        cluster.launch(1);
        until_async("a put succeeds", || async { put(&member, "kept", b"1").await.ok() }).await;
        cluster.kill(1);

        let (dev, _) = Dev::start_in(cluster.dir().to_owned(), crate::harness::free_ports_offset(), &["--fresh"]);
        assert!(dev.log().contains("m1 was not created by `triune dev`"), "{}", dev.log());
        cluster.launch(1);
        assert_eq!(
            until_async("a get succeeds", || async { get(&member, "kept", false).await.ok() }).await.unwrap(),
            b"1"
        );

        cluster.kill(1);
        std::fs::write(cluster.data(1).join(triune_storage::layout::DEV_MARKER), "").unwrap();
        cluster.launch(1);
        until_async("start exits", || std::future::ready(cluster.exited(1))).await;
        assert!(cluster.log_text(1).contains("belongs to `triune dev`"), "{}", cluster.log_tail(1));
    });
}

#[test]
fn dev_rejects_members_of_different_clusters() {
    runtime().block_on(async {
        let (mut dev, _) = Dev::start(&[]);
        put(&channel(&dev.endpoint(1)), "one", b"1").await.unwrap();
        dev.child.kill().unwrap();
        dev.child.wait().unwrap();
        // Force one member into a new cluster. The other two remain a majority of the old one.
        let mut recover = Command::new(env!("CARGO_BIN_EXE_triune"));
        recover.args(["recover", "--force-new-cluster", "--data-dir"]).arg(dev.dir.join("m1"));
        let recovered = recover.stdin(Stdio::null()).output().unwrap();
        assert!(recovered.status.success(), "{}", String::from_utf8_lossy(&recovered.stderr));

        let (mut other, block) = Dev::start_in(dev.dir.clone(), dev.offset, &["--members", "2"]);
        let status = other.child.wait().unwrap();
        assert!(!status.success() && !block.contains("etcdctl"), "{status}: {block}");
        assert!(other.log().contains("the same --members") && other.log().contains("--fresh"), "{}", other.log());

        let (mut mixed, block) = Dev::start_in(dev.dir.clone(), dev.offset, &[]);
        let status = mixed.child.wait().unwrap();
        assert!(!status.success() && !block.contains("etcdctl"), "{status}: {block}");
        assert!(
            mixed.log().contains("different clusters: m1 of") && mixed.log().contains("--fresh"),
            "{}",
            mixed.log()
        );
    });
}

#[test]
fn a_member_of_dev_whose_disk_fails_leaves_the_others_serving_and_comes_back() {
    runtime().block_on(async {
        let (dev, _) = Dev::start(&["--disk", "fail-sync=60"]);
        let (first, second) = (channel(&dev.endpoint(1)), channel(&dev.endpoint(2)));
        // Writes until the first member's disk reaches its failing sync. The call that hits it may fail.
        until_async("the first member's disk fails", || async {
            let _ = put(&second, "drive", b"1").await;
            dev.log().contains("storage failed, and the member stopped writing").then_some(())
        })
        .await;
        // If it was the leader, the other two serve only after an election.
        until_async("the others serve", || async { put(&second, "while", b"1").await.ok() }).await;
        let good = GoodClient::start(&dev.endpoint(2));
        serving(&first).await;
        assert_eq!(get(&first, "while", false).await.unwrap(), Some(b"1".to_vec()));
        let before = good.writes();
        until_async("writes continue after its return", || async { (good.writes() > before + 10).then_some(()) }).await;
        good.saw_no_failure().await;
    });
}

/// A 64 MiB tmpfs under each member. Mounting needs root.
pub struct SmallDisks([std::path::PathBuf; 3]);

impl SmallDisks {
    pub fn mount(cluster: &Cluster) -> Self {
        let disks = Self([0, 1, 2].map(|at| cluster.data(at)));
        for dir in &disks.0 {
            std::fs::create_dir_all(dir).unwrap();
            let mounted = Command::new("mount").args(["-t", "tmpfs", "-o", "size=64m", "tmpfs"]).arg(dir).status();
            assert!(mounted.unwrap().success(), "a tmpfs can be mounted");
        }
        disks
    }
}

impl Drop for SmallDisks {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").args(&self.0).status();
    }
}

#[test]
#[ignore = "needs root or etcdctl; the gate runs it"]
fn a_full_disk_has_the_space_of_a_removed_file_immediately() {
    // Two such files do not fit.
    const FILE_BYTES: u64 = 48 << 20;
    let cluster = Cluster::prepare(Server::Triune { disk: "real" });
    let _disks = SmallDisks::mount(&cluster);
    let disk = FileDisk::open(cluster.data(0)).unwrap();
    let create = |name| disk.open(name, OpenMode::CreateNew).unwrap();
    let free_bytes = || disk.space().unwrap().unwrap().free;
    let data = vec![7; FILE_BYTES as usize];
    let allocate = |file: &dyn DiskFile| file.allocate(FILE_BYTES);
    let write = |file: &dyn DiskFile| file.write_at(0, &data);
    let write_vectored = |file: &dyn DiskFile| file.write_vectored_at(0, &[&data]);
    let ways: [&dyn Fn(&dyn DiskFile) -> _; 3] = [&allocate, &write, &write_vectored];

    allocate(&*create("file")).unwrap();
    for fill in ways.repeat(5) {
        // The rest of the disk is taken too, so that the first byte already needs the removed file's space.
        let ballast = disk.open("ballast", OpenMode::Create).unwrap();
        assert!(matches!(write(&*ballast), Err(DiskError::NoSpace { .. })));
        disk.remove("file").unwrap();
        assert!(free_bytes() >= FILE_BYTES);
        fill(&*create("file")).unwrap();
    }

    // A reader keeps the space, and nothing waits for it.
    let reader = disk.open("file", OpenMode::Read).unwrap();
    disk.remove("file").unwrap();
    let file = create("file");
    assert!(matches!(allocate(&*file), Err(DiskError::NoSpace { .. })));
    assert_eq!((free_bytes(), reader.len().unwrap()), (0, FILE_BYTES));
    drop(reader);
    allocate(&*file).unwrap();
}

#[test]
#[ignore = "needs root or etcdctl; the gate runs it"]
fn a_full_disk_rejects_writes_loses_nothing_and_recovers_by_deleting() {
    use tonic::Code;
    use triune_kv::pb::etcdserverpb::kv_client::KvClient;
    use triune_kv::pb::etcdserverpb::{CompactionRequest, DeleteRangeRequest};

    runtime().block_on(async {
        let mut cluster = Cluster::prepare(Server::Triune { disk: "real" });
        let _disks = SmallDisks::mount(&cluster);
        (0..3).for_each(|at| cluster.launch(at));
        let endpoints = cluster.endpoints();
        for endpoint in &endpoints {
            serving(&channel(endpoint)).await;
        }
        let client = channel(&endpoints[0]);
        let mut written = Vec::new();
        let error = loop {
            let key = format!("full{}", written.len());
            match put(&client, &key, &vec![b'y'; 256 << 10]).await {
                Ok(_) => written.push(key),
                Err(status) if status.code() == Code::ResourceExhausted => break status,
                Err(_) => {} // an unknown outcome while the disk fills
            }
            assert!(written.len() < 2_000, "the disk never fills");
        };
        assert_eq!(error.message(), "etcdserver: mvcc: database space exceeded");
        for key in &written {
            assert!(get(&client, key, false).await.unwrap().is_some(), "{key} was acknowledged and is lost");
        }
        // Deletes and compactions still work.
        let delete =
            DeleteRangeRequest { key: "full".into(), range_end: "fulm".into(), ..DeleteRangeRequest::default() };
        let revision = until_async("a delete is taken", || async {
            let done = KvClient::new(client.clone()).delete_range(delete.clone()).await.ok()?;
            Some(done.into_inner().header.unwrap().revision)
        })
        .await;
        let compact = CompactionRequest { revision, physical: true };
        until_async("a compaction is taken", || async {
            match KvClient::new(client.clone()).compact(compact).await {
                Ok(_) => Some(()),
                Err(status) => status.message().contains("compacted").then_some(()),
            }
        })
        .await;
        until_async("writes return by themselves", || async { put(&client, "again", b"1").await.ok() }).await;
        cluster.check_running();
        cluster.kill_all();
    });
}
