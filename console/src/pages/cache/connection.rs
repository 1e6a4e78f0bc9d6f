//! An in-process Redis connection that runs commands as the console user.

use axum::http::StatusCode;
use triune_cache::internal::encode_request;
use triune_cache::internal::service::{LocalConnection, Reply};
use triune_listener::{Client, ConnectionSlot, User};
use triune_member::users::ROOT;

use crate::pages::request::{Failure, PageRequest};
use crate::text::preview;

pub(super) struct Connection(LocalConnection);

impl Connection {
    /// Connects as the user, to the database that the URL names.
    pub(super) async fn open(request: &PageRequest) -> Result<Self, Failure> {
        // The user has already logged in. `User::Certificate` passes that name to the cache without a password.
        let user = match &request.visitor.account {
            None => User::Anonymous,
            Some(_) if request.visitor.principal.claims.is_some() => User::Subject(request.visitor.principal.clone()),
            Some(account) => User::Certificate(account.user.name.as_str().into()),
        };
        let mut connection = Self::connect(request, user);
        // The name identifies the console in `CLIENT LIST` and `MONITOR`. Another user may lack permission to set
        // it.
        if request.is_root() {
            connection.call(&[b"CLIENT", b"SETNAME", b"triune-console"]).await?;
        }
        // A connection begins in database 0, and a user of only that database may lack permission to `SELECT`.
        let database = super::database(request);
        if database != 0 {
            connection.call(&[b"SELECT", database.to_string().as_bytes()]).await?;
        }
        Ok(connection)
    }

    /// Returns the counts of `INFO`, which the role `monitor` may see although it may run no command.
    pub(super) async fn info(request: &PageRequest) -> Result<String, Failure> {
        request.require_monitor()?;
        let user = if request.visitor.account.is_some() { User::Certificate(ROOT.into()) } else { User::Anonymous };
        let info = Self::connect(request, user).call(&[b"INFO", b"memory", b"stats", b"keyspace"]).await?;
        Ok(String::from_utf8_lossy(info.bytes()).into_owned())
    }

    /// Lets the further replies have this size together, if that is more than usual. The caller has reserved it.
    pub(super) fn allow_replies(&mut self, bytes: u64) {
        self.0.limit_replies(bytes.max(REPLY_BYTES_MAX));
    }

    /// Runs one command. An error reply is a failure.
    pub(super) async fn call(&mut self, command: &[&[u8]]) -> Result<Reply, Failure> {
        match self.pipeline(&[command]).await?.pop().unwrap_or(Reply::Null) {
            Reply::Error(text) if text.starts_with("NOPERM") => Err(Failure(
                StatusCode::FORBIDDEN,
                "You do not have permission to read this key, or to list keys.".into(),
            )),
            Reply::Error(text) if text.starts_with("LOADING") || text.starts_with("CLUSTERDOWN") => Err(no_leader()),
            Reply::Error(text) => Err(Failure::unavailable(preview(text.as_bytes()))),
            reply => Ok(reply),
        }
    }

    /// Runs a command for each key, all in one pipeline. Each command consists of `before`, the key, and `after`.
    pub(super) async fn for_each_key(
        &mut self,
        before: &[&[u8]],
        keys: &[Vec<u8>],
        after: &[&[u8]],
    ) -> Result<Vec<Reply>, Failure> {
        let commands = Vec::from_iter(keys.iter().map(|key| [before, &[key.as_slice()], after].concat()));
        self.pipeline(&Vec::from_iter(commands.iter().map(Vec::as_slice))).await
    }

    fn connect(request: &PageRequest, user: User) -> Self {
        let client = Client { user, slot: ConnectionSlot::default(), ..(*request.client).clone() };
        let mut connection = request.site.cache.inspect(client);
        connection.limit_replies(REPLY_BYTES_MAX);
        Self(connection)
    }

    async fn pipeline(&mut self, commands: &[&[&[u8]]]) -> Result<Vec<Reply>, Failure> {
        let mut requests = Vec::new();
        for command in commands {
            encode_request(command, &mut requests);
        }
        let replies = self.0.pipeline(&requests, commands.len()).await;
        replies.map_err(|error| Failure::unavailable(format!("Cannot read the cache: {error}.")))
    }
}

pub(super) fn no_leader() -> Failure {
    Failure::unavailable("The cache cannot be read, because this member reaches no leader. Start the stopped members.")
}

pub(super) const REPLY_BYTES_MAX: u64 = 8 << 20;
