//! The current pairs of a range, and then all their changes.
//!
//! ```text
//! Listing ── last page: Synced ──▶ Watching (reopens its call after a disconnection)
//!   ▲  └── interrupted ──▶ Outdated ◀──┘ compacted
//!   └─────── Reset ───────────┘
//! ```
//! 1. The watch begins at the revision after the list's, and resumes after the last one that it has returned. A
//!    response has only whole revisions, so no change is lost or repeated.
//! 2. `Reset` is sent only when the new list has begun, so that a reader keeps its copy during an outage.

use std::sync::Arc;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::unfold;
use triune_member::{Error, ErrorKind};

use super::connection::{Connection, Responses, WATCH, revision_of};
use super::range::{Keys, Pages};
use super::stream::{Source, flatten};
use crate::mvcc::{KeyValue, Revision};
use crate::pb::etcdserverpb as pb;
use crate::pb::etcdserverpb::watch_request::RequestUnion;
use crate::pb::mvccpb::Event;
use crate::pb::mvccpb::event::EventType;

/// A [`Change`](crate::Change) that is not decoded yet.
pub(super) enum Update {
    Put(KeyValue),
    Delete(KeyValue),
    Synced,
    Reset,
}

/// A list and the watch that continues it.
pub(super) struct Feed {
    connection: Arc<Connection>,
    keys: Keys,
    phase: Phase,
}

enum Phase {
    Listing(Pages),
    Watching(Watcher),
    Outdated,
}

/// A watch that resumes when its call breaks.
pub(super) struct Watcher {
    connection: Arc<Connection>,
    keys: Keys,
    /// All changes up to this revision have been returned.
    revision: Revision,
    responses: Option<Responses<pb::WatchResponse>>,
}

pub(super) fn watch(connection: Arc<Connection>, keys: Keys) -> BoxFuture<'static, Result<Source<Update>, Error>> {
    Box::pin(async move { Ok(flatten(Feed::open(connection, keys).await?.into_batches())) })
}

impl Feed {
    pub(super) async fn open(connection: Arc<Connection>, keys: Keys) -> Result<Self, Error> {
        let pages = Pages::open(&connection, keys.clone()).await?;
        Ok(Self { connection, keys, phase: Phase::Listing(pages) })
    }

    /// Returns a stream that continues after `Unavailable`, and ends after any other error or at shutdown.
    pub(super) fn into_batches(self) -> Source<Vec<Update>> {
        let session = self.connection.session.clone();
        let batches = unfold(Some(self), |feed| async move {
            let mut feed = feed?;
            let batch = feed.next().await;
            match batch.as_ref().err().map(Error::kind) {
                None | Some(ErrorKind::Unavailable) => Some((batch, Some(feed))),
                Some(ErrorKind::Stopped) => None,
                Some(_) => Some((batch, None)),
            }
        });
        batches.take_until(async move { session.closed().await }).boxed()
    }

    async fn next(&mut self) -> Result<Vec<Update>, Error> {
        match &mut self.phase {
            Phase::Listing(pages) => match pages.next().await {
                Ok(Some(page)) => return Ok(page.into_iter().map(Update::Put).collect()),
                Ok(None) => {
                    let watcher = Watcher::after(Arc::clone(&self.connection), self.keys.clone(), pages.revision);
                    self.phase = Phase::Watching(watcher);
                    return Ok(vec![Update::Synced]);
                }
                Err(error) if error.kind() == ErrorKind::Unavailable => {}
                Err(error) => return Err(error),
            },
            Phase::Watching(watcher) => {
                if let Some(updates) = watcher.next().await? {
                    return Ok(updates);
                }
            }
            Phase::Outdated => {}
        }
        self.phase = Phase::Outdated;
        let pages = Pages::open(&self.connection, self.keys.clone()).await?;
        self.phase = Phase::Listing(pages);
        Ok(vec![Update::Reset])
    }
}

impl Watcher {
    pub(super) const fn after(connection: Arc<Connection>, keys: Keys, revision: Revision) -> Self {
        Self { connection, keys, revision, responses: None }
    }

    /// Waits for the changes of one or more revisions. Returns `None` if they are compacted.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<Update>>, Error> {
        loop {
            let response = self.next_response().await.map_err(|error| self.keys.explain(error))?;
            if response.compact_revision != 0 {
                return Ok(None);
            }
            // The call has one watch with a valid range, so the API has no other reason to reject it.
            if response.canceled {
                return Err(self.keys.explain(Error::new(ErrorKind::PermissionDenied, response.cancel_reason)));
            }
            if let Some(last) = response.events.last().and_then(|event| event.kv.as_ref()) {
                self.revision = last.mod_revision;
                return Ok(Some(response.events.into_iter().filter_map(Update::of).collect()));
            }
            // A progress notification. Without them, a quiet watch would resume at a revision that is long compacted.
            if !response.created {
                self.revision = self.revision.max(revision_of(response.header));
            }
        }
    }

    async fn next_response(&mut self) -> Result<pb::WatchResponse, Error> {
        if let Some(responses) = &mut self.responses {
            match responses.next().await {
                Err(error) if error.kind() == ErrorKind::Unavailable => self.responses = None,
                result => return result,
            }
        }
        let create = pb::WatchCreateRequest {
            key: self.keys.key.clone(),
            range_end: self.keys.range_end.clone(),
            start_revision: self.revision + 1,
            progress_notify: true,
            ..Default::default()
        };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let responses = self.connection.open(WATCH, request).await?;
        self.responses.insert(responses).next().await
    }
}

impl Update {
    fn of(event: Event) -> Option<Self> {
        match event.r#type() {
            EventType::Put => event.kv.map(Self::Put),
            EventType::Delete => event.kv.map(Self::Delete),
        }
    }
}
