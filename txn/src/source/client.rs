//! Typed requests to the [`SourceStore`].

use std::collections::BTreeMap;

use triune_member::Handle;
use triune_member::api::RequestError;

use super::cursor::Cursor;
use super::outbox::{OutboxPosition, TxnId};
use super::store::{Op, Query, SourceReply, SourceStore, View};

/// Calls the store through this member. All reads are linearizable.
#[derive(Clone)]
pub(super) struct StoreClient(pub(super) Handle<SourceStore>);

impl StoreClient {
    pub(super) async fn cursors(&self) -> Result<BTreeMap<String, Cursor>, RequestError> {
        match self.0.read(Query::Cursors).await? {
            SourceReply::Cursors(cursors) => Ok(cursors),
            other => unreachable!("expected cursors, got {other:?}"),
        }
    }

    pub(super) async fn view(
        &self,
        name: &str,
        position: OutboxPosition,
        ids: Vec<TxnId>,
    ) -> Result<View, RequestError> {
        match self.0.read(Query::View { name: name.to_owned(), position, ids }).await? {
            SourceReply::View(view) => Ok(*view),
            other => unreachable!("expected a view, got {other:?}"),
        }
    }

    /// Applies the operation if its guard holds, and returns whether it did.
    pub(super) async fn change(&self, op: Op) -> Result<bool, RequestError> {
        Ok(self.0.write(op).await? == SourceReply::Changed(true))
    }
}
