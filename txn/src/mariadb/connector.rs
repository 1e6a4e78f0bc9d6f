//! Finds the primary among the hosts of a URL, and logs in.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;
use std::{env, fmt, io};

use mysql_async::prelude::Queryable as _;
use mysql_async::{Conn, DriverError, OptsBuilder, SslOpts};
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use triune_storage::text;
use triune_transport::tls_errors::Explained;

use crate::source::Error;
use crate::url::{self, UrlError, positive};

/// Says where a [`MariadbOutbox`](super::MariadbOutbox) connects. Parse it from a `mariadb://` or `mysql://` URL.
///
/// The password comes from the URL or from `MYSQL_PWD`. `Debug` and `Display` do not show it. The book's page on
/// MariaDB lists the options.
#[derive(Clone, PartialEq, Eq)]
pub struct Connector {
    hosts: Vec<(String, u16)>,
    user: String,
    password: Option<String>,
    tls: Tls,
    connect_timeout: Duration,
    pub(super) reply_timeout: Duration,
}

#[derive(Clone, PartialEq, Eq)]
enum Tls {
    Disable,
    Prefer,
    Require,
    /// Checks the host name, and that one of the certificates in this file is the issuer.
    VerifyFull(PathBuf),
}

impl Connector {
    /// Connects to the first host that is neither read-only nor a replica.
    pub(super) async fn connect(&self) -> Result<Conn, Error> {
        let mut errors = Vec::new();
        for (host, port) in &self.hosts {
            match in_time(self.connect_timeout, self.connect_to(host, *port)).await {
                Ok(connection) => return Ok(connection),
                Err(error) => {
                    tracing::debug!(host, port, %error, "cannot use this MariaDB server");
                    errors.push(error);
                }
            }
        }
        // A replica or a host that is down is expected, so prefer an error that an operator must correct: `false` sorts
        // first.
        let error = errors.into_iter().min_by_key(|error| matches!(error, Error::Unavailable(_)));
        Err(error.unwrap_or_else(|| Error::Unavailable("the URL names no host".into())))
    }

    async fn connect_to(&self, host: &str, port: u16) -> Result<Conn, mysql_async::Error> {
        let plain = OptsBuilder::default()
            .ip_or_hostname(host)
            .tcp_port(port)
            .user(Some(&self.user))
            .pass(self.password.clone().or_else(|| env::var("MYSQL_PWD").ok()))
            .tcp_keepalive(Some(KEEPALIVE))
            // The driver would otherwise move to the server's Unix socket, and lose TLS.
            .prefer_socket(false);

        let tls = match &self.tls {
            Tls::Disable => None,
            Tls::Prefer | Tls::Require => Some(SslOpts::default().with_danger_accept_invalid_certs(true)),
            Tls::VerifyFull(path) => {
                let path = path.clone();
                let roots = spawn_blocking(move || text::read(&path)).await.map_err(io::Error::other)??;
                Some(SslOpts::default().with_disable_built_in_roots(true).with_root_certs(vec![roots.into()]))
            }
        };
        if tls.is_some() {
            // The driver uses the default provider. Without one, rustls panics if the application also enables aws-lc.
            #[allow(deprecated, reason = "ring lacks post-quantum key exchange, but builds much faster than aws-lc")]
            let _already_installed = rustls::crypto::ring::default_provider().install_default();
        }
        let mut connection = match Conn::new(plain.clone().ssl_opts(tls)).await {
            Err(mysql_async::Error::Driver(DriverError::NoClientSslFlagFromServer)) if self.tls == Tls::Prefer => {
                Conn::new(plain).await?
            }
            connection => connection?,
        };

        // No procedure may leave a transaction open, or wait long for a reader that has been replaced.
        connection.query_drop("SET autocommit = 1, completion_type = NO_CHAIN, innodb_lock_wait_timeout = 5").await?;
        connection.query_drop("CALL triune.check_server()").await?;
        Ok(connection)
    }
}

impl FromStr for Connector {
    type Err = UrlError;

    fn from_str(text: &str) -> Result<Self, UrlError> {
        let invalid = |why: &str| Err(UrlError(why.into()));
        let mut options = url::parse(text, ["mariadb://", "mysql://"], &NAMES, &[])?;
        if options.get("dbname").is_some_and(|database| database != "triune") {
            return invalid("leave out the database; a server has one outbox, in the database triune");
        }
        let tls = match (options.remove("sslmode").as_deref(), options.remove("sslrootcert")) {
            (Some("disable"), None) => Tls::Disable,
            (Some("prefer") | None, None) => Tls::Prefer,
            (Some("require"), None) => Tls::Require,
            (Some("verify-full"), Some(roots)) if roots != "system" => Tls::VerifyFull(roots.into()),
            _ => return invalid("use sslmode=disable, prefer or require, or verify-full with a file as sslrootcert"),
        };
        Ok(Self {
            hosts: url::hosts(&options, 3306)?,
            user: options.remove("user").unwrap_or_else(|| "triune".into()),
            password: options.remove("password"),
            tls,
            connect_timeout: Duration::from_secs(positive(&options, "connect_timeout", 5)?.into()),
            reply_timeout: Duration::from_secs(positive(&options, "reply_timeout", 20)?.into()),
        })
    }
}

impl fmt::Display for Connector {
    /// Writes the user and the hosts, but neither the password nor options.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "mariadb://{}@{}", self.user, url::show_hosts(&self.hosts))
    }
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Connector({self})")
    }
}

/// Awaits a driver call with a timeout, and classifies its error.
pub(super) async fn in_time<T>(
    limit: Duration,
    reply: impl Future<Output = Result<T, mysql_async::Error>>,
) -> Result<T, Error> {
    let silent = |_| Error::Unavailable(format!("no reply within {} s", limit.as_secs()));
    timeout(limit, reply).await.map_err(silent)?.map_err(|error| match error {
        mysql_async::Error::Server(error) => match error.code {
            // No privilege on the database; a wrong password; a host that may not connect; no privilege on the
            // procedure.
            1044 | 1045 | 1130 | 1370 => Error::Denied(format!("{error} (in MariaDB, grant EXECUTE on triune.*)")),
            // No such database, column, table or procedure; a wrong number of arguments.
            1049 | 1054 | 1146 | 1305 | 1318 => Error::NotInstalled(error.to_string()),
            _ => Error::Unavailable(error.to_string()),
        },
        error => Error::Unavailable(Explained::find(&error).map_or_else(|| error.to_string(), |it| it.to_string())),
    })
}

const KEEPALIVE: Duration = Duration::from_secs(10);
const NAMES: [&str; 9] =
    ["host", "port", "dbname", "user", "password", "sslmode", "sslrootcert", "connect_timeout", "reply_timeout"];
