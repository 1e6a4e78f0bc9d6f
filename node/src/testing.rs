//! What tests and fuzzers need of the binary's private parts. It exists only with the feature `testing`.

use tokio::sync::watch;
use triune_member::StoreList;
use triune_member::host::Host;
use triune_member::settings::Key;

use crate::config::{Config, keys};
use crate::run::assembly::{self, Plan};

/// Returns the stores of the binary, with default settings.
pub fn stores() -> StoreList {
    crate::stores::list()
}

/// Returns all settings, in the order of `--help`.
pub fn settings() -> &'static [Key] {
    &keys::KEYS
}

/// Returns the heading under which `--help` lists a setting.
pub fn heading(key: &Key) -> &'static str {
    keys::heading(key)
}

/// Returns what `--help` calls the value of a setting.
pub fn value_name(key: &Key) -> &'static str {
    keys::value_name(key)
}

/// Assembles a member as `triune start` does, from settings such as `("node.name", "m1")`. The caller chooses the network.
///
/// # Errors
/// If a setting is unknown or invalid, or a file or a port cannot be used.
pub async fn assemble(settings: &[(&str, String)]) -> anyhow::Result<Host> {
    let mut config = Config::from_toml("")?;
    for (key, value) in settings {
        config = config.set(key, value);
    }
    let (_never_sent, stop) = watch::channel(false);
    Ok(assembly::assemble(&Plan::new(config.resolve()?), &stop).await?.host)
}

/// Backup files in memory. A body is a file without its trailer, the final checksum.
pub mod backup {
    use std::io::{Cursor, Write as _};
    use std::sync::Arc;

    use triune_kv::internal::mvcc::MetaRow;
    use triune_member::StoredState;
    use triune_member::api::FIRST_GROUP;
    use triune_member::format::restore::{self, Rewind};
    use triune_member::format::snapshot;
    use triune_member::recovery::backup::Header;
    use triune_storage::{MemStore, OrderedStore, StoreView};
    use triune_transport::ClusterId;

    use crate::backup::{ChecksumWriter, Verified, bbolt, etcd};

    /// Detaches the rows of group 0 as a restore does, at the key-value store's index.
    ///
    /// # Errors
    /// If the store fails, or the row with the applied index is invalid.
    pub fn detach(rows: &dyn OrderedStore) -> anyhow::Result<()> {
        let index = MetaRow::read(&*rows.view()?, triune_kv::internal::store::TABLES)?.applied;
        let changes = restore::detach(&*rows.view()?, Some(index), Rewind::default())?;
        Ok(rows.commit(changes)?)
    }

    /// Verifies a file, and returns the rows of its group 0.
    pub(crate) fn import(file: &[u8]) -> anyhow::Result<MemStore> {
        let mut file = Cursor::new(file);
        let store = MemStore::new();
        match Verified::check(&mut file)? {
            Verified::Triune(backup) => backup.import(&mut file, &super::stores(), FIRST_GROUP, &store)?,
            Verified::Converted(_) => {}
            Verified::Etcd(_) => etcd::import(&mut file, &store)?,
        }
        Ok(store)
    }

    /// Takes group 0 of a file through every step of a restore.
    ///
    /// # Errors
    /// If the file is malformed.
    pub fn restore(file: &[u8]) -> anyhow::Result<StoredState> {
        let store = Arc::new(import(file)?);
        detach(&*store)?;
        Ok(StoredState::read(&super::stores(), FIRST_GROUP, store)?)
    }

    /// Encodes the rows as a backup of one group, a backup of two groups, and an etcd snapshot. None has a trailer.
    ///
    /// # Errors
    /// If the rows cannot be read.
    pub fn bodies(rows: &dyn StoreView) -> anyhow::Result<[Vec<u8>; 3]> {
        let mut group: Vec<u8> = Vec::new();
        let written = snapshot::write(rows, &super::stores().state_tables(), |piece| group.write_all(&piece))?;
        group.extend(written.bytes.to_le_bytes());
        let header =
            Header { file_bytes: 0, cluster: ClusterId(1), index: 1, revision: 6, data_groups: 0, taken_ms: 0 };
        let body = |data_groups: u32| {
            [Header { data_groups, ..header }.encode(), group.repeat(1 + data_groups as usize)].concat()
        };
        let mut of_etcd = Vec::new();
        etcd::write(etcd::measure(rows, bbolt::PAGE_BYTES_MIN)?, rows, &mut of_etcd)?;
        Ok([body(0), body(1), of_etcd])
    }

    /// Makes a file of a body that a fuzzer has changed, with valid checksums, so that its rows are reached.
    pub fn with_checksums(mut body: Vec<u8>) -> Vec<u8> {
        // Any other body is etcd's bbolt file, whose two meta pages have checksums of their own.
        if !body.starts_with(b"TRIUNE") {
            for meta_page in body.chunks_exact_mut(bbolt::PAGE_BYTES_MIN as usize).take(2) {
                let (fields, checksum) = meta_page.get_mut(16..80).expect("a page has 128 bytes").split_at_mut(56);
                checksum.copy_from_slice(&bbolt::fnv1a(fields).to_le_bytes());
            }
        }
        let mut file = Vec::new();
        let mut writer = ChecksumWriter::new(&mut file);
        writer.write_all(&body).and_then(|()| writer.finish()).expect("writing to memory cannot fail");
        file
    }
}
