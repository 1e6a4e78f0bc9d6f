//! Connects the tasks of watch streams to the store.
//!
//! Flow control is credit-based: the store limits each stream's bytes in flight, and the stream's task returns credit
//! with `release_credit` when it has written them.
//!
//! 1. The responses of a stream arrive in order. The bytes in flight are bounded by the store's credit.
//! 2. Returned credit and closures are retried while the member is busy. Otherwise a stream would stall or leak.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use triune_member::api::{Header, Output, RequestError};
use triune_member::{MemberClient, Observer};

use crate::mvcc;
use crate::store::{self, Event, KvStore, StreamId, WatchRequest};

/// What a watch stream's task receives.
#[derive(Debug)]
pub(super) enum WatchItem {
    /// Responses to write to the client. Afterwards, return their credit with [`WatchStream::release_credit`].
    Responses {
        /// The header of all these responses.
        header: Header,
        /// The responses, in the order in which they must be sent.
        responses: mvcc::Outgoing,
    },
    /// The stream ends with this error.
    End(RequestError),
}

/// The open streams of one port.
#[derive(Debug, Default)]
pub(super) struct Watches {
    streams: Mutex<HashMap<StreamId, mpsc::UnboundedSender<WatchItem>>>,
}

impl Watches {
    /// Opens a stream at the store. With `require_leader`, it is closed when this member stops following the log.
    pub(super) fn open(
        self: &Arc<Self>,
        member_client: &Arc<MemberClient>,
        require_leader: bool,
    ) -> Result<WatchStream, RequestError> {
        // A member may have several ports, and their streams must not share an id.
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let id = StreamId(NEXT.fetch_add(1, Ordering::Relaxed));
        // Bounded by the store's credit per stream, not by the channel.
        let (sender, items) = mpsc::unbounded_channel();
        self.streams.lock().insert(id, sender);
        let stream = WatchStream { watches: Arc::clone(self), member_client: Arc::clone(member_client), id, items };
        match stream.send(WatchRequest::Open { require_leader }) {
            // Before the member runs, a stream ends as it does without a leader.
            Err(RequestError::NoLeader) => self.push(id, WatchItem::End(RequestError::NoLeader)),
            result => result?,
        }
        Ok(stream)
    }

    fn push(&self, stream: StreamId, item: WatchItem) {
        if let Some(sender) = self.streams.lock().get(&stream) {
            let _ = sender.send(item);
        }
    }
}

impl Observer for Watches {
    /// Consumes the events of this port's streams, and forwards all other output.
    fn observe(&self, output: Output) -> Option<Output> {
        let is_ours = |event: Option<&Event>| match event {
            Some(Event::Responses { stream, .. } | Event::End { stream, .. }) => {
                self.streams.lock().contains_key(stream)
            }
            None => false,
        };
        match output {
            Output::Store { header, event, .. } if is_ours(event.get::<KvStore>()) => match event.take::<KvStore>()? {
                Event::Responses { stream, responses } => self.push(stream, WatchItem::Responses { header, responses }),
                Event::End { stream, rejection } => self.push(stream, WatchItem::End(rejection)),
            },
            other => return Some(other),
        }
        None
    }

    fn closed(&self) {
        self.streams.lock().clear();
    }
}

/// One watch stream of a client. Dropping it cancels its watches.
#[derive(Debug)]
pub(super) struct WatchStream {
    watches: Arc<Watches>,
    member_client: Arc<MemberClient>,
    id: StreamId,
    items: mpsc::UnboundedReceiver<WatchItem>,
}

impl WatchStream {
    pub(super) fn send(&self, request: WatchRequest) -> Result<(), RequestError> {
        self.member_client.request(store::watch(self.id, request))
    }

    /// The next item; `None` when the member has stopped. It is cancel safe.
    pub(super) async fn next(&mut self) -> Option<WatchItem> {
        self.items.recv().await
    }

    /// Returns the credit of an item that was written, retrying while the member is busy.
    ///
    /// This is not cancel safe: the credit may be lost, so drop the stream too.
    pub(super) async fn release_credit(&self, bytes: usize) {
        self.member_client.request_with_retry(|| store::watch(self.id, WatchRequest::ReleaseCredit { bytes })).await;
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        self.watches.streams.lock().remove(&self.id);

        // A busy member rejects the request, so a task retries it. Without a runtime, the member is stopping too.
        if matches!(self.send(WatchRequest::Close), Err(RequestError::Busy))
            && let Ok(runtime) = Handle::try_current()
        {
            let member_client = Arc::clone(&self.member_client);
            let id = self.id;
            runtime
                .spawn(async move { member_client.request_with_retry(|| store::watch(id, WatchRequest::Close)).await });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use triune_member::api::Request;
    use triune_member::{Port, PortError};

    use super::*;

    #[derive(Clone, Default)]
    struct Inbox(Arc<Mutex<(Option<PortError>, Vec<WatchRequest>)>>);

    impl Port for Inbox {
        fn request(&self, request: Request) -> Result<(), PortError> {
            let (error, told) = &mut *self.0.lock();
            if let (None, Request::Store { input, .. }) = (&error, request) {
                told.extend(input.take::<KvStore>().map(|input| input.request));
            }
            error.map_or(Ok(()), Err)
        }

        fn request_wait(&self, request: Request) -> Result<(), PortError> {
            self.request(request)
        }
    }

    fn open(error: Option<PortError>) -> (WatchStream, Inbox) {
        let member_client = Arc::new(MemberClient::default());
        let inbox = Inbox::default();
        inbox.0.lock().0 = error;
        member_client.connect(Box::new(inbox.clone()));
        (Arc::new(Watches::default()).open(&member_client, false).unwrap(), inbox)
    }

    #[tokio::test]
    async fn credit_is_given_back_to_a_member_that_was_too_busy_to_take_it() {
        let (stream, inbox) = open(None);
        inbox.0.lock().0 = Some(PortError::Busy);
        tokio::join!(stream.release_credit(7), async { inbox.0.lock().0 = None });
        assert_eq!(inbox.0.lock().1.last(), Some(&WatchRequest::ReleaseCredit { bytes: 7 }));
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_closure_is_retried_until_the_member_takes_it() {
        let (stream, inbox) = open(None);
        inbox.0.lock().0 = Some(PortError::Busy);
        drop(stream);
        for error in [None, None] {
            tokio::time::sleep(Duration::from_secs(1)).await;
            inbox.0.lock().0 = error;
        }
        assert_eq!(inbox.0.lock().1[1..], [WatchRequest::Close]);
    }

    #[tokio::test]
    async fn a_stream_gets_no_leader_before_the_member_starts() {
        let (mut stream, _) = open(Some(PortError::NotStarted));
        assert!(matches!(stream.next().await, Some(WatchItem::End(RequestError::NoLeader))));
    }
}
