//! What a member needs to send a request to the right group.

use super::Layout;

/// One member's knowledge of the slots. It is not replicated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Routing {
    /// The newest layout that the member knows.
    pub layout: Layout,
}
