//! The probe, and the report of a request that hangs.

use std::sync::mpsc;

use futures_util::FutureExt as _;

use super::*;

/// A bucket for one object, with one of the faults that real servers have.
#[derive(Default)]
struct Server {
    object: Mutex<Option<Bytes>>,
    ignores_ranges: bool,
    ignores_deletions: bool,
    refuses_missing_keys: bool,
    /// A put ends only when the sender is dropped.
    gate: Option<Mutex<mpsc::Receiver<()>>>,
}

impl Backend for Server {
    fn put(&self, _: &str, object: Bytes) -> Result<(), Fault> {
        let _opened = self.gate.as_ref().map(|gate| gate.lock().recv());
        *self.object.lock() = Some(object);
        Ok(())
    }

    fn get(&self, _: &str, range: Range<u64>) -> Result<Bytes, Fault> {
        match self.object.lock().clone() {
            Some(object) if self.ignores_ranges => Ok(object),
            Some(object) => Ok(object.slice(range.start as usize..range.end as usize)),
            None if self.refuses_missing_keys => Err(Fault::Failed("403".into())),
            None => Err(Fault::Missing),
        }
    }

    fn delete(&self, _: &str) -> Result<(), Fault> {
        self.object.lock().take_if(|_| !self.ignores_deletions);
        Ok(())
    }
}

#[test]
fn the_probe_names_what_a_server_gets_wrong() {
    assert!(probe(&Server::default(), "key").is_ok());
    for (server, expected) in [
        (Server { ignores_ranges: true, ..Server::default() }, "a range has other bytes"),
        (Server { ignores_deletions: true, ..Server::default() }, "can still be read"),
        (Server { refuses_missing_keys: true, ..Server::default() }, "s3:ListBucket"),
    ] {
        assert!(matches!(probe(&server, "key"), Err(Fault::Failed(cause)) if cause.contains(expected)), "{expected}");
    }
}

#[test]
fn an_upload_is_a_problem_for_as_long_as_it_hangs() {
    let (gate, closed) = mpsc::channel();
    let client = Client::with_backend(Ok(Box::new(Server { gate: Some(closed.into()), ..Server::default() })));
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
