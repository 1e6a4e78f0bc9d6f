//! The names under which [`NodeId`](crate::NodeId)s are printed.
//!
//! IDs are random, so one table serves all nodes of a process. It affects only text for people, and never shrinks.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};

pub(crate) fn get(id: u64) -> Option<Arc<str>> {
    NAMES.read().unwrap_or_else(PoisonError::into_inner).get(&id).cloned()
}

pub(crate) fn set(id: u64, name: &str) {
    NAMES.write().unwrap_or_else(PoisonError::into_inner).insert(id, name.into());
}

static NAMES: RwLock<BTreeMap<u64, Arc<str>>> = RwLock::new(BTreeMap::new());
