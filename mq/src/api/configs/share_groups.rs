//! The settings of share groups in DescribeConfigs, AlterConfigs and IncrementalAlterConfigs.
//!
//! `mod.rs` calls this file for a resource of Kafka's type `GROUP`. The settings are kept in
//! group 0. `Kind` selects the Kafka error code for a request error.

use std::collections::BTreeMap;

use triune_member::api::{Consistency, FIRST_GROUP};

use super::{Described, Omitted, Source, Type, check_request, described};
use crate::api::errors::{Kind, Rejection};
use crate::api::permissions::{AclOperation, Permissions};
use crate::api::routing::Router;
use crate::api::share::{code_in, coordinator_code, share_settings, write_share};
use crate::consumer_group::check_id;
use crate::share::{Configure, GroupSetting, Op};
use crate::store::requests;
use crate::wire::{AlterableConfig, ErrorCode, IncrementalAlterConfigsResource};

pub(super) async fn describe_group_configs(
    router: &Router,
    permissions: &Permissions,
    id: &str,
) -> Result<Vec<Described>, Rejection> {
    check_group(permissions, AclOperation::DescribeConfigs, id)?;
    let found = share_settings(router, id, Consistency::Linearizable).await;
    // The second value says whether the share group exists. An id can have settings before that.
    let (settings, _) = found.map_err(|rejection| Rejection::rejected(&rejection, Kind::Metadata))?;
    let configs = GroupSetting::ALL.into_iter().map(|setting| {
        let source = if settings.overrides(setting) { Source::Group } else { Source::Default };
        described(setting.name(), type_of(setting), [(setting.name(), source, settings.text(setting).into())])
    });
    Ok(configs.collect())
}

pub(super) async fn configure_group(router: &Router, configure: Configure) -> Result<(), Rejection> {
    let outcome = write_share(router, FIRST_GROUP, Op::Configure(configure)).await;
    let reply = outcome.map_err(|rejection| Rejection::rejected(&rejection, Kind::Admin))?;
    Ok(code_in(&reply).into_result()?)
}

/// Lists the share groups, and the names that only have settings.
pub(super) async fn group_config_names(router: &Router) -> Result<Vec<String>, ErrorCode> {
    router.read(requests::share_group_names()).await.map_err(coordinator_code)
}

/// Checks a request to change a share group's settings, and returns the change to log.
pub(super) fn check_group_configs(
    permissions: &Permissions,
    resource: &IncrementalAlterConfigsResource,
    omitted: Omitted,
) -> Result<Configure, Rejection> {
    check_group(permissions, AclOperation::AlterConfigs, &resource.resource_name)?;
    check_request(&resource.configs)?;
    let mut edits = BTreeMap::new();
    for config in &resource.configs {
        // As for topics, deleting an unknown setting is allowed.
        if config.config_operation != AlterableConfig::DELETE || GroupSetting::named(&config.name).is_some() {
            edits.insert(config.name.clone(), edit(permissions, config)?);
        }
    }
    if omitted == Omitted::Reset {
        for setting in GroupSetting::ALL {
            // The default is `None`, which deletes a setting that the request does not name.
            edits.entry(setting.name().into()).or_default();
        }
    }
    Ok(Configure { group_id: resource.resource_name.clone(), edits })
}

fn check_group(permissions: &Permissions, operation: AclOperation, id: &str) -> Result<(), Rejection> {
    permissions.consumer_group(operation, id)?;
    check_id(id).map_err(|code| Rejection::new(ErrorCode::INVALID_REQUEST, code))
}

/// Returns the new value of a setting, or `None` to delete it.
fn edit(permissions: &Permissions, config: &AlterableConfig) -> Result<Option<String>, Rejection> {
    let name = &config.name;
    let invalid = |message: String| Rejection::new(ErrorCode::INVALID_CONFIG, message);
    let setting = GroupSetting::named(name);
    let setting = setting.ok_or_else(|| invalid(format!("{name:.200} is not a setting of a group")))?;
    let value = match (config.config_operation, &config.value) {
        (AlterableConfig::DELETE, _) => return Ok(None),
        (AlterableConfig::SET, Some(text)) => setting.parse(text).map_err(|error| invalid(error.to_string()))?,
        _ => return Err(invalid(format!("{name} can only be set to a value or deleted"))),
    };
    // The share group's consumers will append to the topic with this user's authority.
    if setting == GroupSetting::DeadLetterTopic && !value.is_empty() {
        permissions.topic(AclOperation::Write, &value)?;
    }
    Ok(Some(value))
}

const fn type_of(setting: GroupSetting) -> Type {
    match setting {
        GroupSetting::CopiesRecords | GroupSetting::Renews => Type::Boolean,
        GroupSetting::DeadLetterTopic | GroupSetting::OffsetReset | GroupSetting::Isolation => Type::String,
        // A `Stored` setting has no effect here, and no declared type. Its default is empty for a text, and a number
        // otherwise.
        GroupSetting::Stored { default, .. } if default.is_empty() => Type::String,
        _ => Type::Int,
    }
}
