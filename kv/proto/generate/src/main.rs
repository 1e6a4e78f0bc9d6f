//! Generates `kv/proto/generated/` from the `.proto` files. Run it after changing one of them:
//!
//! ```text
//! cargo run --manifest-path kv/proto/generate/Cargo.toml
//! ```
//!
//! An argument names another output directory. `.ci/long generated` uses it to check that the committed code is current.

mod services;
mod tables;

use std::path::{Path, PathBuf};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let proto = Path::new(&std::env::var("CARGO_MANIFEST_DIR")?).join("..").canonicalize()?;
    let out = std::env::args_os().nth(1).map_or_else(|| proto.join("generated"), PathBuf::from);
    std::fs::create_dir_all(&out)?;
    let mut files = proto.read_dir()?.map(|entry| entry.map(|entry| entry.path())).collect::<Result<Vec<_>, _>>()?;
    files.retain(|file| file.extension().is_some_and(|extension| extension == "proto"));
    // The tables are searched in order, and `rpc.proto` has the frequent methods.
    files.sort_by_key(|file| (!file.ends_with("rpc.proto"), file.clone()));
    let mut compiler = protox::Compiler::new([proto])?;
    compiler.include_source_info(true).include_imports(true).open_files(files)?;

    std::fs::write(out.join("grpc_methods.rs"), tables::methods(&compiler.descriptor_pool()))?;
    std::fs::write(out.join("schema.rs"), tables::schema(&compiler.descriptor_pool()))?;
    prost_build::Config::new()
        .out_dir(out)
        .service_generator(Box::new(services::Services))
        .bytes(["."])
        // These are the store's own types, with etcd's field numbers: what a client sends goes into the log as it is.
        .extern_path(".mvccpb.KeyValue", "crate::mvcc::KeyValue")
        .extern_path(".etcdserverpb.RangeRequest", "crate::mvcc::RangeOp")
        .extern_path(".etcdserverpb.PutRequest", "crate::mvcc::PutOp")
        .extern_path(".etcdserverpb.DeleteRangeRequest", "crate::mvcc::DeleteRangeOp")
        .compile_fds(compiler.file_descriptor_set())?;
    Ok(())
}
