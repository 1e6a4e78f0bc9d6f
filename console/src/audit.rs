//! Reads and filters the audit log, for the console and the admin API.

use std::cmp::Reverse;
use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use triune_listener::login::Logins;
use triune_listener::requests::{AuditFrom, AuditKind, AuditLog, AuditPage, AuditQuery};
use triune_member::MemberClient;
use triune_member::api::{Consistency, RequestError};

use crate::blocking::blocking;
use crate::text::utc;

/// Entries of the audit log.
#[derive(Debug, Deserialize, Serialize)]
pub struct AuditEntries {
    /// Latest first.
    pub entries: Vec<AuditEntry>,
    /// The time from which no entry was evicted, as Unix time in ms. `None` if the searched kinds have lost none.
    pub complete_since_ms: Option<u64>,
}

impl AuditEntries {
    /// Describes how far back the log is complete, if it has lost entries.
    pub fn eviction_notice(&self) -> Option<String> {
        let since = utc(self.complete_since_ms?);
        Some(format!("Before {since} UTC, entries of the busiest users were evicted."))
    }
}

/// An entry as it is stored. `docs/operating/security.md` describes the fields.
#[derive(Debug, Deserialize, Serialize)]
pub struct AuditEntry {
    /// When the request began, as Unix time in ms.
    pub time_ms: u64,
    /// `administration`, `deletion` or `denial`.
    pub kind: String,
    /// The member that served the request.
    pub member: String,
    /// `etcd`, `redis`, `kafka` or `admin`.
    pub port: Option<String>,
    /// The protocol's name for the request.
    pub operation: String,
    /// What was changed or denied.
    pub target: Option<String>,
    /// `ok`, `denied`, `failed` or `unanswered`.
    pub outcome: String,
    /// The number of requests aggregated in this entry.
    pub count: u64,
    /// `None` for an anonymous client.
    pub user: Option<String>,
    /// The client's IP address.
    pub host: Option<String>,
    /// The client's source port.
    pub tcp_port: Option<u16>,
    /// The client's self-reported name.
    pub client_name: Option<String>,
}

/// Which entries of the audit log to return.
#[derive(Clone, Debug)]
pub struct AuditFilter {
    /// `None` for all kinds.
    pub kind: Option<AuditKind>,
    /// A case-insensitive substring of the operation, target, user, host or client name.
    pub text: String,
    /// The maximum number of entries.
    pub limit: usize,
}

impl AuditFilter {
    /// Returns the latest entries that match. Without a leader, they come from this member's replica.
    pub(crate) async fn read(&self, logins: &Logins) -> Result<AuditEntries, RequestError> {
        // This waits only briefly for a quorum.
        logins.catch_up().await;
        let mut entries = Vec::new();
        let mut complete_since_ms = None;
        for kind in AuditKind::ALL.into_iter().filter(|kind| self.kind.is_none_or(|wanted| wanted == *kind)) {
            let found = self.read_kind(logins.member_client(), kind).await?;
            entries.extend(found.entries);
            complete_since_ms = complete_since_ms.max(found.complete_since_ms);
        }
        entries.sort_by_key(|entry| Reverse(entry.time_ms));
        entries.truncate(self.limit);
        Ok(AuditEntries { entries, complete_since_ms })
    }

    /// Reads in pages, so that the member is never blocked for long.
    async fn read_kind(&self, member_client: &MemberClient, kind: AuditKind) -> Result<AuditEntries, RequestError> {
        let mut matches = VecDeque::new();
        let mut offset = 0;
        let mut complete_since_ms = None;
        loop {
            let query = AuditQuery { kind, from: AuditFrom::Offset(offset), bytes_max: PAGE_BYTES };
            let page = AuditLog::read(member_client, query, Consistency::Local).await?;
            if page.entries.is_empty() {
                return Ok(AuditEntries { entries: matches.into_iter().rev().collect(), complete_since_ms });
            }
            for (found_at, entry) in &page.entries {
                if *found_at > offset {
                    complete_since_ms = Some(entry.time_ms);
                }
                offset = found_at + 1;
            }
            let text = self.text.to_lowercase();
            matches.extend(blocking(move || entries_with(&page, &text)).await);
            matches.drain(..matches.len().saturating_sub(self.limit));
        }
    }
}

/// Decodes the entries that contain `text`, which is in lower case.
fn entries_with(page: &AuditPage, text: &str) -> Vec<AuditEntry> {
    let has_text = |entry: &AuditEntry| {
        let fields = [&entry.target, &entry.user, &entry.host, &entry.client_name].into_iter().flatten();
        fields.chain([&entry.operation]).any(|field| field.to_lowercase().contains(text))
    };
    page.entries.iter().filter_map(|(_, entry)| serde_json::from_slice(&entry.json).ok()).filter(has_text).collect()
}

const PAGE_BYTES: usize = 128 << 10;
