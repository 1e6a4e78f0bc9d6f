//! Finds the primary among the hosts of a connection string, and bounds every wait for it.

use std::future::poll_fn;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{env, fmt};

use tokio::sync::Semaphore;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::timeout;
use tokio_postgres::config::{ChannelBinding, SslMode, TargetSessionAttrs};
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{AsyncMessage, Client, Config, Row};
use tokio_postgres_rustls::MakeRustlsConnect;
use triune_storage::text;
use triune_transport::tls_errors::Explained;

use super::tls::Tls;
use super::{libpq, passfile};
use crate::url::{self, Options, UrlError, positive};

/// Opens connections to a primary. Parse it from a URL or from `key=value` pairs, as libpq accepts them.
///
/// ```
/// let url = "postgres://triune:secret@db1,db2:6432/shop?sslmode=verify-full&sslrootcert=/etc/db/ca.pem";
/// let connector: triune_txn::postgres::Connector = url.parse()?;
/// assert_eq!(connector.to_string(), "postgres://triune@db1:5432,db2:6432/shop");
/// # Ok::<(), triune_txn::UrlError>(())
/// ```
///
/// The password comes from the string, from `PGPASSWORD`, or from the file that `passfile` or `PGPASSFILE` names, which
/// defaults to `~/.pgpass`. Files are read for each connection. The book's page on SQL sources lists all options.
#[derive(Clone, PartialEq, Eq)]
pub struct Connector {
    /// The settings without the hosts. The driver's own loop over them would wait forever at an unresponsive one.
    config: Config,
    hosts: Vec<(String, u16)>,
    /// From `hostaddr`: where to reach each host in place of what DNS says. Empty without that option.
    addresses: Vec<IpAddr>,
    tls: Tls,
    passfile: Option<PathBuf>,
    connect_timeout: Duration,
    reply_timeout: Duration,
    pub(super) outbox_lifetime: Option<Duration>,
}

impl Connector {
    /// Makes a `PostgresOutbox` close each connection after this time, as soon as no statement runs.
    ///
    /// `DROP DATABASE`, and `CREATE DATABASE` with a template, wait five seconds for other sessions to end.
    pub const fn set_outbox_lifetime(&mut self, lifetime: Duration) {
        self.outbox_lifetime = Some(lifetime);
    }

    /// Connects to the first host that accepts writes. Each host gets `connect_timeout`.
    ///
    /// # Errors
    /// [`Error::Connect`], with the reason of each host.
    pub async fn connect(&self) -> Result<Session, Error> {
        let mut reasons = Vec::new();
        let mut is_denied = false;
        for (at, (host, port)) in self.hosts.iter().enumerate() {
            let attempt = timeout(self.connect_timeout, self.connect_to(host, *port, self.addresses.get(at))).await;
            match attempt.unwrap_or(Err(Error::TimedOut(self.connect_timeout))) {
                Ok(session) => return Ok(session),
                Err(error) => {
                    if error.is_denied() {
                        is_denied = true;
                    }
                    reasons.push(format!("{host}:{port}: {error}"));
                }
            }
        }
        Err(Error::Connect { reasons: reasons.join("; "), is_denied })
    }

    async fn connect_to(&self, host: &str, port: u16, address: Option<&IpAddr>) -> Result<Session, Error> {
        let mut config = self.config.clone();
        if let Some(address) = address {
            config.hostaddr(*address);
        }
        // As in libpq, a Unix socket never uses TLS.
        config.host(host).port(port).ssl_mode(if host.starts_with('/') && address.is_none() {
            SslMode::Disable
        } else {
            self.tls.mode
        });
        let (password, tls) = self.read_files(host, port).await?;
        if let Some(password) = password {
            config.password(password);
        }
        let (client, mut connection) = config.connect(tls).await?;

        let skipped_standby = Arc::new(AtomicBool::new(false));
        let skipped = Arc::clone(&skipped_standby);
        let task = tokio::spawn(async move {
            while let Some(message) = poll_fn(|context| connection.poll_message(context)).await {
                match message {
                    // This notice says that the wait for a synchronous standby was cancelled. It is recognized by the
                    // server's function, because its text depends on the server's language.
                    Ok(AsyncMessage::Notice(notice)) if notice.routine() == Some("SyncRepWaitForLSN") => {
                        skipped.store(true, Ordering::SeqCst);
                    }
                    Ok(_) => {}
                    Err(error) => {
                        return tracing::debug!(error = %Error::from(error), "a connection to PostgreSQL was closed");
                    }
                }
            }
        });
        Ok(Session { client, task, skipped_standby, reply_timeout: self.reply_timeout })
    }

    /// Finds the password unless the string has one, and loads the certificates to trust.
    ///
    /// The files may be on a volume that hangs, so they are read outside the runtime, which also serves clients.
    async fn read_files(&self, host: &str, port: u16) -> Result<(Option<String>, MakeRustlsConnect), Error> {
        /// A read that hangs outlives its attempt to connect. Without a bound, retries would take all blocking threads.
        static READERS: Semaphore = Semaphore::const_new(16);
        let permit = READERS.acquire().await;
        let this = self.clone();
        let host = host.to_owned();
        let read = move || {
            let _permit = permit;
            let password = if this.config.get_password().is_none() { this.find_password(&host, port)? } else { None };
            Ok((password, this.tls.load().map_err(Error::File)?))
        };
        spawn_blocking(read).await.map_err(|error| Error::File(error.to_string()))?
    }

    fn find_password(&self, host: &str, port: u16) -> Result<Option<String>, Error> {
        if let Some(password) = env::var("PGPASSWORD").ok().filter(|password| !password.is_empty()) {
            return Ok(Some(password));
        }
        let file = match self.passfile.clone().or_else(|| env::var_os("PGPASSFILE").map(PathBuf::from)) {
            Some(path) => text::read_to_string(&path)
                .map_err(|error| Error::File(format!("cannot read {}: {error}", path.display())))?,
            None => {
                env::home_dir().and_then(|home| text::read_to_string(&home.join(".pgpass")).ok()).unwrap_or_default()
            }
        };
        let host = if Path::new(host).is_absolute() { "localhost" } else { host };
        Ok(passfile::find(&file, [host, &port.to_string(), self.database(), self.user()]))
    }

    fn user(&self) -> &str {
        self.config.get_user().unwrap_or_default()
    }

    pub(super) fn database(&self) -> &str {
        self.config.get_dbname().unwrap_or(self.user())
    }
}

impl FromStr for Connector {
    type Err = UrlError;

    fn from_str(text: &str) -> Result<Self, UrlError> {
        let mut options = url::parse(text, ["postgres://", "postgresql://"], &NAMES, &libpq::names())?;
        libpq::apply(&mut options, |name| env::var(name).ok())?;
        if let Some(addresses) = options.get("hostaddr").cloned() {
            options.entry("host").or_insert(addresses);
        }
        let hosts = url::hosts(&options, 5432)?;
        Ok(Self {
            config: driver_config(&mut options)?,
            addresses: addresses(&options, hosts.len())?,
            hosts,
            tls: Tls::new(options.remove("sslmode").as_deref(), options.remove("sslrootcert"))?,
            passfile: options.remove("passfile").map(PathBuf::from),
            connect_timeout: Duration::from_secs(positive(&options, "connect_timeout", 5)?.into()),
            reply_timeout: Duration::from_secs(positive(&options, "reply_timeout", 20)?.into()),
            outbox_lifetime: None,
        })
    }
}

impl fmt::Display for Connector {
    /// Writes the user, the hosts and the database, but neither the password nor options.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "postgres://{}@{}/{}", self.user(), url::show_hosts(&self.hosts), self.database())
    }
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Connector({self})")
    }
}

/// One connection. Dropping it closes the socket immediately, even while a statement runs.
#[derive(Debug)]
pub struct Session {
    client: Client,
    task: JoinHandle<()>,
    skipped_standby: Arc<AtomicBool>,
    reply_timeout: Duration,
}

impl Session {
    /// Runs one statement in one round trip. It is unnamed, because a pooler may send the next one to another session.
    ///
    /// # Errors
    /// After any error but [`Error::Server`], the statement may have run or may still run. Drop the session.
    pub async fn query(&self, statement: &str, values: &[(&(dyn ToSql + Sync), Type)]) -> Result<Vec<Row>, Error> {
        self.in_time(self.client.query_typed(statement, values)).await
    }

    /// Runs a statement that returns exactly one row.
    ///
    /// # Errors
    /// As for [`Self::query`].
    pub async fn query_one(&self, statement: &str, values: &[(&(dyn ToSql + Sync), Type)]) -> Result<Row, Error> {
        self.in_time(self.client.query_typed_one(statement, values)).await
    }

    /// Runs statements that are separated by semicolons, in one round trip.
    ///
    /// # Errors
    /// As for [`Self::query`].
    pub async fn execute(&self, statements: &str) -> Result<(), Error> {
        self.in_time(self.client.batch_execute(statements)).await
    }

    /// Whether the connection is known to be closed.
    pub(super) fn is_closed(&self) -> bool {
        self.client.is_closed()
    }

    /// Whether a wait for a synchronous standby was ever cancelled. The server then reports success with a warning.
    pub(super) fn skipped_standby(&self) -> bool {
        self.skipped_standby.load(Ordering::SeqCst)
    }

    /// How long a statement may take before [`Error::TimedOut`].
    #[cfg(feature = "driver")]
    pub(super) fn reply_timeout(&self) -> Duration {
        self.reply_timeout
    }

    async fn in_time<T>(&self, reply: impl Future<Output = Result<T, tokio_postgres::Error>>) -> Result<T, Error> {
        Ok(timeout(self.reply_timeout, reply).await.map_err(|_| Error::TimedOut(self.reply_timeout))??)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // The driver would keep the socket until every reply has arrived.
        self.task.abort();
    }
}

/// Why connecting or a statement failed. No message contains the password.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum Error {
    /// No host is a primary that accepts the login. Retry; if one has denied the login, correct it first.
    #[error("cannot connect to a primary: {reasons}")]
    Connect { reasons: String, is_denied: bool },
    /// The file of passwords or of certificates is unusable. Correct it.
    #[error("{0}")]
    File(String),
    /// The server returned an error. `code` is its SQLSTATE.
    #[error("{message} (SQLSTATE {code})")]
    Server { code: String, message: String },
    /// The connection broke, or a reply was not understood. Reconnect.
    #[error("{0}")]
    Driver(String),
    /// The server did not respond within this time. Reconnect.
    #[error("no reply within {} s", .0.as_secs())]
    TimedOut(Duration),
}

impl Error {
    /// The SQLSTATE, if the server returned an error.
    pub fn code(&self) -> Option<&str> {
        if let Self::Server { code, .. } = self { Some(code) } else { None }
    }

    /// Whether the server rejected the login, or a statement for lack of a privilege.
    pub fn is_denied(&self) -> bool {
        match self {
            Self::Connect { is_denied, .. } => *is_denied,
            // Class 28 is a failed login, and 42501 is `insufficient_privilege`.
            Self::Server { code, .. } => code.starts_with("28") || code == "42501",
            _ => false,
        }
    }
}

impl From<tokio_postgres::Error> for Error {
    fn from(error: tokio_postgres::Error) -> Self {
        match (error.as_db_error(), std::error::Error::source(&error)) {
            (Some(error), _) => Self::Server { code: error.code().code().into(), message: error.message().into() },
            _ if let Some(explained) = Explained::find(&error) => Self::Driver(format!("TLS failed: {explained}")),
            // The driver's message alone names only the kind of the error.
            (None, Some(cause)) => Self::Driver(format!("{error}: {cause}")),
            (None, None) => Self::Driver(error.to_string()),
        }
    }
}

fn addresses(options: &Options, hosts: usize) -> Result<Vec<IpAddr>, UrlError> {
    let Some(list) = options.get("hostaddr") else { return Ok(Vec::new()) };
    let addresses = list.split(',').map(str::parse).collect::<Result<Vec<_>, _>>().ok();
    addresses
        .filter(|it| it.len() == hosts)
        .ok_or_else(|| UrlError("hostaddr needs an IP address for each host".into()))
}

fn driver_config(options: &mut Options) -> Result<Config, UrlError> {
    let mut config = Config::new();
    config.user(options.remove("user").unwrap_or_else(|| "triune".into()));
    config.application_name(options.remove("application_name").unwrap_or_else(|| "triune".into()));
    if let Some(password) = options.remove("password") {
        config.password(password);
    }
    if let Some(database) = options.remove("dbname") {
        config.dbname(database);
    }
    if let Some(settings) = options.remove("options") {
        config.options(settings);
    }
    config.target_session_attrs(TargetSessionAttrs::ReadWrite);
    config.channel_binding(match options.remove("channel_binding").as_deref() {
        Some("disable") => ChannelBinding::Disable,
        Some("prefer") | None => ChannelBinding::Prefer,
        Some("require") => ChannelBinding::Require,
        Some(_) => return Err(UrlError("channel_binding must be disable, prefer or require".into())),
    });
    // The system's defaults would take over two hours to notice that an idle connection is dead.
    config.keepalives(options.get("keepalives").is_none_or(|value| value != "0"));
    config.keepalives_idle(Duration::from_secs(positive(options, "keepalives_idle", 10)?.into()));
    config.keepalives_interval(Duration::from_secs(positive(options, "keepalives_interval", 5)?.into()));
    config.keepalives_retries(positive(options, "keepalives_count", 3)?);
    config.tcp_user_timeout(Duration::from_millis(positive(options, "tcp_user_timeout", 25_000)?.into()));
    Ok(config)
}

const NAMES: [&str; 19] = [
    "host",
    "hostaddr",
    "port",
    "dbname",
    "user",
    "password",
    "passfile",
    "sslmode",
    "sslrootcert",
    "channel_binding",
    "connect_timeout",
    "reply_timeout",
    "tcp_user_timeout",
    "keepalives",
    "keepalives_idle",
    "keepalives_interval",
    "keepalives_count",
    "application_name",
    "options",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_text_shows_the_password_even_if_it_is_not_escaped() {
        let urls =
            ["secret", "se@secret", "1/secret", "secret/1", "1?secret", "1?secret=1", "secret%", "se,cret:secret"]
                .map(|password| format!("postgres://me:{password}@db/shop"));
        let others = ["password=my secret", "password=my secret=1", "password='secret", "pg://me:secret@db/shop?a=b"];
        for text in urls.iter().map(String::as_str).chain(others) {
            let shown = text.parse::<Connector>().map_or_else(|e| format!("{e} {e:?}"), |c| format!("{c} {c:?}"));
            assert!(!shown.contains("secret"), "{text}: {shown}");
        }
    }

    #[tokio::test]
    async fn a_file_that_hangs_does_not_block_the_runtime() {
        let path = env::temp_dir().join(format!("triune-roots-{}", std::process::id()));
        assert!(std::process::Command::new("mkfifo").arg(&path).status().unwrap().success());
        let _silent_writer = std::fs::File::options().read(true).write(true).open(&path).unwrap();
        let connector: Connector = format!("postgres://me:x@db/shop?sslrootcert={}", path.display()).parse().unwrap();
        let is_waiting = timeout(Duration::from_millis(50), connector.connect()).await.is_err();
        std::fs::remove_file(&path).unwrap();
        assert!(is_waiting);
    }

    #[test]
    fn an_option_of_libpq_that_asks_for_nothing_more_is_accepted() {
        let parse = |options: &str| format!("postgres://db/shop?{options}\r\n").parse::<Connector>().unwrap();
        for option in [
            "gssencmode=disable",
            "sslmode=allow",
            "target_session_attrs=any",
            "client_encoding=UTF8",
            "connect_timeout=0",
            "keepalives_idle=0",
            "load_balance_hosts=random",
            "sslsni=1&sslcompression=0&ssl_min_protocol_version=TLSv1.2",
        ] {
            assert_eq!(parse(option), parse(""), "{option}");
        }
        for option in ["ssl=true", "requiressl=1", "sslmode=require&sslnegotiation=direct"] {
            assert_eq!(parse(option), parse("sslmode=require"), "{option}");
        }
        assert_eq!(parse("sslrootcert=system"), parse("sslrootcert=system&sslmode=verify-full"));
    }

    #[test]
    fn an_option_that_cannot_be_honoured_is_an_error() {
        for (option, message) in [
            ("sslmode=verify-full", "set sslrootcert"),
            ("sslrootcert=system&sslmode=require", "needs sslmode=verify-full"),
            ("sslmode=verify", "sslmode must be"),
            ("target_session_attrs=standby", "target_session_attrs is not supported"),
            ("connect_timeout=soon", "connect_timeout must be a positive integer"),
            ("port=1,2", "one for each host"),
            ("hostaddr=db", "an IP address for each host"),
            ("sslcert=client.pem", "sslcert is not supported"),
            ("gssencmode=require", "leave it out, or use disable or prefer"),
            ("sslmod=require", "unknown option"),
        ] {
            let error = format!("postgres://db/shop?{option}").parse::<Connector>().unwrap_err();
            assert!(error.to_string().contains(message), "{option}: {error}");
        }
    }
}
