//! The report of a request that hangs.

use std::sync::mpsc;

use futures_util::FutureExt as _;

use super::*;

/// A bucket whose puts end only when the sender is dropped.
struct Hanging(Mutex<mpsc::Receiver<()>>);

impl ObjectStore for Hanging {
    fn put(&self, _: &str, _: Bytes) -> Result<(), ObjectError> {
        let _opened = self.0.lock().recv();
        Ok(())
    }

    fn publish(&self, key: &str, object: Bytes) -> Result<(), ObjectError> {
        self.put(key, object)
    }

    fn get_range(&self, _: &str, _: Range<u64>) -> Result<Bytes, ObjectError> {
        Err(ObjectError::Missing)
    }

    fn get(&self, _: &str) -> Result<Bytes, ObjectError> {
        Err(ObjectError::Missing)
    }

    fn size(&self, _: &str) -> Result<u64, ObjectError> {
        Err(ObjectError::Missing)
    }

    fn delete(&self, _: &str) -> Result<(), ObjectError> {
        Ok(())
    }

    fn list(&self, _: &str, _: &str) -> Result<Vec<String>, ObjectError> {
        Ok(Vec::new())
    }

    fn directories(&self, _: &str) -> Result<Vec<String>, ObjectError> {
        Ok(Vec::new())
    }
}

#[test]
fn an_upload_is_a_problem_for_as_long_as_it_hangs() {
    let (gate, closed) = mpsc::channel();
    let client = Client::with_backend(Ok(Box::new(Hanging(closed.into()))));
    let before = Instant::now();
    let mut put = Box::pin(client.put("key".into(), "records".into()));
    assert!(put.as_mut().now_or_never().is_none());
    assert_eq!(client.take_problems(before), [].into());

    let later = Instant::now() + READ_WAIT_MAX;
    assert_eq!(client.take_problems(later), [HANGS].into());
    assert_eq!(client.take_problems(later), [HANGS].into());
    drop(gate);
    assert_eq!(Builder::new_current_thread().build().unwrap().block_on(put), Ok(()));
    assert_eq!(client.take_problems(later), [].into());
}
