//! Fans `CLIENT LIST` and `CLIENT KILL` out to the other members, and merges their responses.
//!
//! Members have links only to leaders, not to each other. So the client's member sends the command to the leader of group
//! 0, which queries all other members, and replies when all have responded or timed out. It needs no lease, because the
//! reply reveals no key.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use triune_transport::{Nanos, NodeId};

use super::{Caller, Leader};
use crate::messages::{ClientListQuery, ClientListResponse, Reply, ToClients};

/// The queries that wait for the responses of members.
#[derive(Debug, Default)]
pub(super) struct ClientListQueries {
    /// The members whose link is open.
    linked: BTreeSet<NodeId>,
    open: BTreeMap<u64, OpenQuery>,
    last_number: u64,
}

#[derive(Debug)]
struct OpenQuery {
    caller: Caller,
    query: ClientListQuery,
    awaited: BTreeSet<NodeId>,
    lines: Vec<u8>,
    until: Nanos,
}

impl Leader {
    pub(super) fn begin_client_list(&mut self, now: Nanos, caller: Caller, request: Bytes) {
        let ClientListQueries { linked, open, last_number } = &mut self.client_lists;
        *last_number += 1;
        let query = ClientListQuery { number: *last_number, request };
        let mut awaited: BTreeSet<_> = linked.iter().copied().chain([self.node]).collect();
        awaited.remove(&caller.0);
        self.outbox.extend(awaited.iter().map(|node| (*node, ToClients::ClientList(query.clone()))));
        // Shortly after an election, the members in `absent` have no link to this leader yet. The query waits for them
        // too, and `add_to_client_lists` queries each when its link opens.
        awaited.extend(&self.absent);
        open.insert(*last_number, OpenQuery { caller, query, awaited, lines: Vec::new(), until: now.after(WAIT) });
        self.end_client_lists(now);
    }

    /// Records that `node` has a link, and sends it the queries that wait for it.
    pub(super) fn add_to_client_lists(&mut self, node: NodeId) {
        if node != self.node && self.client_lists.linked.insert(node) {
            let missed = self.client_lists.open.values().filter(|open| open.awaited.contains(&node));
            self.outbox.extend(missed.map(|open| (node, ToClients::ClientList(open.query.clone()))));
        }
    }

    pub(super) fn remove_from_client_lists(&mut self, node: NodeId) {
        self.client_lists.linked.remove(&node);
        self.client_lists.open.retain(|_, open| open.caller.0 != node);
    }

    pub(super) fn on_client_list_response(&mut self, now: Nanos, from: NodeId, answer: &ClientListResponse) {
        if let Some(open) = self.client_lists.open.get_mut(&answer.number)
            && open.awaited.remove(&from)
        {
            open.lines.extend_from_slice(&answer.lines);
            self.end_client_lists(now);
        }
    }

    /// Replies to the queries that are complete or have timed out.
    pub(super) fn end_client_lists(&mut self, now: Nanos) {
        let ended = self.client_lists.open.extract_if(.., |_, open| open.awaited.is_empty() || open.until <= now);
        for (_, open) in ended.collect::<Vec<_>>() {
            self.reply_now(open.caller, Reply::single(open.lines));
        }
    }
}

/// How long a query waits for responses. The caller waits longer, so one unresponsive member does not hide the others.
const WAIT: Nanos = Nanos::from_millis(500);
