//! Sends commands to Triune in batches. One batch is encoded while Triune runs the one before.
//!
//! Each channel is a connection that stays in one database, because each `SELECT` would end a log entry. The channels
//! run concurrently. The keys of a snapshot are spread over several channels of their database, by slot. The later
//! commands of the source all use the first.
//!
//! 1. Commands that have a database in common run in the source's order. `MOVE` and `COPY` can use two, so channels
//!    wait for each other around them. In a snapshot, only the commands of one key stay in order.
//! 2. Other commands may overtake each other, even those of one `MULTI`. They have no key in common, and no client uses
//!    the databases before the import ends. Once the pipeline has drained, the keys are as at the source.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::time::{Duration, Instant};

use super::connection::{Connection, Server, TIMEOUT};
use super::losses::{Footprint, Losses, number_at};
use super::{Error, Event, POLL_INTERVAL, Sink};
use crate::model::error::ErrorCode;
use crate::model::resp::{Reply, encode_request};

pub(super) struct Pipeline<'a> {
    triune: &'a Server,
    channels: BTreeMap<ChannelId, Channel>,
    /// Whether commands on different keys may overtake each other, as those of a snapshot may.
    pub(super) is_unordered: bool,
    pub(super) report: &'a mut dyn FnMut(Event<'_>),
    pub(super) losses: Losses,
}

/// Called repeatedly while the pipeline waits for Triune. The event that it returns is reported.
pub(super) type OnWait<'a> = dyn FnMut() -> Option<Event<'static>> + 'a;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ChannelId {
    database: u8,
    number: u16,
}

/// One connection to Triune, with its next batch.
struct Channel {
    connection: Connection,
    batch: Vec<u8>,
    /// The commands without a reply. The last `unsent` ones are in `batch`.
    waiting: VecDeque<Footprint>,
    unsent: usize,
    /// The databases that the channel's commands have used since none was waiting, with one bit for each.
    databases: u16,
    used_at: Instant,
}

impl<'a> Pipeline<'a> {
    pub(super) fn new(triune: &'a Server, report: &'a mut dyn FnMut(Event<'_>)) -> Self {
        Self { triune, channels: BTreeMap::new(), is_unordered: false, report, losses: Losses::default() }
    }

    /// Like [`Sink::send`], for a caller that has something to do during a wait.
    pub(super) fn submit(
        &mut self,
        database: u8,
        key: &[u8],
        args: &[&[u8]],
        on_wait: &mut OnWait<'_>,
    ) -> Result<(), Error> {
        let is_named = |name: &[u8]| args.first().is_some_and(|first| first.eq_ignore_ascii_case(name));
        if is_named(b"flushdb") || is_named(b"swapdb") {
            // These concern the keys of several channels, so they run alone, after all earlier commands.
            self.drain(on_wait)?;
            self.channel(ChannelId { database, number: 0 }, on_wait)?.connection.call(args)?;
            if let (Some(a), Some(b)) = (number_at(args, 1), number_at(args, 2)) {
                self.losses.swap(a, b);
            }
            return Ok(());
        }

        let footprint = Footprint::of(database, key, args);
        let databases = footprint.databases();
        let earlier =
            self.channels.iter().filter(|(id, channel)| id.database != database && channel.databases & databases != 0);
        for id in earlier.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.drain_channel(id, on_wait)?;
        }

        let number = if self.is_unordered { crate::slot(key) % SNAPSHOT_CHANNELS } else { 0 };
        let id = ChannelId { database, number };
        let channel = self.channel(id, on_wait)?;
        encode_request(args, &mut channel.batch);
        channel.waiting.push_back(footprint);
        channel.unsent += 1;
        channel.databases |= databases;
        let unsent = channel.unsent;
        // A full batch is sent, but only the replies to the batch before it are awaited. So Triune runs this batch
        // while the next is encoded.
        if unsent < BATCH_COMMANDS && channel.batch.len() < BATCH_BYTES {
            Ok(())
        } else {
            self.flush(id, unsent, on_wait)
        }
    }

    /// Sends all batches and waits for all replies.
    pub(super) fn drain(&mut self, on_wait: &mut OnWait<'_>) -> Result<(), Error> {
        // All batches go out before the first reply is awaited, so that the channels share the log's syncs.
        for channel in self.channels.values_mut() {
            channel.send_batch()?;
        }
        for id in self.channels.keys().copied().collect::<Vec<_>>() {
            self.drain_channel(id, on_wait)?;
        }
        self.channels.retain(|_, channel| !channel.is_stale());
        Ok(())
    }

    /// Removes the keys that are missing an element because of its size. Call it after the last command that may add to
    /// them.
    pub(super) fn remove_partial_keys(&mut self) -> Result<(), Error> {
        for (database, key) in self.losses.to_remove() {
            self.send(database, &key, &[b"UNLINK", &key])?;
        }
        self.drain(&mut || None)
    }

    /// Returns a channel, opening it if necessary.
    fn channel(&mut self, id: ChannelId, on_wait: &mut OnWait<'_>) -> Result<&mut Channel, Error> {
        if self.channels.get(&id).is_none_or(Channel::is_stale) {
            // A snapshot that continues to its next database must not leave batches unsent in the channels of the last.
            self.drain(on_wait)?;
            self.channels.insert(id, Channel::open(self.triune, id.database)?);
        }
        Ok(self.channels.get_mut(&id).expect("the channel is open"))
    }

    /// Sends the channel's batch, and reads all outstanding replies.
    fn drain_channel(&mut self, id: ChannelId, on_wait: &mut OnWait<'_>) -> Result<(), Error> {
        self.flush(id, 0, on_wait)
    }

    /// Sends the channel's batch, and reads replies until at most `unanswered_max` are outstanding.
    fn flush(&mut self, id: ChannelId, unanswered_max: usize, on_wait: &mut OnWait<'_>) -> Result<(), Error> {
        let Some(channel) = self.channels.get_mut(&id) else { return Ok(()) };
        channel.send_batch()?;
        while channel.waiting.len() > unanswered_max
            && let Some(command) = channel.waiting.pop_front()
        {
            await_reply(&mut channel.connection, on_wait, self.report)?;
            let error = match channel.connection.receive()? {
                Reply::Error(reply) if concerns_one_key(&reply) => Some(reply),
                Reply::Error(reply) => return Err(channel.connection.rejected(&command.name, reply)),
                _ => None,
            };
            self.losses.record(&command, error.as_deref(), self.report);
            channel.used_at = Instant::now();
        }
        if channel.waiting.is_empty() {
            channel.databases = 0;
        }
        Ok(())
    }
}

impl Sink for Pipeline<'_> {
    fn send(&mut self, database: u8, key: &[u8], args: &[&[u8]]) -> Result<(), Error> {
        self.submit(database, key, args, &mut || None)
    }

    fn skip(&mut self, database: u8, key: &[u8], reason: &str) {
        self.losses.skip(database, key, reason, self.report);
    }
}

impl Channel {
    fn open(triune: &Server, database: u8) -> Result<Self, Error> {
        let mut connection = Connection::open_triune(triune)?;
        connection.lift_work_limit()?;
        connection.select(database)?;
        let waiting = VecDeque::new();
        Ok(Self { connection, batch: Vec::new(), waiting, unsent: 0, databases: 0, used_at: Instant::now() })
    }

    /// Whether the channel has been idle for long. Triune or a firewall may have closed it, which would abort the
    /// import.
    fn is_stale(&self) -> bool {
        self.waiting.is_empty() && self.used_at.elapsed() >= IDLE_MAX
    }

    fn send_batch(&mut self) -> Result<(), Error> {
        if self.unsent > 0 {
            self.connection.write(&self.batch)?;
            self.batch.clear();
            self.unsent = 0;
        }
        Ok(())
    }
}

/// Returns when the next reply has begun to arrive.
fn await_reply(
    connection: &mut Connection,
    on_wait: &mut OnWait<'_>,
    report: &mut dyn FnMut(Event<'_>),
) -> Result<(), Error> {
    if !connection.stream.buffer().is_empty() {
        return Ok(());
    }
    let began = Instant::now();
    loop {
        if let Some(event) = on_wait() {
            report(event);
        }
        if connection.await_input(POLL_INTERVAL)? {
            return Ok(());
        }
        if began.elapsed() >= TIMEOUT {
            return Err(connection.broken(io::ErrorKind::TimedOut.into()));
        }
    }
}

/// Whether the import can continue after this error. Others, such as `OOM`, `MISCONF` and `CROSSSLOT`, would hit more
/// keys.
fn concerns_one_key(reply: &str) -> bool {
    matches!(
        ErrorCode::of(reply.as_bytes()),
        ErrorCode::Err
            | ErrorCode::Limit
            | ErrorCode::Unsupported
            | ErrorCode::Rejected
            | ErrorCode::WrongType
            | ErrorCode::NoGroup
            | ErrorCode::BusyGroup
    )
}

/// The channels of one database during a snapshot. Each has one log entry in flight, so with only one the members would
/// take turns to be idle.
const SNAPSHOT_CHANNELS: u16 = 4;
const BATCH_COMMANDS: usize = 2000;
const BATCH_BYTES: usize = 1 << 20;
const IDLE_MAX: Duration = Duration::from_secs(10);
