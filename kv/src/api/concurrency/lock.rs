//! The Lock service. The lock belongs to the oldest key of the wait queue that the parent module keeps.

use bytes::Bytes;
use tonic::{Request, Response, Status};

use super::{Caller, delete};
use crate::api::{EtcdApi, header};
use crate::pb::v3lockpb as pb;

#[tonic::async_trait]
impl pb::lock_server::Lock for EtcdApi {
    async fn lock(&self, request: Request<pb::LockRequest>) -> Result<Response<pb::LockResponse>, Status> {
        let (caller, pb::LockRequest { name, lease }) = Caller::of(self, request);
        let acquired = caller.acquire(name, lease, Bytes::new()).await?;
        let (h, own) = acquired.ok_or_else(|| Status::unknown("mutex: session is expired"))?;
        Ok(Response::new(pb::LockResponse { header: header(h), key: own.key }))
    }

    async fn unlock(&self, request: Request<pb::UnlockRequest>) -> Result<Response<pb::UnlockResponse>, Status> {
        let (caller, pb::UnlockRequest { key }) = Caller::of(self, request);
        let (h, _) = caller.txn(None, vec![delete(&key)]).await?;
        Ok(Response::new(pb::UnlockResponse { header: header(h) }))
    }
}
