//! Collects the text of each setting from flags, the environment and a TOML file. Checks keys, but not values.

use std::collections::BTreeMap;
use std::path::PathBuf;

use triune_member::settings::{Key, Text};

use super::error::ConfigError;
use super::keys;
use super::origin::Origin;

/// A value as written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Written {
    /// The value. A TOML list becomes comma-separated text.
    pub(crate) text: String,
    /// The highest-precedence layer that sets the key.
    pub(crate) origin: Origin,
}

/// The settings that the operator set explicitly.
#[derive(Debug, Clone, Default)]
pub(crate) struct Layers {
    values: BTreeMap<&'static str, Written>,
}

impl Layers {
    /// Merges the layers: flags override `TRIUNE_*` variables, which override the file.
    ///
    /// An unknown `TRIUNE_*` variable is an error only if it resembles a setting, because other programs use the prefix.
    ///
    /// # Errors
    /// [`ConfigError`] names the key and where it was written.
    #[cfg(feature = "cli")]
    pub(crate) fn read(
        file: Option<PathBuf>,
        environment: impl Iterator<Item = (String, String)>,
        flags: impl IntoIterator<Item = (&'static Key, String)>,
    ) -> Result<Self, ConfigError> {
        let mut layers = Self::default();
        if let Some(path) = file {
            layers.read_file(path)?;
        }
        let environment: BTreeMap<String, String> =
            environment.filter(|(name, _)| name.starts_with("TRIUNE_")).collect();
        for name in environment.keys() {
            if let Some(nearest) = super::variables::meant_setting(name) {
                return Err(ConfigError::UnknownVariable { name: name.clone(), nearest });
            }
        }
        for key in keys::KEYS.iter() {
            if let Some(text) = environment.get(&keys::variable(key)) {
                // An environment file with CRLF leaves a CR in each value.
                layers.insert(key, text.trim_end_matches('\r').to_owned(), Origin::Environment);
            }
        }
        for (key, text) in flags {
            layers.insert(key, text, Origin::Flag);
        }
        Ok(layers)
    }

    /// What was written for a key.
    pub(crate) fn find(&self, path: &str) -> Option<&Written> {
        self.values.get(path)
    }

    /// Returns the first of these keys that was written, and where.
    pub(crate) fn first_of(&self, paths: impl IntoIterator<Item = &'static str>) -> Option<(&'static str, Origin)> {
        paths.into_iter().find_map(|path| Some((path, self.find(path)?.origin.clone())))
    }

    /// Changes the text of a key if it is set, and keeps its origin.
    #[cfg(feature = "cli")]
    pub(super) fn replace_text(&mut self, path: &str, text: &str) {
        if let Some(written) = self.values.get_mut(path) {
            text.clone_into(&mut written.text);
        }
    }

    /// Sets a key as if its flag had been given.
    #[cfg(feature = "cli")]
    pub(crate) fn set_flag(&mut self, path: &'static str, text: String) {
        self.values.insert(path, Written { text, origin: Origin::Flag });
    }

    /// Sets a key for a program that embeds the member.
    pub(super) fn set(&mut self, path: &str, text: String) -> Result<(), ConfigError> {
        let key = keys::find(path).ok_or_else(|| unknown(path, Origin::Program))?;
        self.insert(key, text, Origin::Program);
        Ok(())
    }

    /// The keys that were written.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &'static Key> {
        self.values.keys().filter_map(|path| keys::find(path))
    }

    fn insert(&mut self, key: &'static Key, text: String, origin: Origin) {
        self.values.insert(key.path, Written { text, origin });
    }

    pub(super) fn read_file(&mut self, path: PathBuf) -> Result<(), ConfigError> {
        let text = triune_storage::text::read_to_string(&path)
            .map_err(|source| ConfigError::FileUnreadable { path: path.clone(), source })?;
        self.read_toml(&text, Origin::File(path))
    }

    pub(super) fn read_toml(&mut self, text: &str, origin: Origin) -> Result<(), ConfigError> {
        let table: toml::Table = text.parse().map_err(|error| malformed(text, &error, origin.clone()))?;
        for (section, body) in table {
            let toml::Value::Table(body) = body else { return Err(unknown(&section, origin)) };
            for (name, value) in body {
                let written = format!("{section}.{name}");
                let key = keys::find(&written).ok_or_else(|| unknown(&written, origin.clone()))?;
                let text = value.try_into().ok().and_then(|text: Text| text.for_key(key));
                let text = text.ok_or_else(|| ConfigError::BadForm { key: written, origin: origin.clone() })?;
                self.insert(key, text, origin.clone());
            }
        }
        Ok(())
    }
}

/// Describes a syntax error by its line and the last setting that begins before it.
fn malformed(text: &str, error: &toml::de::Error, origin: Origin) -> ConfigError {
    let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or(text);
    let line = before.matches('\n').count() + 1;
    let mut section = "";
    let mut key = None;
    for written in text.lines().take(line).map(str::trim) {
        if let Some((name, _)) = written.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            (section, key) = (name, None);
        } else if let Some((name, _)) = written.split_once('=') {
            key = keys::find(&format!("{section}.{}", name.trim())).map(|key| key.path).or(key);
        }
    }
    ConfigError::Malformed { origin, line, key, reason: error.message().to_owned() }
}

fn unknown(written: &str, origin: Origin) -> ConfigError {
    ConfigError::UnknownKey { key: written.to_owned(), origin, nearest: keys::nearest(written) }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    /// A file with this text; it lives as long as the handle.
    struct Temporary(PathBuf);

    impl Temporary {
        fn new(name: &str, text: &str) -> Self {
            let path = std::env::temp_dir().join(format!("triune-layers-{}-{name}.toml", std::process::id()));
            std::fs::File::create(&path)
                .and_then(|mut file| file.write_all(text.as_bytes()))
                .expect("a temporary file");
            Self(path)
        }
    }

    impl Drop for Temporary {
        fn drop(&mut self) {
            let _ = std::fs::remove_file(&self.0);
        }
    }

    fn environment(pairs: &[(&str, &str)]) -> impl Iterator<Item = (String, String)> {
        pairs.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned())).collect::<Vec<_>>().into_iter()
    }

    fn rejected(name: &str, text: &str) -> String {
        let file = Temporary::new(name, text);
        Layers::read(Some(file.0.clone()), environment(&[]), []).unwrap_err().to_string()
    }

    #[test]
    fn flags_override_the_environment_which_overrides_the_file() {
        let file = Temporary::new(
            "order",
            "[node]\nname = 'file'\nlisteners = ['etcd', 'admin']\n[etcd]\naddr = 'f:1'\ntxn_ops_max = 7\n",
        );
        let variables = environment(&[("TRIUNE_NAME", "env"), ("TRIUNE_ETCD_ADDR", "e:1"), ("TRIUNE_PORT", "tcp://x")]);
        let flag = keys::find("node.name").expect("a key");
        let layers = Layers::read(Some(file.0.clone()), variables, [(flag, "flag".to_owned())]).expect("read");
        let text = |path| layers.find(path).map(|written| (written.text.as_str(), &written.origin));
        assert_eq!(text("node.name"), Some(("flag", &Origin::Flag)));
        assert_eq!(text("etcd.addr"), Some(("e:1", &Origin::Environment)));
        assert_eq!(text("etcd.txn_ops_max"), Some(("7", &Origin::File(file.0.clone()))));
        assert_eq!(text("node.listeners"), Some(("etcd,admin", &Origin::File(file.0.clone()))));
        assert_eq!(text("peer.addr"), None);
    }

    #[test]
    fn the_urls_of_sources_are_a_table() {
        let file = Temporary::new("urls", "[source.urls]\na = 'postgres://db/a'\nb = 'postgres://db/b'\n");
        let layers = Layers::read(Some(file.0.clone()), environment(&[]), []).expect("read");
        assert_eq!(layers.find("source.urls").expect("set").text, "a=postgres://db/a,b=postgres://db/b");
    }

    #[test]
    fn an_unknown_key_names_the_nearest() {
        assert!(rejected("near", "[etcd]\nadr = 'x'\n").contains("did you mean etcd.addr?"));
        assert!(rejected("section", "[etdc]\naddr = 'x'\n").contains("did you mean etcd.addr?"));
        assert!(rejected("top", "name = 'x'\n").contains("did you mean node.name?"));
    }

    #[test]
    fn a_syntax_error_shows_no_password() {
        let file = Temporary::new("secret", "[source.urls]\nshop = 'postgres://me:hunter2@db/shop\n");
        let error = Layers::read(Some(file.0.clone()), environment(&[]), []).unwrap_err();
        let text = format!("{:#}", anyhow::Error::new(error));
        assert!(text.contains("line 2") && !text.contains("hunter2"), "{text}");
    }

    #[test]
    fn an_invalid_file_is_reported() {
        assert!(rejected("syntax", "[node\n").contains("is not valid TOML"));
        assert!(rejected("form", "[node]\nname = 1.5\n").contains("node.name"));
        assert!(rejected("table", "[node]\ndata_dir = { path = 'x' }\n").contains("node.data_dir"));
        let missing = Layers::read(Some(PathBuf::from("/nonexistent/x.toml")), environment(&[]), []);
        assert!(matches!(missing, Err(ConfigError::FileUnreadable { .. })));
    }
}
