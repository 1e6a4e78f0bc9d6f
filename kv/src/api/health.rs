//! The gRPC health service. The member is serving while a linearizable read succeeds.
//!
//! As in etcd, the only known service name is the empty one, which means the whole server.

use std::pin::Pin;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _, stream};
use tonic::{Request, Response, Status};
use triune_member::api::Call;
use triune_transport::Nanos;

use super::EtcdApi;
use super::streams::holding;
use crate::pb::health::health_check_response::ServingStatus;
use crate::pb::health::health_server::Health;
use crate::pb::health::{HealthCheckRequest, HealthCheckResponse};

/// How long a check waits for a quorum before it reports `NOT_SERVING`.
const CHECK_TIMEOUT: Nanos = Nanos::from_secs(2);

/// How often the health is checked for a watcher.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

impl EtcdApi {
    async fn serving(&self) -> ServingStatus {
        match self.member_client.call(Call::Health).timeout(CHECK_TIMEOUT).await {
            Ok(_) => ServingStatus::Serving,
            Err(_) => ServingStatus::NotServing,
        }
    }
}

#[tonic::async_trait]
impl Health for EtcdApi {
    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        if !request.get_ref().service.is_empty() {
            return Err(Status::not_found("unknown service"));
        }
        Ok(Response::new(HealthCheckResponse { status: self.serving().await.into() }))
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        if !request.get_ref().service.is_empty() {
            // The health protocol requires the call to stay open.
            let unknown = HealthCheckResponse { status: ServingStatus::ServiceUnknown.into() };
            return Ok(holding(request.into_parts().1, Box::pin(stream::iter([Ok(unknown)]).chain(stream::pending()))));
        }
        let state = (self.clone(), None);
        let changes = stream::unfold(state, |(etcd, reported)| async move {
            loop {
                let now = etcd.serving().await;
                if reported != Some(now) {
                    return Some((Ok(HealthCheckResponse { status: now.into() }), (etcd, Some(now))));
                }
                tokio::time::sleep(WATCH_INTERVAL).await;
            }
        });
        // `holding` keeps the request's extensions, so that an anonymous caller counts against its limit until the
        // stream ends.
        Ok(holding(request.into_parts().1, Box::pin(changes)))
    }
}
