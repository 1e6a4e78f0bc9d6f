//! The methods behind the operator's commands.

pub(crate) mod cluster_name;
pub(crate) mod group_recovery;
pub(crate) mod groups;
pub(crate) mod slots;
pub(crate) mod status;
pub(crate) mod upgrade;
