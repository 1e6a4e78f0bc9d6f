//! The Election service. The leader is the oldest key of the wait queue that the parent module keeps.

use bytes::Bytes;
use tonic::{Code, Request, Response, Status};
use triune_member::api::Header;

use super::{Caller, Step, created_at, delete, first_key, oldest};
use crate::api::streams::{self, Responder, Responses};
use crate::api::{EtcdApi, header};
use crate::mvcc::{KeyValue, PutOp, RangeOp, Revision, WatchCreate};
use crate::pb::v3electionpb as pb;

#[tonic::async_trait]
impl pb::election_server::Election for EtcdApi {
    async fn campaign(&self, request: Request<pb::CampaignRequest>) -> Result<Response<pb::CampaignResponse>, Status> {
        let (caller, pb::CampaignRequest { name, lease, value }) = Caller::of(self, request);
        let (h, own) = caller.acquire(name.clone(), lease, value).await?.ok_or_else(not_leader)?;
        let leader = pb::LeaderKey { name, key: own.key, rev: own.create_revision, lease: own.lease };
        Ok(Response::new(pb::CampaignResponse { header: header(h), leader: Some(leader) }))
    }

    async fn proclaim(&self, request: Request<pb::ProclaimRequest>) -> Result<Response<pb::ProclaimResponse>, Status> {
        let (caller, pb::ProclaimRequest { leader, value }) = Caller::of(self, request);
        let pb::LeaderKey { key, rev, lease, .. } = leader.ok_or_else(missing_leader)?;
        let leads = created_at(&key, rev);
        let put = PutOp { key, value, lease: caller.lease_or_new(lease).await?, ..Default::default() };
        let (h, result) = caller.txn(Some(leads), vec![Step::RequestPut(put)]).await?;
        if !result.succeeded {
            return Err(not_leader());
        }
        Ok(Response::new(pb::ProclaimResponse { header: header(h) }))
    }

    async fn leader(&self, request: Request<pb::LeaderRequest>) -> Result<Response<pb::LeaderResponse>, Status> {
        let (caller, pb::LeaderRequest { name }) = Caller::of(self, request);
        match caller.leader_at(&name, None).await? {
            (_, None) => Err(Status::unknown("election: no leader")),
            (h, kv) => Ok(Response::new(pb::LeaderResponse { header: header(h), kv })),
        }
    }

    type ObserveStream = Responses<pb::LeaderResponse>;

    async fn observe(&self, request: Request<pb::LeaderRequest>) -> Result<Response<Self::ObserveStream>, Status> {
        let (caller, pb::LeaderRequest { name }) = Caller::of(self, request);
        Ok(Response::new(streams::spawn(1, |out| caller.observe(name, out))))
    }

    async fn resign(&self, request: Request<pb::ResignRequest>) -> Result<Response<pb::ResignResponse>, Status> {
        let (caller, pb::ResignRequest { leader }) = Caller::of(self, request);
        let pb::LeaderKey { key, rev, .. } = leader.ok_or_else(missing_leader)?;
        let (h, _) = caller.txn(Some(created_at(&key, rev)), vec![delete(&key)]).await?;
        Ok(Response::new(pb::ResignResponse { header: header(h) }))
    }
}

impl Caller {
    /// Sends every leader and every proclamation in order. Continues with the current leader after a compaction.
    async fn observe(self, name: Bytes, out: Responder<pb::LeaderResponse>) -> Result<(), Status> {
        let mut revision = None;
        let mut sent = None;
        loop {
            let (h, kv) = match self.leader_at(&name, revision).await {
                Err(compacted) if compacted.code() == Code::OutOfRange => self.leader_at(&name, None).await?,
                result => result?,
            };

            // Watch the leader's key, or the whole queue while it is empty.
            let (key, range_end) = match &kv {
                Some(leader) => (leader.key.clone(), Bytes::new()),
                None => {
                    let list = oldest(&name);
                    (list.key, list.range_end)
                }
            };
            if kv.is_some() && kv != sent {
                sent.clone_from(&kv);
                out.send(pb::LeaderResponse { header: header(h), kv }).await?;
            }
            let watch = WatchCreate { key, range_end, start_revision: h.revision + 1, ..Default::default() };
            // The next round reads at the revision of that change, so that it misses no leader. `None` means that the
            // change is compacted.
            revision = self.next_change(watch).await?;
        }
    }

    /// Reads the leader's key at a revision that this member has applied, or with `None` at the newest. The header has
    /// the revision that was read.
    async fn leader_at(&self, name: &[u8], revision: Option<Revision>) -> Result<(Header, Option<KeyValue>), Status> {
        let read = RangeOp { revision: revision.unwrap_or(0), serializable: revision.is_some(), ..oldest(name) };
        let (h, result) = self.txn(None, vec![Step::RequestRange(read)]).await?;
        Ok((Header { revision: revision.unwrap_or(result.revision), ..h }, first_key(&result, 0)))
    }
}

fn not_leader() -> Status {
    Status::unknown("election: not leader")
}

fn missing_leader() -> Status {
    Status::unknown(r#""leader" field must be provided"#)
}
