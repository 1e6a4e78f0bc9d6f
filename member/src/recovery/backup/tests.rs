//! A backup and a restore with `Host` alone, and a store that the member does not know.

use std::fs::{self, File};

use triune_transport::mem::MemNetwork;

use super::BackupFile;
use crate::api::Call;
use crate::codec::Json;
use crate::format::restore::Rewind;
use crate::host::{Host, Settings};
use crate::ids::FIRST_DATA_GROUP;
use crate::random::random_id;
use crate::recovery::restore::{Destination, Origin};
use crate::store::{Plain, PlainStore, Rows};
use crate::{BoxError, ErrorKind, MemberClient, PlainHandle, StoreList};

struct Register;

impl PlainStore for Register {
    type Op = String;
    type Codec = Json;
    type Query = ();
    type Reply = Option<String>;
    type Error = BoxError;

    fn apply(rows: &mut Rows, value: String) -> Result<Option<String>, BoxError> {
        rows.insert_json("key", &value)?;
        Ok(None)
    }

    fn read(rows: &Rows, (): ()) -> Result<Option<String>, BoxError> {
        Ok(rows.get_json("key")?)
    }
}

/// Adds the store, and returns its handle in the first data group.
fn add_register(host: &mut Host) -> PlainHandle<Register> {
    PlainHandle::new(host.add_store::<Plain<Register>>(()).in_group(FIRST_DATA_GROUP))
}

async fn until_hosted(member: &MemberClient) {
    member.topology().wait_for(|topology| topology.hosts(FIRST_DATA_GROUP)).await.unwrap();
}

#[tokio::test]
async fn a_backup_has_an_applications_store_in_a_data_group() {
    let dir = std::env::temp_dir().join(format!("triune-backup-{:016x}", random_id().unwrap()));
    let path = dir.join("backup");
    let settings = |name: &str| Settings::new("a", dir.join(name), &[("a", "a")]);
    // It takes several reads.
    let value = "v".repeat(600_000);

    let mut host = Host::open(settings("old")).await.unwrap();
    let backups = host.backups();
    let register = add_register(&mut host);
    let member = host.start(MemNetwork::default()).ready().await.unwrap();
    member.member_client().execute(Call::AddDataGroups { total: 1 }).await.unwrap();
    until_hosted(member.member_client()).await;
    register.write(value.clone()).await.unwrap();
    backups.save(&path).await.unwrap();
    member.stop().await;
    assert_eq!(backups.save(&path).await.unwrap_err().kind(), ErrorKind::Stopped);

    let mut file = File::open(&path).unwrap();
    let backup = BackupFile::verify(&mut file).unwrap();
    let new_dir = dir.join("new");
    let error = backup.restore(&mut file, Destination::new(&new_dir, &StoreList::default())).unwrap_err();
    assert!(error.to_string().contains("a store that this program lacks"), "{error}");
    let stores = StoreList::default().with::<Plain<Register>>(());
    backup.restore(&mut file, Destination::new(&new_dir, &stores)).unwrap();

    let mut host = Host::open(settings("new")).await.unwrap();
    let register = add_register(&mut host);
    let member = host.start(MemNetwork::default()).ready().await.unwrap();
    until_hosted(member.member_client()).await;
    assert_eq!(register.read(()).await.unwrap(), Some(value));
    member.stop().await;
    fs::remove_dir_all(&dir).unwrap();
}

/// Members with equal lines form a cluster, and these would jump to different revisions.
#[test]
fn a_restore_is_described_differently_than_by_release_0_3() {
    let origin = Origin { name: "sha256 00".into(), cluster: None, data_groups: Vec::new(), cut_log_ms: 0 };
    assert_ne!(origin.describe(7, Rewind::default()), "sha256 00 revision 7 groups 1");
}
