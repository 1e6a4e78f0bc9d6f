//! Runs an import: loads the keys, follows the source, and switches over.
//!
//! An [`ActiveImport`] passes the source's records and commands through a [`Translator`] to the [`Pipeline`]. While it
//! follows, an [`ExpiryPause`] keeps the keys from expiring, and switching over ends that pause.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, Seek, SeekFrom};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Instant, UNIX_EPOCH};

use super::commands::Translator;
use super::connection::{Connection, Server};
use super::databases::{Databases, Existing};
use super::expiry_pause::ExpiryPause;
use super::pipeline::Pipeline;
use super::replica::Replica;
use super::values::Values;
use super::{Error, Event, FileError, REPORT_INTERVAL, Sink};
use crate::model::databases::DATABASES;
use crate::model::rdb::{FileReader, Record};
use crate::model::resp::Reply;

/// Copies the keys and functions of Redis 5 or later, or of Valkey.
#[derive(Clone)]
pub struct Import {
    /// Any member's plain Redis port.
    pub triune: Server,
    /// The databases to import, each with its number in Triune. If it is empty, all are imported and keep their numbers,
    /// which must be from 0 to 15.
    pub databases: BTreeMap<u64, u8>,
    /// What happens to the keys that these databases have in Triune.
    pub existing: Existing,
}

/// The result of an import.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Summary {
    /// The keys that were read from the file or the snapshot, in the chosen databases.
    pub keys: u64,
    /// The number of [`Event::Skipped`].
    pub skipped: u64,
}

/// The state of one import.
struct ActiveImport<'a> {
    translator: Translator,
    pipeline: Pipeline<'a>,
    /// Set to request the switch. During the copy of the snapshot, it ends the import with `Error::Stopped`.
    stop: &'a AtomicBool,
    keys: u64,
    /// The number of keys that Triune had evicted at the start.
    evicted_keys: u64,
}

/// The pipeline as the sink of a live import. The source gets heartbeats, and the lag is reported, however long Triune
/// takes.
struct Live<'a, 'run, 'source> {
    pipeline: &'a mut Pipeline<'run>,
    replica: &'a mut Replica<'source>,
}

/// A sink that sends nothing, for checking a file or the databases beforehand.
struct DryRun;

/// Reads an RDB file as [`Import::load`] would, without a cluster.
///
/// # Errors
/// [`Error::File`], or [`Error::NoSuchDatabase`] for a database above 15.
#[cfg(feature = "testing")]
pub fn verify(file: impl BufRead) -> Result<(), Error> {
    let databases = Databases {
        chosen: BTreeMap::new(),
        existing: Existing::default(),
        occupied: BTreeSet::new(),
        opened: BTreeSet::new(),
    };
    dry_run(file, databases)
}

impl Import {
    /// Loads an RDB file. It reads the file twice, so that a corrupt file or a wrong database changes nothing.
    ///
    /// # Errors
    /// After [`Error::Connection`] and [`Error::Rejected`], Triune may have some of the keys.
    pub fn load(&self, mut file: impl BufRead + Seek, report: &mut dyn FnMut(Event<'_>)) -> Result<Summary, Error> {
        let stop = AtomicBool::new(false);
        let mut run = self.begin(ExpiryPause::default(), &stop, report)?;
        dry_run(&mut file, run.translator.databases.clone())?;
        let unreadable = |cause| FileError { offset: 0, key: None, cause };
        let length = file.seek(SeekFrom::End(0)).map_err(unreadable)?;
        file.rewind().map_err(unreadable)?;
        run.copy(&mut file, Some(length))?;
        run.pipeline.remove_partial_keys()?;
        run.summary(&self.triune)
    }

    /// Follows a running server as its replica until `switch` is set. Then it applies all that the source has accepted
    /// so far, lets the keys expire again, and returns. A broken connection to the source is re-established.
    ///
    /// # Errors
    /// If the source fails after its snapshot is loaded, Triune keeps a point-in-time state of the source, with true
    /// deadlines. After any other error, and with [`Existing::Merge`] after that one too, the keys do not expire until
    /// an import into their database succeeds.
    pub fn follow(
        &self,
        source: &Server,
        switch: &AtomicBool,
        report: &mut dyn FnMut(Event<'_>),
    ) -> Result<Summary, Error> {
        let mut run = self.begin(ExpiryPause::on(), switch, report)?;
        check_destinations(source, run.translator.databases.clone())?;
        let mut replica = Replica::start(source, switch)?;
        replica.snapshot(switch, |file, length| run.copy(file, length))?;
        let followed = run.follow(&mut replica)?;
        run.pipeline.remove_partial_keys()?;
        let followed = match followed {
            // The source has failed. With `Merge`, other imports may still follow into the same databases. Ending the
            // expiry pause would let their keys expire too, so the deadlines stay shifted.
            Err(error) if self.existing == Existing::Merge => return Err(error),
            followed => followed,
        };

        (run.pipeline.report)(Event::Switching);
        let mut triune = Connection::open_triune(&self.triune)?;
        for database in &run.translator.databases.opened {
            triune.select(*database)?;
            // The link must stay open to show late writes. If it breaks, `late_writes` finds that out.
            let mut keep_link_open = || {
                let _ = replica.acknowledge();
            };
            run.translator.values.expiry_pause.release(&mut triune, &mut keep_link_open)?;
        }
        (run.pipeline.report)(Event::Switched);
        // Even if the source has failed, the keys have their true deadlines now. Only then is its error returned.
        followed?;
        match run.late_writes(&mut replica)? {
            0 => run.summary(&self.triune),
            count => Err(Error::LateWrites(count)),
        }
    }

    /// Gives the keys of all databases their true deadlines, after an import has ended without switching over.
    ///
    /// # Errors
    /// If Triune fails. It is safe to retry.
    pub fn restore_deadlines(&self) -> Result<(), Error> {
        let mut triune = Connection::open_triune(&self.triune)?;
        let pause = ExpiryPause::abandoned(UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as u64));
        for database in 0..DATABASES {
            triune.select(database)?;
            pause.release(&mut triune, &mut || {})?;
        }
        Ok(())
    }

    /// Connects to Triune, and learns which databases have keys.
    fn begin<'a>(
        &'a self,
        expiry_pause: ExpiryPause,
        stop: &'a AtomicBool,
        report: &'a mut dyn FnMut(Event<'_>),
    ) -> Result<ActiveImport<'a>, Error> {
        let mut triune = Connection::open_triune(&self.triune)?;
        // Only Triune has this parameter.
        if triune.call(&[b"CONFIG", b"GET", b"cache-request-size-max"])?.into_items().is_empty() {
            return Err(triune.rejected(b"CONFIG", "it is not a member of Triune".into()));
        }
        // A missing permission should fail now, not when the first key is sent.
        triune.lift_work_limit()?;
        let mut occupied = BTreeSet::new();
        for database in 0..DATABASES {
            triune.select(database)?;
            if triune.call(&[b"DBSIZE"])? != Reply::Int(0) {
                occupied.insert(database);
            }
        }
        let chosen = self.databases.clone();
        let existing = self.existing;
        let databases = Databases { chosen, existing, occupied, opened: BTreeSet::new() };
        let translator = Translator::new(databases, Values::new(expiry_pause));
        let evicted_keys = evicted_keys(&mut triune)?;
        Ok(ActiveImport { translator, pipeline: Pipeline::new(&self.triune, report), stop, keys: 0, evicted_keys })
    }
}

impl ActiveImport<'_> {
    /// Sends all keys and functions of an RDB file.
    fn copy(&mut self, file: &mut dyn BufRead, total_bytes: Option<u64>) -> Result<(), Error> {
        let mut reader = FileReader::open(file)?;
        let mut reported = Instant::now();
        self.translator.databases.open_chosen(&mut self.pipeline)?;
        (self.pipeline.report)(Event::Copying { keys: 0, bytes: 0, total_bytes });
        self.pipeline.is_unordered = true;
        while let Some(record) = reader.next()? {
            if let Record::Key { database, .. } = record {
                self.keys += u64::from(self.translator.databases.open(database, &mut self.pipeline)?.is_some());
            }
            self.translator.record(record, &mut self.pipeline)?;
            if reported.elapsed() >= REPORT_INTERVAL {
                if self.stop.load(Ordering::Relaxed) {
                    return Err(Error::Stopped);
                }
                (self.pipeline.report)(Event::Copying { keys: self.keys, bytes: reader.offset(), total_bytes });
                reported = Instant::now();
            }
        }
        self.translator.selected = reader.stream_database;
        self.pipeline.is_unordered = false;
        self.pipeline.drain(&mut || None)
    }

    /// Applies the source's commands until the switch, and reconnects whenever the link breaks.
    ///
    /// The inner error is the source's, and leaves Triune with a state that the source has had.
    fn follow(&mut self, replica: &mut Replica<'_>) -> Result<Result<(), Error>, Error> {
        loop {
            let Err(mut error) = self.follow_link(replica)? else { return Ok(Ok(())) };
            loop {
                (self.pipeline.report)(Event::Disconnected(&error));
                thread::sleep(REPORT_INTERVAL);
                error = match replica.resume() {
                    Ok(()) => break,
                    Err(error) if matches!(error, Error::Gap(_)) || self.stop.load(Ordering::Relaxed) => {
                        return Ok(Err(error));
                    }
                    Err(error) => error,
                };
            }
        }
    }

    /// Like [`Self::follow`], until the connection breaks.
    fn follow_link(&mut self, replica: &mut Replica<'_>) -> Result<Result<(), Error>, Error> {
        // The offset at which to stop. It is `None` until the switch is requested.
        let mut last_offset = None;
        while last_offset.is_none_or(|last_offset| replica.applied < last_offset) {
            let now_ms = UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as i64);
            let received = replica.receive(|replica, args| {
                self.translator.command(args, now_ms, &mut Live { pipeline: &mut self.pipeline, replica })
            })?;
            self.pipeline.drain(&mut || heartbeat_in_wait(replica))?;
            // The commands of an open `MULTI` have not been sent yet, so they must not be acknowledged.
            if !self.translator.is_in_transaction() {
                replica.applied = replica.offset;
            }
            if received.is_err() {
                return Ok(received);
            }

            let mut talk_to_source = || {
                if let Some(lag) = replica.heartbeat()? {
                    (self.pipeline.report)(lag);
                }
                // At the switch, the import ends with what the source has accepted by now.
                if last_offset.is_none() && self.stop.load(Ordering::Relaxed) {
                    last_offset = Some(replica.source_offset()?);
                }
                Ok(())
            };
            if let Err(error) = talk_to_source() {
                return Ok(Err(error));
            }
        }
        Ok(Ok(()))
    }

    /// Counts the writes that the source has sent since the switch. The source sends a deletion for each key that
    /// expires, so deletions do not show that a client still writes. They are applied instead of counted.
    fn late_writes(&mut self, replica: &mut Replica<'_>) -> Result<u64, Error> {
        // The operator may have stopped the source already. With 0, the loop below then reads nothing.
        let last_offset = replica.source_offset().unwrap_or(0);
        let mut count = 0;
        let mut apply = |_: &mut Replica<'_>, args: &[&[u8]]| {
            match &*args.first().map(|name| name.to_ascii_lowercase()).unwrap_or_default() {
                b"ping" | b"replconf" | b"multi" | b"exec" | b"publish" | b"spublish" => {}
                b"select" | b"del" | b"unlink" | b"hdel" => self.translator.command(args, 0, &mut self.pipeline)?,
                _ => count += u64::from(self.translator.databases.includes(self.translator.selected)),
            }
            Ok(())
        };
        while replica.offset < last_offset {
            if replica.receive(&mut apply)?.is_err() {
                replica.resume()?;
            }
        }
        self.pipeline.drain(&mut || None)?;
        Ok(count)
    }

    fn summary(&self, triune: &Server) -> Result<Summary, Error> {
        // An eviction may have dropped imported keys.
        if evicted_keys(&mut Connection::open_triune(triune)?)? > self.evicted_keys {
            return Err(Error::Evicted);
        }
        Ok(Summary { keys: self.keys, skipped: self.pipeline.losses.count() })
    }
}

impl Sink for Live<'_, '_, '_> {
    fn send(&mut self, database: u8, key: &[u8], args: &[&[u8]]) -> Result<(), Error> {
        self.pipeline.submit(database, key, args, &mut || heartbeat_in_wait(self.replica))
    }

    fn skip(&mut self, database: u8, key: &[u8], reason: &str) {
        self.pipeline.skip(database, key, reason);
    }
}

impl Sink for DryRun {
    fn send(&mut self, _: u8, _: &[u8], _: &[&[u8]]) -> Result<(), Error> {
        Ok(())
    }

    fn skip(&mut self, _: u8, _: &[u8], _: &str) {}
}

/// A broken link must not abort a wait for Triune, because the commands that were received must be applied before the
/// link is re-established. The next heartbeat or read finds the error again.
fn heartbeat_in_wait(replica: &mut Replica<'_>) -> Option<Event<'static>> {
    replica.heartbeat().ok().flatten()
}

fn dry_run(file: impl BufRead, mut databases: Databases) -> Result<(), Error> {
    databases.open_chosen(&mut DryRun)?;
    let mut reader = FileReader::open(file)?;
    let mut translator = Translator::new(databases, Values::new(ExpiryPause::default()));
    let mut in_file = BTreeSet::new();
    while let Some(record) = reader.next()? {
        if let Record::Key { database, .. } = record {
            in_file.insert(database);
        }
        translator.record(record, &mut DryRun)?;
    }
    reader.finish()?;
    // A mistyped number must not empty its destination.
    if !in_file.is_empty() && !in_file.iter().any(|database| translator.databases.includes(*database)) {
        return Err(Error::NothingChosen(in_file.into_iter().collect()));
    }
    Ok(())
}

/// Checks that each database of the source has a destination. A snapshot can be read only once, so this stands in for a
/// dry run.
fn check_destinations(source: &Server, mut databases: Databases) -> Result<(), Error> {
    databases.open_chosen(&mut DryRun)?;
    let keyspace = Connection::open(source)?.info("keyspace")?;
    let numbers = keyspace.keys().filter_map(|name| name.strip_prefix("db")?.parse().ok());
    for number in numbers {
        databases.open(number, &mut DryRun)?;
    }
    Ok(())
}

fn evicted_keys(triune: &mut Connection) -> Result<u64, Error> {
    let count = triune.info("stats")?.get("evicted_keys").and_then(|count| count.parse().ok());
    count.ok_or_else(|| triune.unexpected())
}
