//! Generates `node/proto/generated/` from the `.proto` files. Run it after changing one of them:
//!
//! ```text
//! cargo run --manifest-path node/proto/generate/Cargo.toml
//! ```
//!
//! An argument names another output directory. `.ci/run generated` uses it to check that the committed code is current.

use std::path::{Path, PathBuf};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let proto = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize()?;
    let out = std::env::args_os().nth(1).map_or_else(|| proto.join("generated"), PathBuf::from);
    std::fs::create_dir_all(&out)?;
    let descriptors = protox::compile(["rpc.proto", "health.proto"], [proto])?;
    let mut methods = Vec::new();
    for file in &descriptors.file {
        for service in &file.service {
            for method in &service.method {
                let kind = match (method.client_streaming(), method.server_streaming()) {
                    (false, false) => "unary",
                    (true, false) => "client_stream",
                    (false, true) => "server_stream",
                    (true, true) => "bidi_stream",
                };
                methods.push((format!("/{}.{}/{}", file.package(), service.name(), method.name()), kind));
            }
        }
    }
    std::fs::write(out.join("grpc_methods.rs"), format!("{methods:?}"))?;
    // These are the store's own types, with etcd's field numbers: what a client sends goes into the log as it is.
    tonic_prost_build::configure()
        .out_dir(out)
        .bytes(".")
        .extern_path(".mvccpb.KeyValue", "::triune_txn::mvcc::KeyValue")
        .extern_path(".etcdserverpb.RangeRequest", "::triune_txn::mvcc::RangeOp")
        .extern_path(".etcdserverpb.PutRequest", "::triune_txn::mvcc::PutOp")
        .extern_path(".etcdserverpb.DeleteRangeRequest", "::triune_txn::mvcc::DeleteRangeOp")
        .compile_fds(descriptors)?;
    Ok(())
}
