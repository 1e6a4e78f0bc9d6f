//! The settings and the access key in AWS's variables and files.

use std::env;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use async_trait::async_trait;
use object_store::CredentialProvider;
use object_store::aws::{AmazonS3ConfigKey as Key, AwsCredential};

/// A configured access key. An agent may replace a temporary one in its file before it expires.
#[derive(Debug)]
pub(super) struct AccessKey(Mutex<Arc<AwsCredential>>);

impl AccessKey {
    /// Returns `None` unless the settings have a key with its secret.
    pub(super) fn new(settings: &[(Key, String)]) -> Option<Self> {
        credential_in(settings).map(|credential| Self(Mutex::new(credential)))
    }

    pub(super) fn current(&self) -> Arc<AwsCredential> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Reads the files again. If they have no key, as while an agent rewrites them, the current one stays.
    pub(super) fn reload(&self) {
        if let Some(credential) = read().ok().and_then(|settings| credential_in(&settings)) {
            *self.0.lock().unwrap_or_else(PoisonError::into_inner) = credential;
        }
    }
}

#[async_trait]
impl CredentialProvider for AccessKey {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        Ok(self.current())
    }
}

/// Reads the profile in AWS's two files, which `object_store` does not read, and then the environment. Later values
/// take precedence.
///
/// # Errors
/// If the profile cannot be used. The machine's role would otherwise act in its place.
pub(super) fn read() -> Result<Vec<(Key, String)>, String> {
    let chosen = env::var("AWS_PROFILE").ok().filter(|name| !name.is_empty());
    let profile = chosen.as_deref().unwrap_or("default");
    let files = [("AWS_CONFIG_FILE", ".aws/config"), ("AWS_SHARED_CREDENTIALS_FILE", ".aws/credentials")];
    let paths =
        files.map(|(name, path)| env::var_os(name).map(PathBuf::from).or_else(|| Some(env::home_dir()?.join(path))));
    let contents = paths.iter().flatten().flat_map(|path| crate::text::read(path));
    let texts = Vec::from_iter(contents.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()));
    let variables =
        env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    let variables =
        variables.filter(|(name, _)| name.starts_with("AWS_")).map(|(name, value)| (name.to_lowercase(), value));
    let of_files = Vec::from_iter(texts.iter().flat_map(|text| profile_in(text, profile)));
    if chosen.is_some() && of_files.is_empty() {
        return Err(format!("AWS_PROFILE is {profile}, but no readable AWS file has settings for that profile"));
    }
    // A key in the environment replaces the profile's way to get one.
    let has_key = env::var("AWS_ACCESS_KEY_ID").is_ok_and(|key| !key.is_empty());
    if let Some(name) = unsupported_login(&of_files).filter(|_| !has_key) {
        return Err(format!(
            "the AWS profile {profile} uses {name}, which is not supported; set the variables that \
             `aws configure export-credentials --format env` prints"
        ));
    }
    Ok(merge(of_files.into_iter(), variables))
}

/// Returns the setting by which a profile gets its credentials, if that is not implemented here.
fn unsupported_login(profile: &[(String, String)]) -> Option<&'static str> {
    let has = |wanted: &&str| profile.iter().any(|(name, _)| name == wanted);
    let role = Some("role_arn").filter(|name| has(name) && !has(&"web_identity_token_file"));
    // Tools for single sign-on write the key that they have got beside these.
    let login = ["credential_process", "sso_session", "sso_start_url", "login_session"].into_iter().find(has);
    role.or(login.filter(|_| !has(&"aws_access_key_id")))
}

/// Merges the settings of the files and of the variables, and drops those that are unknown or empty.
fn merge(
    of_files: impl Iterator<Item = (String, String)>,
    variables: impl Iterator<Item = (String, String)>,
) -> Vec<(Key, String)> {
    let parse =
        |(name, value): (String, String)| Some((name.parse::<Key>().ok()?, value)).filter(|(_, it)| !it.is_empty());
    let variables: Vec<_> = variables.filter_map(parse).collect();
    // A key, its secret and its token belong together.
    let has_key = variables.iter().any(|(key, _)| *key == Key::AccessKeyId);
    let is_replaced = |key: &Key| has_key && matches!(key, Key::SecretAccessKey | Key::Token);
    of_files.filter_map(parse).filter(|(key, _)| !is_replaced(key)).chain(variables).collect()
}

/// Returns the names and values in the section of `profile`, from a file in AWS's INI format.
fn profile_in(text: &str, profile: &str) -> Vec<(String, String)> {
    let mut is_inside = false;
    let mut found = Vec::new();
    for line in text.lines().map(str::trim) {
        if let Some((section, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            is_inside = section.trim_start_matches("profile ").trim() == profile;
        } else if let Some((name, value)) = line.split_once('=').filter(|_| is_inside) {
            found.push((name.trim().into(), value.trim().into()));
        }
    }
    found
}

fn credential_in(settings: &[(Key, String)]) -> Option<Arc<AwsCredential>> {
    let value_of = |wanted: Key| settings.iter().rfind(|(key, _)| *key == wanted).map(|(_, value)| value.clone());
    Some(Arc::new(AwsCredential {
        key_id: value_of(Key::AccessKeyId)?,
        secret_key: value_of(Key::SecretAccessKey)?,
        token: value_of(Key::Token),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_in_the_variables_replaces_the_whole_key_of_the_profile() {
        let file = "[default]\nregion = a\n[profile p]\n# region = b\nregion=c\naws_session_token = t\n[q]\nregion = d";
        let with = |name: &str| merge(profile_in(file, "p").into_iter(), [(name.into(), "v".into())].into_iter());
        let [region, token] = [(Key::Region, "c".to_owned()), (Key::Token, "t".to_owned())];
        assert_eq!(with("aws_unknown"), [region.clone(), token]);
        assert_eq!(with("aws_access_key_id"), [region, (Key::AccessKeyId, "v".to_owned())]);
    }
}
