//! The name of a member for which `node.name` is not set.
//!
//! Host names change, as with every new container. Existing data therefore supplies the name. Otherwise the member would
//! form a new, empty cluster beside it.

use std::path::Path;

use triune_storage::{FileDisk, layout};

use super::error::ConfigError;
use super::layers::Layers;
use super::sections::parse_name;

/// The directory that has the default data directory of each name.
pub(super) const DATA_ROOT: &str = "./triune-data";

pub(super) fn default_name(layers: &Layers) -> Result<String, ConfigError> {
    let host = host_name();
    // Several hosts may share a directory. Each then finds itself in the list of members.
    let listed = layers.find("node.initial_cluster").map_or("", |written| &written.text);
    if listed.split(',').any(|member| member.split('=').next().map(str::trim) == Some(&host)) {
        return Ok(host);
    }
    if let Some(dir) = layers.find("node.data_dir") {
        let path = Path::new(&dir.text);
        return match (FileDisk::peek_identity(path), members_in(path).first()) {
            (Some(identity), _) => Ok(identity.name),
            (None, Some(name)) => Err(ConfigError::DataBelow { dir: dir.text.clone(), name: name.clone() }),
            (None, None) => Ok(host),
        };
    }
    let names = members_in(Path::new(DATA_ROOT));
    match &names[..] {
        [only] => Ok(only.clone()),
        _ if names.is_empty() || names.contains(&host) => Ok(host),
        _ => Err(ConfigError::NameNeeded { dir: DATA_ROOT, names }),
    }
}

fn host_name() -> String {
    // macOS lacks this file. A Mac takes its host name from the network that it is on, so `uname` is no substitute.
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    parse_name(name.trim()).unwrap_or_else(|_| "m1".to_owned())
}

/// Lists the directories that have a member's data. One that cannot be read counts too, so that opening it fails.
fn members_in(root: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(root).into_iter().flatten().flatten().filter(|entry| entry.path().is_dir());
    let has_data =
        |dir: &Path| [layout::IDENTITY, layout::WAL].iter().any(|name| dir.join(name).try_exists().unwrap_or(true));
    let names =
        entries.filter(|entry| has_data(&entry.path())).filter_map(|entry| entry.file_name().into_string().ok());
    // A volume's `lost+found` cannot be read either, but it is not a valid name.
    let mut names = Vec::from_iter(names.filter(|name| parse_name(name).is_ok() && !name.starts_with(layout::RETIRED)));
    names.sort();
    names
}
