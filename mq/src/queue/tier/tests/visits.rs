//! The real visits of two members, run against one queue and buckets in memory.

use std::collections::BTreeMap;

use bytes::Bytes;
use triune_member::api::{Call, Time};
use triune_transport::GroupId;

use super::change;
use crate::Setting::{LocalRetentionBytes, RemoteStorageEnable, SegmentBytes};
use crate::queue::Queue;
use crate::queue::tests::{append, record, restart, setup};
use crate::store::{MqStore, Op, Query, QueueReply};
use crate::tasks::io::{Finding, TaskError};
use crate::tasks::simulated::{BucketRequest, BucketResult, IoRequest, SimTask};
use crate::tasks::tier::{Visitor, check_bucket, update_bucket};
use crate::tier::Audit;

type Objects = BTreeMap<String, Bytes>;

struct Group {
    queue: Queue,
    /// What the visiting member sees as its bucket.
    objects: Objects,
    /// The bucket rejects every put while it holds this much.
    quota_bytes: usize,
    /// The bits to flip in the first byte of the next reads of a token, from last to first.
    token_flips: Vec<u8>,
    findings: Vec<Finding>,
    /// The number of log entries, which is also their source of randomness.
    entries: u64,
}

impl Group {
    /// Returns a group whose member 0 has uploaded `count` objects, and whose member 1 has checked them.
    fn with_objects(count: usize) -> Self {
        let mut queue = setup().0;
        queue.alter_topic(&change(&[(RemoteStorageEnable, "true"), (SegmentBytes, "1")])).unwrap();
        let mut group = Self {
            queue,
            objects: Objects::new(),
            quota_bytes: usize::MAX,
            token_flips: vec![],
            findings: vec![],
            entries: 0,
        };
        for _ in 0..count {
            group.produce();
            group.lead(0);
        }
        group.check(1);
        assert_eq!(group.keys().len(), count);
        group
    }

    fn produce(&mut self) {
        append(&mut self.queue, 0, &[record(900)]);
        // Only flushed records are uploaded.
        restart(&mut self.queue);
    }

    /// Lists the objects with records.
    fn keys(&self) -> Vec<String> {
        self.objects.keys().filter(|key| key.contains("/t/")).cloned().collect()
    }

    fn fill_bucket(&mut self) {
        self.quota_bytes = self.objects.values().map(Bytes::len).sum();
    }

    fn check(&mut self, member: u32) {
        self.run(check_task(member, None).on_follower());
    }

    /// Continues `audit` for one visit, and returns what that has found.
    fn audit(&mut self, audit: &mut Audit) -> Vec<Finding> {
        self.run(check_task(1, Some(audit)).on_follower());
        std::mem::take(&mut self.findings)
    }

    /// Runs both visits, as the shell does on the leader.
    fn lead(&mut self, member: u32) {
        self.run(check_task(member, None));
        self.run(SimTask::new(GroupId(0), async move |io| update_bucket(io, visitor(member), 0).await));
    }

    fn run(&mut self, mut task: SimTask<'_>) {
        while let Some(request) = task.resume(Some(Time { log_ms: NOW_MS, wall_offset_ms: 0 })) {
            match request {
                IoRequest::Call(call) => task.complete_call(Ok(self.respond(&call))),
                IoRequest::Bucket(request) => task.complete_bucket_request(self.use_bucket(request)),
                IoRequest::Blocking | IoRequest::Sleep(_) => {}
            }
        }
        self.findings.extend(task.take_findings());
    }

    fn use_bucket(&mut self, request: BucketRequest) -> BucketResult {
        let is_full = self.objects.values().map(Bytes::len).sum::<usize>() >= self.quota_bytes;
        match request {
            BucketRequest::Get(key, _) if key.ends_with(".token") && !self.token_flips.is_empty() => {
                let mut token = self.objects[&key].to_vec();
                token[0] ^= self.token_flips.pop().unwrap();
                Ok(Some(token.into()))
            }
            BucketRequest::Get(key, bytes) => {
                Ok(self.objects.get(&key).map(|it| it.slice(bytes.start as usize..bytes.end as usize)))
            }
            BucketRequest::Put(..) if is_full => Err(TaskError::Bucket),
            BucketRequest::Put(key, object) => {
                self.objects.insert(key, object);
                Ok(None)
            }
            BucketRequest::Delete(key) => {
                self.objects.remove(&key);
                Ok(None)
            }
        }
    }

    fn respond(&mut self, call: &Call) -> QueueReply {
        match call {
            Call::Write { ops, .. } => {
                let Some(Op::Tier(op)) = ops.as_slice()[0].get::<Op>() else { panic!("unexpected write") };
                self.entries += 1;
                QueueReply::Tiered(self.queue.apply_tier(op, NOW_MS, self.entries))
            }
            Call::Read { query, .. } => match query.get::<MqStore>() {
                Some(Query::Tier { .. }) => QueueReply::TierWork(self.queue.tier_work(NOW_MS, 0).into()),
                Some(Query::TierChecks(query)) => QueueReply::TierChecks(self.queue.tier_checks(query).map(Box::new)),
                _ => panic!("unexpected read"),
            },
            _ => panic!("unexpected call"),
        }
    }
}

fn check_task(member: u32, audit: Option<&mut Audit>) -> SimTask<'_> {
    SimTask::new(GroupId(0), async move |io| check_bucket(io, visitor(member), audit).await)
}

fn visitor(ordinal: u32) -> Visitor {
    Visitor { cluster_id: 1, group: GroupId(0), ordinal, disk: ordinal.into(), directory: 0, is_alone: false }
}

const NOW_MS: u64 = 30;

#[test]
fn a_full_bucket_that_rejects_even_the_token_can_be_emptied() {
    let mut group = Group::with_objects(2);
    group.fill_bucket();
    group.queue.delete_topic("t").unwrap();
    group.lead(0);
    group.lead(0);
    assert!(group.keys().is_empty());
    assert!(group.objects.contains_key(&group.queue.manifest.ownership().ballast_key()));
}

#[test]
fn nothing_is_deleted_while_no_token_can_be_put() {
    let mut group = Group::with_objects(2);
    group.quota_bytes = 0;
    group.queue.delete_topic("t").unwrap();
    group.lead(0);
    group.lead(0);
    assert_eq!(group.keys().len(), 2);
}

#[test]
fn a_copy_marks_the_prefix_as_shared_in_a_full_bucket() {
    let mut group = Group::with_objects(1);
    let ownership = group.queue.manifest.ownership().clone();
    group.objects.insert(ownership.token_key(), "the twin's token".into());
    group.fill_bucket();
    group.lead(0);
    assert!(group.objects.contains_key(&ownership.shared_key()));
    assert_eq!(group.findings, [Finding::Copied { prefix: ownership.name().into() }]);
}

#[test]
fn corrupt_reads_of_the_token_are_not_mistaken_for_a_copy() {
    let mut group = Group::with_objects(2);
    for flips in [vec![1], vec![1, 2]] {
        group.token_flips = flips;
        group.run(SimTask::new(GroupId(0), async move |io| update_bucket(io, visitor(0), 0).await));
        assert!(group.token_flips.is_empty());
    }
    assert!(group.findings.is_empty(), "{:?}", group.findings);

    group.queue.delete_topic("t").unwrap();
    group.lead(0);
    group.lead(0);
    assert!(group.keys().is_empty());
}

#[test]
fn a_leader_without_its_volume_neither_forgets_objects_nor_abandons_the_prefix() {
    let mut group = Group::with_objects(2);
    let key = group.queue.manifest.ownership().token_key();
    group.queue.delete_topic("t").unwrap();
    let volume = std::mem::take(&mut group.objects);
    group.lead(2);
    group.lead(2);
    assert!(group.objects.is_empty());
    assert_eq!(group.findings, vec![Finding::WrongBucket { key }; 2]);

    group.objects = volume;
    group.lead(0);
    group.lead(0);
    assert!(group.keys().is_empty());
}

#[test]
fn a_first_token_in_the_wrong_bucket_does_not_stop_the_next_leader() {
    let mut group = Group::with_objects(0);
    group.produce();
    group.lead(2);
    group.lead(2);
    let stray = group.queue.manifest.ownership().clone();
    assert!(stray.has_tokens() && !stray.is_confirmed());

    group.objects.clear();
    group.produce();
    group.lead(0);
    group.lead(0);
    group.check(1);
    assert!(group.queue.manifest.ownership().is_confirmed() && !group.objects.contains_key(&stray.token_key()));
    assert_eq!(group.keys().len(), 1);
}

#[test]
fn the_audit_goes_on_after_a_lost_object_and_reports_it_until_it_is_back() {
    let mut group = Group::with_objects(3);
    group.queue.alter_topic(&change(&[(LocalRetentionBytes, "0")])).unwrap();
    for _ in 0..3 {
        group.check(1);
    }
    let keys = group.keys();
    let lost = |index: usize| Finding::Lost { key: keys[index].clone() };
    let intact = group.objects.clone();
    group.objects.remove(&keys[0]);
    group.objects.remove(&keys[2]);

    let mut audit = Audit::default();
    assert_eq!(group.audit(&mut audit), [lost(0), lost(2)]);
    let entries = group.entries;
    assert_eq!(group.audit(&mut audit), [lost(0)]);
    assert_eq!(group.entries, entries, "an object without a local copy is withdrawn again");
    group.objects = intact;
    assert!(group.audit(&mut audit).is_empty());
    assert_eq!(audit.lost, None);
}
