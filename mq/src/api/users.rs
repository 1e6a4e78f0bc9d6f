//! DescribeUserScramCredentials and AlterUserScramCredentials (KIP-554), on the user table that all ports share.
//!
//! Kafka has one credential per mechanism, but a password from another port covers both. Replacing or deleting a
//! credential removes that whole password, so that it cannot stay valid unnoticed.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use triune_listener::login::{Logins, Mechanism};
use triune_member::users::{Accounts, Password, Principal, User};

use super::Shared;
use super::acls::role_of;
use super::auditing::change_of_permissions;
use super::catalog::distinct;
use super::errors::{Kind, Rejection, code_of};
use super::metrics::KafkaMetrics;
use super::permissions::{AclOperation, Permissions};
use super::recording::record_changes;
use crate::wire::{
    AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse, AlterUserScramCredentialsResult,
    CredentialInfo, DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse,
    DescribeUserScramCredentialsResult, ErrorCode, ScramCredentialUpsertion,
};

/// Translates between Kafka's SCRAM credentials and the passwords of the user table.
#[derive(Debug)]
pub(super) struct UsersHandler {
    metrics: Arc<KafkaMetrics>,
    logins: Logins,
}

/// The number of a mechanism, and the new credential or `None` to delete it.
type Change<'a> = (i8, Option<&'a ScramCredentialUpsertion>);

impl UsersHandler {
    pub(super) fn new(shared: &Shared) -> Self {
        Self { metrics: Arc::clone(&shared.metrics), logins: shared.logins.clone() }
    }

    pub(super) async fn describe_credentials(
        &self,
        permissions: &Permissions,
        request: DescribeUserScramCredentialsRequest,
    ) -> DescribeUserScramCredentialsResponse {
        let read = async {
            permissions.cluster(AclOperation::Describe)?;
            self.logins.read().await.map_err(|error| code_of(&error, Kind::Admin))
        };
        let mut response = DescribeUserScramCredentialsResponse::default();
        let names = distinct(request.users.into_iter().flatten().map(|user| user.name));
        match read.await {
            Ok((_, accounts)) if names.is_empty() => {
                let all = accounts.users().map(|account| describe(&accounts, account.user.name.clone()));
                response.results.extend(all.filter(|user| user.error_code == ErrorCode::NONE));
            }
            Ok((_, accounts)) => response.results.extend(names.into_iter().map(|name| describe(&accounts, name))),
            Err(code) => response.error_code = self.metrics.count(code),
        }
        response
    }

    pub(super) async fn alter_credentials(
        &self,
        permissions: &Permissions,
        by: &Principal,
        request: AlterUserScramCredentialsRequest,
    ) -> AlterUserScramCredentialsResponse {
        let mut by_user = BTreeMap::<_, Vec<Change<'_>>>::new();
        for old in &request.deletions {
            by_user.entry(&old.name).or_default().push((old.mechanism, None));
        }
        for new in &request.upsertions {
            by_user.entry(&new.name).or_default().push((new.mechanism, Some(new)));
        }

        let mut results = Vec::new();
        for (name, changes) in by_user {
            let edit = |user: &mut User| {
                // Revision 0 means that the user is new. As in Kafka, it gets the ACLs that a deleted user with its
                // name has left.
                let has_acls = user.revision == 0 && self.logins.accounts().role(&role_of(name)).is_some();
                if has_acls {
                    user.roles.push(role_of(name));
                }
                Ok(alter(&mut user.passwords, &changes)?)
            };
            let edited = match permissions.cluster(AclOperation::Alter) {
                Ok(()) => self.logins.edit_user(by, name, edit).await,
                Err(code) => Err(Rejection::from(code)),
            };
            let (error_code, error_message) = self.metrics.outcome(edited);
            let action = if changes.iter().any(|(_, new)| new.is_some()) { "set" } else { "delete" };
            record_changes(change_of_permissions(format!("{action} the password of {name}"), error_code));
            results.push(AlterUserScramCredentialsResult { user: name.clone(), error_code, error_message });
        }
        AlterUserScramCredentialsResponse { throttle_time_ms: 0, results }
    }
}

fn describe(accounts: &Accounts, user: String) -> DescribeUserScramCredentialsResult {
    let found = MECHANISMS.into_iter().filter_map(|(number, mechanism)| {
        let iterations = mechanism.newest(&accounts.user(&user)?.user.passwords)?.iterations.cast_signed();
        Some(CredentialInfo { mechanism: number, iterations })
    });
    let credential_infos: Vec<_> = found.collect();
    let error_code = if credential_infos.is_empty() { ErrorCode::RESOURCE_NOT_FOUND } else { ErrorCode::NONE };
    DescribeUserScramCredentialsResult { user, error_code, error_message: None, credential_infos }
}

/// Applies the changes of one user to that user's passwords.
fn alter(passwords: &mut Vec<Password>, changes: &[Change<'_>]) -> Result<(), ErrorCode> {
    let before = passwords.clone();
    let has = |password: &Password, mechanism: Mechanism| mechanism.newest(std::slice::from_ref(password)).is_some();
    for &(number, new) in changes {
        let known = MECHANISMS.into_iter().find(|(known, _)| *known == number);
        let (_, mechanism) = known.ok_or(ErrorCode::UNSUPPORTED_SASL_MECHANISM)?;
        if changes.iter().filter(|(other, _)| *other == number).count() > 1 {
            return Err(ErrorCode::DUPLICATE_RESOURCE);
        }
        passwords.retain(|password| !has(password, mechanism));
        if let Some(new) = new {
            // Kafka's tools cannot see a password without a SCRAM verifier, so the new one replaces it too.
            passwords.retain(|password| MECHANISMS.iter().any(|(_, other)| has(password, *other)));
            passwords.push(to_password(mechanism, new).ok_or(ErrorCode::UNACCEPTABLE_CREDENTIAL)?);
        } else if mechanism.newest(&before).is_none() {
            return Err(ErrorCode::RESOURCE_NOT_FOUND);
        }
    }
    Ok(())
}

/// Returns `None` if the credential is unacceptable.
fn to_password(mechanism: Mechanism, new: &ScramCredentialUpsertion) -> Option<Password> {
    let valid = !new.name.is_empty()
        && ITERATIONS.contains(&new.iterations)
        && SALT_BYTES.contains(&new.salt.len())
        && new.salted_password.len() == mechanism.hmac().digest_algorithm().output_len();
    if !valid {
        return None;
    }
    let scram = mechanism.verifier(&new.salted_password, &new.salt, new.iterations.cast_unsigned());
    Some(match mechanism {
        Mechanism::Sha256 => Password { scram_sha256: Some(scram), ..Password::default() },
        Mechanism::Sha512 => Password { scram_sha512: Some(scram), ..Password::default() },
    })
}

/// The mechanisms, by their numbers in the protocol.
const MECHANISMS: [(i8, Mechanism); 2] = [(1, Mechanism::Sha256), (2, Mechanism::Sha512)];
/// The iterations that Kafka accepts.
const ITERATIONS: RangeInclusive<i32> = 4_096..=16_384;
const SALT_BYTES: RangeInclusive<usize> = 1..=1_024;
