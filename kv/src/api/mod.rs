//! The etcd v3 API: its gRPC services and their JSON gateway, with etcd's codes and texts.
//!
//! A request follows this path:
//!
//! ```text
//! port: HTTP/2 ─▶ (gateway: JSON) ─┬▶ router: login, limits ─▶ a service of EtcdApi ─▶ MemberClient ─▶ member
//! typed client ─▶ channel ─────────┘
//! ```

mod auditing;
mod auth;
mod auto_compaction;
mod buffers;
mod calls;
pub(crate) mod channel;
mod cluster;
pub(crate) mod concurrency;
mod convert;
mod decoding;
mod errors;
pub(crate) mod extension;
mod framing;
#[cfg(feature = "testing")]
pub(crate) mod fuzz;
pub(crate) mod gateway;
mod health;
mod kv;
mod large;
mod lease;
mod maintenance;
mod metrics;
mod port;
mod recording;
mod requests;
mod response_memory;
mod router;
mod streams;
mod watch;
mod watched;
mod watches;

use std::sync::{Arc, OnceLock, Weak};
use std::time::Instant;

use tokio::sync::Semaphore;
use tonic::Request;
use triune_listener::Listeners;
use triune_listener::login::Logins;
use triune_listener::requests::{Recorder, TraceContext};
use triune_member::MemberClient;
use triune_member::api::{Call, Consistency, Header, Reply, RequestError, WaitPolicy};
use triune_member::calls::TypedCall;
use triune_member::host::Host;
use triune_member::settings::Invalid;
use triune_member::users::Principal;
use triune_transport::Nanos;

use self::watches::{WatchStream, Watches};
use crate::config::Settings;
use crate::pb::etcdserverpb as pb;
use crate::store::{KvStore, Limits, TABLES};
pub(crate) use errors::rejection_of;
pub use errors::{is_status_of, status, status_of};
pub use extension::{Extension, key_of};
pub use port::listen;
use router::Router;
pub use streams::{Responder, Responses, spawn as spawn_stream};

/// The version reported in `Status`: the release that the tests compare with. Clients enable features according to it.
const ETCD_VERSION: &str = "3.7.4";

/// Metadata of a `MemberList` response, one entry for each port of the responding member.
pub const PORT_HEADER: &str = "triune-port";

/// Metadata with the names of members that have not started, which etcd's messages must leave empty. A `MemberAdd`
/// request has the name, and a `MemberList` response one `ID=NAME` for each such member, with a decimal ID.
pub const NAME_HEADER: &str = "triune-member-name";

/// Adds the key-value store, its automatic compaction and its metrics to `host`.
pub(crate) fn add_store(host: &mut Host, listeners: &Listeners, settings: &Settings) -> Result<(), Invalid> {
    settings.check()?;
    if host.stores().state_tables().contains(&TABLES.revisions) {
        return Err(Invalid { path: "etcd", expected: "one key-value store for each member; clone its client" });
    }
    let policy = settings.history()?;
    if let Some(policy) = policy {
        auto_compaction::spawn(host, policy);
    }
    let compacts_early = policy.is_some() && !host.is_read_only;
    host.clears_quota_alarm = compacts_early;
    host.request_bytes_max = settings.request_bytes_max;
    host.quota_bytes = settings.quota_bytes;
    listeners.collectors().add(Arc::new(metrics::StoreMetrics));
    let cache_bytes_max = host.settings().memory.buffer_bytes(Limits::default().cache_bytes_max);
    // The pairs are held twice while they are encoded. This much fits in the headroom above the memory pressure
    // threshold.
    let deleted_pairs_bytes_max = host.settings().memory.0 / 8;
    // As in etcd, a lease lasts at least 1.5 election timeouts, so that it survives a failover.
    let failover_s = (host.settings().consensus.election_timeout.as_secs_f64() * 1.5).ceil() as i64;
    host.add_store::<KvStore>(Limits {
        txn_ops_max: settings.txn_ops_max,
        lease_ttl_s_min: failover_s.max(Limits::default().lease_ttl_s_min),
        progress_every: settings.watch_progress_interval.into(),
        cache_bytes_max,
        deleted_pairs_bytes_max,
        compaction_quota_bytes: compacts_early.then_some(settings.quota_bytes),
        // No limit in the store: the API limits streams and reads itself, because it knows which connection has the
        // most.
        streams_max: usize::MAX,
        scans_max: usize::MAX,
        ..Limits::default()
    });
    Ok(())
}

/// The settings that the API itself needs.
#[derive(Clone, Debug)]
pub struct EtcdConfig {
    /// The maximum encoded size of a request. Slightly larger ones are still read, to return etcd's error for them.
    pub request_bytes_max: usize,
    /// The addresses that this member advertises, each as `protocol=host:port`. Sent in [`PORT_HEADER`].
    pub ports: Arc<[String]>,
    /// `https` if the members use TLS with each other, else `http`.
    pub peer_scheme: &'static str,
}

impl Default for EtcdConfig {
    fn default() -> Self {
        Self { request_bytes_max: Settings::default().request_bytes_max, ports: Arc::default(), peer_scheme: "http" }
    }
}

/// One member's etcd API.
#[derive(Clone, Debug)]
pub struct EtcdApi {
    member_client: Arc<MemberClient>,
    logins: Logins,
    config: EtcdConfig,
    /// One permit for each lease renewal that is read ahead, shared by all streams.
    renewals_ahead: Arc<Semaphore>,
    buffers: buffers::Buffers,
    calls: calls::Calls,
    encoder: Arc<large::Encoder>,
    watches: Arc<Watches>,
    /// Weak, because a client can outlive the member, and must not keep the other stores and their files open.
    extension: Arc<OnceLock<Weak<dyn Extension>>>,
    recorder: Recorder,
    metrics: Arc<port::GrpcMetrics>,
}

impl EtcdApi {
    /// Serves the member of `listeners`, and reports its requests to them. Create it before that member starts.
    pub(crate) fn register(listeners: &Listeners, config: EtcdConfig) -> Self {
        let recorder = listeners.requests().add_port(port::PROTOCOL.name);
        let etcd = Self { recorder, ..Self::new(listeners.logins().clone(), config) };
        listeners.collectors().add(etcd.metrics.clone());
        etcd
    }

    fn new(logins: Logins, config: EtcdConfig) -> Self {
        let member_client = Arc::clone(logins.member_client());
        let watches = Arc::new(Watches::default());
        member_client.observe(watches.clone());
        Self {
            buffers: buffers::Buffers::new(member_client.gauges()),
            calls: calls::Calls::new(member_client.gauges()),
            member_client,
            logins,
            config,
            renewals_ahead: Arc::new(Semaphore::new(lease::READ_AHEAD_MAX)),
            encoder: Arc::default(),
            watches,
            extension: Arc::default(),
            recorder: Recorder::default(),
            metrics: Arc::default(),
        }
    }

    /// Adds the requests that concern other stores, for the port and all clients. `host` owns the extension.
    ///
    /// # Panics
    /// If there is one already.
    pub fn set_extension(&self, host: &mut Host, extension: Arc<dyn Extension>) {
        self.extension.set(Arc::downgrade(&extension)).expect("an API has one extension");
        host.spawn(async move {
            let _owned = extension;
            std::future::pending::<()>().await;
        });
    }

    fn extension(&self) -> Option<Arc<dyn Extension>> {
        self.extension.get()?.upgrade()
    }

    /// Rejects a message that the router would not read. The router's error is gRPC's, and does not have the setting.
    pub(crate) fn check_readable(&self, bytes: usize) -> Result<(), RequestError> {
        let bytes_max = self.config.request_bytes_max;
        if bytes > bytes_max + router::SLACK_BYTES {
            return Err(RequestError::TooLarge { bytes, bytes_max });
        }
        Ok(())
    }

    /// Returns the member's logins, and through them the member.
    pub const fn logins(&self) -> &Logins {
        &self.logins
    }

    /// Returns all gRPC services as one HTTP service.
    pub(crate) fn routes(&self) -> Router {
        Router(Arc::new(self.clone()))
    }

    /// Calls the member with the options of a request, on behalf of its caller.
    ///
    /// A timeout with an unknown outcome is `UNAVAILABLE`, unless the client's own deadline has passed.
    async fn call(&self, options: &CallOptions, call: Call) -> Result<(Header, Reply), tonic::Status> {
        let start = Instant::now();
        let call = self.member_client.call(call.by(options.principal.clone())).wait_policy(options.wait);
        call.await.map_err(|error| options.status(start, &error.rejection))
    }

    /// Like [`Self::call`], for a call that knows its response type.
    async fn call_typed<T>(&self, options: &CallOptions, typed: TypedCall<T>) -> Result<(Header, T), tonic::Status> {
        let (header, reply) = self.call(options, typed.call).await?;
        Ok((header, (typed.response)(reply)))
    }

    fn open_watch(&self, require_leader: bool) -> Result<WatchStream, RequestError> {
        self.watches.open(&self.member_client, require_leader)
    }

    /// Makes a cheap call that the member serves locally, after it has processed all earlier requests in its inbox.
    async fn ping(&self) -> Result<(), RequestError> {
        let call = Call::MemberList(Consistency::Local);
        self.member_client.execute(call).await.map(drop)
    }
}

/// The caller, the deadline and the leader requirement of a request.
#[derive(Clone, Debug, Default)]
pub struct CallOptions {
    /// The default if the caller has not logged in.
    pub principal: Principal,
    /// The client's own timeout, and whether it requires a leader.
    pub wait: WaitPolicy,
    /// The parent span in the client's trace.
    pub trace: Option<TraceContext>,
}

impl CallOptions {
    /// Reads the options from the metadata of a request that the router has admitted.
    pub fn of<T>(request: &Request<T>) -> Self {
        let metadata = request.metadata();
        Self {
            principal: request.extensions().get().cloned().unwrap_or_default(),
            wait: WaitPolicy {
                timeout: metadata.get("grpc-timeout").and_then(|t| t.to_str().ok()).and_then(grpc_timeout),
                require_leader: metadata.get("hasleader").is_some_and(|v| v.as_bytes() == b"true"),
                ..WaitPolicy::default()
            },
            trace: metadata.get(TraceContext::HEADER).and_then(|header| TraceContext::parse(header.as_bytes())),
        }
    }

    /// Like [`status_of`], for a call that began at `start`. It distinguishes the client's deadline from the member's
    /// timeout.
    pub fn status(&self, start: Instant, error: &RequestError) -> tonic::Status {
        if *error == RequestError::TimedOut
            && self.wait.timeout.is_some_and(|timeout| Nanos::from(start.elapsed()) >= timeout)
        {
            return tonic::Status::deadline_exceeded("context deadline exceeded");
        }
        status_of(error)
    }
}

/// Reads gRPC's `TimeoutValue TimeoutUnit`.
fn grpc_timeout(text: &str) -> Option<Nanos> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.len() > 8 {
        return None;
    }
    let value: u64 = digits.parse().ok()?;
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

/// The status for a reply of the wrong type for its call, which is a bug in Triune.
pub fn mismatch() -> tonic::Status {
    tonic::Status::internal("unexpected reply from the member")
}

const fn header(h: Header) -> Option<pb::ResponseHeader> {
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
    use triune_member::api::{self, Output};
    use triune_member::{Port, PortError};

    use super::*;
    use crate::store as kv;

    /// A member in which every call times out.
    struct Stalled {
        member_client: Weak<MemberClient>,
        rejection: RequestError,
    }

    impl Port for Stalled {
        fn request(&self, request: api::Request) -> Result<(), PortError> {
            if let api::Request::Call { id, .. } = request {
                let result = Err(self.rejection.clone());
                self.member_client.upgrade().unwrap().deliver(Output::Reply {
                    id,
                    header: Header::default(),
                    result,
                    timeline: Default::default(),
                });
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
        for (call, rejection, timeout, code) in [
            (put(), RequestError::NeverProposed, None, Code::DeadlineExceeded),
            (put(), RequestError::TimedOut, Some(Nanos::MAX), Code::Unavailable),
            (Call::read::<KvStore>(kv::Query::Leases), RequestError::TimedOut, None, Code::Unavailable),
            (
                Call::read::<KvStore>(kv::Query::Leases),
                RequestError::TimedOut,
                Some(Nanos::ZERO),
                Code::DeadlineExceeded,
            ),
        ] {
            let member_client = Arc::new(MemberClient::default());
            member_client.connect(Box::new(Stalled { member_client: Arc::downgrade(&member_client), rejection }));
            let etcd = EtcdApi::new(Logins::new(member_client, Default::default()), EtcdConfig::default());
            let wait = WaitPolicy { timeout, ..WaitPolicy::default() };
            assert_eq!(
                etcd.call(&CallOptions { wait, ..CallOptions::default() }, call).await.unwrap_err().code(),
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
