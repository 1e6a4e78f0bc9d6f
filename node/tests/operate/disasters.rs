//! Backup, restore and forced recovery of a cluster with data groups.

use std::collections::BTreeSet;
use std::fs;

use bytes::Bytes;
use serde_json::Value;
use triune_mq::wire::ErrorCode;

use crate::harness::{Cluster, Server, triune, until};
use crate::kafka::client::{Client, batch, fetch, page, produce};
use crate::rewind::JUMP_MIN;

/// Partition n of the topic `t` is in the nth data group.
struct Placed {
    cluster: Cluster,
    running: BTreeSet<usize>,
}

#[test]
fn a_backup_has_all_data_groups_and_each_initial_member_restores_its_share() {
    let is_full = std::env::var_os("TRIUNE_FULL").is_some();
    let (members, groups, initial_members, restored) = if is_full { (9, 24, 5, 6) } else { (4, 4, 4, 4) };
    let mut old = Placed::start(members, groups);
    // Several of these fill one chunk of a transfer, and several chunks one group.
    let value = |partition: usize, n: usize| Bytes::from(vec![(partition * 8 + n) as u8; 100_000]);
    for (n, partition) in (0..8).flat_map(|n| (0..groups).map(move |partition| (n, partition))) {
        old.produce(partition, value(partition, n));
    }
    let file = old.cluster.dir().join("backup");
    let save = |old: &Placed, via: usize| triune(&[&"backup", &file, &"--endpoints", &old.cluster.endpoints()[via]]);
    // Any voter of a group can supply its data for the backup.
    let stopped = old.voters()[0].clone();
    let via = (0..members).find(|n| !stopped.contains(n)).unwrap();
    old.kill(stopped[0]);
    let report = until("the backup succeeds", || save(&old, via).ok());
    assert!(report.contains(&format!("with {groups} data groups")), "{report}");
    if is_full {
        old.kill(stopped[1]);
        until("the group is named", || save(&old, via).err().filter(|error| error.contains("has no leader")));
    }
    old.cluster.kill_all();

    let mut new =
        Placed { cluster: Cluster::prepare_sized(SERVER, initial_members), running: (0..initial_members).collect() };
    let names = Vec::from_iter((0..initial_members).map(|n| format!("m{n}"))).join(",");
    let restore_as = |cluster: &Cluster, at, name: &str| {
        triune(&[&"restore", &file, &"--data-dir", &cluster.data(at), &"--name", &name, &"--initial-cluster", &names])
            .unwrap()
    };
    restore_as(&new.cluster, 0, "m1");
    new.cluster.launch(0);
    until("another member's share is rejected", || new.cluster.exited(0));
    assert!(new.cluster.log_text(0).contains("data groups of founder 2"), "{}", new.cluster.log_tail(0));
    fs::remove_dir_all(new.cluster.data(0)).unwrap();
    triune(&[&"restore", &file, &"--data-dir", &new.cluster.data(0)]).unwrap();
    assert_eq!(new.stored(0), groups, "without a name, it gets all");
    for at in 1..initial_members {
        restore_as(&new.cluster, at, &format!("m{at}"));
        assert!(new.stored(at) <= (3 * groups).div_ceil(initial_members));
    }
    (0..initial_members).for_each(|at| new.cluster.launch(at));
    new.balance();
    (initial_members..restored).for_each(|_| new.join());
    new.balance();
    until("each has its share", || (0..restored).all(|at| new.stored(at) == 3 * groups / restored).then_some(()));
    Client::connect(&new.cluster.kafka_addrs()[0]).create("later");
    for partition in 0..groups {
        assert!(new.produce(partition, value(partition, 8)) > JUMP_MIN);
        assert!(new.records(partition).into_iter().eq((0..9).map(|n| value(partition, n))), "partition {partition}");
    }
}

#[test]
fn a_survivor_keeps_its_data_groups_and_empties_the_others_only_on_request() {
    let mut placed = Placed::start(3, 4);
    (0..4).for_each(|partition| _ = placed.produce(partition, "old".into()));
    // Member 3 then votes under IDs that differ from its disk ID, and member 0 has erased a replica.
    placed.join();
    placed.balance();
    let voters = placed.voters();
    until("the moves are durable", || (0..4).all(|at| placed.stored(at) == 3).then_some(()));
    placed.cluster.kill_all();
    for survivor in [0, 3] {
        let (dir, lost) =
            (placed.cluster.data(survivor), voters.iter().position(|it| !it.contains(&survivor)).unwrap());
        let error = triune(&[&"recover", &"--force-new-cluster", &"--data-dir", &dir]).unwrap_err();
        assert!(
            error.contains(&format!("group {}: its partitions and cache slots become EMPTY", 2_000 + lost)),
            "{error}"
        );
        triune(&[&"recover", &"--force-new-cluster", &"--data-dir", &dir, &"--allow-empty"]).unwrap();
        placed.cluster.start_by(survivor, &[]);
        placed.cluster.launch(survivor);
        placed.running = [survivor].into();
        Client::connect(&placed.cluster.kafka_addrs()[survivor]).create("later");
        for partition in 0..4 {
            assert!(placed.produce(partition, "new".into()) > JUMP_MIN, "partition {partition} on m{survivor}");
            let expected: &[&str] = if partition == lost { &["new"] } else { &["old", "new"] };
            assert_eq!(placed.records(partition), expected, "partition {partition} on m{survivor}");
        }
        placed.kill(survivor);
    }
}

#[test]
#[ignore = "waits for the 5 s after which a voter counts as lost"]
fn a_data_group_continues_from_its_last_voter() {
    let mut placed = Placed::start(5, 1);
    placed.produce(0, "old".into());
    let voters = placed.voters().remove(0);
    voters[..2].iter().for_each(|at| placed.kill(*at));
    let (endpoint, file) = (placed.endpoint(), placed.cluster.dir().join("backup"));
    let save = || triune(&[&"backup", &file, &"--endpoints", &endpoint]);
    until("a backup names the group", || save().err().filter(|error| error.contains("group 2000 has no leader")));
    let report = until("it is recovered", || {
        triune(&[&"group", &"recover", &"2000", &"--force", &"--endpoints", &endpoint]).ok()
    });
    assert!(report.contains(&format!("continues from its replica on m{}", voters[2])), "{report}");
    assert!(placed.produce(0, "new".into()) > JUMP_MIN);
    until("it has three voters", || (placed.voters()[0].len() == 3).then_some(()));
    placed.kill(voters[2]);
    placed.cluster.launch(voters[2]);
    placed.running.insert(voters[2]);
    assert_eq!(placed.records(0), ["old", "new"]);
    until("a backup succeeds", || save().ok());
}

impl Placed {
    fn start(members: usize, groups: usize) -> Self {
        let initial_members = members.min(5);
        let mut placed =
            Self { cluster: Cluster::prepare_sized(SERVER, initial_members), running: (0..initial_members).collect() };
        (0..initial_members).for_each(|at| placed.cluster.launch(at));
        (0..initial_members).for_each(|at| placed.cluster.await_ready(at));
        placed.cluster.add_data_groups(groups);
        (initial_members..members).for_each(|_| placed.join());
        placed.balance();
        crate::kafka::command(&placed.cluster, &format!("topic create t --partitions {groups}"), "").unwrap();
        placed
    }

    fn join(&mut self) {
        let (at, endpoint) = (self.cluster.reserve(), self.endpoint());
        let (name, peers) = (format!("m{at}"), self.cluster.peer_addrs());
        until("the member is added", || {
            triune(&[&"member", &"add", &name, &"--peer-addr", &peers[at], &"--endpoints", &endpoint]).ok()
        });
        self.cluster.start_by(at, &[("--join", peers[0].clone())]);
        self.cluster.launch(at);
        self.running.insert(at);
        let has_groups = |voters: Vec<Vec<usize>>| voters.concat().contains(&at).then_some(());
        until("it has a group", || has_groups(self.voters()));
    }

    fn kill(&mut self, at: usize) {
        self.cluster.kill(at);
        self.running.remove(&at);
    }

    fn endpoint(&self) -> String {
        self.cluster.endpoints().swap_remove(*self.running.first().unwrap())
    }

    fn groups(&self) -> Value {
        let listed = || triune(&[&"group", &"list", &"--json", &"--endpoints", &self.endpoint()]).ok();
        serde_json::from_str(&until("the groups are listed", listed)).unwrap()
    }

    fn balance(&self) {
        until("the groups are balanced and have leaders", || {
            let list = self.groups();
            let are_led = list["groups"].as_array()?.iter().all(|group| group["leader"].is_string());
            (list["is_balanced"] == true && are_led).then_some(())
        });
    }

    /// The voters of each data group.
    fn voters(&self) -> Vec<Vec<usize>> {
        let number = |name: &Value| name.as_str()?.strip_prefix('m')?.parse().ok();
        let voters = |group: &Value| group["voters"].as_array().unwrap().iter().filter_map(number).collect();
        self.groups()["groups"].as_array().unwrap().iter().filter(|group| group["group"] != 0).map(voters).collect()
    }

    /// Counts the data groups that have segment files on this member.
    fn stored(&self, at: usize) -> usize {
        let dirs = fs::read_dir(self.cluster.data(at).join("mq")).unwrap().flatten();
        dirs.filter(|dir| fs::read_dir(dir.path()).is_ok_and(|mut files| files.next().is_some())).count()
    }

    fn at_a_voter<T>(&self, partition: usize, call: impl Fn(&mut Client) -> Result<T, ErrorCode>) -> T {
        until("a voter serves the partition", || {
            let voter = self.voters().swap_remove(partition).into_iter().find(|at| self.running.contains(at))?;
            let mut client = Client::connect(&self.cluster.kafka_addrs()[voter]);
            // While a member is down, a connection must not begin with a Fetch.
            client.metadata("t", false);
            call(&mut client).ok()
        })
    }

    fn produce(&self, partition: usize, value: Bytes) -> i64 {
        let mut request = produce("t", batch(value));
        request.topic_data[0].partition_data[0].index = partition as i32;
        self.at_a_voter(partition, |client| client.produce(&request))
    }

    fn records(&self, partition: usize) -> Vec<Bytes> {
        let (mut records, mut offset) = (Vec::new(), 0);
        loop {
            let mut request = fetch("t", offset, 0);
            request.topics[0].partitions[0].partition = partition as i32;
            let (more, Some(next)) = self.at_a_voter(partition, |client| page(client.call(&request))) else {
                return records;
            };
            records.extend(more);
            offset = next;
        }
    }
}

const SERVER: Server = Server::Triune { disk: "real" };
