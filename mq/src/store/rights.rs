//! The queue's namespaces in a role's permissions, which have the form `.triune/<namespace>/<name>`.

pub(crate) const TOPIC: &str = "mq";
pub(crate) const GROUP: &str = "group";
#[cfg(feature = "server")]
pub(crate) const TRANSACTIONAL_ID: &str = "transaction";
