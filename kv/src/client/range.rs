//! Linearizable reads of one key, and of a prefix in pages.
//!
//! The pages are those of one `RangeStream`. Separate ranges with a limit would each count all the remaining keys.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::try_unfold;
use triune_listener::RequestKind;
use triune_member::{Error, ErrorKind};

use super::connection::{Connection, RANGE, RANGE_STREAM, Responses};
use super::stream::{Source, flatten};
use crate::mvcc::{KeyValue, Revision, prefix_end};
use crate::pb::etcdserverpb as pb;

/// One key or a range of keys, in etcd's notation.
#[derive(Clone)]
pub(super) struct Keys {
    pub(super) key: Bytes,
    pub(super) range_end: Bytes,
}

/// The pairs of a range at one revision. The member reads a page when it is requested.
pub(super) struct Pages {
    first: Option<Vec<KeyValue>>,
    rest: Option<Responses<pb::RangeStreamResponse>>,
    /// The revision of all pages. It arrives with the last one.
    pub(super) revision: Revision,
}

pub(super) fn get(connection: &Connection, key: String) -> BoxFuture<'_, Result<Option<KeyValue>, Error>> {
    Box::pin(async move {
        let request = pb::RangeRequest { key: key.into(), ..Default::default() };
        Ok(connection.call(RANGE, RequestKind::Read, request).await?.kvs.pop())
    })
}

pub(super) fn list(connection: &Connection, keys: Keys) -> BoxFuture<'_, Result<Source<KeyValue>, Error>> {
    Box::pin(async move { Pages::open(connection, keys).await.map(Pages::into_pairs) })
}

impl Keys {
    pub(super) const fn one(key: Bytes) -> Self {
        Self { key, range_end: Bytes::new() }
    }

    pub(super) fn with_prefix(prefix: &str) -> Self {
        // No key is empty, so one zero byte is the lowest.
        let key = if prefix.is_empty() { "\0" } else { prefix };
        Self { key: Bytes::copy_from_slice(key.as_bytes()), range_end: prefix_end(prefix.as_bytes()).into() }
    }

    /// Adds the keys to a denial. That of a stream does not name them.
    pub(super) fn explain(&self, error: Error) -> Error {
        if error.kind() != ErrorKind::PermissionDenied {
            return error;
        }
        let key = String::from_utf8_lossy(&self.key);
        let keys = if self.range_end.is_empty() {
            format!("the key {key:?}")
        } else if key == "\0" {
            "all keys".to_owned()
        } else {
            format!("the keys under {key:?}")
        };
        Error::new(error.kind(), format!("cannot read {keys}: {error}"))
    }
}

impl Pages {
    pub(super) async fn open(connection: &Connection, keys: Keys) -> Result<Self, Error> {
        let request =
            pb::RangeRequest { key: keys.key.clone(), range_end: keys.range_end.clone(), ..Default::default() };
        let responses = connection.open(RANGE_STREAM, request).await.map_err(|error| keys.explain(error))?;
        let mut pages = Self { first: None, rest: Some(responses), revision: 0 };
        // Most ranges have one page. Their call ends here, and does not count against the limit until it is read.
        pages.first = pages.next().await?;
        Ok(pages)
    }

    /// Returns `None` after the last page. This is not cancel safe.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<KeyValue>>, Error> {
        if self.first.is_some() {
            return Ok(self.first.take());
        }
        let Some(mut responses) = self.rest.take() else { return Ok(None) };
        let page = responses.next().await?.range_response.unwrap_or_default();
        if let Some(header) = page.header {
            self.revision = header.revision;
            responses.finish().await;
        } else {
            self.rest = Some(responses);
        }
        Ok(Some(page.kvs))
    }

    fn into_pairs(self) -> Source<KeyValue> {
        let pages = try_unfold(self, |mut pages| async move {
            let page = pages.next().await?;
            Ok::<_, Error>(page.map(|page| (page, pages)))
        });
        flatten(Box::pin(pages))
    }
}
