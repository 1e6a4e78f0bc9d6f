//! Blocking connections to a client port, for command-line tools.

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::sync::Arc;
use std::time::Duration;

use rustls::{ClientConfig, ClientConnection};
use triune_transport::tcp::server_name;
use triune_transport::tls_errors::explain;

use crate::handshake_failed;
use crate::http::HANDSHAKE_TIMEOUT;

/// A server's port.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// The host and the port. With TLS, the server's certificate must name this host.
    pub addr: String,
    /// The TLS settings. `None` connects without encryption.
    pub tls: Option<Arc<ClientConfig>>,
}

/// A plain or encrypted connection.
#[derive(Debug)]
pub struct Stream {
    socket: TcpStream,
    session: Option<Box<ClientConnection>>,
}

impl Endpoint {
    /// Tries each address of the host. `timeout` also limits each later read and write.
    ///
    /// # Errors
    /// If no address responds, or the TLS handshake fails.
    pub fn connect(&self, timeout: Duration) -> io::Result<Stream> {
        let mut socket = Err(io::ErrorKind::AddrNotAvailable.into());
        for resolved in self.addr.to_socket_addrs()? {
            socket = TcpStream::connect_timeout(&resolved, timeout);
            if socket.is_ok() {
                break;
            }
        }
        let mut socket = socket?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(timeout))?;
        socket.set_write_timeout(Some(timeout))?;

        let Some(config) = self.tls.clone() else { return Ok(Stream { socket, session: None }) };
        let mut session = ClientConnection::new(config, server_name(&self.addr)?).map_err(io::Error::other)?;
        // A Redis port without TLS never responds to a handshake, so do not wait for the whole of a long `timeout`.
        socket.set_read_timeout(Some(timeout.min(HANDSHAKE_TIMEOUT)))?;
        session.complete_io(&mut socket).map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => handshake_failed(io::ErrorKind::TimedOut.into()),
            _ => handshake_failed(error),
        })?;
        socket.set_read_timeout(Some(timeout))?;
        Ok(Stream { socket, session: Some(Box::new(session)) })
    }
}

impl Stream {
    /// Changes the time limit of reads. A read that waits longer fails with `WouldBlock`, and can be retried.
    ///
    /// # Errors
    /// If `timeout` is zero.
    pub fn set_read_timeout(&self, timeout: Duration) -> io::Result<()> {
        self.socket.set_read_timeout(Some(timeout))
    }
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match &mut self.session {
            Some(session) => rustls::Stream::new(&mut **session, &mut self.socket).read(buffer).map_err(explain),
            None => self.socket.read(buffer),
        }
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &mut self.session {
            Some(session) => rustls::Stream::new(&mut **session, &mut self.socket).write(bytes).map_err(explain),
            None => self.socket.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match &mut self.session {
            Some(session) => rustls::Stream::new(&mut **session, &mut self.socket).flush().map_err(explain),
            None => Ok(()),
        }
    }
}
