//! Shows and changes the settings of a topic or a group. `resource_type` is Kafka's number for one of the two.

use anyhow::ensure;
use clap::Args;
use triune_mq::internal::calls;
use triune_mq::wire::{
    AlterableConfig, CreatableTopicConfig, DescribeConfigsRequest, DescribeConfigsResource,
    DescribeConfigsResourceResult,
};

use super::client::{Client, check};
use crate::cli::listing::Listing;

#[derive(Debug, Args)]
pub(super) struct Changes {
    /// Override a setting. Can be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_setting)]
    set: Vec<CreatableTopicConfig>,
    /// Restore a setting's default. Can be repeated
    #[arg(long, value_name = "NAME")]
    reset: Vec<String>,
}

pub(super) fn alter(client: &mut Client, resource_type: i8, name: &str, changes: Changes) -> anyhow::Result<()> {
    // As in Kafka, a broker ignores the deletion of a setting that does not exist.
    if !changes.reset.is_empty() {
        let known = read(client, resource_type, name)?;
        for setting in &changes.reset {
            ensure!(known.iter().any(|it| it.name == *setting), "there is no setting {setting}");
        }
    }
    let to_reset = |name| AlterableConfig { name, config_operation: AlterableConfig::DELETE, value: None };
    let configs = changes.reset.into_iter().map(to_reset).chain(changes.set.into_iter().map(Into::into)).collect();
    for result in client.call(&calls::alter_settings(resource_type, name, configs))?.responses {
        check(result.error_code, result.error_message)?;
    }
    Ok(())
}

pub(super) fn list(client: &mut Client, resource_type: i8, name: &str) -> anyhow::Result<Listing<2>> {
    let mut listing = Listing::new(["SETTING", "VALUE"]);
    for config in read(client, resource_type, name)? {
        listing.push([config.name.into(), config.value.into()]);
    }
    Ok(listing)
}

pub(super) fn read(
    client: &mut Client,
    resource_type: i8,
    name: &str,
) -> anyhow::Result<Vec<DescribeConfigsResourceResult>> {
    let resource = DescribeConfigsResource { resource_type, resource_name: name.into(), configuration_keys: None };
    let mut configs = Vec::new();
    for result in client.call(&DescribeConfigsRequest { resources: vec![resource], ..Default::default() })?.results {
        check(result.error_code, result.error_message)?;
        configs.extend(result.configs);
    }
    Ok(configs)
}

pub(super) fn parse_setting(text: &str) -> Result<CreatableTopicConfig, &'static str> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok(CreatableTopicConfig { name: name.into(), value: Some(value.into()) })
}
