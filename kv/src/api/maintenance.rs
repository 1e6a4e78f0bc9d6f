//! The Maintenance service: alarms, status, defragmentation, hashes, leadership transfer.

use std::pin::Pin;

use futures_util::Stream;
use tonic::{Request, Response, Status};
use triune_member::api::{AlarmAction, AlarmKind, Call};
use triune_member::calls;
use triune_transport::Nanos;

use super::{CallOptions, ETCD_VERSION, EtcdApi, header};
use crate::pb::etcdserverpb as pb;

/// How long a defragmentation waits for this member to catch up with the leader.
const CATCH_UP_TIMEOUT: Nanos = Nanos::from_secs(1);

#[tonic::async_trait]
impl pb::maintenance_server::Maintenance for EtcdApi {
    async fn alarm(&self, request: Request<pb::AlarmRequest>) -> Result<Response<pb::AlarmResponse>, Status> {
        let options = CallOptions::of(&request);
        let pb::AlarmRequest { action, member_id, alarm } = request.into_inner();
        let action = match pb::alarm_request::AlarmAction::try_from(action) {
            Ok(pb::alarm_request::AlarmAction::Get) => AlarmAction::Get,
            Ok(pb::alarm_request::AlarmAction::Activate) => AlarmAction::Activate,
            Ok(pb::alarm_request::AlarmAction::Deactivate) => AlarmAction::Deactivate,
            Err(_) => return Err(Status::invalid_argument("etcdserver: unknown alarm action")),
        };
        let alarm = match pb::AlarmType::try_from(alarm) {
            Ok(pb::AlarmType::None) => None,
            Ok(pb::AlarmType::Nospace) => Some(AlarmKind::NoSpace),
            Ok(pb::AlarmType::Corrupt) => Some(AlarmKind::Corrupt),
            Err(_) => return Err(Status::invalid_argument("etcdserver: unknown alarm")),
        };
        let (h, alarms) = self.call_typed(&options, calls::alarm(action, member_id, alarm)).await?;
        let alarms = alarms.into_iter().map(|(member_id, kind)| alarm_member(member_id, kind)).collect();
        Ok(Response::new(pb::AlarmResponse { header: header(h), alarms }))
    }

    async fn status(&self, request: Request<pb::StatusRequest>) -> Result<Response<pb::StatusResponse>, Status> {
        let (h, status) = self.call_typed(&CallOptions::of(&request), calls::status()).await?;
        let mut errors = Vec::new();
        if status.leader == 0 {
            errors.push("etcdserver: no leader".to_owned());
        }
        for (member, kind) in &status.alarms {
            let name = alarm_member(*member, *kind).alarm().as_str_name();
            errors.push(format!("memberID:{member} alarm:{name} "));
        }
        Ok(Response::new(pb::StatusResponse {
            header: header(h),
            version: ETCD_VERSION.to_owned(),
            db_size: i64::try_from(status.db_bytes).unwrap_or(i64::MAX),
            leader: status.leader,
            raft_index: status.commit,
            raft_term: h.raft_term,
            raft_applied_index: status.applied,
            errors,
            db_size_in_use: i64::try_from(status.db_bytes_in_use).unwrap_or(i64::MAX),
            is_learner: status.role == triune_consensus::Role::Learner,
            storage_version: minor_version(),
            db_size_quota: i64::try_from(status.quota_bytes).unwrap_or(i64::MAX),
            downgrade_info: Some(pb::DowngradeInfo::default()),
        }))
    }

    async fn defragment(
        &self,
        request: Request<pb::DefragmentRequest>,
    ) -> Result<Response<pb::DefragmentResponse>, Status> {
        // A follower first applies any compaction that another member has just acknowledged: `Call::Health` is a
        // linearizable read. Defragmentation is local, so it proceeds without a quorum.
        let _no_quorum = self.member_client.call(Call::Health).timeout(CATCH_UP_TIMEOUT).require_leader().await;
        let (h, _) = self.call(&CallOptions::of(&request), Call::Defragment).await?;
        Ok(Response::new(pb::DefragmentResponse { header: header(h) }))
    }

    async fn hash(&self, request: Request<pb::HashRequest>) -> Result<Response<pb::HashResponse>, Status> {
        let (h, digest) = self.call_typed(&CallOptions::of(&request), calls::digest()).await?;
        Ok(Response::new(pb::HashResponse { header: header(h), hash: digest as u32 }))
    }

    async fn hash_kv(&self, request: Request<pb::HashKvRequest>) -> Result<Response<pb::HashKvResponse>, Status> {
        self.execute(&CallOptions::of(&request), request.into_inner()).await.map(Response::new)
    }

    type SnapshotStream = Pin<Box<dyn Stream<Item = Result<pb::SnapshotResponse, Status>> + Send>>;

    async fn snapshot(&self, request: Request<pb::SnapshotRequest>) -> Result<Response<Self::SnapshotStream>, Status> {
        let extension =
            self.extension().ok_or_else(|| Status::unimplemented("this server does not support snapshots"))?;
        extension.snapshot(self, &request).map(Response::new)
    }

    async fn move_leader(
        &self,
        request: Request<pb::MoveLeaderRequest>,
    ) -> Result<Response<pb::MoveLeaderResponse>, Status> {
        let options = CallOptions::of(&request);
        let (h, _) = self.call(&options, Call::MoveLeader(request.into_inner().target_id)).await?;
        Ok(Response::new(pb::MoveLeaderResponse { header: header(h) }))
    }

    /// The data cannot be downgraded to an older etcd format, so no target is valid and there is nothing to cancel.
    async fn downgrade(
        &self,
        request: Request<pb::DowngradeRequest>,
    ) -> Result<Response<pb::DowngradeResponse>, Status> {
        let pb::DowngradeRequest { action, version } = request.get_ref();
        match pb::downgrade_request::DowngradeAction::try_from(*action) {
            Ok(pb::downgrade_request::DowngradeAction::Cancel) => {
                let (h, _) = self.call(&CallOptions::of(&request), Call::Status).await?;
                let version = minor_version().trim_end_matches(".0").to_owned();
                Ok(Response::new(pb::DowngradeResponse { header: header(h), version }))
            }
            Ok(_) if is_version(version) => {
                Err(Status::invalid_argument("etcdserver: invalid downgrade target version"))
            }
            Ok(_) => Err(Status::invalid_argument("etcdserver: wrong downgrade target version format")),
            Err(_) => Err(Status::unknown("etcdserver: unknown method")),
        }
    }
}

/// [`ETCD_VERSION`] with the patch level 0, which is how etcd reports its cluster and storage versions.
pub(crate) fn minor_version() -> String {
    format!("{}.0", ETCD_VERSION.rsplit_once('.').map_or(ETCD_VERSION, |(minor, _)| minor))
}

/// Whether `text` is `MAJOR.MINOR` or a semantic version.
fn is_version(text: &str) -> bool {
    let mut numbers = text.split_once(['-', '+']).map_or(text, |(numbers, _)| numbers).split('.');
    matches!(numbers.clone().count(), 2 | 3) && numbers.all(|number| number.parse::<u64>().is_ok())
}

fn alarm_member(member_id: u64, kind: AlarmKind) -> pb::AlarmMember {
    let alarm = match kind {
        AlarmKind::NoSpace | AlarmKind::Quota => pb::AlarmType::Nospace,
        AlarmKind::Corrupt => pb::AlarmType::Corrupt,
    };
    pb::AlarmMember { member_id, alarm: alarm.into() }
}
