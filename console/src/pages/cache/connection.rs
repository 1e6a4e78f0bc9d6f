//! An in-process Redis connection that runs commands as the console user.

use axum::http::StatusCode;
use futures_util::future::try_join;
use tokio::io::{
    self, AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, DuplexStream, ReadHalf, WriteHalf,
};
use triune_cache::encode_request;
use triune_listener::{Client, ConnectionSlot, User};

use crate::pages::request::{Failure, PageRequest};
use crate::text::preview;

pub(super) struct Connection {
    requests: WriteHalf<DuplexStream>,
    replies: Replies,
}

/// The reading half of a [`Connection`].
struct Replies {
    stream: BufReader<ReadHalf<DuplexStream>>,
    /// How many more bytes of strings this connection accepts.
    remaining_bytes: u64,
}

/// A reply in RESP2.
pub(super) enum Reply {
    Null,
    Number(i64),
    Text(Vec<u8>),
    Error(Vec<u8>),
    Array(Vec<Self>),
}

impl Connection {
    pub(super) async fn open(request: &PageRequest, database: u8) -> Result<Self, Failure> {
        // The user has already logged in. `User::Certificate` passes that name to the cache without a password.
        let user = match &request.visitor.account {
            None => User::Anonymous,
            Some(_) if request.visitor.principal.claims.is_some() => User::Subject(request.visitor.principal.clone()),
            Some(account) => User::Certificate(account.user.name.as_str().into()),
        };
        let client = Client { user, slot: ConnectionSlot::default(), ..(*request.client).clone() };
        let (replies, requests) = io::split(request.site.cache.connect(client));
        let replies = Replies { stream: BufReader::new(replies), remaining_bytes: REPLY_BYTES_MAX };
        let mut connection = Self { requests, replies };

        // The name distinguishes the console's load from that of real clients. Another user may lack permission to set
        // it.
        if request.is_root() {
            connection.call(&[b"CLIENT", b"SETNAME", b"triune-console"]).await?;
        }
        // A connection begins in database 0, and a user of only that database may lack permission to `SELECT`.
        if database != 0 {
            connection.call(&[b"SELECT", database.to_string().as_bytes()]).await?;
        }
        Ok(connection)
    }

    /// Runs one command. An error reply is a failure.
    pub(super) async fn call(&mut self, command: &[&[u8]]) -> Result<Reply, Failure> {
        match self.pipeline(&[command]).await?.pop().unwrap_or(Reply::Null) {
            Reply::Error(text) if text.starts_with(b"NOPERM") => Err(Failure(StatusCode::FORBIDDEN, preview(&text))),
            Reply::Error(text) => Err(Failure::unavailable(preview(&text))),
            reply => Ok(reply),
        }
    }

    /// Runs a command for each key, all in one pipeline. Each command consists of `before`, the key, and `after`.
    pub(super) async fn for_each_key(
        &mut self,
        before: &[&[u8]],
        keys: &[Vec<u8>],
        after: &[&[u8]],
    ) -> Result<Vec<Reply>, Failure> {
        let commands = Vec::from_iter(keys.iter().map(|key| [before, &[key.as_slice()], after].concat()));
        self.pipeline(&Vec::from_iter(commands.iter().map(Vec::as_slice))).await
    }

    async fn pipeline(&mut self, commands: &[&[&[u8]]]) -> Result<Vec<Reply>, Failure> {
        let mut requests = Vec::new();
        for command in commands {
            encode_request(command, &mut requests);
        }
        // The cache may stop reading while its replies are not read, so both run concurrently.
        let exchange = try_join(self.requests.write_all(&requests), self.replies.read_many(commands.len()));
        let ((), replies) =
            exchange.await.map_err(|error| Failure::unavailable(format!("Cannot read the cache: {error}.")))?;
        Ok(replies)
    }
}

impl Replies {
    async fn read_many(&mut self, count: usize) -> io::Result<Vec<Reply>> {
        let mut replies = Vec::new();
        for _ in 0..count {
            replies.push(self.read().await?);
        }
        Ok(replies)
    }

    async fn read(&mut self) -> io::Result<Reply> {
        let mut line = Vec::new();
        self.stream.read_until(b'\n', &mut line).await?;
        let closed = || io::Error::other("connection closed");
        let (kind, text) = line.trim_ascii_end().split_first().ok_or_else(closed)?;
        let number = str::from_utf8(text).ok().and_then(|text| text.parse::<i64>().ok());
        Ok(match (kind, number) {
            (b'+', _) => Reply::Text(text.into()),
            (b'-', _) => Reply::Error(text.into()),
            (b':', Some(number)) => Reply::Number(number),
            (b'$', Some(length @ 0..)) => Reply::Text(self.read_string(length.cast_unsigned()).await?),
            (b'*', Some(count @ 0..)) => Reply::Array(Box::pin(self.read_many(count as usize)).await?),
            _ => Reply::Null,
        })
    }

    async fn read_string(&mut self, length: u64) -> io::Result<Vec<u8>> {
        let too_large = || io::Error::other("the reply is too large for a page; use a Redis client");
        self.remaining_bytes = self.remaining_bytes.checked_sub(length).ok_or_else(too_large)?;
        let mut text = vec![0; length as usize];
        self.stream.read_exact(&mut text).await?;
        let mut line_end = [0; 2];
        self.stream.read_exact(&mut line_end).await?;
        Ok(text)
    }
}

impl Reply {
    /// Returns nothing unless this is a string.
    pub(super) fn bytes(&self) -> &[u8] {
        if let Self::Text(text) = self { text } else { &[] }
    }

    pub(super) const fn number(&self) -> Option<i64> {
        if let Self::Number(number) = self { Some(*number) } else { None }
    }

    /// Returns nothing unless this is an array.
    pub(super) fn items(&self) -> &[Self] {
        if let Self::Array(items) = self { items } else { &[] }
    }

    /// Splits the reply of a scan into its next cursor, which is `None` at the end, and its items.
    pub(super) fn page(&self) -> (Option<u64>, &[Self]) {
        let [cursor, items] = self.items() else { return (None, &[]) };
        let cursor = String::from_utf8_lossy(cursor.bytes()).parse().ok();
        (cursor.filter(|cursor| *cursor != 0), items.items())
    }
}

const REPLY_BYTES_MAX: u64 = 8 << 20;
