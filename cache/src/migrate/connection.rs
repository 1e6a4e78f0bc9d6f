//! A blocking client for RESP2. Imports and exports use it for both Triune and the source.
//!
//! [`Connection::call`] sends one command and waits for its reply. For a pipeline, the caller
//! [writes](Connection::write) many requests and then [receives](Connection::receive) each reply.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read as _, Write as _};
use std::time::Duration;

use triune_listener::blocking::{Endpoint, Stream};

use super::Error;
use crate::model::resp::{Reply, ReplyParser, encode_request};

/// How to reach a Redis port.
#[derive(Clone)]
pub struct Server {
    /// The server's address, and whether it has TLS.
    pub endpoint: Endpoint,
    /// A user's name and password.
    pub login: Option<(String, String)>,
}

pub(super) struct Connection {
    pub(super) stream: BufReader<Stream>,
    addr: String,
}

impl Connection {
    pub(super) fn open(Server { endpoint, login }: &Server) -> Result<Self, Error> {
        let addr = endpoint.addr.clone();
        let stream = endpoint.connect(TIMEOUT).map_err(|cause| Error::Connection { addr: addr.clone(), cause })?;
        let mut connection = Self { stream: BufReader::with_capacity(1 << 18, stream), addr };
        match login {
            // Redis 5 has no ACL users.
            Some((user, password)) if user == "default" => connection.call(&[b"AUTH", password.as_bytes()])?,
            Some((user, password)) => connection.call(&[b"AUTH", user.as_bytes(), password.as_bytes()])?,
            None => connection.call(&[b"PING"])?,
        };
        Ok(connection)
    }

    /// Connects to Triune, which lets the commands of a named client wait longer during an election.
    pub(super) fn open_triune(server: &Server) -> Result<Self, Error> {
        let mut connection = Self::open(server)?;
        connection.try_call(&[b"CLIENT", b"SETINFO", b"LIB-NAME", b"triune"])?;
        Ok(connection)
    }

    /// Exempts this connection's commands from Triune's work limit. The source has run them, so they must run here too.
    pub(super) fn lift_work_limit(&mut self) -> Result<(), Error> {
        self.call(&[b"CLIENT", b"NO-WORK-LIMIT", b"ON"])?;
        Ok(())
    }

    /// Runs one command. An error reply is an error.
    pub(super) fn call(&mut self, args: &[&[u8]]) -> Result<Reply, Error> {
        self.send(args)?;
        self.expect(args.first().copied().unwrap_or_default())
    }

    /// Runs one command, and returns an error reply like any other.
    pub(super) fn try_call(&mut self, args: &[&[u8]]) -> Result<Reply, Error> {
        self.send(args)?;
        self.receive()
    }

    pub(super) fn select(&mut self, database: u8) -> Result<(), Error> {
        self.call(&[b"SELECT", database.to_string().as_bytes()])?;
        Ok(())
    }

    /// Returns the fields of a section of `INFO`.
    pub(super) fn info(&mut self, section: &str) -> Result<BTreeMap<String, String>, Error> {
        let text = self.call(&[b"INFO", section.as_bytes()])?.into_text().unwrap_or_default();
        let field = |line: &str| line.split_once(':').map(|(name, value)| (name.into(), value.into()));
        Ok(String::from_utf8_lossy(&text).lines().filter_map(field).collect())
    }

    /// Calls `visit` with each page of keys of the selected database.
    pub(super) fn scan(
        &mut self,
        filter: &[&[u8]],
        mut visit: impl FnMut(&mut Self, Vec<Vec<u8>>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut cursor = b"0".to_vec();
        loop {
            let page = self.call(&[&[b"SCAN", &*cursor, b"COUNT", b"4000"], filter].concat())?;
            let (next, keys) = page.into_page().ok_or_else(|| self.unexpected())?;
            cursor = next;
            visit(self, keys)?;
            if cursor == b"0" {
                return Ok(());
            }
        }
    }

    pub(super) fn send(&mut self, args: &[&[u8]]) -> Result<(), Error> {
        let mut request = Vec::new();
        encode_request(args, &mut request);
        self.write(&request)
    }

    pub(super) fn write(&mut self, requests: &[u8]) -> Result<(), Error> {
        let stream = self.stream.get_mut();
        stream.write_all(requests).and_then(|()| stream.flush()).map_err(|cause| self.broken(cause))
    }

    /// Returns whether there is something to read within this time. The end of the connection counts as that.
    pub(super) fn await_input(&mut self, within: Duration) -> Result<bool, Error> {
        self.set_read_timeout(within)?;
        let has_input = match self.stream.fill_buf() {
            Ok(_) => true,
            Err(error) if is_pause(&error) => false,
            Err(cause) => return Err(self.broken(cause)),
        };
        self.set_read_timeout(TIMEOUT)?;
        Ok(has_input)
    }

    pub(super) fn set_read_timeout(&self, timeout: Duration) -> Result<(), Error> {
        self.stream.get_ref().set_read_timeout(timeout).map_err(|cause| self.broken(cause))
    }

    pub(super) fn receive(&mut self) -> Result<Reply, Error> {
        read_reply(&mut self.stream).map_err(|cause| self.broken(cause))
    }

    /// Like [`Self::receive`], but an error reply is an error. `request` is a command or a key.
    pub(super) fn expect(&mut self, request: &[u8]) -> Result<Reply, Error> {
        match self.receive()? {
            Reply::Error(reply) => Err(self.rejected(request, reply)),
            reply => Ok(reply),
        }
    }

    pub(super) fn rejected(&self, request: &[u8], reply: String) -> Error {
        Error::Rejected { addr: self.addr.clone(), request: format!("\"{}\"", request.escape_ascii()), reply }
    }

    pub(super) fn unexpected(&self) -> Error {
        self.broken(not_redis())
    }

    /// Wraps an error of the socket. A timeout shows there as `WouldBlock`.
    pub(super) fn broken(&self, cause: io::Error) -> Error {
        let cause = if cause.kind() == io::ErrorKind::WouldBlock { io::ErrorKind::TimedOut.into() } else { cause };
        Error::Connection { addr: self.addr.clone(), cause }
    }
}

fn read_reply(stream: &mut impl BufRead) -> io::Result<Reply> {
    let mut parser = ReplyParser::default();
    loop {
        let mut input = match stream.fill_buf() {
            Ok([]) => return Err(closed()),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            input => input?,
        };
        let available = input.len();
        let reply = parser.parse(&mut input).map_err(|_| not_redis())?;
        let consumed = available - input.len();
        stream.consume(consumed);
        if let Some(reply) = reply {
            return Ok(reply);
        }
    }
}

/// Returns a line without its terminator.
pub(super) fn read_line(input: &mut impl BufRead) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    if input.take(LINE_BYTES_MAX).read_until(b'\n', &mut line)? == 0 {
        return Err(closed());
    }
    line.pop_if(|byte| *byte == b'\n').ok_or_else(not_redis)?;
    line.pop_if(|byte| *byte == b'\r');
    Ok(line)
}

/// Whether a read merely timed out or was interrupted, and can be retried.
pub(super) fn is_pause(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted)
}

pub(super) fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the server closed it")
}

fn not_redis() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the reply is not in the Redis protocol; check the port and TLS")
}

/// Redis' `repl-timeout`.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);
const LINE_BYTES_MAX: u64 = 64 << 10;
