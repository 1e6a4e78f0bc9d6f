//! Compiles `proto/` with protox, in Rust: no protoc, no generated code in the tree.
fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=proto");
    let descriptors = protox::compile(["proto/rpc.proto", "proto/health.proto"], ["proto"])?;
    // The table of methods for the gRPC metrics.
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
    std::fs::write(std::env::var("OUT_DIR")? + "/grpc_methods.rs", format!("{methods:?}"))?;
    // These are the store's own types, with etcd's field numbers: what a client sends goes into the log as it is.
    tonic_prost_build::configure()
        .bytes(".")
        .extern_path(".mvccpb.KeyValue", "::triune_txn::mvcc::KeyValue")
        .extern_path(".etcdserverpb.RangeRequest", "::triune_txn::mvcc::RangeOp")
        .extern_path(".etcdserverpb.PutRequest", "::triune_txn::mvcc::PutOp")
        .extern_path(".etcdserverpb.DeleteRangeRequest", "::triune_txn::mvcc::DeleteRangeOp")
        .compile_fds(descriptors)?;
    Ok(())
}
