//! The audit log: denied requests, configuration changes and bulk deletes.
//!
//! ```text
//! Record ─▶ AuditLog::add ─▶ backlog ─ writer, in batches ─▶ log of group 0 ─▶ store ─▶ AuditLog::read
//!           at the end of    bounded                                           bounded
//!           the request      for each kind                                     for each kind
//! ```
//! 1. No request waits for its entry, or fails because of it. While the cluster accepts no writes, entries wait in the
//!    backlog. So the audit log never blocks a repair, and a member that crashes loses its backlog.
//! 2. Each [`AuditKind`] has its own bounds in the backlog and in the store, so a flood of one displaces no other.
//!    Within a kind, the same holds for each user.
//! 3. An entry that does not fit into the backlog is counted, and that count becomes an entry.
//! 4. An entry is stored once, however often its batch is sent.
//! 5. Without an entry, the writer sleeps.
//! 6. Each change and deletion also goes to the member's own log, from which no user can displace it.

mod backlog;
mod store;

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use triune_member::api::{Call, Consistency, RequestError};
use triune_member::clock::boot_time;
use triune_member::host::Host;
use triune_member::store::{Plain, PlainQuery, PlainReply};
use triune_member::{MemberClient, PlainHandle};

use self::backlog::{Backlog, Event};
pub use self::store::{AuditBatch, AuditEntry, AuditFrom, AuditPage, AuditQuery, AuditStore};
use super::record::{AuditKind, Name, Record, Subject};
use crate::metrics::Page;

/// One member's handle to the audit log. A clone shares it. The default belongs to no member, and drops all entries.
#[derive(Clone, Debug, Default)]
pub struct AuditLog(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    is_started: AtomicBool,
    /// In the order of [`AuditKind::ALL`].
    queues: [Queue; 3],
}

/// The queue from which one kind of entry is written.
#[derive(Debug, Default)]
struct Queue {
    backlog: Mutex<Backlog>,
    has_events: Notify,
    /// Notified when the member is about to stop.
    must_hurry: Notify,
    /// Whether a batch has left the backlog, and is not confirmed yet.
    is_writing: AtomicBool,
}

impl AuditLog {
    /// Adds the store and the writers to `host`.
    pub(crate) fn start(&self, host: &mut Host) {
        // A member can have several `Listeners`.
        let store = host.plain_store::<AuditStore>().unwrap_or_else(|| host.add_plain_store::<AuditStore>());
        for kind in AuditKind::ALL {
            let writer = Writer {
                log: self.clone(),
                kind,
                member: host.settings().name.clone(),
                member_client: Arc::clone(host.member_client()),
                store: store.clone(),
                unconfirmed: Vec::new(),
            };
            host.spawn(writer.run());
        }
        host.before_stop(self.clone().flush());
        self.0.is_started.store(true, Ordering::Relaxed);
    }

    /// Creates an entry for a completed request. It returns immediately. `port` is `None` if that is not known.
    pub fn add(&self, kind: AuditKind, port: Option<&'static str>, record: &Record) {
        if self.0.is_started.load(Ordering::Relaxed) {
            let queue = self.queue(kind);
            queue.backlog.lock().add(kind, Event::new(port, record));
            queue.has_events.notify_one();
        }
    }

    /// Reads entries from this member's replica. A linearizable read sees every entry written before it. The caller
    /// checks the permissions.
    ///
    /// # Errors
    /// If the read fails, or the member has no audit log.
    pub async fn read(
        member_client: &MemberClient,
        query: AuditQuery,
        consistency: Consistency,
    ) -> Result<AuditPage, RequestError> {
        let call = Call::read_with::<Plain>(PlainQuery::read::<AuditStore>(query), consistency);
        PlainReply::read_result::<AuditStore>(member_client.execute(call).await?).ok_or(RequestError::Unknown)
    }

    pub(super) fn export(&self, page: &mut Page) {
        let backlogs = || self.0.queues.iter().map(|queue| queue.backlog.lock());
        let waiting: usize = backlogs().map(|backlog| backlog.len()).sum();
        let dropped: u64 = backlogs().map(|backlog| backlog.dropped_total).sum();
        page.gauge("triune_audit_waiting", "Audit entries queued behind the batch being written", waiting);
        page.counter("triune_audit_dropped", "Audit events dropped because the backlog was full", dropped);
    }

    /// Interrupts the writers' pauses, and waits until they have emptied the backlog.
    async fn flush(self) {
        for queue in &self.0.queues {
            queue.must_hurry.notify_one();
        }
        let is_busy = |queue: &Queue| queue.backlog.lock().len() > 0 || queue.is_writing.load(Ordering::Acquire);
        while self.0.queues.iter().any(is_busy) {
            sleep(CHANGES_PAUSE).await;
        }
    }

    fn queue(&self, kind: AuditKind) -> &Queue {
        self.0.queues.get(kind as usize).expect("each kind has a queue")
    }
}

/// Moves one kind of entry from the backlog into the store.
struct Writer {
    log: AuditLog,
    kind: AuditKind,
    member: String,
    member_client: Arc<MemberClient>,
    store: PlainHandle<AuditStore>,
    /// The batch that is being written.
    unconfirmed: Vec<AuditEntry>,
}

impl Writer {
    async fn run(mut self) {
        // The store compares an ID only with that of the member's last batch, which may be from an earlier run or
        // from the writer of other `Listeners`.
        let mut id = RandomState::new().hash_one(self.kind as u8) >> 1;
        loop {
            self.set_writing(true);
            self.unconfirmed = self.take_entries();
            if self.unconfirmed.is_empty() {
                self.set_writing(false);
                self.log.queue(self.kind).has_events.notified().await;
                continue;
            }
            if self.kind != AuditKind::Denial {
                for entry in &self.unconfirmed {
                    tracing::info!(entry = %String::from_utf8_lossy(&entry.json), "audit");
                }
            }
            id += 1;
            let batch =
                AuditBatch { kind: self.kind, member: self.member.clone(), id, entries: self.unconfirmed.clone() };
            while let Err(error) = self.store.write(batch.clone()).await {
                tracing::debug!(%error, "cannot write to the audit log; retrying");
                sleep(RETRY_PAUSE).await;
            }
            self.unconfirmed.clear();
            self.set_writing(false);

            // Equal events of this time become one entry, and all share one write.
            let pause = if self.kind == AuditKind::Denial { REJECTIONS_PAUSE } else { CHANGES_PAUSE };
            let _is_stopping = timeout(pause, self.log.queue(self.kind).must_hurry.notified()).await;
        }
    }

    fn set_writing(&self, is_writing: bool) {
        self.log.queue(self.kind).is_writing.store(is_writing, Ordering::Release);
    }

    fn take_entries(&self) -> Vec<AuditEntry> {
        let events = self.log.queue(self.kind).backlog.lock().take(boot_time());
        let wall_time_ms_at_boot =
            self.member_client.clock.now().wall_time_ms().saturating_sub(boot_time().as_millis());
        events.iter().map(|event| self.entry_of(event, wall_time_ms_at_boot + event.began_at.as_millis())).collect()
    }

    fn entry_of(&self, event: &Event, time_ms: u64) -> AuditEntry {
        let text = |name: Name| (!name.is_empty()).then(|| name.to_string());
        let addr = event.caller.addr;
        let json = json!({
            "time_ms": time_ms,
            "kind": self.kind.name(),
            "member": self.member,
            "port": event.port,
            "operation": event.operation,
            "target": event.subject.as_ref().map(Subject::name).map(Name::to_string),
            "outcome": event.outcome.name(),
            "count": event.count,
            "user": text(event.caller.user),
            "host": (!addr.ip().is_unspecified()).then(|| addr.ip().to_canonical().to_string()),
            "tcp_port": (addr.port() != 0).then(|| addr.port()),
            "client_name": text(event.caller.name),
        });
        AuditEntry { time_ms, json: Bytes::from(json.to_string()), user: event.caller.user.to_string() }
    }
}

/// A member that stops, for example because it was removed, leaves the changes that it could not write in its own log.
impl Drop for Writer {
    fn drop(&mut self) {
        if self.kind == AuditKind::Denial {
            return;
        }
        let batches = std::iter::repeat_with(|| self.take_entries()).take_while(|batch| !batch.is_empty());
        let waiting = Vec::from_iter(batches.flatten());
        for entry in self.unconfirmed.iter().chain(&waiting) {
            tracing::warn!(entry = %String::from_utf8_lossy(&entry.json), "the audit log may lack this entry");
        }
    }
}

const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The minimum time between two of a member's writes of denials.
const REJECTIONS_PAUSE: Duration = Duration::from_secs(5);
/// The same for each of the other kinds.
const CHANGES_PAUSE: Duration = Duration::from_millis(50);
