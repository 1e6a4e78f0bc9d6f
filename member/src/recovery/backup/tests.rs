//! A backup and a restore with `Host` alone, and a store that the member does not know.

use std::fs::{self, File};
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use triune_storage::{Index, OrderedStore, StoreBatch, Table};
use triune_transport::mem::MemNetwork;

use super::BackupFile;
use crate::api::Call;
use crate::format::restore::Rewind;
use crate::host::{Host, Settings};
use crate::ids::FIRST_DATA_GROUP;
use crate::random::random_id;
use crate::recovery::restore::{Destination, Origin};
use crate::store::{
    self, Body, Branch, CommandError, Context, Deferrable, Engine, Operation, Outcome, Payload, Properties, Setup,
    StateError, Step, Ticket, Weight,
};
use crate::{ErrorKind, Handle, MemberClient, StoreList};

/// A store with one value. It is also its own write.
#[derive(Clone, Debug, PartialEq)]
struct Register(Bytes);

impl Operation for Register {
    const NUMBERS: RangeInclusive<u32> = 1_000..=1_000;

    fn encode(self, body: &mut Body) {
        body.put_encoded(1_000, &self.0);
    }

    fn decode(_: u32, field: Bytes, _: &mut Payload) -> Result<Self, CommandError> {
        Ok(Self(field))
    }

    fn weight(&self) -> Weight {
        Weight::Growing
    }
}

impl Engine for Register {
    type Op = Self;
    type Query = ();
    type Reply = Bytes;
    type Input = ();
    type Event = ();
    type Settings = ();
    type Stored = Self;

    const PROPERTIES: Properties = Properties::new(&[TABLE]);

    fn load(rows: &Arc<dyn OrderedStore>) -> Result<Self, StateError> {
        Ok(Self(rows.view()?.get(TABLE, b"key")?.unwrap_or_default()))
    }

    fn new(stored: Self, (): &(), _: &Setup) -> Self {
        stored
    }

    fn install(&mut self, _: &mut Context<Self>, stored: Self) {
        *self = stored;
    }

    fn execute(&mut self, _: &mut Context<Self>, _: &store::Origin, op: Self, _: Branch) -> Outcome<Bytes> {
        Ok(Step::Done(std::mem::replace(self, op).0))
    }

    fn read(&mut self, _: &mut Context<Self>, _: Ticket, (): ()) -> Deferrable<Bytes> {
        Ok(Some(self.0.clone()))
    }

    fn take_rows(&mut self, _: Index, batch: &mut StoreBatch) {
        batch.ops.push((TABLE, "key".into(), Some(self.0.clone())));
    }

    fn digest(&self) -> u64 {
        self.0.len() as u64
    }
}

const TABLE: Table = Table(200);

/// Adds the store, and returns its handle in the first data group.
fn add_register(host: &mut Host) -> Handle<Register> {
    host.add_store::<Register>(()).in_group(FIRST_DATA_GROUP)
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
    let value = Bytes::from("v".repeat(600_000));

    let mut host = Host::open(settings("old")).await.unwrap();
    let backups = host.backups();
    let register = add_register(&mut host);
    let member = host.start(MemNetwork::default()).ready().await.unwrap();
    member.member_client().execute(Call::AddDataGroups { total: 1 }).await.unwrap();
    until_hosted(member.member_client()).await;
    register.write(Register(value.clone())).await.unwrap();
    backups.save(&path).await.unwrap();
    member.stop().await;
    assert_eq!(backups.save(&path).await.unwrap_err().kind(), ErrorKind::Stopped);

    let mut file = File::open(&path).unwrap();
    let backup = BackupFile::verify(&mut file).unwrap();
    let new_dir = dir.join("new");
    let error = backup.restore(&mut file, Destination::new(&new_dir, &StoreList::default())).unwrap_err();
    assert!(error.to_string().contains("a store that this program lacks"), "{error}");
    let stores = StoreList::default().with::<Register>(());
    backup.restore(&mut file, Destination::new(&new_dir, &stores)).unwrap();

    let mut host = Host::open(settings("new")).await.unwrap();
    let register = add_register(&mut host);
    let member = host.start(MemNetwork::default()).ready().await.unwrap();
    until_hosted(member.member_client()).await;
    assert_eq!(register.read(()).await.unwrap(), value);
    member.stop().await;
    fs::remove_dir_all(&dir).unwrap();
}

/// Members with equal lines form a cluster, and these would jump to different revisions.
#[test]
fn a_restore_is_described_differently_than_by_release_0_3() {
    let origin = Origin { name: "sha256 00".into(), cluster: None, data_groups: Vec::new(), cut_log_ms: 0 };
    assert_ne!(origin.describe(7, Rewind::default()), "sha256 00 revision 7 groups 1");
}
