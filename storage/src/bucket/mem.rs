//! A bucket in memory, for tests and simulators.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use super::{ObjectError, ObjectStore};

/// An [`ObjectStore`] in memory. It starts empty and available.
#[derive(Debug, Default)]
pub struct MemObjects(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    objects: BTreeMap<String, Bytes>,
    is_down: bool,
}

impl MemObjects {
    /// Makes all requests fail, or work again.
    pub fn set_down(&self, is_down: bool) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).is_down = is_down;
    }

    fn connect(&self) -> Result<MutexGuard<'_, State>, ObjectError> {
        let state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if state.is_down { Err(ObjectError::Failed("the bucket is down".into())) } else { Ok(state) }
    }
}

impl ObjectStore for MemObjects {
    fn put(&self, key: &str, object: Bytes) -> Result<(), ObjectError> {
        self.publish(key, object)
    }

    fn publish(&self, key: &str, object: Bytes) -> Result<(), ObjectError> {
        self.connect()?.objects.insert(key.into(), object);
        Ok(())
    }

    fn get_range(&self, key: &str, range: Range<u64>) -> Result<Bytes, ObjectError> {
        let object = self.get(key)?;
        let part = object.get(range.start as usize..range.end as usize).ok_or(ObjectError::Missing)?;
        Ok(object.slice_ref(part))
    }

    fn get(&self, key: &str) -> Result<Bytes, ObjectError> {
        self.connect()?.objects.get(key).cloned().ok_or(ObjectError::Missing)
    }

    fn size(&self, key: &str) -> Result<u64, ObjectError> {
        Ok(self.get(key)?.len() as u64)
    }

    fn delete(&self, key: &str) -> Result<(), ObjectError> {
        self.connect()?.objects.remove(key);
        Ok(())
    }

    fn list(&self, directory: &str, after: &str) -> Result<Vec<String>, ObjectError> {
        let state = self.connect()?;
        Ok(state.objects.keys().filter(|key| key.starts_with(directory) && key.as_str() > after).cloned().collect())
    }

    fn directories(&self, directory: &str) -> Result<Vec<String>, ObjectError> {
        let keys = self.list(directory, "")?;
        let names = keys.iter().filter_map(|key| Some(key.strip_prefix(directory)?.split_once('/')?.0.to_owned()));
        Ok(BTreeSet::from_iter(names).into_iter().collect())
    }
}
