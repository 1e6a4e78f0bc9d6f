//! The stream of a list, a watch or an election.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::stream::{BoxStream, iter};
use futures_util::{Stream, StreamExt as _, TryStreamExt as _};
use triune_member::Error;

/// A [`Stream`] of entries, changes or leaders. It buffers a bounded amount, however slow its reader is.
///
/// An item that does not decode is an error of the kind `Decode`, and the stream continues with the next one.
#[must_use = "a stream does nothing until it is read"]
pub struct KvStream<I>(Source<I>);

/// A stream that owns its call in progress. So a reader that stops waiting cancels nothing.
pub(super) type Source<I> = BoxStream<'static, Result<I, Error>>;

impl<I> KvStream<I> {
    pub(super) fn new<S: 'static>(source: Source<S>, decode: impl Fn(S) -> Result<I, Error> + Send + 'static) -> Self
    where
        I: 'static,
    {
        Self(source.fuse().map(move |item| item.and_then(&decode)).boxed())
    }

    /// Waits for the next item. Returns `None` when the stream has ended.
    ///
    /// # Cancel safety
    /// Dropping the future loses no item.
    pub async fn next(&mut self) -> Option<Result<I, Error>> {
        std::future::poll_fn(|cx| self.0.poll_next_unpin(cx)).await
    }
}

impl<I> Stream for KvStream<I> {
    type Item = Result<I, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(cx)
    }
}

impl<I> fmt::Debug for KvStream<I> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KvStream").finish_non_exhaustive()
    }
}

pub(super) fn flatten<I: Send + 'static>(batches: Source<Vec<I>>) -> Source<I> {
    batches.map_ok(|batch| iter(batch).map(Ok::<I, Error>)).try_flatten().boxed()
}
