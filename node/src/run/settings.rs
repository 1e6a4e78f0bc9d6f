//! Translates the configuration into the settings of the member and of its ports.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use triune_listener::login::{AuthSettings, Issuer, JwtKey, OidcSettings, Verifiers as _};
use triune_listener::tls::Certificates;
use triune_member::host;
use triune_member::recovery::ArchiveSettings;
use triune_member::users::Password;
use triune_storage::text;

use crate::config::{Resolved, keys};
use crate::encryption::Recipients;

pub(super) fn member(config: &Resolved) -> host::Settings {
    let node = &config.node;
    host::Settings {
        name: node.name.clone(),
        data_dir: node.data_dir.clone(),
        peer_addr: config.peer_port().advertise.to_string(),
        initial_cluster: node.initial_cluster.iter().map(|it| (it.name.clone(), it.peer.to_string())).collect(),
        join: node.join.iter().map(ToString::to_string).collect(),
        // With both `--join` and an explicit `--initial-cluster`, the member bootstraps a new cluster if no address in
        // `--join` has one.
        join_or_form: config.is_set("node.initial_cluster"),
        consensus: config.consensus.clone(),
        storage: config.storage.clone(),
        limits: config.limits.clone(),
        memory: node.memory,
    }
}

/// Connects to the archive's bucket, without a request. Returns `None` if the member has no archive.
pub(super) fn archive(Resolved { archive, sources, .. }: &Resolved) -> anyhow::Result<Option<ArchiveSettings>> {
    let Some(url) = &archive.url else { return Ok(None) };
    let store = triune_storage::bucket::open(url, "--archive").map_err(anyhow::Error::msg);
    Ok(Some(ArchiveSettings {
        store: store.context("cannot use --archive")?.into(),
        url: url.to_string(),
        allows_standby: archive.allow_standby,
        sources: sources.keys().cloned().collect(),
        retention: archive.retention,
        lag_max: archive.lag_max,
        recipients: archive.recipients.as_ref().map(Recipients::to_stored),
        encrypt: |keys, plain| Recipients::from_stored(keys).encrypt(plain),
    }))
}

/// Reads the certificates and the secrets.
pub(super) fn listeners(config: &Resolved) -> anyhow::Result<triune_listener::Settings> {
    let peers = config.tls.peers(config.peer_port().advertise.clone());
    let certificates = Arc::new(Certificates::load(config.tls.clients(), peers)?);
    let slow_after = config.node.slow_request_threshold;
    let auth = auth(config)?;
    Ok(triune_listener::Settings { auth, certificates, slow_after, setting_of_limit, ..Default::default() })
}

fn setting_of_limit(limit: &str) -> String {
    match keys::find(limit) {
        Some(key) => format!("--{}", key.flag),
        None if limit == "open_files" => "ulimit -Hn".to_owned(),
        None => format!("--limit-override {limit}"),
    }
}

/// Reads the files that the section `auth` names.
fn auth(config @ Resolved { auth, .. }: &Resolved) -> anyhow::Result<AuthSettings> {
    let root_password = read_secret("--root-password-file", auth.root_password_file.as_deref(), |file| {
        Ok(Password::hash(text::read_secret(file)?.as_bytes()))
    })?;
    let jwt = read_secret("--auth-jwt-key", auth.jwt_key.as_deref(), |file| {
        // As in etcd, an HMAC secret is any bytes. The other keys are in PEM format.
        let key = if auth.jwt_method.starts_with("HS") { std::fs::read(file) } else { text::read(file) };
        Ok(JwtKey::new(&auth.jwt_method, &key?)?)
    })?;
    let issuer = issuer(config).context("cannot use --oidc-issuer")?;
    Ok(AuthSettings { root_password, token_ttl: auth.token_ttl, jwt, issuer })
}

/// Checks the section `oidc` and its files. Returns `None` if single sign-on is off.
fn issuer(config: &Resolved) -> anyhow::Result<Option<Issuer>> {
    let oidc = config.oidc.clone();
    let Some(issuer) = oidc.issuer else { return Ok(None) };
    let settings = OidcSettings {
        issuer,
        audience: oidc.audience.unwrap_or_default(),
        jwks_url: oidc.jwks_url,
        ca: oidc.ca,
        bearer_file: oidc.bearer_file,
        subject_claim: oidc.subject_claim,
        roles_claim: oidc.roles_claim,
        role_prefix: oidc.role_prefix,
        allows_root: oidc.allow_root,
        grace: oidc.grace_period,
    };
    Ok(Some(Issuer::new(settings)?))
}

/// Reads the file that `flag` names, if it names one.
fn read_secret<T>(
    flag: &str,
    file: Option<&Path>,
    read: impl FnOnce(&Path) -> anyhow::Result<T>,
) -> anyhow::Result<Option<T>> {
    file.map(|file| read(file).with_context(|| format!("cannot use {flag} {}", file.display()))).transpose()
}
