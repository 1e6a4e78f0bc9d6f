//! One type for plain and encrypted connections, so that the code above it is compiled once.
//!
//! [`Stream`] serves both the connections between members and, in other crates, those of clients. [`Security`] chooses
//! between plain TCP and mutual TLS for members.

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::pin::{Pin, pin};
#[cfg(feature = "tls")]
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio::task::unconstrained;

#[cfg(feature = "tls")]
pub(super) mod tls;

/// How the connections between members are protected. Both ends must make the same choice.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub enum Security {
    /// No encryption. Anyone who can reach the port can act as a member.
    #[default]
    Plain,
    /// Mutual TLS.
    #[cfg(feature = "tls")]
    Tls(Arc<dyn tls::PeerTls>),
}

impl Security {
    #[cfg_attr(not(feature = "tls"), expect(unused_variables, reason = "only TLS negotiates a protocol"))]
    pub(super) async fn accept(&self, socket: TcpStream, alpn: Option<&[u8]>) -> io::Result<Stream> {
        socket.set_nodelay(true)?;
        match self {
            Self::Plain => Ok(socket.into()),
            #[cfg(feature = "tls")]
            Self::Tls(tls) => {
                let mut config = tls.server_config();
                if let Some(protocol) = alpn {
                    Arc::make_mut(&mut config).alpn_protocols = vec![protocol.to_vec()];
                }
                // A member that does not use TLS gets no reply.
                let plain_reply = b"";
                Stream::accept_tls(socket, config, plain_reply).await?.authorized_by(&**tls)
            }
        }
    }

    #[cfg_attr(not(feature = "tls"), expect(unused_variables, reason = "only TLS checks the address"))]
    pub(super) async fn connect(&self, socket: TcpStream, addr: &str, alpn: Option<&[u8]>) -> io::Result<Stream> {
        match self {
            Self::Plain => Ok(socket.into()),
            #[cfg(feature = "tls")]
            Self::Tls(tls) => {
                let mut config = tls.client_config();
                if let Some(protocol) = alpn {
                    Arc::make_mut(&mut config).alpn_protocols = vec![protocol.to_vec()];
                }
                Stream::connect_tls(socket, config, addr).await?.authorized_by(&**tls)
            }
        }
    }
}

/// A TCP connection, with or without TLS.
///
/// Flush after writing: TLS buffers what the socket cannot accept. The slices of a vectored write share TLS records.
///
/// A close without TLS's `close_notify` reads as an ordinary end of the stream. The protocol on top must therefore
/// detect truncated messages itself.
#[derive(Debug)]
pub struct Stream(Kind);

#[derive(Debug)]
enum Kind {
    Plain(TcpStream),
    #[cfg(feature = "tls")]
    Tls(Box<tls::Session>),
}

/// What the socket of a [`Stream`] has received and not yet passed on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unread {
    /// The connection is open and quiet.
    Nothing,
    /// The connection is open, and the next read returns data.
    Bytes,
    /// The other end has closed or reset the connection, possibly after sending more bytes.
    End,
}

impl Stream {
    /// Peeks at the socket without reading. It queries the kernel, because tokio learns of a close only at its next
    /// poll. Just after the process was suspended, tokio's knowledge can be far out of date.
    pub fn unread(&self) -> Unread {
        match SockRef::from(self.socket()).peek(&mut [MaybeUninit::uninit()]) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Unread::Nothing,
            Ok(0) | Err(_) => Unread::End,
            // A peek cannot see a close that follows unread bytes. Only tokio's readiness flags show that.
            Ok(_) => {
                let ready = pin!(unconstrained(self.socket().ready(Interest::READABLE)));
                match ready.poll(&mut Context::from_waker(Waker::noop())) {
                    Poll::Ready(Ok(ready)) if ready.is_read_closed() => Unread::End,
                    _ => Unread::Bytes,
                }
            }
        }
    }

    pub(super) fn socket(&self) -> &TcpStream {
        match &self.0 {
            Kind::Plain(socket) => socket,
            #[cfg(feature = "tls")]
            Kind::Tls(session) => &session.get_ref().0.socket,
        }
    }

    /// Writes without waiting or flushing. After an error, no byte was accepted.
    pub(super) fn try_write(&mut self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        match &mut self.0 {
            Kind::Plain(socket) => socket.try_write_vectored(pieces),
            #[cfg(feature = "tls")]
            Kind::Tls(session) => tls::encrypt(session, pieces),
        }
    }

    fn writer(&mut self) -> Pin<&mut (dyn AsyncWrite + Unpin)> {
        Pin::new(match &mut self.0 {
            Kind::Plain(socket) => socket,
            #[cfg(feature = "tls")]
            Kind::Tls(session) => session,
        })
    }
}

impl From<TcpStream> for Stream {
    fn from(socket: TcpStream) -> Self {
        Self(Kind::Plain(socket))
    }
}

impl AsyncRead for Stream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match &mut self.0 {
            Kind::Plain(socket) => Pin::new(socket).poll_read(cx, buf),
            #[cfg(feature = "tls")]
            Kind::Tls(session) => match Pin::new(session).poll_read(cx, buf) {
                Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
                read => read.map_err(crate::tls_errors::explain),
            },
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.writer().poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.writer().poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer().poll_shutdown(cx)
    }
}

/// Whether the first bytes of a connection begin a TLS handshake (RFC 8446, section 5.1).
pub fn starts_tls(first_bytes: &[u8]) -> bool {
    matches!(first_bytes, [0x16] | [0x16, 0x03, ..])
}
