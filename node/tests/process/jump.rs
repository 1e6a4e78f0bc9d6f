//! Joins the histories before and after a forced recovery, which makes the revision jump and compacts everything below.
//!
//! The checkers need every revision from 1 on. So the events before the jump come from an exact recovery of a copy of
//! the same data directory, and all later revisions are renumbered to follow them.

use tonic::transport::Channel;
use triune_kv::pb::etcdserverpb::HashKvRequest;
use triune_kv::pb::etcdserverpb::compare::TargetUnion;
use triune_kv::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use triune_kv::pb::etcdserverpb::response_op::Response as Step;
use triune_kv::pb::mvccpb::event::EventType;
use triune_kv::pb::mvccpb::{Event, KeyValue};

use super::history::{Outcome, Record, Request, Response};
use super::survey::{self, Survey};
use crate::harness::Cluster;

/// Two revisions with the same contents.
struct Jump {
    from: i64,
    to: i64,
}

/// Surveys a recovered cluster as if it had continued after the events `before`, and renumbers `records` to match.
pub async fn take_survey(
    cluster: &Cluster,
    channels: &[Channel],
    mut before: Vec<Event>,
    records: &mut [Record],
) -> Result<Survey, String> {
    let hash = MaintenanceClient::new(channels[0].clone()).hash_kv(HashKvRequest { revision: 0 }).await;
    let to = hash.map_err(|status| status.to_string())?.into_inner().compact_revision;

    // Short leases may have expired in the copy while it was read. In the cluster, they expire after the jump.
    let kept = survey::keys_at(&channels[0], to).await?;
    while before.last().is_some_and(|event| expires_one_of(event, &kept)) {
        before.pop();
    }
    let from = before.last().map_or(1, survey::mod_revision);
    if to <= from {
        return Err(format!("the revision did not jump: it was {from}, and the history is compacted at {to}"));
    }

    let jump = Jump { from, to };
    let mut survey = survey::take_from(cluster, channels, to + 1).await?;
    jump.renumber_pairs(&mut survey.keys);
    jump.renumber_pairs(survey.events.iter_mut().filter_map(|event| event.kv.as_mut()));
    survey.events.splice(..0, before);
    for record in records {
        jump.renumber_request(&mut record.request);
        if let Outcome::Answered { revision, response } = &mut record.outcome {
            jump.renumber(revision);
            jump.renumber_response(response);
        }
    }
    Ok(survey)
}

impl Jump {
    fn renumber_request(&self, request: &mut Request) {
        let Request::Txn(txn) = request else { return };
        for compare in &mut txn.compare {
            if let Some(TargetUnion::ModRevision(at) | TargetUnion::CreateRevision(at)) = &mut compare.target_union {
                self.renumber(at);
            }
        }
    }

    fn renumber_response(&self, response: &mut Response) {
        match response {
            Response::Range(range) => self.renumber_pairs(&mut range.kvs),
            Response::Put(put) => self.renumber_pairs(&mut put.prev_kv),
            Response::Delete(delete) => self.renumber_pairs(&mut delete.prev_kvs),
            Response::Txn(txn) => {
                for step in txn.responses.iter_mut().filter_map(|step| step.response.as_mut()) {
                    match step {
                        Step::ResponseRange(range) => self.renumber_pairs(&mut range.kvs),
                        Step::ResponsePut(put) => self.renumber_pairs(&mut put.prev_kv),
                        Step::ResponseDeleteRange(delete) => self.renumber_pairs(&mut delete.prev_kvs),
                        Step::ResponseTxn(_) => panic!("the workload nests nothing"),
                    }
                }
            }
            Response::Revoke => {}
        }
    }

    fn renumber_pairs<'a>(&self, pairs: impl IntoIterator<Item = &'a mut KeyValue>) {
        for pair in pairs {
            self.renumber(&mut pair.create_revision);
            self.renumber(&mut pair.mod_revision);
        }
    }

    fn renumber(&self, revision: &mut i64) {
        if *revision >= self.to {
            *revision -= self.to - self.from;
        } else {
            assert!(*revision <= self.from, "revision {revision} is lost: the recovery has kept only {}", self.from);
        }
    }
}

/// Whether the event is the expiry of one of these keys. Each key with a short lease is written only once.
fn expires_one_of(event: &Event, pairs: &[KeyValue]) -> bool {
    let Some(KeyValue { key, .. }) = &event.kv else { return false };
    event.r#type() == EventType::Delete && key.starts_with(b"x/") && pairs.iter().any(|pair| pair.key == *key)
}
