//! Marks the connections of the typed client, which runs inside a member.
//!
//! Permissions, quotas, limits, the audit log and traces are the same as for any client. These are all the differences:
//!
//! 1. It never logs in, a slow member does not redirect it, and it gets no workaround for other clients.
//! 2. Its share groups have other defaults, among them a dead-letter topic, which the member creates when it is needed.
//! 3. A ShareFetch for 0 records waits until one is available, so that an idle worker need not acquire one in advance.
//! 4. A ShareFetch returns only the acquired records of a batch.
//! 5. The locks of a share session outlast its connection.
//! 6. In a consumer group its host is `embedded`, which gives it a shorter session.
//! 7. It can undo the delivery of a record that the program never saw.

tokio::task_local! {
    static EMBEDDED: ();
}

/// Runs the task of one connection of the typed client.
pub(super) fn scope<F: Future>(serve: F) -> impl Future<Output = F::Output> {
    EMBEDDED.scope((), serve)
}

/// Whether the current request is from the typed client.
pub(super) fn is_caller() -> bool {
    EMBEDDED.try_with(|()| ()).is_ok()
}
