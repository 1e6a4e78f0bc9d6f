//! The `identity` file, which ties a data directory to a voter: a name and a disk id.
//!
//! The disk ID is a random number for each empty directory. A member that loses its data is thus a new voter, and
//! cannot vote twice in one term. During bootstrap, the initial members exchange their disk ids to become one cluster.
//!
//! The file is replaced atomically (write `identity.new`, sync, rename, sync the directory) before the first vote and
//! when bootstrap sets the fields `listed` and `formed`. `disk` changes only when a new cluster is forced after the
//! loss of a majority, so that the old cluster cannot mistake the directory for its member.
//!
//! ```text
//! 0   8  magic "TRIUNEID"
//! 8   2  format version (3), little-endian
//! 10  2  zero
//! 12  4  length n of the body
//! 16  4  CRC32C of bytes 0..16 and the body
//! 20  n  the body, prost
//! ```
//!
//! A member reads this file before it changes anything, so the version covers the format of the whole directory.

use prost::Message;

use crate::{Disk, DiskError, OpenMode, layout};

/// The member and cluster that a data directory belongs to.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Identity {
    /// The member's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The disk id: random, not 0, generated when the directory was created.
    #[prost(uint64, tag = "2")]
    pub disk: u64,
    /// The cluster's ID: the hash of the member list that formed it, or 0 until then.
    #[prost(uint64, tag = "3")]
    pub cluster: u64,
    /// The sorted member list that this member announced during bootstrap. Empty until then.
    #[prost(message, repeated, tag = "4")]
    pub listed: Vec<ListedMember>,
    /// Whether this member may vote: all members announced the same list, one reported `formed`, or it joined an
    /// existing cluster.
    #[prost(bool, tag = "5")]
    pub formed: bool,
    /// The member's earlier disk id, whose data was set aside, or 0 if there is none.
    #[prost(uint64, tag = "6")]
    pub replaces: u64,
    /// The hash of the `--initial-cluster` with which this directory was first started.
    #[prost(uint64, tag = "7")]
    pub initial_cluster: u64,
    /// The member ID that etcd clients see, or 0 until it is known.
    #[prost(uint64, tag = "8")]
    pub member: u64,
    /// The disk id under which the log was created, or 0 if that is `disk`. The log's checksums are salted with it.
    #[prost(uint64, tag = "9")]
    pub log_salt: u64,
    /// Set while a new cluster is being forced from this directory. A normal start is not allowed until that finishes.
    #[prost(message, optional, tag = "10")]
    pub forcing: Option<Forcing>,
    /// The member was removed from its cluster: the directory must not start again.
    #[prost(bool, tag = "11")]
    pub removed: bool,
    /// The peer addresses known at the last join or rejoin. Used until the current ones are learned.
    #[prost(string, repeated, tag = "12")]
    pub peers: Vec<String>,
    /// The consensus protocols, as written in the settings.
    #[prost(string, tag = "13")]
    pub protocols: String,
    /// The ids of the member's stores, sorted. Empty until they are recorded.
    #[prost(uint32, repeated, tag = "15")]
    pub stores: Vec<u32>,
    /// The oldest cluster version that the build which created the directory could read. A build that cannot read this
    /// one rejects the directory before it opens any other file.
    #[prost(uint32, tag = "16")]
    pub format: u32,
    /// Whether the log has been created. If it is then missing, the member has lost its votes.
    #[prost(bool, tag = "17")]
    pub has_log: bool,
    /// Set from the end of a forced recovery until the member first starts.
    #[prost(bool, tag = "18")]
    pub is_newly_recovered: bool,
}

/// The ids that a directory gets when it is forced into a new single-member cluster.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Forcing {
    /// The member's new disk id.
    #[prost(uint64, tag = "1")]
    pub disk: u64,
    /// The new cluster's id.
    #[prost(uint64, tag = "2")]
    pub cluster: u64,
}

/// One member in the list that formed the cluster.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct ListedMember {
    /// The member's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The member's disk id.
    #[prost(uint64, tag = "2")]
    pub disk: u64,
}

/// The identity cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum IdentityError {
    /// The disk failed.
    #[error("identity: {0}")]
    Disk(#[from] DiskError),
    /// A newer release created this directory. Use that release.
    #[error("identity: unsupported format version {found} (newest supported: {supported}); use a newer release")]
    Version { found: u16, supported: u16 },
    /// An earlier build created this directory, in a format that cannot be read. Move the data with that build.
    #[error(
        "identity: the data directory has format {found}, from an earlier build, and this one reads only format \
         {supported}. Nothing was changed. Run `triune backup` with 0.4.0 and `triune restore` with this build, \
         or start with an empty data directory"
    )]
    Outdated { found: u16, supported: u16 },
    /// The file is corrupt. Set the directory aside and rejoin with a new disk id.
    #[error("identity: the file is corrupt; move the data directory aside and start with an empty one")]
    Corrupt,
}

impl Identity {
    /// A blank member's identity: a name and a fresh disk id.
    ///
    /// # Panics
    /// If `disk` is 0, which is reserved.
    pub fn blank(name: &str, disk: u64) -> Self {
        assert!(disk != 0, "disk id 0 is reserved");
        Self { name: name.to_owned(), disk, ..Self::default() }
    }

    /// The salt with which the log was created. It stays the same when a forced cluster changes the disk id.
    pub const fn log_salt(&self) -> u64 {
        if self.log_salt == 0 { self.disk } else { self.log_salt }
    }

    /// Returns the identity of the only member of the new cluster. It keeps the log and forgets the old peers.
    #[must_use]
    pub fn forced(&self, Forcing { disk, cluster }: Forcing) -> Self {
        assert!(disk != 0 && disk != self.disk, "the old cluster must not recognise this disk ID");
        assert!(cluster != 0 && cluster != self.cluster, "two clusters must not share an id");
        Self {
            cluster,
            listed: vec![ListedMember { name: self.name.clone(), disk }],
            formed: true,
            initial_cluster: self.initial_cluster,
            log_salt: self.log_salt(),
            protocols: self.protocols.clone(),
            stores: self.stores.clone(),
            format: self.format,
            has_log: self.has_log,
            ..Self::blank(&self.name, disk)
        }
    }

    /// Reads the identity file. Returns `None` in a directory without one.
    ///
    /// # Errors
    /// See [`IdentityError`].
    pub fn load(disk: &dyn Disk) -> Result<Option<Self>, IdentityError> {
        let file = match disk.open(layout::IDENTITY, OpenMode::Read) {
            Ok(file) => file,
            Err(DiskError::NotFound { .. }) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        let len = usize::try_from(file.len()?.min(BYTES_MAX)).map_err(|_| IdentityError::Corrupt)?;
        let mut bytes = vec![0; len];
        let got = file.read_at(0, &mut bytes)?;
        bytes.truncate(got);
        Self::decode_file(&bytes).map(Some)
    }

    /// Replaces the identity file atomically and durably.
    ///
    /// # Errors
    /// If the disk fails. The file then contains either the old or the new identity.
    pub fn save(&self, disk: &dyn Disk) -> Result<(), DiskError> {
        let bytes = self.encode_file();
        let file = disk.open(layout::IDENTITY_NEW, OpenMode::Create)?;
        file.set_len(0)?;
        file.write_at(0, &bytes)?;
        file.sync()?;
        drop(file);
        disk.rename(layout::IDENTITY_NEW, layout::IDENTITY)?;
        disk.sync_dir("")
    }

    fn encode_file(&self) -> Vec<u8> {
        let body = self.encode_to_vec();
        let mut out = Vec::with_capacity(HEADER_BYTES + body.len());
        out.extend_from_slice(MAGIC);
        out.extend_from_slice(&VERSION.to_le_bytes());
        out.extend_from_slice(&[0; 2]);
        out.extend_from_slice(&u32::try_from(body.len()).unwrap_or(u32::MAX).to_le_bytes());
        let crc = crc32c::crc32c_append(crc32c::crc32c(&out), &body);
        out.extend_from_slice(&crc.to_le_bytes());
        out.extend_from_slice(&body);
        out
    }

    /// Decodes the bytes of an identity file.
    ///
    /// # Errors
    /// If they are corrupt, or have another format version.
    pub fn decode_file(bytes: &[u8]) -> Result<Self, IdentityError> {
        let (head, rest) = bytes.split_at_checked(16).ok_or(IdentityError::Corrupt)?;
        let (crc, body) = rest.split_at_checked(4).ok_or(IdentityError::Corrupt)?;
        let (magic, numbers) = head.split_at(8);
        if magic != MAGIC {
            return Err(IdentityError::Corrupt);
        }
        let version = u16::from_le_bytes(array(numbers, 0)?);
        if version > VERSION {
            return Err(IdentityError::Version { found: version, supported: VERSION });
        }
        let len = u32::from_le_bytes(array(numbers, 4)?);
        let body = body.get(..len as usize).ok_or(IdentityError::Corrupt)?;
        let crc = u32::from_le_bytes(array(crc, 0)?);
        if crc32c::crc32c_append(crc32c::crc32c(head), body) != crc {
            return Err(IdentityError::Corrupt);
        }
        // Checked after the checksum, so that a flipped bit is reported as corruption.
        if version < VERSION {
            return Err(IdentityError::Outdated { found: version, supported: VERSION });
        }
        Self::decode(body).map_err(|_| IdentityError::Corrupt)
    }
}

/// The `N` bytes at offset `at`.
fn array<const N: usize>(bytes: &[u8], at: usize) -> Result<[u8; N], IdentityError> {
    bytes.get(at..at + N).and_then(|b| b.try_into().ok()).ok_or(IdentityError::Corrupt)
}

const MAGIC: &[u8; 8] = b"TRIUNEID";
const VERSION: u16 = 3;
const HEADER_BYTES: usize = 20;
/// The largest identity file, which is enough for a few hundred members. A longer one counts as corrupt.
const BYTES_MAX: u64 = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemDisk;

    fn sample() -> Identity {
        let mut id = Identity::blank("m1", 7);
        id.cluster = 9;
        id.listed = vec![ListedMember { name: "m1".into(), disk: 7 }, ListedMember { name: "m2".into(), disk: 8 }];
        id.formed = true;
        id
    }

    #[test]
    fn saved_identity_survives_power_loss() {
        let disk = MemDisk::new();
        assert_eq!(Identity::load(&disk).unwrap(), None);
        Identity::blank("m1", 7).save(&disk).unwrap();
        sample().save(&disk).unwrap();
        let after = disk.power_loss(&mut |_| crate::Fate::Lost);
        assert_eq!(Identity::load(&after).unwrap(), Some(sample()));
    }

    #[test]
    fn interrupted_save_leaves_old_or_new() {
        for fate in [crate::Fate::Lost, crate::Fate::Kept, crate::Fate::Torn] {
            for stop in 0..8 {
                let disk = MemDisk::new();
                let old = Identity::blank("m1", 7);
                old.save(&disk).unwrap();
                disk.cut_power_after(stop);
                let saved = sample().save(&disk).is_ok();
                let after = disk.power_loss(&mut |_| fate);
                let found = Identity::load(&after).unwrap().expect("an identity");
                assert!(found == sample() || (!saved && found == old), "stop {stop}: {found:?}");
            }
        }
    }

    #[test]
    fn every_flipped_bit_is_noticed() {
        let bytes = sample().encode_file();
        for at in 0..bytes.len() * 8 {
            let mut bad = bytes.clone();
            bad[at / 8] ^= 1 << (at % 8);
            assert!(Identity::decode_file(&bad).is_err(), "bit {at}");
        }
    }

    #[test]
    fn newer_version_is_rejected_with_its_number() {
        let mut bytes = sample().encode_file();
        bytes[8] = 4;
        assert_eq!(Identity::decode_file(&bytes), Err(IdentityError::Version { found: 4, supported: 3 }));
    }

    #[test]
    fn an_older_directory_is_rejected_and_not_changed() {
        for found in [1, 2] {
            let mut bytes = sample().encode_file();
            bytes[8] = found;
            let crc = crc32c::crc32c_append(crc32c::crc32c(&bytes[..16]), &bytes[HEADER_BYTES..]);
            bytes[16..HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
            let disk = MemDisk::new();
            disk.open(layout::IDENTITY, OpenMode::Create).unwrap().write_at(0, &bytes).unwrap();

            let ops = disk.ops();
            assert_eq!(Identity::load(&disk), Err(IdentityError::Outdated { found: found.into(), supported: 3 }));
            assert_eq!(disk.ops(), ops);
        }
    }

    #[test]
    fn a_forced_cluster_drops_the_old_members_and_keeps_the_log() {
        let old = sample();
        let new = old.forced(Forcing { disk: 70, cluster: 90 });
        assert_eq!(new.listed, [ListedMember { name: "m1".into(), disk: 70 }]);
        assert_eq!((new.disk, new.cluster, new.log_salt(), new.formed), (70, 90, 7, true));
        let again = new.forced(Forcing { disk: 71, cluster: 91 });
        assert_eq!(again.log_salt(), 7, "the log keeps its first salt");
    }
}
