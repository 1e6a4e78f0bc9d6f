//! Tests of cancel safety: drops a future at a chosen await.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

/// Runs `future`, but drops it at its cancellation point number `point`. Returns `None` if it was dropped.
///
/// Each await that suspends has two points: when the future begins to wait, and when it has been woken but not yet
/// polled. At the second, an answer is on its way and is easily lost. Count up from 0 until this returns `Some`.
pub async fn cancel_at<F: IntoFuture>(point: usize, future: F) -> Option<F::Output> {
    let mut future = pin!(future.into_future());
    let mut polls = 0;
    poll_fn(|context| {
        if 2 * polls > point {
            return Poll::Ready(None);
        }
        let poll = future.as_mut().poll(context);
        if poll.is_pending() && 2 * polls == point {
            return Poll::Ready(None);
        }
        polls += 1;
        poll.map(Some)
    })
    .await
}
