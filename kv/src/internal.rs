//! What the other crates of Triune need from the key-value store. It is no part of the public API, and may change in any
//! version.

use crate::Client;
use crate::api::EtcdApi;
pub use crate::setup::add_with;

/// etcd's port, and the means to extend it.
pub mod api {
    pub use crate::api::*;
}

/// The operations of the model, and their results.
pub mod mvcc {
    pub use crate::mvcc::*;
}

/// The model as a store of a member.
pub mod store {
    pub use crate::store::*;
}

/// Returns the services that `client` calls, to extend them or to serve them on a port.
pub fn api_of(client: &Client) -> &EtcdApi {
    client.api()
}
