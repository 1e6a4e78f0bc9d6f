//! What the hub hands to a stream's receiver. One revision can have millions of events, and copying them into responses
//! takes too long for the thread that owns the store. So the receiver does that.

use super::gather::Batch;
use super::{EVENT_BYTES, empty_response};
use crate::mvcc::op::Revision;
use crate::mvcc::outcome::Event;
use crate::mvcc::watch::{WatchId, WatchResponse};

/// Responses of one watch stream that are not built yet.
#[derive(Debug, Default)]
pub struct Outgoing {
    parts: Vec<Part>,
    bytes: usize,
}

#[derive(Debug)]
pub(super) enum Part {
    /// A response without events.
    Control(WatchResponse),
    /// The events of one watch up to `revision`. They are split into fragments below `fragment_bytes`.
    Events { watch_id: WatchId, revision: Revision, batch: Batch, fragment_bytes: usize },
}

impl Outgoing {
    /// The accounted size of the responses. It is 0 only if there are none.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Builds the responses, in the order in which they must be sent. The cost is linear in the number of events.
    #[must_use]
    pub fn into_responses(self) -> Vec<WatchResponse> {
        let mut out = Vec::with_capacity(self.parts.len());
        for part in self.parts {
            match part {
                Part::Control(response) => out.push(response),
                Part::Events { watch_id, revision, batch, fragment_bytes } => {
                    split(&empty_response(watch_id, revision), batch, fragment_bytes, &mut out);
                }
            }
        }
        out
    }

    pub(super) fn push(&mut self, part: Part) {
        self.bytes += RESPONSE_BYTES;
        if let Part::Events { batch, .. } = &part {
            self.bytes += batch.bytes;
        }
        self.parts.push(part);
    }
}

/// Makes the responses for a batch: copies of `empty` with all its events, or with one fragment each.
fn split(empty: &WatchResponse, batch: Batch, fragment_bytes: usize, out: &mut Vec<WatchResponse>) {
    let is_whole = batch.bytes < fragment_bytes;
    let events = batch.into_events();
    if is_whole {
        out.push(WatchResponse { events, ..empty.clone() });
        return;
    }
    let mut rest = &*events;
    while !rest.is_empty() {
        let mut bytes = 0;
        let fits = |event: &&Event| {
            bytes += event.bytes() + EVENT_BYTES;
            bytes < fragment_bytes
        };
        let count = rest.iter().take_while(fits).count().max(1);
        let (part, left) = rest.split_at(count);
        rest = left;
        out.push(WatchResponse { events: part.into(), fragment: !rest.is_empty(), ..empty.clone() });
    }
}

/// The accounted size of a response without its events.
const RESPONSE_BYTES: usize = 64;
