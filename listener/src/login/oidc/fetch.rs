//! Loads an issuer's keys over HTTPS, with OpenID Connect Discovery (section 4) unless the settings have their URL.
//!
//! It follows no redirect and uses no proxy. Plain HTTP is allowed only to this machine.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use axum::http::uri::InvalidUri;
use axum::http::{HeaderValue, Request, StatusCode, Uri, header};
use bytes::Bytes;
use rustls::ClientConfig;
use serde_json::Value;

use super::OidcSettings;
use super::verify::KeySet;
use crate::outgoing;
use crate::tls::{TlsError, read_client_config, system_client_config};

/// Why [`OidcSettings`] cannot be used. Correct them, or the files that they name.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum IssuerError {
    #[error("an issuer and an audience are required")]
    Incomplete,
    #[error("{0:?} is not a URL")]
    InvalidUrl(String, #[source] InvalidUri),
    #[error("{0} is not a URL with a host")]
    NoHost(String),
    #[error("the issuer's URLs must not contain a user or a password")]
    CredentialsInUrl,
    #[error("{0} must use https")]
    InsecureUrl(String),
    #[error("oidc.ca is set, but {0} does not use TLS")]
    CaWithoutTls(String),
    #[error(transparent)]
    Ca(#[from] TlsError),
    #[error("set oidc.ca")]
    SystemCa(#[source] TlsError),
    #[error("cannot read {0}")]
    TokenUnreadable(PathBuf, #[source] io::Error),
    #[error("{0} must have one line with a token")]
    InvalidToken(PathBuf),
}

/// Checks what can be checked without a request.
pub(super) fn check(settings: &OidcSettings) -> Result<(), IssuerError> {
    Requester::read(settings).map(drop)
}

/// Loads the keys. The caller limits the time.
pub(super) async fn keys(settings: &OidcSettings) -> anyhow::Result<KeySet> {
    // The files are read each time, because Kubernetes replaces them.
    let own = settings.clone();
    let requester = tokio::task::spawn_blocking(move || Requester::read(&own)).await??;
    let mut document = requester.get(&requester.first).await?;
    if settings.jwks_url.is_none() {
        let issuer = document.get("issuer").unwrap_or(&Value::Null);
        ensure!(*issuer == *settings.issuer, "the discovery document is that of the issuer {issuer}; set exactly that");
        let url = document.get("jwks_uri").and_then(Value::as_str).context("the discovery document has no jwks_uri")?;
        let url = Url::parse(url)?;
        ensure!(url.is_https == requester.first.is_https, "{} has a different scheme than the issuer", url.uri);
        document = requester.get(&url).await?;
    }
    KeySet::parse(&document)
}

/// Makes the requests of one load.
struct Requester {
    /// The URL of the keys, or else of the discovery document.
    first: Url,
    /// `None` if `first` is plain HTTP.
    tls: Option<Arc<ClientConfig>>,
    authorization: Option<HeaderValue>,
}

impl Requester {
    fn read(settings: &OidcSettings) -> Result<Self, IssuerError> {
        let discovery = || format!("{}/.well-known/openid-configuration", settings.issuer.trim_end_matches('/'));
        let first = Url::parse(&settings.jwks_url.clone().unwrap_or_else(discovery))?;
        let tls = match (&settings.ca, first.is_https) {
            (Some(ca), true) => Some(read_client_config(ca, None)?),
            (None, true) => Some(system_client_config().map_err(IssuerError::SystemCa)?),
            (Some(_), false) => return Err(IssuerError::CaWithoutTls(first.uri.to_string())),
            (None, false) => None,
        };

        let mut authorization = None;
        if let Some(file) = &settings.bearer_file {
            let token = triune_member::storage::text::read_secret(file)
                .map_err(|error| IssuerError::TokenUnreadable(file.clone(), error))?;
            let value = HeaderValue::try_from(format!("Bearer {}", token.trim()));
            authorization = Some(value.map_err(|_| IssuerError::InvalidToken(file.clone()))?);
        }
        Ok(Self { first, tls: tls.map(Arc::new), authorization })
    }

    async fn get(&self, url: &Url) -> anyhow::Result<Value> {
        self.exchange(url).await.with_context(|| format!("cannot get {}", url.uri))
    }

    async fn exchange(&self, url: &Url) -> anyhow::Result<Value> {
        let mut request = Request::get(&url.uri)
            .header(header::ACCEPT, "application/json, application/jwk-set+json")
            .header(header::USER_AGENT, "triune");
        if let Some(authorization) = &self.authorization {
            request = request.header(header::AUTHORIZATION, authorization);
        }
        let response = outgoing::exchange(request.body(Bytes::new())?, self.tls.as_ref()).await?;
        ensure!(response.status() == StatusCode::OK, "the status is {}", response.status());
        serde_json::from_slice(response.body()).context("the response is not JSON")
    }
}

/// A URL from which keys may be loaded.
struct Url {
    uri: Uri,
    is_https: bool,
}

impl Url {
    fn parse(text: &str) -> Result<Self, IssuerError> {
        let uri: Uri = text.parse().map_err(|error| IssuerError::InvalidUrl(text.to_owned(), error))?;
        let authority = uri.authority().ok_or_else(|| IssuerError::NoHost(text.to_owned()))?.clone();
        if authority.as_str().contains('@') {
            return Err(IssuerError::CredentialsInUrl);
        }
        let name = authority.host();
        let is_loopback =
            name == "localhost" || name.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        let is_https = uri.scheme_str() == Some("https");
        let is_safe = is_https || (uri.scheme_str() == Some("http") && is_loopback);
        if !is_safe {
            return Err(IssuerError::InsecureUrl(text.to_owned()));
        }
        Ok(Self { uri, is_https })
    }
}
