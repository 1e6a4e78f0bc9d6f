//! The client's end of a connection without a socket. The typed client and the console use it.

use std::future::pending;
use std::io;

use futures_util::FutureExt as _;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, DuplexStream, ReadHalf, WriteHalf, split};
use tokio::task::coop::unconstrained;

use crate::model::resp::{Reply, ReplyParser};

/// Runs one pipeline at a time. Drop the connection if a pipeline fails or is cancelled.
#[derive(Debug)]
pub struct LocalConnection {
    requests: WriteHalf<DuplexStream>,
    replies: Replies,
    has_hung_up: bool,
}

/// The reading half of a [`LocalConnection`].
#[derive(Debug)]
struct Replies {
    stream: BufReader<ReadHalf<DuplexStream>>,
    parser: ReplyParser,
    /// How many more bytes the connection accepts.
    remaining_bytes: u64,
}

impl LocalConnection {
    pub(crate) fn new(stream: DuplexStream) -> Self {
        let (replies, requests) = split(stream);
        let replies =
            Replies { stream: BufReader::new(replies), parser: ReplyParser::default(), remaining_bytes: u64::MAX };
        Self { requests, replies, has_hung_up: false }
    }

    /// Limits the size of all further replies together.
    pub fn limit_replies(&mut self, bytes_max: u64) {
        self.replies.remaining_bytes = bytes_max;
    }

    /// Sends `count` encoded commands, and returns their replies.
    ///
    /// # Errors
    /// If the server closes the connection, or the replies exceed [their limit](Self::limit_replies).
    pub async fn pipeline(&mut self, commands: &[u8], count: usize) -> io::Result<Vec<Reply>> {
        let mut replies = Vec::with_capacity(count);
        self.pipeline_until(commands, count, &mut replies, pending()).await?;
        Ok(replies)
    }

    /// Like [`Self::pipeline`], but keeps the replies that precede an error, and hangs up when `hang_up` completes.
    ///
    /// It continues to read after hanging up. So when it returns, the server has answered or dropped each command.
    pub(crate) async fn pipeline_until(
        &mut self,
        commands: &[u8],
        count: usize,
        replies: &mut Vec<Reply>,
        hang_up: impl Future<Output = ()>,
    ) -> io::Result<()> {
        let mut unsent = commands;
        let send = async {
            self.requests.write_all_buf(&mut unsent).await?;
            hang_up.await;
            self.has_hung_up = true;
            self.requests.shutdown().await
        };
        let receive = async {
            for _ in 0..count {
                replies.push(self.replies.read().await?);
            }
            io::Result::Ok(())
        };
        // The server may stop reading while its replies are not read, so both run concurrently. If sending fails, the
        // server has closed the connection, and `receive` reports that after the last reply.
        tokio::select! {
            biased;
            never = send.then(|_| pending()) => never,
            result = receive => result?,
        }
        // A command that is too large gets its error early. The server would take the next pipeline for its rest.
        let _closed = self.requests.write_all(unsent).await;
        Ok(())
    }

    /// Whether the connection can run another pipeline. The server may have closed it while it was idle.
    pub(crate) fn is_open(&mut self) -> bool {
        // A task that has used up its budget would otherwise find every stream pending.
        !self.has_hung_up && unconstrained(self.replies.stream.fill_buf()).now_or_never().is_none()
    }
}

impl Replies {
    async fn read(&mut self) -> io::Result<Reply> {
        loop {
            let mut input = self.stream.fill_buf().await?;
            let available = input.len();
            if available == 0 {
                return Err(io::Error::other("connection closed"));
            }
            let reply = self.parser.parse(&mut input).map_err(io::Error::other)?;
            let consumed = available - input.len();
            self.stream.consume(consumed);

            let too_large = || io::Error::other("the reply is too large for a page; use a Redis client");
            self.remaining_bytes = self.remaining_bytes.checked_sub(consumed as u64).ok_or_else(too_large)?;
            if let Some(reply) = reply {
                return Ok(reply);
            }
        }
    }
}
