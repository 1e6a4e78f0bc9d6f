//! Backups and archives of a node that has stores of its own.

use std::fs;
use std::process::Command;

use triune_node::{ErrorKind, Node, Restore};

use crate::harness::until_async;
use crate::{Counter, Scratch, assert_rejected};

#[tokio::test]
async fn a_backup_has_the_applications_store_and_the_binary_can_restore_it() {
    let dir = Scratch::new();
    let file = dir.0.join("backup");
    let node = dir.node("old").store::<Counter<1>>().start().await.unwrap();
    node.client().store::<Counter<1>>().write(7).await.unwrap();
    node.client().kv::<u32>("n/").put("k", &1).await.unwrap();
    fs::write(&file, "a letter").unwrap();
    assert_eq!(node.backup(&file).await.unwrap_err().kind(), ErrorKind::Invalid);
    fs::remove_file(&file).unwrap();
    node.backup(&file).await.unwrap();
    node.shutdown().await.unwrap();

    let mut command = Command::new(env!("CARGO_BIN_EXE_triune"));
    let output = command.arg("restore").arg(&file).arg("--data-dir").arg(dir.0.join("stock")).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let node = dir.node("stock").store::<Counter<1>>().start().await.unwrap();
    assert_eq!(node.client().store::<Counter<1>>().read(()).await.unwrap(), 7);
    node.shutdown().await.unwrap();

    let builder = dir.node("new").store::<Counter<1>>().store::<Counter<2>>().restore(Restore::backup(&file));
    let node = builder.clone().start().await.unwrap();
    let db = node.client();
    assert_eq!(db.kv::<u32>("n/").get("k").await.unwrap().unwrap().value, 1);
    assert_eq!(db.store::<Counter<1>>().write(1).await.unwrap(), 8);
    assert_eq!(db.store::<Counter<2>>().write(1).await.unwrap(), 1);
    node.shutdown().await.unwrap();

    assert_rejected(builder.clone(), "already holds data").await;
    let node = builder.restore(Restore::backup(&file).if_empty()).start().await.unwrap();
    assert_eq!(node.client().store::<Counter<1>>().read(()).await.unwrap(), 8);
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn an_archive_has_the_applications_store() {
    let dir = Scratch::new();
    let url = dir.0.join("archive").display().to_string();
    fs::create_dir(&url).unwrap();
    let node = Node::builder(dir.config("old").set("archive.url", &url)).store::<Counter<1>>().start().await.unwrap();
    node.client().store::<Counter<1>>().write(7).await.unwrap();

    let restore = dir.node("new").store::<Counter<1>>().restore(Restore::archive(&url));
    until_async("the archive has the write", async || {
        let restored = restore.clone().start().await.ok()?;
        let sum = restored.client().store::<Counter<1>>().read(()).await.unwrap();
        restored.shutdown().await.unwrap();
        fs::remove_dir_all(dir.0.join("new")).unwrap();
        (sum == 7).then_some(())
    })
    .await;
    node.shutdown().await.unwrap();
}
