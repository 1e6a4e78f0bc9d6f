//! `ACL LOG`: the latest denied commands and logins on this member.

use std::collections::VecDeque;

use triune_transport::Nanos;

use super::{integer, integer_field, keyword, text_field};
use crate::Writer;
use crate::api::clients::progress::Stop;

#[derive(Debug, Default)]
pub(crate) struct AclLog {
    /// Newest first.
    entries: VecDeque<Entry>,
}

/// Identical denials in close succession share one entry.
#[derive(Debug)]
struct Entry {
    violation: Violation,
    count: i64,
    last_at: Nanos,
    client: String,
}

/// What was denied, in the fields that `ACL LOG` shows.
#[derive(Debug, PartialEq)]
pub(crate) struct Violation {
    pub(crate) reason: String,
    pub(crate) context: &'static str,
    pub(crate) object: String,
    pub(crate) user: String,
}

impl AclLog {
    /// Runs `ACL LOG [count | RESET]`.
    pub(super) fn run(&mut self, operand: Option<&[u8]>, now: Nanos, out: &mut Writer<'_>) -> Result<(), Stop> {
        if operand.is_some_and(|operand| keyword(operand) == "reset") {
            self.entries.clear();
            out.ok();
            return Ok(());
        }
        let entries = self.entries.iter().take(operand.map_or(Ok(10), integer)?.try_into().unwrap_or(0));
        out.array(entries.len());
        for Entry { violation, count, last_at, client } in entries {
            out.map(7);
            integer_field(out, "count", *count);
            text_field(out, "reason", &violation.reason);
            text_field(out, "context", violation.context);
            text_field(out, "object", &violation.object);
            text_field(out, "username", &violation.user);
            out.bulk(b"age-seconds");
            out.double(now.since(*last_at).as_millis() as f64 / 1000.0);
            text_field(out, "client-info", client.trim_end());
        }
        Ok(())
    }

    /// Records a denial. `client` is the connection's line in `CLIENT LIST`.
    pub(crate) fn add(&mut self, violation: Violation, client: String, now: Nanos, entries_max: usize) {
        let mut recent = self.entries.iter().take_while(|entry| now.since(entry.last_at) <= GROUP_WITHIN);
        let mut count = 1;
        if let Some(at) = recent.position(|entry| entry.violation == violation)
            && let Some(earlier) = self.entries.remove(at)
        {
            count += earlier.count;
        }
        self.entries.push_front(Entry { violation, count, last_at: now, client });
        self.entries.truncate(entries_max);
    }
}

const GROUP_WITHIN: Nanos = Nanos::from_secs(60);
