//! The method behind `triune status`. It is not part of etcd's API, and only root may call it.

use tonic::Response;
use triune_console::Console;

/// Its request is empty.
pub(crate) const PATH: &str = "/triune.Cluster/Status";

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct StatusResponse {
    /// A [`triune_console::Cluster`].
    #[prost(string, tag = "1")]
    pub(crate) json: String,
}

pub(crate) async fn serve(console: &Console) -> Response<StatusResponse> {
    let json = serde_json::to_string_pretty(&*console.cluster().await).expect("all its keys are strings");
    Response::new(StatusResponse { json })
}
