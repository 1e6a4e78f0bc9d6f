//! The TLS and login options that all client commands share.

use std::fmt;
use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use clap::Args;
use rustls::ClientConfig;
use triune_listener::tls::{ClientIdentity, read_client_config};
use triune_storage::text;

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
    /// Password of --user. Prefer the environment variable: other local users can see command lines
    #[arg(long, global = true, help_heading = HEADING, env = "TRIUNE_PASSWORD", hide_env_values = true)]
    password: Option<String>,
    /// Log in with the OpenID Connect token in this file
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE", env = "TRIUNE_TOKEN_FILE")]
    token_file: Option<PathBuf>,
}

impl Credentials {
    /// Returns the user's name and password, if there is a user. As in etcdctl, a name may contain a colon if the password is given separately.
    ///
    /// Every port accepts a token in place of a password. Its file is read for each call, so that a new one is used.
    pub(super) fn login(&self) -> anyhow::Result<Option<(String, String)>> {
        if let Some(file) = &self.token_file {
            ensure!(self.user.is_none(), "pass either --user or --token-file; check TRIUNE_USER and TRIUNE_TOKEN_FILE");
            let token = text::read_secret(file).with_context(|| format!("cannot read {}", file.display()))?;
            // The members ignore the name. It appears in errors, after "cannot log in as".
            return Ok(Some(("the token's subject".into(), token.trim().into())));
        }
        let Some(user) = self.user.as_deref() else { return Ok(None) };
        let login = self.password.as_deref().map(|password| (user, password)).or_else(|| user.split_once(':'));
        let (user, password) = login.context("--user needs a password; set TRIUNE_PASSWORD or pass --password")?;
        // A variable may hold the exact bytes of a password file, whose final newline a member leaves out too.
        Ok(Some((user.into(), password.trim_end_matches(['\r', '\n']).into())))
    }

    /// Reads the certificate files. Returns `None` for plaintext connections.
    pub(super) fn tls(&self) -> anyhow::Result<Option<ClientConfig>> {
        let Self { cacert, cert, key, .. } = self;
        ensure!(cert.is_some() == key.is_some(), "--cert and --key must be used together");
        ensure!(cert.is_none() || cacert.is_some(), "--cert requires --cacert");
        let identity = cert.as_deref().zip(key.as_deref()).map(|(cert, key)| ClientIdentity { cert, key });
        Ok(cacert.as_deref().map(|ca| read_client_config(ca, identity)).transpose()?)
    }
}

/// Omits the password.
impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

const HEADING: &str = "TLS and authentication";
