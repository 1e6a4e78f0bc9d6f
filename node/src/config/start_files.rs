//! Checks the files that the member's next start would read, for `triune status`. The certificates have a check of their
//! own.

#[cfg(feature = "cli")]
use std::net::TcpListener;
use std::path::{Path, PathBuf};

use triune_console::{StartFiles, UnusableFile};
#[cfg(feature = "cli")]
use triune_listener::tls::Certificates;
#[cfg(feature = "cli")]
use triune_storage::{layout, text};

#[cfg(feature = "cli")]
use super::error::ConfigError;
#[cfg(feature = "cli")]
use super::layers::Layers;
#[cfg(feature = "cli")]
use super::origin::Origin;
use super::resolve::Resolved;
#[cfg(feature = "cli")]
use super::resolve::Setting;

#[derive(Debug)]
pub(super) struct Files {
    /// The files with a password or a key, each with its flag.
    credentials: Vec<(&'static str, PathBuf)>,
    #[cfg(feature = "cli")]
    config: Option<ConfigFile>,
}

/// The file of `--config`.
#[cfg(feature = "cli")]
#[derive(Debug)]
struct ConfigFile {
    path: PathBuf,
    /// The settings of the running member. The next start is assumed to get the same flags and variables.
    running: Vec<Setting>,
}

impl Files {
    pub(super) fn of(config: &Resolved) -> Self {
        Self {
            // Whatever starts the member provides a pipe again, and opening it now could block.
            credentials: secrets(config).filter(|(_, path)| path.is_file()).collect(),
            #[cfg(feature = "cli")]
            config: ConfigFile::of(config),
        }
    }
}

impl StartFiles for Files {
    fn unusable(&self) -> Vec<UnusableFile> {
        let results = self.credentials.iter().map(|(flag, path)| (*flag, check_secret(path)));
        #[cfg(feature = "cli")]
        let results = results.chain(self.config.iter().map(|file| ("--config", file.check())));
        results.filter_map(|(flag, result)| Some(UnusableFile { flag, reason: result.err()? })).collect()
    }
}

#[cfg(feature = "cli")]
impl ConfigFile {
    fn of(config: &Resolved) -> Option<Self> {
        let path = config.settings().iter().find_map(|setting| match &setting.origin {
            Origin::File(path) if path.is_file() => Some(path.clone()),
            _ => None,
        })?;
        let file = Self { path, running: config.settings().to_vec() };
        // A program need not read its file again. And `triune dev` accepts files that `triune start` rejects.
        (!config.is_embedded && file.check().is_ok()).then_some(file)
    }

    fn check(&self) -> Result<(), String> {
        let next = self.resolve().map_err(first_line)?;
        let changed = self.running.iter().zip(next.settings()).filter(|(old, new)| old.value != new.value);
        let changed = Vec::from_iter(changed.map(|(old, _)| old.key));
        if changed.is_empty() {
            return Ok(());
        }
        if let Some(key) = FIXED_BY_THE_DATA.iter().find(|key| changed.contains(key)) {
            return Err(format!("{key} has changed, so the member would not start with its data"));
        }
        if changed.contains(&"peer.transport") {
            return Err("peer.transport has changed, so all members must restart together".to_owned());
        }
        if next.standby.url.is_some() && !next.node.data_dir.join(layout::STANDBY).exists() {
            return Err("this member never was a standby, so remove standby.url".to_owned());
        }
        for (_, addr) in next.listeners() {
            // This member may be using the real port.
            let mut probe = addr;
            probe.set_port(0);
            TcpListener::bind(probe).map_err(|error| format!("cannot listen on {addr}: {error}"))?;
        }
        let peers = next.tls.peers(next.peer_port().advertise.clone());
        Certificates::load(next.tls.clients(), peers).map_err(first_line)?;
        // A pipe exists, and is not a file.
        secrets(&next)
            .filter(|(_, path)| path.is_file() || !path.exists())
            .try_for_each(|(_, path)| check_secret(&path))
    }

    /// Resolves the settings as `triune start` would now.
    fn resolve(&self) -> Result<Resolved, ConfigError> {
        let mut layers = Layers::default();
        layers.read_file(self.path.clone())?;
        for setting in self.running.iter().filter(|it| matches!(it.origin, Origin::Flag | Origin::Environment)) {
            layers.set_flag(setting.key, setting.value.clone());
        }
        Resolved::start(&layers)
    }
}

/// Returns the files with a password or a key, each with its flag.
fn secrets(config: &Resolved) -> impl Iterator<Item = (&'static str, PathBuf)> {
    let files = [
        ("--root-password-file", &config.auth.root_password_file),
        ("--auth-jwt-key", &config.auth.jwt_key),
        ("--oidc-ca", &config.oidc.ca),
        ("--oidc-bearer-file", &config.oidc.bearer_file),
    ];
    files.into_iter().filter_map(|(flag, path)| Some((flag, path.clone()?)))
}

fn check_secret(path: &Path) -> Result<(), String> {
    let content = text::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
    if content.trim_ascii().is_empty() { Err(format!("{} is empty", path.display())) } else { Ok(()) }
}

/// The lines that follow quote the file, which the role `monitor` must not read.
#[cfg(feature = "cli")]
fn first_line(error: impl Into<anyhow::Error>) -> String {
    format!("{:#}", error.into()).lines().next().unwrap_or_default().to_owned()
}

#[cfg(feature = "cli")]
const FIXED_BY_THE_DATA: [&str; 3] = ["node.name", "node.data_dir", "consensus.protocol"];

#[cfg(all(test, feature = "cli"))]
mod tests {
    use super::*;

    #[test]
    fn an_edit_to_an_address_of_another_machine_is_reported() {
        let path = std::env::temp_dir().join(format!("triune-start-files-{}.toml", std::process::id()));
        let listen_on = |addr| std::fs::write(&path, format!("[node]\ninsecure = true\n[redis]\naddr = '{addr}'\n"));
        listen_on("127.0.0.1:6379").unwrap();
        let mut layers = Layers::default();
        layers.read_file(path.clone()).unwrap();
        let files = Files::of(&Resolved::start(&layers).unwrap());

        listen_on("127.0.0.1:6380").unwrap();
        assert!(files.unusable().is_empty());
        // RFC 5737 reserves this address for documentation.
        listen_on("192.0.2.1:6379").unwrap();
        let reasons = Vec::from_iter(files.unusable().into_iter().map(|file| file.reason));
        std::fs::remove_file(&path).unwrap();
        assert!(matches!(&reasons[..], [it] if it.starts_with("cannot listen on 192.0.2.1:6379")), "{reasons:?}");
    }
}
