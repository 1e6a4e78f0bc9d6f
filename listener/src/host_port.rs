//! An address that clients or peers connect to. Unlike a `SocketAddr`, it keeps a host name, so that each connection
//! resolves the name again and follows a change in DNS.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use crate::error::ServeError;

/// `host:port` to connect to; the host may be a name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostPort(String);

impl HostPort {
    /// Returns a port's own address as the one that clients are sent to.
    ///
    /// # Errors
    /// If no client can connect to it, because it is `0.0.0.0` or has port 0.
    pub fn advertising(addr: SocketAddr) -> Result<Self, ServeError> {
        if addr.ip().is_unspecified() || addr.port() == 0 {
            return Err(ServeError::Unadvertisable(addr));
        }
        Ok(addr.into())
    }

    /// The text, `host:port`.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The part before the port. An IPv6 address keeps its brackets.
    #[must_use]
    pub fn host(&self) -> &str {
        self.0.rsplit_once(':').map_or("", |(host, _)| host)
    }

    /// The part after the last colon.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.0.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).unwrap_or_default()
    }

    /// The host as an IP address; `None` for a name.
    #[must_use]
    pub fn ip(&self) -> Option<IpAddr> {
        self.0.parse().ok().map(|addr: SocketAddr| addr.ip())
    }

    /// Whether the host is `localhost` or a loopback address. Does not resolve names.
    #[must_use]
    pub fn is_loopback(&self) -> bool {
        self.host() == "localhost" || self.ip().is_some_and(|ip| ip.is_loopback())
    }

    /// Another port on the same host.
    #[must_use]
    pub fn with_port(&self, port: u16) -> Self {
        Self(format!("{}:{port}", self.host()))
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl From<SocketAddr> for HostPort {
    fn from(addr: SocketAddr) -> Self {
        Self(addr.to_string())
    }
}

impl FromStr for HostPort {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const EXPECTED: &str = "host:port";
        let text = text.trim();
        let (host, port) = text.rsplit_once(':').ok_or(EXPECTED)?;
        let bracketed = host.starts_with('[') && host.ends_with(']');
        let named = !host.is_empty() && host.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b));
        match port.parse::<u16>() {
            Ok(1..) if named || (bracketed && text.parse::<SocketAddr>().is_ok()) => Ok(Self(text.to_owned())),
            _ => Err(EXPECTED),
        }
    }
}
