//! The layer between a connection and the handshake: nothing, or a protocol such as gRPC that tunnels byte streams.
//!
//! Everything above (handshake, frames, sessions, queues, reconnecting) sees only a [`Pipe`].

use std::io::{self, IoSlice};

use async_trait::async_trait;
use tokio::io::{AsyncRead, AsyncWrite};

use super::stream::Stream;

/// Turns connections into pipes.
#[async_trait]
pub(crate) trait Carrier: Send + Sync {
    /// The protocol that TLS negotiates (ALPN), if any.
    fn alpn(&self) -> Option<&'static [u8]>;

    /// Opens the only pipe of a connection that was dialled to `addr`. Dropping the pipe closes the connection.
    async fn open(&self, stream: Stream, addr: &str) -> io::Result<Box<dyn Pipe>>;

    /// Runs `handler` on each pipe of an accepted connection, until the connection and all those calls have ended.
    async fn serve(&self, stream: Stream, handler: &dyn PipeHandler) -> io::Result<()>;
}

/// An ordered, reliable stream of bytes in each direction, which carries one link or one exchange.
pub(crate) trait Pipe: AsyncRead + AsyncWrite + Send + Unpin {
    /// Writes without waiting or flushing. After an error, no byte was accepted.
    fn try_write(&mut self, pieces: &[IoSlice<'_>]) -> io::Result<usize>;
}

/// Serves the pipes of an accepted connection.
#[async_trait]
pub(crate) trait PipeHandler: Sync {
    /// Must run to completion once it has begun: it reports the end of the pipe's session.
    async fn handle(&self, pipe: Box<dyn Pipe>);
}

/// The carrier of plain TCP, where the connection itself is the pipe.
pub(super) struct Direct;

#[async_trait]
impl Carrier for Direct {
    fn alpn(&self) -> Option<&'static [u8]> {
        None
    }

    async fn open(&self, stream: Stream, _addr: &str) -> io::Result<Box<dyn Pipe>> {
        Ok(Box::new(stream))
    }

    async fn serve(&self, stream: Stream, handler: &dyn PipeHandler) -> io::Result<()> {
        handler.handle(Box::new(stream)).await;
        Ok(())
    }
}

impl Pipe for Stream {
    fn try_write(&mut self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        Self::try_write(self, pieces)
    }
}
