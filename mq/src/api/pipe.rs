//! A Kafka connection without a socket. Its other end is a task like that of any connection to the port.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use triune_listener::LocalSession;
use triune_member::{Error, ErrorKind};

use super::frames::Closed;
use super::{KafkaApi, embedded};

/// Opens pipes to this member.
#[derive(Clone, Debug)]
pub(super) struct Pipes {
    pub(super) kafka: Arc<KafkaApi>,
    pub(super) session: LocalSession,
    pub(super) closing: watch::Receiver<bool>,
    /// The member's runtime. A caller's own may end before the client does.
    pub(super) runtime: Handle,
}

/// The client's end of a connection. Dropping it closes the connection.
pub(super) struct Pipe {
    stream: DuplexStream,
    /// `None` once it has reported why it closed the connection.
    server: Option<JoinHandle<Closed>>,
}

/// Why a request has no response. The numbers are sent between members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub(super) enum Broken {
    /// The request may have been served.
    Lost = 0,
    NotServed = 1,
    Denied = 2,
    TooLarge = 3,
}

impl Pipes {
    pub(super) fn open(&self, user: &str) -> Pipe {
        let (stream, other_end) = duplex(BUFFER_BYTES);
        let client = self.session.as_user(user).client();
        let serve = Box::pin(Arc::clone(&self.kafka).serve(other_end, client, self.closing.clone()));
        Pipe { stream, server: Some(self.runtime.spawn(embedded::scope(serve))) }
    }
}

impl Pipe {
    /// Sends a frame with its size, and returns the response without one. Drop the pipe if this fails or is cancelled.
    pub(super) async fn exchange(&mut self, request: &[u8]) -> Result<Bytes, Broken> {
        if self.server.as_ref().is_none_or(JoinHandle::is_finished) {
            return Err(Broken::NotServed);
        }
        if let Ok(response) = self.round_trip(request).await {
            return Ok(response);
        }
        Err(match self.server.take().ok_or(Broken::Lost)?.await {
            Ok(Closed::Unauthorized(_)) => Broken::Denied,
            Ok(Closed::Oversized(..)) => Broken::TooLarge,
            // Of the requests that have begun, a shutdown interrupts only long polls.
            Ok(Closed::NoCluster | Closed::OverQuota | Closed::Stopping) => Broken::NotServed,
            _ => Broken::Lost,
        })
    }

    async fn round_trip(&mut self, request: &[u8]) -> io::Result<Bytes> {
        self.stream.write_all(request).await?;
        let size = self.stream.read_u32().await?;
        let mut response = vec![0; size as usize];
        self.stream.read_exact(&mut response).await?;
        Ok(response.into())
    }
}

impl From<Broken> for Error {
    fn from(broken: Broken) -> Self {
        match broken {
            Broken::Lost => Self::new(ErrorKind::OutcomeUnknown, "the member did not respond"),
            Broken::NotServed => Self::new(ErrorKind::Unavailable, "no member can serve the request now"),
            Broken::Denied => Self::new(ErrorKind::PermissionDenied, "the user does not exist or is disabled"),
            Broken::TooLarge => Self::new(ErrorKind::Invalid, "the request exceeds the member's size limit"),
        }
    }
}

/// The most that a pipe buffers in each direction. A larger frame passes in parts.
const BUFFER_BYTES: usize = 64 << 10;
