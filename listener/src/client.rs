//! The identity of a connection's client. Commands see this instead of the socket.

use std::net::SocketAddr;
use std::sync::Arc;

use triune_member::users::Principal;

use crate::connections::ConnectionSlot;

/// The identity and addresses of one client connection.
#[derive(Debug, Clone)]
pub struct Client {
    /// Every command of the connection runs as this user.
    pub user: User,
    /// The address that the client connected from.
    pub remote: SocketAddr,
    /// The address that the client connected to.
    pub local: SocketAddr,
    /// The connection's slot under the connection limits. Report a login to it: until then, a full port may close the
    /// connection to admit a new one.
    pub slot: ConnectionSlot,
}

/// The identity that a connection acts as.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum User {
    /// A client that has not logged in: Redis's `default` and Kafka's `ANONYMOUS`.
    #[default]
    Anonymous,
    /// The common name of a verified client certificate, or the user of a connection within this process.
    Certificate(Arc<str>),
    /// The subject of a token that the caller has verified. Only a short connection within this process has it.
    Subject(Principal),
}
