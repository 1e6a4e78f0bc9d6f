//! Sends commands to Triune in batches. One batch is encoded while Triune runs the one before.
//!
//! It has several *lanes*, each with its own connection. The keys of a snapshot are spread over them by slot, so the
//! commands of one key stay in order. The source's later commands all take the first lane.
//!
//! The *source* is the Redis or Valkey that is imported. To *settle* is to send all batches and wait for all replies.

use std::collections::{BTreeSet, VecDeque};

use super::connection::{Connection, Reply, Server};
use super::{Error, Event, Sink};
use crate::model::resp::encode_request;

pub(super) struct Pipeline<'a> {
    lanes: Vec<Lane>,
    /// Whether commands on different keys may overtake each other, as those of a snapshot may.
    pub(super) is_unordered: bool,
    pub(super) report: &'a mut dyn FnMut(Event<'_>),
    /// The database that all lanes have selected. `None` before the first command.
    selected: Option<u8>,
    /// The databases and keys that were reported as skipped.
    pub(super) skipped: BTreeSet<(u8, Vec<u8>)>,
}

/// One connection to Triune, with its next batch.
struct Lane {
    connection: Connection,
    batch: Vec<u8>,
    /// The key of each command without a reply. The last `unsent` ones are in `batch`.
    waiting: VecDeque<Vec<u8>>,
    unsent: usize,
}

impl<'a> Pipeline<'a> {
    pub(super) fn open(triune: &Server, report: &'a mut dyn FnMut(Event<'_>)) -> Result<Self, Error> {
        let lane = |connection| Lane { connection, batch: Vec::new(), waiting: VecDeque::new(), unsent: 0 };
        let lanes = (0..LANES).map(|_| Connection::open_triune(triune).map(lane)).collect::<Result<_, _>>()?;
        Ok(Self { lanes, is_unordered: false, report, selected: None, skipped: BTreeSet::new() })
    }

    /// Returns when Triune has answered every command.
    pub(super) fn settle(&mut self) -> Result<(), Error> {
        for lane in 0..LANES {
            let unanswered_max = 0;
            self.flush(lane, unanswered_max)?;
        }
        Ok(())
    }

    /// Sends the lane's batch, and reads replies until at most `unanswered_max` are outstanding.
    fn flush(&mut self, lane: usize, unanswered_max: usize) -> Result<(), Error> {
        let Some(Lane { connection, batch, waiting, unsent }) = self.lanes.get_mut(lane) else { return Ok(()) };
        connection.write(batch)?;
        batch.clear();
        *unsent = 0;
        let mut refused = Vec::new();
        for key in waiting.drain(..waiting.len().saturating_sub(unanswered_max)) {
            match connection.receive()? {
                Reply::Error(reply) if concerns_one_key(&reply) => refused.push((key, reply)),
                Reply::Error(reply) => return Err(connection.refused(&key, reply)),
                _ => {}
            }
        }
        for (key, reply) in refused.iter() {
            self.skip(self.selected.unwrap_or(0), key, reply);
        }
        Ok(())
    }
}

impl Sink for Pipeline<'_> {
    fn send(&mut self, database: u8, key: &[u8], args: &[&[u8]]) -> Result<(), Error> {
        if self.selected != Some(database) {
            // Had a `SELECT` failed in the middle of a batch, the rest would go to the wrong database.
            self.settle()?;
            for lane in &mut self.lanes {
                lane.connection.select(database)?;
            }
            self.selected = Some(database);
        }
        // `FLUSHDB` and `SWAPDB` concern the keys of all lanes, so they run alone, after all earlier commands.
        let changes_all_keys =
            |name: &&[u8]| [b"flushdb", &b"swapdb"[..]].iter().any(|it| name.eq_ignore_ascii_case(it));
        if args.first().is_some_and(changes_all_keys) {
            self.settle()?;
            if let Some(lane) = self.lanes.first_mut() {
                lane.connection.call(args)?;
            }
            return Ok(());
        }

        let at = if self.is_unordered { usize::from(crate::slot(key)) % LANES } else { 0 };
        let Some(lane) = self.lanes.get_mut(at) else { return Ok(()) };
        encode_request(args, &mut lane.batch);
        lane.waiting.push_back(key.to_vec());
        lane.unsent += 1;
        let unsent = lane.unsent;
        // A full batch is sent, but only the replies to the batch before it are awaited. So Triune runs this batch
        // while the next is encoded.
        if unsent < BATCH_COMMANDS && lane.batch.len() < BATCH_BYTES { Ok(()) } else { self.flush(at, unsent) }
    }

    fn skip(&mut self, database: u8, key: &[u8], reason: &str) {
        if self.skipped.insert((database, key.to_vec())) {
            (self.report)(Event::Skipped { database, key, reason });
        }
    }
}

/// Whether the import can go on after this error. Others, such as `OOM`, `MISCONF` and `CROSSSLOT`, would hit more
/// keys.
fn concerns_one_key(reply: &str) -> bool {
    ["ERR ", "WRONGTYPE ", "NOGROUP ", "BUSYGROUP "].iter().any(|code| reply.starts_with(code))
}

/// The number of connections. Each has one log entry under way, so with only one the members would take turns to be
/// idle.
const LANES: usize = 4;
const BATCH_COMMANDS: usize = 2000;
const BATCH_BYTES: usize = 1 << 20;
