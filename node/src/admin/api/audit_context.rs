//! What the checks in `access` learn about a request, for its entry in the audit log.

use std::sync::Arc;

use axum::http::Extensions;
use bytes::Bytes;
use parking_lot::Mutex;

/// The audit details of one request, shared through its extensions.
#[derive(Debug, Default)]
pub(super) struct AuditContext {
    /// Empty without a login.
    pub(super) user: Bytes,
    /// The JSON of a change. No change of this API contains a secret.
    pub(super) body: Option<Bytes>,
}

impl AuditContext {
    /// Returns the context of a request. A request that is not audited gets an unused one.
    pub(super) fn of(extensions: &Extensions) -> Arc<Mutex<Self>> {
        extensions.get().cloned().unwrap_or_default()
    }
}
