//! Sends commands to Triune in batches. One batch is encoded while Triune runs the one before.

use std::collections::{BTreeSet, VecDeque};

use super::connection::{Connection, Reply};
use super::{Error, Event, Sink};
use crate::resp::encode_request;

pub(super) struct Pipeline<'a> {
    connection: Connection,
    pub(super) report: &'a mut dyn FnMut(Event<'_>),
    selected: Option<u8>,
    batch: Vec<u8>,
    /// The database and key of each command without a reply. The last `unsent` ones are in `batch`.
    waiting: VecDeque<(u8, Vec<u8>)>,
    unsent: usize,
    pub(super) skipped: BTreeSet<(u8, Vec<u8>)>,
}

impl<'a> Pipeline<'a> {
    pub(super) fn new(connection: Connection, report: &'a mut dyn FnMut(Event<'_>)) -> Self {
        let (batch, waiting, skipped) = Default::default();
        Self { connection, report, selected: None, batch, waiting, unsent: 0, skipped }
    }

    /// Returns when Triune has answered every command.
    pub(super) fn settle(&mut self) -> Result<(), Error> {
        self.flush(0)
    }

    fn flush(&mut self, unanswered_max: usize) -> Result<(), Error> {
        self.connection.write(&self.batch)?;
        self.batch.clear();
        self.unsent = 0;
        while self.waiting.len() > unanswered_max
            && let Some((database, key)) = self.waiting.pop_front()
        {
            match self.connection.receive()? {
                Reply::Error(reply) if concerns_one_key(&reply) => self.skip(database, &key, &reply),
                Reply::Error(reply) => return Err(self.connection.refused(&key, reply)),
                _ => {}
            }
        }
        Ok(())
    }
}

impl Sink for Pipeline<'_> {
    fn send(&mut self, database: u8, key: &[u8], args: &[&[u8]]) -> Result<(), Error> {
        if self.selected != Some(database) {
            // Had it failed in the middle of a batch, the rest would go to the wrong database.
            self.settle()?;
            self.connection.select(database)?;
            self.selected = Some(database);
        }
        encode_request(args, &mut self.batch);
        self.waiting.push_back((database, key.to_vec()));
        self.unsent += 1;
        if self.unsent < BATCH_COMMANDS && self.batch.len() < BATCH_BYTES { Ok(()) } else { self.flush(self.unsent) }
    }

    fn skip(&mut self, database: u8, key: &[u8], reason: &str) {
        if self.skipped.insert((database, key.to_vec())) {
            (self.report)(Event::Skipped { database, key, reason });
        }
    }
}

/// Other errors, such as `OOM`, `MISCONF` and `LOADING`, would hit any key.
fn concerns_one_key(reply: &str) -> bool {
    ["ERR ", "WRONGTYPE ", "NOGROUP ", "BUSYGROUP ", "CROSSSLOT "].iter().any(|code| reply.starts_with(code))
}

const BATCH_COMMANDS: usize = 4000;
const BATCH_BYTES: usize = 1 << 20;
