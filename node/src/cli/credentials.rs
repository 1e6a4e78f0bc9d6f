//! The TLS and login options that all client commands share.

use std::fmt;
use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use clap::Args;
use rustls::ClientConfig;
use triune_listener::tls::read_client_config;

// A doc comment here would become the description of the commands.
#[derive(Clone, Args)]
pub(super) struct Credentials {
    /// Use TLS, and verify servers against the CA certificates in this PEM file
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE", env = "TRIUNE_CACERT")]
    cacert: Option<PathBuf>,
    /// Client certificate, in PEM format
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE", env = "TRIUNE_CERT")]
    cert: Option<PathBuf>,
    /// Private key of the client certificate
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE", env = "TRIUNE_KEY")]
    key: Option<PathBuf>,
    /// Log in as this user
    #[arg(long, global = true, help_heading = HEADING, value_name = "NAME[:PASSWORD]")]
    #[arg(env = "TRIUNE_USER", hide_env_values = true)]
    user: Option<String>,
    /// Password of --user. Prefer the variable: other local users can see command lines
    #[arg(long, global = true, help_heading = HEADING, env = "TRIUNE_PASSWORD", hide_env_values = true)]
    password: Option<String>,
}

impl Credentials {
    /// Returns the user's name and password, if there is a user. As in etcdctl, a name may contain a colon if the password is given separately.
    pub(super) fn login(&self) -> anyhow::Result<Option<(&str, &str)>> {
        let Some(user) = self.user.as_deref() else { return Ok(None) };
        let login = self.password.as_deref().map(|password| (user, password)).or_else(|| user.split_once(':'));
        login.context("--user needs a password; set TRIUNE_PASSWORD or pass --password").map(Some)
    }

    /// Reads the certificate files. Returns `None` for plain connections.
    pub(super) fn tls(&self) -> anyhow::Result<Option<ClientConfig>> {
        let Self { cacert, cert, key, .. } = self;
        ensure!(cert.is_some() == key.is_some(), "--cert and --key must be used together");
        ensure!(cert.is_none() || cacert.is_some(), "--cert requires --cacert");
        cacert.as_deref().map(|ca| read_client_config(ca, cert.as_deref().zip(key.as_deref()))).transpose()
    }
}

/// Omits the password.
impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

const HEADING: &str = "TLS and login";
