//! The client's side of commands on keys: requests to the log, and their results.
//!
//! Handlers call `call_batch`. The server calls `on_durable_result` with each result. A command that has to wait for an
//! element continues in `blocked`.

use std::mem;

use super::Clients;
use super::connection::Connection;
use super::progress::{AccessDenied, CommandKind, Stop};
use crate::messages::{Changes, DurableRequest, DurableResult, Reply, Status};
use crate::model::error::Error;
use crate::{Batch, ChangedKeys, End, Replies};

impl Clients {
    /// Runs a batch as a log entry if it `writes`, and otherwise as a read.
    pub(super) fn call_batch(&mut self, conn: &mut Connection, batch: Batch, writes: bool) -> Result<Reply, Stop> {
        let stream_node_entries = self.router.settings.tuning.stream_node_entries;
        let has_blocked = conn.pending.has_blocked();
        let reply_mib_max = self.router.settings.capacities.reply_mib_max();
        let batch = Batch { stream_node_entries, has_blocked, reply_mib_max, ..batch };
        let request = if writes {
            DurableRequest::Write(Batch { bytes_max: self.router.settings.maxmemory, ..batch })
        } else {
            DurableRequest::Read(batch)
        };
        self.call_log(conn, request)
    }

    pub(crate) fn on_durable_result(&mut self, request: u64, result: DurableResult) {
        let results = self.group_commit.split(&mut self.router, request, result, |call| self.calls.contains_key(&call));
        for (call, result) in results {
            self.complete_durable_call(call, result);
        }
    }

    /// Converts a result of the log into a [`Reply`], and gives it to the connection that waits for it.
    fn complete_durable_call(&mut self, call: u64, result: DurableResult) {
        self.with_caller(call, |clients, conn| {
            if matches!(&result, DurableResult::Replies(replies) if replies.has_omissions()) {
                return clients.close_in_doubt(conn);
            }
            if let CommandKind::Transactions(units) = &mut conn.pending.kind {
                let units = mem::take(units);
                conn.pending.kind = CommandKind::Single;
                if !matches!(result, DurableResult::NotRun) {
                    return clients.reply_to_transactions(conn, &units, result);
                }
            }
            let reply = match result {
                DurableResult::Replies(Replies { bytes, ends, splices, end, .. }) => match end {
                    End::Complete => {
                        if let Some(blocking) = &mut conn.pending.blocking {
                            blocking.is_answered = !ends.is_empty();
                        }
                        if let CommandKind::Pipeline(pipeline) = &mut conn.pending.kind {
                            pipeline.splices = splices;
                        }
                        let ends = ends.into_iter().map(|end| end as u64).collect();
                        Reply { bytes: bytes.into(), ends, ..Reply::default() }
                    }
                    End::Blocked { timeout_ms } => {
                        conn.pending.rewrite(&bytes);
                        return clients.await_element(conn, timeout_ms);
                    }
                    End::TryAgain => Reply::with_status(Status::TryAgain),
                    End::WatchFailed => Reply::with_status(Status::WatchFailed),
                    End::TooMuchWork => Reply::rejected(Error::TOO_MUCH_WORK),
                    End::OutOfMemory => Reply::rejected(Error::OOM),
                    End::Unknown => return clients.close_in_doubt(conn),
                },
                DurableResult::Repeated(Replies { bytes, ends, .. }) => {
                    let ends = ends.into_iter().map(|end| end as u64).collect();
                    Reply { bytes: bytes.into(), ends, ..Reply::with_status(Status::Repeated) }
                }
                DurableResult::Versions(versions) => Reply { versions, ..Reply::default() },
                DurableResult::Stats(stats) => Reply::with_usage(&stats),
                DurableResult::Denied(error) => {
                    conn.pending.denied = Some(AccessDenied::Unauthorized);
                    Reply::rejected(error)
                }
                DurableResult::Rejected(error) => Reply::rejected(error),
                DurableResult::NotRun => Reply::with_status(Status::NotRun),
                DurableResult::Step(_)
                | DurableResult::Txn(_)
                | DurableResult::Loan(_)
                | DurableResult::LoanUnavailable
                | DurableResult::Catalog(..) => {
                    unreachable!("connections take no steps and run no scripts")
                }
                DurableResult::Unknown => return clients.close_in_doubt(conn),
            };
            clients.complete_call(conn, reply);
        });
    }

    pub(crate) fn on_durable_changes(&mut self, mut keys: ChangedKeys) {
        self.on_durable_notifications(mem::take(&mut keys.notifications));
        self.tracking.on_durable_changes(keys);
    }

    /// Notifies trackers and blocked commands that a snapshot may have changed any key. The entries that it
    /// replaces may have had messages and keyspace notifications.
    pub(crate) fn on_durable_installed(&mut self) {
        self.on_publication_gap();
        self.tracking.on_changes(Changes { all: true, ..Changes::default() });
        self.on_durable_ready(None);
    }
}
