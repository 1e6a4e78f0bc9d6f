//! TLS for a [`Stream`], through rustls. Loading and renewing certificates is left to the application.

use std::fmt::Debug;
use std::io::{self, IoSlice, Write as _};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{BufMut as _, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::{self, ClientConfig, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::{Kind, Stream, starts_tls};
use crate::tls_errors::{Explained, explain};

/// A member's TLS settings. They are requested for each new connection, so they may change at any time.
pub trait PeerTls: Debug + Send + Sync {
    /// For accepted connections. It must request a client certificate, or every peer is rejected.
    fn server_config(&self) -> Arc<ServerConfig>;

    /// For dialled connections. It must present this member's certificate.
    fn client_config(&self) -> Arc<ClientConfig>;

    /// Decides whether a verified certificate belongs to a member. Both ends call it before they exchange any data.
    ///
    /// # Errors
    /// The error is logged, and the connection is closed.
    fn authorize(&self, certificate: &CertificateDer<'_>) -> Result<(), rustls::Error>;
}

impl Stream {
    /// Runs the server's side of the handshake. The caller sets the timeout.
    ///
    /// # Errors
    /// If the handshake fails. A client that does not use TLS is first sent `plain_reply`.
    pub async fn accept_tls(socket: TcpStream, config: Arc<ServerConfig>, plain_reply: &[u8]) -> io::Result<Self> {
        let mut socket = ReadAhead::new(socket);
        std::future::poll_fn(|cx| socket.poll_fill(cx)).await?;
        if !socket.buffer.is_empty() && !starts_tls(&socket.buffer) {
            socket.write_all(plain_reply).await?;
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the other end does not use TLS"));
        }
        let mut session = Box::pin(TlsAcceptor::from(config).accept(socket)).await.map_err(explain)?;
        session.get_mut().1.set_buffer_limit(Some(UNSENT_BYTES_MAX));
        Ok(Self(Kind::Tls(Box::new(session.into()))))
    }

    /// Runs the client's side of the handshake with the server at `addr` (`host:port`). The caller sets the timeout.
    ///
    /// # Errors
    /// If the handshake fails. With TLS 1.3, a rejected client certificate fails the first read instead.
    pub async fn connect_tls(socket: TcpStream, config: Arc<ClientConfig>, addr: &str) -> io::Result<Self> {
        let name = server_name(addr)?;
        let connecting = TlsConnector::from(config).connect(name, ReadAhead::new(socket));
        let mut session = Box::pin(connecting).await.map_err(explain)?;
        session.get_mut().1.set_buffer_limit(Some(UNSENT_BYTES_MAX));
        Ok(Self(Kind::Tls(Box::new(session.into()))))
    }

    /// The verified certificate of the other end, if it presented one.
    pub fn peer_certificate(&self) -> Option<&CertificateDer<'static>> {
        let Kind::Tls(session) = &self.0 else { return None };
        session.get_ref().1.peer_certificates()?.first()
    }

    pub(super) fn authorized_by(self, tls: &dyn PeerTls) -> io::Result<Self> {
        let certificate = self.peer_certificate().ok_or(rustls::Error::NoCertificatesPresented);
        match certificate.and_then(|certificate| tls.authorize(certificate)) {
            Ok(()) => Ok(self),
            Err(error) => Err(io::Error::other(format!("the other end is not a member: {}", Explained(error)))),
        }
    }
}

/// The name that the certificate of the server at `addr` (`host:port`) must contain.
///
/// # Errors
/// If the host is neither a DNS name nor an IP address.
pub fn server_name(addr: &str) -> io::Result<ServerName<'static>> {
    let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host).trim_matches(['[', ']']);
    ServerName::try_from(host.to_owned()).map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))
}

pub(super) type Session = tokio_rustls::TlsStream<ReadAhead>;

/// Adds to the session's output without touching the socket.
pub(super) fn encrypt(session: &mut Session, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
    match session {
        Session::Client(session) => session.get_mut().1.writer().write_vectored(pieces),
        Session::Server(session) => session.get_mut().1.writer().write_vectored(pieces),
    }
}

/// A socket with a read buffer. It saves system calls, because rustls asks for only 4 KiB at a time. Unlike a
/// `BufReader`, it uses no memory while idle.
#[derive(Debug)]
pub(super) struct ReadAhead {
    pub(super) socket: TcpStream,
    buffer: BytesMut,
}

impl ReadAhead {
    fn new(socket: TcpStream) -> Self {
        Self { socket, buffer: BytesMut::new() }
    }

    /// Leaves the buffer empty only at the end of the stream.
    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.buffer.is_empty() {
            // The buffer is taken out, so that it is freed if the socket is not ready.
            let mut buffer = std::mem::take(&mut self.buffer);
            ready!(self.socket.poll_read_ready(cx))?;
            buffer.reserve(READ_AHEAD_BYTES);
            ready!(pin!(self.socket.read_buf(&mut buffer)).poll(cx))?;
            self.buffer = buffer;
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for ReadAhead {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_fill(cx))?;
        let room = buf.remaining();
        buf.put(bytes::Buf::take(&mut self.buffer, room));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ReadAhead {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

const READ_AHEAD_BYTES: usize = 64 << 10;
/// Encrypted output that may wait for the socket. It is also the most that one system call writes.
const UNSENT_BYTES_MAX: usize = 256 << 10;
