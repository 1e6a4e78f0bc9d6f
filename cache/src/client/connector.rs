//! Opens the typed client's connections, and translates their failures into [`Error`]s.

use triune_listener::LocalSession;
use triune_member::{Error, ErrorKind};

use crate::api::service::{CacheService, LocalConnection};
use crate::messages::ClientKind;
use crate::model::error::ErrorCode;
use crate::model::resp::{Reply, encode_request};

/// Connects to one member's cache, as any user.
#[derive(Clone, Debug)]
pub(super) struct Connector {
    pub(super) service: CacheService,
    pub(super) session: LocalSession,
}

impl Connector {
    pub(super) async fn open(&self, user: &str, database: u8) -> Result<LocalConnection, Error> {
        let stream = self.service.connect(self.session.as_user(user).client(), ClientKind::TypedClient);
        let mut connection = LocalConnection::new(stream);
        // A user of database 0 may lack the permission to `SELECT`. No command is pipelined behind this one, because it
        // would run in the wrong database if this one failed.
        if database != 0 {
            let select = command(&[b"SELECT", database.to_string().as_bytes()]);
            call(&mut connection, &select).await?;
        }
        Ok(connection)
    }
}

/// Encodes a command.
pub(super) fn command(args: &[&[u8]]) -> Vec<u8> {
    let mut encoded = Vec::with_capacity(args.iter().map(|arg| arg.len() + FRAMING_BYTES).sum());
    encode_request(args, &mut encoded);
    encoded
}

/// Runs one command that is safe to repeat.
pub(super) async fn call(connection: &mut LocalConnection, command: &[u8]) -> Result<Reply, Error> {
    match connection.pipeline(command, 1).await.unwrap_or_default().pop() {
        Some(reply) => result_of(reply),
        None => Err(unanswered().with_kind(ErrorKind::Unavailable)),
    }
}

/// Turns an error reply into an error. The server sends one only for a command that has had no effect.
pub(super) fn result_of(reply: Reply) -> Result<Reply, Error> {
    let Reply::Error(text) = reply else { return Ok(reply) };
    Err(match ErrorCode::of(text.as_bytes()) {
        // Redis' texts for these two would mislead: nothing is loading, and the client has no password.
        ErrorCode::Loading => Error::new(ErrorKind::Unavailable, "this member cannot reach a leader"),
        ErrorCode::NoAuth => Error::new(ErrorKind::PermissionDenied, "the user is unknown or disabled"),
        ErrorCode::NoPerm => Error::new(ErrorKind::PermissionDenied, text),
        ErrorCode::Busy | ErrorCode::TryAgain => Error::new(ErrorKind::Unavailable, text),
        ErrorCode::Misconf | ErrorCode::Oom => Error::new(ErrorKind::Exhausted, text),
        _ => Error::new(ErrorKind::Invalid, text),
    })
}

/// The error for a command whose connection was closed before its reply.
pub(super) fn unanswered() -> Error {
    Error::new(ErrorKind::OutcomeUnknown, "the cache did not answer the command")
}

/// Enough for the length and the line breaks of one argument.
const FRAMING_BYTES: usize = 16;
