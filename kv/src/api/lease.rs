//! The Lease service. Grants and revocations are log entries. Renewals and TTL queries are not: they go to the leader,
//! which alone tracks expiry.

use futures_util::future::join_all;
use futures_util::{StreamExt as _, TryFutureExt as _};
use tonic::{Request, Response, Status, Streaming};
use triune_member::api::{Call, Consistency, RequestError, WaitPolicy};
use triune_member::users::{Access, Account, Resource};

use super::large::Encoded;
use super::requests::{KvRequest, LeaseKeys, LeasePage};
use super::streams::{self, Responder, Responses, retry_busy};
use super::{CallOptions, EtcdApi, decoding, header, mismatch, status};
use crate::pb::etcdserverpb as pb;
use crate::store as kv;

#[tonic::async_trait]
impl pb::lease_server::Lease for EtcdApi {
    async fn lease_grant(
        &self,
        request: Request<pb::LeaseGrantRequest>,
    ) -> Result<Response<pb::LeaseGrantResponse>, Status> {
        self.execute(&CallOptions::of(&request), request.into_inner()).await.map(Response::new)
    }

    async fn lease_revoke(
        &self,
        request: Request<pb::LeaseRevokeRequest>,
    ) -> Result<Response<pb::LeaseRevokeResponse>, Status> {
        self.execute(&CallOptions::of(&request), request.into_inner()).await.map(Response::new)
    }

    type LeaseKeepAliveStream = Responses<pb::LeaseKeepAliveResponse>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let etcd = self.clone();
        let options = CallOptions::of(&request);
        Ok(Response::new(streams::spawn(BATCH_MAX, |out| etcd.keep_alive(request.into_inner(), options, out))))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> Result<Response<pb::LeaseTimeToLiveResponse>, Status> {
        let options = CallOptions::of(&request);
        let id = request.get_ref().id;
        let (first, mut next) = self.time_to_live(&options, request.into_inner()).await?;
        if next.is_none() {
            return Ok(Response::new(first));
        }
        // Each page of keys is encoded as it arrives, so that no single step takes long.
        let mut encoded = Encoded::default();
        encoded.push(&first)?;
        while let Some(from) = next {
            // Otherwise this task and the member keep waking each other, and the runtime rarely polls its sockets.
            tokio::task::yield_now().await;
            let (page, more) = self.time_to_live(&options, LeaseKeys { id, from }).await?;
            // The lease was revoked meanwhile, so the keys listed so far are deleted.
            if page.ttl < 0 {
                return Ok(Response::new(page));
            }
            encoded.push(&pb::LeaseTimeToLiveResponse { keys: page.keys, ..Default::default() })?;
            next = more;
        }
        Ok(encoded.into_response())
    }

    async fn lease_leases(
        &self,
        request: Request<pb::LeaseLeasesRequest>,
    ) -> Result<Response<pb::LeaseLeasesResponse>, Status> {
        self.execute(&CallOptions::of(&request), request.into_inner()).await.map(Response::new)
    }
}

impl EtcdApi {
    /// Returns the TTL that a lease was granted with, in seconds.
    ///
    /// # Errors
    /// If the lease does not exist, or if the leader does not respond.
    pub async fn granted_ttl_s(&self, options: &CallOptions, id: i64) -> Result<u64, Status> {
        let (lease, _) = self.execute(options, pb::LeaseTimeToLiveRequest { id, keys: false }).await?;
        match lease.granted_ttl {
            seconds @ 1.. => Ok(seconds.cast_unsigned()),
            _ => Err(status(kv::KvError::LeaseNotFound)),
        }
    }

    /// Queries the leader for a lease's TTL. The request is forwarded without its user, so the keys are authorized
    /// here.
    async fn time_to_live(
        &self,
        options: &CallOptions,
        request: impl KvRequest<Response = LeasePage>,
    ) -> Result<LeasePage, Status> {
        let (page, next) = self.execute(options, request).await?;
        let may_read =
            |account: &Account| page.keys.iter().all(|key| account.allows(Access::Read, Resource::Keys(key, &[])));
        self.logins.accounts().authorize(&options.principal, may_read).map_err(status)?;
        Ok((page, next))
    }

    /// Serves renewals in order. Renewals that have already arrived go to the member together and share a round trip.
    async fn keep_alive(
        self,
        requests: Streaming<pb::LeaseKeepAliveRequest>,
        options: CallOptions,
        out: Responder<pb::LeaseKeepAliveResponse>,
    ) -> Result<(), Status> {
        let mut batches = requests.ready_chunks(BATCH_MAX);
        while let Some(batch) = batches.next().await {
            // Permits limit the renewals that all streams together read ahead. The first of a batch needs none, so a
            // client with one lease never waits behind another client's burst.
            let ahead = u32::try_from(batch.len() - 1).expect("a batch is small");
            let permits = self.renewals_ahead.acquire_many(ahead).await.expect("the semaphore is never closed");
            let responses = join_all(batch.into_iter().map(|request| self.renew(request, &options))).await;
            // A client that does not read must not hold permits.
            drop(permits);
            for response in responses {
                out.send(response?).await?;
            }
        }
        Ok(())
    }

    async fn renew(
        &self,
        request: Result<pb::LeaseKeepAliveRequest, Status>,
        options: &CallOptions,
    ) -> Result<pb::LeaseKeepAliveResponse, Status> {
        let id = request.map_err(decoding::translate)?.id;

        // A renewal reaches the leader without its user. Unless the caller is unrestricted, check its permissions
        // first.
        let may_do_everything = self.logins.accounts().authorize(&options.principal, |_| false).is_ok();
        if !may_do_everything {
            retry_busy(|| self.check_renewal(id, options)).await?;
        }

        let attempt = || {
            self.member_client
                .call(Call::leader_request::<kv::KvStore>(&kv::Request::keep_alive(id)))
                .wait_policy(WaitPolicy { timeout: None, ..options.wait })
                .start()
                .map_err(|error| error.rejection)
        };
        let (h, reply) = retry_busy(attempt).await?;
        match reply.downcast() {
            Some(kv::KvReply::LeaseKeepAlive { id, ttl }) => {
                Ok(pb::LeaseKeepAliveResponse { header: header(h), id, ttl })
            }
            _ => Err(mismatch()),
        }
    }

    /// Checks that the caller may write the keys of the lease.
    async fn check_renewal(&self, id: i64, options: &CallOptions) -> Result<(), RequestError> {
        let check = |consistency: Consistency| {
            let call = Call::read_with::<kv::KvStore>(kv::Query::CheckLease(Access::Write, id), consistency);
            self.member_client
                .call(call.by(options.principal.clone()))
                .wait_policy(WaitPolicy { timeout: None, ..options.wait })
                .start()
                .map_err(|error| error.rejection)
        };
        let rejection = match check(Consistency::Linearizable).await {
            Err(rejection @ (RequestError::NoLeader | RequestError::TimedOut)) => rejection,
            result => return result.map(drop),
        };

        // A member whose disk is stalled applies nothing, but still reaches the leader. So its own state decides, as
        // for a serializable read. An unknown lease may hold any user's keys.
        let (_, reply) = check(Consistency::Local).await?;
        if matches!(reply.downcast(), Some(kv::KvReply::CheckLease { exists: true })) { Ok(()) } else { Err(rejection) }
    }
}

/// Renewals of one stream that wait in the member at the same time.
const BATCH_MAX: usize = 256;
/// Renewals read ahead on all streams. The renewals of five members fill half of the leader's 10,000 slots for pending
/// calls.
pub(super) const READ_AHEAD_MAX: usize = 4 * BATCH_MAX;
