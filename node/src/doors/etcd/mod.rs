//! The etcd v3 door: its gRPC services and their JSON gateway, with etcd's codes and texts.

mod access;
mod auth;
mod backup;
mod backup_views;
mod buffers;
mod calls;
mod cluster;
mod commit;
mod concurrency;
mod convert;
mod decoding;
mod errors;
mod framing;
pub mod fuzz;
pub(crate) mod gateway;
mod health;
mod kv;
mod large;
mod lease;
mod maintenance;
mod router;
pub(crate) mod slots;
mod streams;
mod watch;
mod watched;

use std::sync::Arc;
use std::time::Instant;

use tokio::sync::Semaphore;
use tonic::Request;
use triune_cache::Bindings;
use triune_transport::Nanos;

use crate::doors::Bridge;
use crate::doors::redis::{self, BoundKeys};
use crate::member::api::{Call, Header, Refusal, Reply};
use crate::member::stores::auth::Principal;
use crate::pb::etcdserverpb as pb;

pub(crate) use access::{Audience, remote_ip};
pub use backup::BACKUP_HEADER;
pub use errors::status_of;
pub(crate) use maintenance::minor_version;
pub use router::Router;

/// The version reported in `Status`. Clients enable features according to it.
pub const ETCD_VERSION: &str = "3.5.21";

/// Metadata of a `MemberAdd` response, one entry for each shared setting. etcd's messages have no field for them.
pub const SETTING_HEADER: &str = "triune-setting";

/// The settings that the door itself needs.
#[derive(Clone, Debug)]
pub struct EtcdConfig {
    /// The maximum encoded size of a request. Slightly larger ones are still read, to return etcd's error for them.
    pub request_bytes_max: usize,
    /// Compares, and steps of each branch, of a transaction across stores. Default 128, as in etcd.
    pub txn_ops_max: usize,
    /// Settings that a new member should copy, each as `key=value`. Sent in [`SETTING_HEADER`].
    pub shared_settings: Arc<[String]>,
    /// `https` if the members use TLS with each other, else `http`.
    pub peer_scheme: &'static str,
}

impl Default for EtcdConfig {
    fn default() -> Self {
        Self { request_bytes_max: 3 << 19, txn_ops_max: 128, shared_settings: Arc::default(), peer_scheme: "http" }
    }
}

/// One member's etcd door.
#[derive(Clone, Debug)]
pub struct EtcdDoor {
    bridge: Arc<Bridge>,
    config: EtcdConfig,
    /// One permit for each lease renewal that is read ahead, shared by all streams.
    renewals_ahead: Arc<Semaphore>,
    /// One permit for each backup in progress.
    backups: Arc<Semaphore>,
    buffers: buffers::Buffers,
    calls: calls::Calls,
    encoder: Arc<large::Encoder>,
    cache: Option<redis::Handle>,
    bound_keys: Option<Arc<BoundKeys>>,
}

impl EtcdDoor {
    /// A door to the member behind `bridge`.
    pub fn new(bridge: Arc<Bridge>, config: EtcdConfig) -> Self {
        let renewals_ahead = Arc::new(Semaphore::new(lease::READ_AHEAD_MAX));
        let backups = Arc::new(Semaphore::new(backup::BACKUPS_MAX));
        Self {
            buffers: buffers::Buffers::new(bridge.gauges()),
            calls: calls::Calls::new(bridge.gauges()),
            bridge,
            config,
            renewals_ahead,
            backups,
            encoder: Arc::default(),
            cache: None,
            bound_keys: None,
        }
    }

    /// Without it, transactions have no memory limit and no key is bound.
    pub(crate) fn with_cache(self, cache: redis::Handle, bindings: Bindings) -> Self {
        let bound_keys = (!bindings.is_empty()).then(|| Arc::new(BoundKeys { bindings, cache: cache.clone() }));
        Self { cache: Some(cache), bound_keys, ..self }
    }

    /// All its services.
    pub fn routes(&self) -> Router {
        Router(Arc::new(self.clone()))
    }

    /// Calls the member with the options of a request, on behalf of its caller.
    ///
    /// A timeout with an unknown outcome is `UNAVAILABLE`, unless the client's own deadline has passed.
    async fn ask(&self, options: &CallOptions, call: Call) -> Result<(Header, Reply), tonic::Status> {
        let limit = options.within.map(|within| (Instant::now(), within));
        let refusal = match self.call_member(options, call).await {
            Ok(answer) => return Ok(answer),
            Err(refusal) => refusal,
        };
        if refusal == Refusal::TimedOut && limit.is_some_and(|(start, within)| Nanos::from(start.elapsed()) >= within) {
            return Err(tonic::Status::deadline_exceeded("context deadline exceeded"));
        }
        Err(status_of(&refusal))
    }

    /// A write to a key that the cache shows returns when the cache has dropped the old value.
    async fn call_member(&self, options: &CallOptions, call: Call) -> Result<(Header, Reply), Refusal> {
        let written = match &self.bound_keys {
            Some(keys) => keys.are_written_by(&call)?.then_some(keys),
            None => None,
        };
        let call = call.by(options.principal.clone());
        let (header, reply) =
            self.bridge.call(call, options.within, options.needs_leader).await.map_err(|error| error.refusal)?;
        if let Some(keys) = written {
            // Boxed, so that the future of every other call stays small.
            Box::pin(keys.sync(header.revision)).await?;
        }
        Ok((header, reply))
    }

    /// Makes a cheap call that the member answers locally, after it has taken all earlier requests from its inbox.
    async fn ping(&self) -> Result<(), Refusal> {
        let call = Call::MemberList { linearizable: false };
        self.bridge.ask(call).await.map(drop)
    }
}

/// The caller, the deadline and the leader requirement of a request.
#[derive(Clone, Debug, Default)]
struct CallOptions {
    principal: Principal,
    within: Option<Nanos>,
    needs_leader: bool,
}

impl CallOptions {
    fn of<T>(request: &Request<T>) -> Self {
        let metadata = request.metadata();
        Self {
            principal: request.extensions().get().cloned().unwrap_or_default(),
            within: metadata.get("grpc-timeout").and_then(|t| t.to_str().ok()).and_then(grpc_timeout),
            needs_leader: metadata.get("hasleader").is_some_and(|v| v.as_bytes() == b"true"),
        }
    }
}

/// Reads gRPC's `TimeoutValue TimeoutUnit`.
fn grpc_timeout(text: &str) -> Option<Nanos> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let value: u64 = if digits.len() <= 8 { digits.parse().ok()? } else { return None };
    let nanos = match unit {
        "H" => 3_600_000_000_000,
        "M" => 60_000_000_000,
        "S" => 1_000_000_000,
        "m" => 1_000_000,
        "u" => 1_000,
        "n" => 1,
        _ => return None,
    };
    Some(Nanos(value.saturating_mul(nanos)))
}

/// The reply has the wrong type for the call, which is a bug in Triune.
fn mismatch() -> tonic::Status {
    tonic::Status::internal("unexpected reply from the member")
}

pub(crate) const fn header(h: Header) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader {
        cluster_id: h.cluster_id,
        member_id: h.member_id,
        revision: h.revision,
        raft_term: h.raft_term,
    })
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;
    use crate::doors::{Port, PortError};
    use crate::member::api::{self, Output};
    use crate::member::stores::kv;

    /// A member in which every call times out.
    struct Stalled {
        bridge: std::sync::Weak<Bridge>,
        refusal: Refusal,
    }

    impl Port for Stalled {
        fn request(&self, request: api::Request) -> Result<(), PortError> {
            if let api::Request::Call { id, .. } = request {
                let result = Err(self.refusal.clone());
                self.bridge.upgrade().unwrap().deliver(Output::Reply { id, header: Header::default(), result });
            }
            Ok(())
        }

        fn request_wait(&self, request: api::Request) -> Result<(), PortError> {
            self.request(request)
        }
    }

    #[tokio::test]
    async fn a_timeout_is_deadline_exceeded_for_a_write_that_was_never_proposed_and_at_the_clients_deadline() {
        let put = || Call::write(kv::Op::Put(pb::PutRequest::default()));
        for (call, refusal, within, code) in [
            (put(), Refusal::NeverProposed, None, Code::DeadlineExceeded),
            (put(), Refusal::TimedOut, Some(Nanos::MAX), Code::Unavailable),
            (Call::read(kv::Query::Leases, true), Refusal::TimedOut, None, Code::Unavailable),
            (Call::read(kv::Query::Leases, true), Refusal::TimedOut, Some(Nanos::ZERO), Code::DeadlineExceeded),
        ] {
            let bridge = Arc::new(Bridge::new());
            bridge.connect(Box::new(Stalled { bridge: Arc::downgrade(&bridge), refusal }));
            let door = EtcdDoor::new(bridge, EtcdConfig::default());
            assert_eq!(
                door.ask(&CallOptions { within, ..CallOptions::default() }, call).await.unwrap_err().code(),
                code
            );
        }
    }

    #[test]
    fn a_grpc_timeout_is_read_in_every_unit_and_nothing_else() {
        assert_eq!(grpc_timeout("5S"), Some(Nanos::from_secs(5)));
        assert_eq!(grpc_timeout("250m"), Some(Nanos::from_millis(250)));
        assert_eq!(grpc_timeout("1H"), Some(Nanos::from_secs(3_600)));
        assert_eq!(grpc_timeout("99999999H"), Some(Nanos(u64::MAX)));
        for bad in ["", "S", "5", "5X", "-5S", "999999999S", "5é"] {
            assert_eq!(grpc_timeout(bad), None, "{bad}");
        }
    }
}
