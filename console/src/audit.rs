//! Reads and filters the audit log, for the console and the admin API.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use triune_listener::login::Logins;
use triune_listener::requests::{AuditFrom, AuditKind, AuditLog, AuditPage, AuditQuery};
use triune_member::Bridge;
use triune_member::api::Refusal;

use crate::blocking::blocking;

/// Entries of the audit log.
#[derive(Debug, Deserialize, Serialize)]
pub struct AuditEntries {
    /// Latest first.
    pub entries: Vec<AuditEntry>,
}

/// An entry as it is stored. `docs/operating/audit.md` describes the fields.
#[derive(Debug, Deserialize, Serialize)]
pub struct AuditEntry {
    /// When the request began, in ms since 1970.
    pub time_ms: u64,
    /// `administration`, `deletion` or `refusal`.
    pub kind: String,
    /// The member that served the request.
    pub member: String,
    /// `etcd`, `redis`, `kafka` or `admin`.
    pub port: Option<String>,
    /// The protocol's name for the request.
    pub operation: String,
    /// What was changed or refused.
    pub target: Option<String>,
    /// `ok`, `denied`, `failed` or `unanswered`.
    pub outcome: String,
    /// How many requests it stands for.
    pub count: u64,
    /// `None` without a login.
    pub user: Option<String>,
    /// The client's IP address.
    pub host: Option<String>,
    /// The client's end of the connection.
    pub tcp_port: Option<u16>,
    /// What the client calls itself.
    pub client_name: Option<String>,
}

/// Which entries of the audit log to return.
#[derive(Clone, Debug)]
pub struct AuditFilter {
    /// `None` for all kinds.
    pub kind: Option<AuditKind>,
    /// A part of the operation, the target, the user, the host or the client's name, in any case.
    pub text: String,
    /// The most entries.
    pub limit: usize,
}

impl AuditFilter {
    /// Returns the latest entries that match. Without a leader, they come from this member's replica.
    pub(crate) async fn read(&self, logins: &Logins) -> Result<AuditEntries, Refusal> {
        // This waits only briefly for a quorum.
        logins.catch_up().await;
        let mut entries = Vec::new();
        for kind in AuditKind::ALL.into_iter().filter(|kind| self.kind.is_none_or(|wanted| wanted == *kind)) {
            entries.extend(self.read_kind(logins.bridge(), kind).await?);
        }
        entries.sort_by_key(|entry| entry.time_ms);
        entries.reverse();
        entries.truncate(self.limit);
        Ok(AuditEntries { entries })
    }

    /// Reads in pages, so that the member is never held up for long. Returns the latest matches, oldest first.
    async fn read_kind(&self, bridge: &Bridge, kind: AuditKind) -> Result<VecDeque<AuditEntry>, Refusal> {
        let mut matches = VecDeque::new();
        let mut offset = 0;
        loop {
            let query = AuditQuery { kind, from: AuditFrom::Offset(offset), bytes_max: PAGE_BYTES };
            let linearizable = false;
            let page = AuditLog::read(bridge, query, linearizable).await?;
            let Some((last, _)) = page.entries.last() else { return Ok(matches) };
            offset = last + 1;
            let text = self.text.to_lowercase();
            matches.extend(blocking(move || entries_with(&page, &text)).await);
            matches.drain(..matches.len().saturating_sub(self.limit));
        }
    }
}

/// Decodes the entries that have `text`, which is in lower case.
fn entries_with(page: &AuditPage, text: &str) -> Vec<AuditEntry> {
    let has_text = |entry: &AuditEntry| {
        let fields = [&entry.target, &entry.user, &entry.host, &entry.client_name].into_iter().flatten();
        fields.chain([&entry.operation]).any(|field| field.to_lowercase().contains(text))
    };
    page.entries.iter().filter_map(|(_, entry)| serde_json::from_slice(&entry.json).ok()).filter(has_text).collect()
}

const PAGE_BYTES: usize = 128 << 10;
