//! The method behind `triune cluster-name`. It is not part of etcd's API, and only root may call it.

use tonic::{Request, Response, Status};
use triune_kv::api::{CallOptions, EtcdApi, mismatch};
use triune_member::api::{Call, Reply};
use triune_member::system::Op;

pub(crate) const PATH: &str = "/triune.Cluster/Name";

/// An empty request changes nothing.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct NameRequest {
    #[prost(string, optional, tag = "1")]
    pub(crate) set: Option<String>,
}

pub(crate) async fn serve(etcd: &EtcdApi, request: Request<NameRequest>) -> Result<Response<String>, Status> {
    let options = CallOptions::of(&request);
    // After this read, the member has the current name and cluster version.
    etcd.ask(&options, Call::Health).await?;
    if let Some(name) = request.into_inner().set {
        etcd.ask(&options, Call::write(Op::SetName(name))).await?;
    }
    let (_, Reply::Status(status)) = etcd.ask(&options, Call::Status).await? else { return Err(mismatch()) };
    Ok(Response::new(status.cluster_name))
}
