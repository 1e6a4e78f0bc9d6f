//! Why a port cannot be opened.

use std::io;
use std::net::SocketAddr;

use triune_member::settings::Invalid;

/// A port's address is in use, or is not one of this machine's.
#[derive(Debug, thiserror::Error)]
#[error("{port} listener: cannot listen on {addr}: {}, or choose another --{port}-addr", self.remedy())]
#[non_exhaustive]
pub struct BindError {
    /// The name of the port's [`Protocol`](crate::Protocol).
    pub port: &'static str,
    /// The address that was to be bound.
    pub addr: SocketAddr,
    /// The operating system's error.
    pub source: io::Error,
}

impl BindError {
    fn remedy(&self) -> &'static str {
        match self.source.kind() {
            io::ErrorKind::AddrNotAvailable => "give this machine that address",
            io::ErrorKind::PermissionDenied => "allow this user to bind that port",
            _ => "stop the process that uses it",
        }
    }
}

/// Why a store cannot be served.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServeError {
    /// Free the address, or choose another.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// No client can connect to this address, because it is unspecified or has port 0.
    #[error("clients cannot be sent to {0}; serve on this machine's own address, or advertise one with `listen`")]
    Unadvertisable(SocketAddr),
    /// Correct the store's settings.
    #[error(transparent)]
    Settings(#[from] Invalid),
    /// The process lacks the resources for this store's thread.
    #[error("cannot start the {0}'s thread")]
    Thread(&'static str, #[source] io::Error),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remedy_fits_the_cause() {
        for (kind, remedy) in [
            (io::ErrorKind::AddrInUse, "stop the process that uses it"),
            (io::ErrorKind::AddrNotAvailable, "give this machine that address"),
            (io::ErrorKind::PermissionDenied, "allow this user to bind that port"),
        ] {
            let error = BindError { port: "redis", addr: ([192, 0, 2, 1], 80).into(), source: kind.into() };
            let expected =
                format!("redis listener: cannot listen on 192.0.2.1:80: {remedy}, or choose another --redis-addr");
            assert_eq!(error.to_string(), expected);
        }
    }
}
