//! A replica's side of Redis' replication protocol: the handshake, the snapshot, the commands and their acknowledgement.
//!
//! After `PSYNC`, the source sends an RDB file and then every write as a command, on the replication link. An offset
//! counts the bytes of those commands. After a broken link, the source continues from an offset if its backlog still
//! has it.
//!
//! `import.rs` calls `start` and `snapshot`, then `receive` and `heartbeat` in a loop, and `resume` after a broken
//! link.

use std::io::{self, BufRead, Read as _};
use std::mem;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use super::connection::{Connection, Server, TIMEOUT, closed, is_pause, read_line};
use super::{Error, Event, POLL_INTERVAL, REPORT_INTERVAL};
use crate::model::resp::Parser;

pub(super) struct Replica<'a> {
    source: &'a Server,
    link: Connection,
    /// A second connection, for `INFO`, which the link does not support.
    control: Connection,
    /// The source's replication ID.
    id: String,
    /// The position in the source's stream after the last command that was passed on.
    pub(super) offset: u64,
    /// The position up to which Triune has all commands. It is never inside a `MULTI`.
    pub(super) applied: u64,
    /// The beginning of the next command.
    input: Vec<u8>,
    parser: Parser,
    last_received_at: Instant,
    /// When the lag was last measured on this link.
    measured_at: Option<Instant>,
}

impl<'a> Replica<'a> {
    /// Requests a snapshot, and waits until the source has begun one.
    pub(super) fn start(source: &'a Server, stop: &AtomicBool) -> Result<Self, Error> {
        let mut control = Connection::open(source)?;
        // A missing permission should fail now, not after the snapshot.
        replication_offset(&mut control)?;
        let (link, answer) = handshake(source, "?", "-1", stop)?;
        let position = answer.strip_prefix("+FULLRESYNC ").and_then(|position| position.split_once(' '));
        let position = position.and_then(|(id, offset)| Some((id.to_owned(), offset.parse().ok()?)));
        let (id, offset) = position.ok_or_else(|| link.unexpected())?;
        Ok(Self {
            source,
            link,
            control,
            id,
            offset,
            applied: offset,
            input: Vec::new(),
            parser: Parser::default(),
            last_received_at: Instant::now(),
            measured_at: None,
        })
    }

    /// Passes the RDB file and its length to `load`, which must read all of it.
    pub(super) fn snapshot(
        &mut self,
        stop: &AtomicBool,
        load: impl FnOnce(&mut dyn BufRead, Option<u64>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let header = next_line(&mut self.link, stop)?;
        // With diskless replication, the source does not know the length. Its header has a random marker instead, which
        // it repeats after the file. The marker is empty if the length is known.
        let eof_marker = header.strip_prefix("$EOF:").unwrap_or_default();
        let length = header.strip_prefix('$').and_then(|length| length.parse().ok());
        if eof_marker.is_empty() && length.is_none() {
            return Err(self.link.unexpected());
        }
        load(&mut (&mut self.link.stream).take(length.unwrap_or(u64::MAX)), length)?;
        let mut end = vec![0; eof_marker.len()];
        self.link.stream.read_exact(&mut end).map_err(|cause| self.link.broken(cause))?;
        if end == eof_marker.as_bytes() { self.begin_commands() } else { Err(self.link.unexpected()) }
    }

    /// Reconnects, and resumes after the last command (partial resynchronization).
    pub(super) fn resume(&mut self) -> Result<(), Error> {
        self.control = Connection::open(self.source)?;
        // A request to stop must not interrupt this, because the import still needs the commands up to the switch.
        let never_stop = AtomicBool::new(false);
        let (link, answer) = handshake(self.source, &self.id, &(self.offset + 1).to_string(), &never_stop)?;
        self.link = link;
        match answer.strip_prefix("+CONTINUE").ok_or(Error::Gap(self.offset))?.trim() {
            "" => {}
            // A replica has been promoted, or the source has restarted from a file.
            id => self.id = id.into(),
        }
        self.begin_commands()
    }

    /// Waits briefly for commands, and passes on those that are complete. The inner error means that the link has
    /// broken, and the outer one that the import cannot continue. `apply` gets the replica for its [`Self::heartbeat`].
    pub(super) fn receive(
        &mut self,
        mut apply: impl FnMut(&mut Self, &[&[u8]]) -> Result<(), Error>,
    ) -> Result<Result<(), Error>, Error> {
        if let Err(cause) = self.read() {
            return Ok(Err(self.link.broken(cause)));
        }
        let mut input = mem::take(&mut self.input);
        let mut parser = mem::take(&mut self.parser);
        let mut start = 0;
        while let Some(request) = parser.parse(input.split_at(start).1).map_err(|_| self.link.unexpected())? {
            apply(self, &request)?;
            start += request.consumed;
        }
        input.drain(..start);
        self.input = input;
        self.parser = parser;
        self.offset += start as u64;
        Ok(Ok(()))
    }

    /// Acknowledges the import's offset. The source counts this for `WAIT`, and closes a link that stays silent.
    pub(super) fn acknowledge(&mut self) -> Result<(), Error> {
        self.link.send(&[b"REPLCONF", b"ACK", self.applied.to_string().as_bytes()])
    }

    /// Acknowledges, and returns the lag if it is time to report it.
    pub(super) fn heartbeat(&mut self) -> Result<Option<Event<'static>>, Error> {
        self.acknowledge()?;
        if self.measured_at.is_some_and(|at| at.elapsed() < REPORT_INTERVAL) {
            return Ok(None);
        }
        // A failure counts as a measurement too, or each reply of Triune would wait for a source that is down.
        let source_offset = self.source_offset();
        self.measured_at = Some(Instant::now());
        Ok(Some(Event::Following { lag_bytes: source_offset?.saturating_sub(self.applied) }))
    }

    /// Queries the source's current replication offset.
    pub(super) fn source_offset(&mut self) -> Result<u64, Error> {
        if let Ok(offset) = replication_offset(&mut self.control) {
            return Ok(offset);
        }
        // The source may close idle clients during a long snapshot.
        self.control = Connection::open(self.source)?;
        replication_offset(&mut self.control)
    }

    fn begin_commands(&mut self) -> Result<(), Error> {
        self.input = Vec::new();
        self.parser = Parser::default();
        self.last_received_at = Instant::now();
        self.measured_at = None;
        self.link.set_read_timeout(POLL_INTERVAL)
    }

    fn read(&mut self) -> io::Result<()> {
        let length = match self.link.stream.fill_buf() {
            // A source sends a `PING` every ten seconds.
            Err(error) if is_pause(&error) && self.last_received_at.elapsed() < TIMEOUT => return Ok(()),
            Err(error) => return Err(error),
            Ok([]) => return Err(closed()),
            Ok(bytes) => {
                self.input.extend_from_slice(bytes);
                bytes.len()
            }
        };
        self.link.stream.consume(length);
        self.last_received_at = Instant::now();
        Ok(())
    }
}

/// Returns the link and the response to `PSYNC`.
fn handshake(source: &Server, id: &str, offset: &str, stop: &AtomicBool) -> Result<(Connection, String), Error> {
    let mut link = Connection::open(source)?;
    link.call(&[b"REPLCONF", b"capa", b"eof", b"capa", b"psync2"])?;
    // Without a version, Valkey chooses an old format and disconnects at the first field with a deadline. Redis
    // responds with an error.
    link.try_call(&[b"REPLCONF", b"version", b"9.2.0"])?;
    link.send(&[b"PSYNC", id.as_bytes(), offset.as_bytes()])?;
    let answer = next_line(&mut link, stop)?;
    Ok((link, answer))
}

/// Skips the empty lines that the source sends each second while it prepares a snapshot.
fn next_line(link: &mut Connection, stop: &AtomicBool) -> Result<String, Error> {
    while !stop.load(Ordering::Relaxed) {
        let line = read_line(&mut link.stream).map_err(|cause| link.broken(cause))?;
        match &*String::from_utf8_lossy(&line) {
            "" => {}
            line if let Some(reply) = line.strip_prefix('-') => return Err(link.rejected(b"PSYNC", reply.into())),
            line => return Ok(line.into()),
        }
    }
    Err(Error::Stopped)
}

fn replication_offset(control: &mut Connection) -> Result<u64, Error> {
    let info = control.info("replication")?;
    if info.get("master_link_status").is_some_and(|status| status != "up") {
        return Err(control.rejected(b"PSYNC", "it is a replica that has lost its primary".into()));
    }
    info.get("master_repl_offset").and_then(|offset| offset.parse().ok()).ok_or_else(|| control.unexpected())
}
