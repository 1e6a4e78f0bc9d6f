//! Turns the arguments of `ACL SETUSER` into a change of the user table. It applies all of them or none.
//!
//! The server parses an [`Update`] against the user as it knows it, and the application logs it. Passwords are passed
//! on unhashed, because only the application has salts and hashes.

use std::fmt;

use super::selector::has_separator;
use super::{RuleError, Rules, Selector, User, Users};

/// The new state of a user. Its roles stay as they are.
#[derive(Clone, Debug)]
pub struct Update {
    /// The name of the user, which is created if it does not exist.
    pub name: String,
    /// The [`User::revision`] that the update is based on. It is invalid once the user has another.
    pub revision: u64,
    /// Redis' `on`.
    pub enabled: bool,
    /// The user's new rules. The application stores their text.
    pub rules: Rules,
    /// The changes to the passwords, to be applied in order.
    pub passwords: Vec<PasswordChange>,
}

/// A change to the passwords of a user.
#[derive(Clone, Debug)]
pub enum PasswordChange {
    /// Does nothing if the user has this password.
    Add(Secret),
    /// Fails the update if the user does not have this password.
    Remove(Secret),
    /// Removes all passwords.
    Clear,
}

/// How a rule names a password. Store neither form without a salt.
#[derive(Clone, Debug)]
pub enum Secret {
    /// From `>password` or `<password`.
    Plain(Password),
    /// From `#hash` or `!hash`: the 32 bytes of the password's SHA-256 digest.
    Digest(Password),
}

/// Bytes that must stay secret. `Debug` does not show them.
#[derive(Clone, PartialEq, Eq)]
pub struct Password(pub Vec<u8>);

impl Update {
    /// Applies the modifiers of `ACL SETUSER` to a copy of the user. The error is the reply for the client.
    pub(crate) fn parse(users: &Users, name: &[u8], modifiers: &[&[u8]]) -> Result<Self, String> {
        let name = str::from_utf8(name).or(Err("ERR Usernames must be valid UTF-8"))?;
        if has_separator(name) {
            return Err("ERR Usernames can't contain spaces or null characters".into());
        }
        if name.len() + modifiers.iter().map(|modifier| modifier.len() + 1).sum::<usize>() > RULES_BYTES_MAX {
            return Err(TOO_LARGE.into());
        }

        let User { revision, enabled, rules, .. } = &*users.by_name.get(name).cloned().unwrap_or_default();
        let mut update = Self {
            name: name.to_owned(),
            revision: *revision,
            enabled: *enabled,
            rules: rules.get().clone(),
            passwords: Vec::new(),
        };
        for modifier in join_selectors(modifiers)? {
            update.apply(&modifier, users.login_required).map_err(|error| {
                format!("ERR Error in ACL SETUSER modifier '{}': {error}", String::from_utf8_lossy(&modifier))
            })?;
        }
        if update.rules.to_string().len() > RULES_BYTES_MAX || update.passwords.len() > PASSWORD_CHANGES_MAX {
            return Err(TOO_LARGE.into());
        }
        Ok(update)
    }

    fn apply(&mut self, modifier: &[u8], login_required: bool) -> Result<(), RuleError> {
        let text = |bytes| str::from_utf8(bytes).or(Err(RuleError::Syntax));
        match (modifier.to_ascii_lowercase().as_slice(), modifier) {
            // The two flags concern `RESTORE`. They are accepted because Redis prints them in `ACL LIST`.
            (b"" | b"sanitize-payload" | b"skip-sanitize-payload", _) => {}
            (state @ (b"on" | b"off"), _) => self.enabled = state == b"on",
            (b"nopass", _) if login_required => return Err(RuleError::PasswordRequired),
            (flag @ (b"nopass" | b"resetpass"), _) => {
                self.rules.nopass = flag == b"nopass";
                self.passwords.push(PasswordChange::Clear);
            }
            (b"reset", _) => {
                self.enabled = false;
                self.rules = Rules::default();
                self.passwords.push(PasswordChange::Clear);
            }
            (b"clearselectors", _) => self.rules.others.clear(),
            (_, [sign @ (b'>' | b'#'), secret @ ..]) => {
                self.rules.nopass = false;
                self.passwords.push(PasswordChange::Add(Secret::parse(*sign == b'#', secret)?));
            }
            (_, [sign @ (b'<' | b'!'), secret @ ..]) => {
                self.passwords.push(PasswordChange::Remove(Secret::parse(*sign == b'!', secret)?));
            }
            (_, [b'(', rules @ .., b')']) => self.rules.others.push(Selector::parse(text(rules)?)?),
            _ => self.rules.main.apply(text(modifier)?)?,
        }
        Ok(())
    }
}

impl Secret {
    fn parse(is_digest: bool, text: &[u8]) -> Result<Self, RuleError> {
        if !is_digest {
            return Ok(Self::Plain(Password(text.to_vec())));
        }
        let digit = |digit| b"0123456789abcdef".iter().position(|known| known == digit).map(|value| value as u8);
        let bytes: Option<_> =
            text.as_chunks().0.iter().map(|[high, low]| Some(digit(high)? << 4 | digit(low)?)).collect();
        bytes.filter(|_| text.len() == 64).map(Password).map(Self::Digest).ok_or(RuleError::Digest)
    }

    /// The reply if a [`PasswordChange::Remove`] fails.
    pub(crate) fn not_found(&self) -> String {
        let modifier = match self {
            Self::Plain(password) => format!("<{}", String::from_utf8_lossy(&password.0)),
            Self::Digest(digest) => digest.0.iter().fold("!".into(), |text, byte| format!("{text}{byte:02x}")),
        };
        let reason = "The password you are trying to remove from the user does not exist";
        format!("ERR Error in ACL SETUSER modifier '{modifier}': {reason}")
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Password")
    }
}

/// Joins the arguments from `(` to `)` into one, because a selector may be spread over several.
fn join_selectors(mut modifiers: &[&[u8]]) -> Result<Vec<Vec<u8>>, String> {
    let mut joined = Vec::new();
    while let [first, ..] = modifiers {
        // A modifier without `(` ends immediately, at position 0.
        let Some(last) = modifiers.iter().position(|last| !first.starts_with(b"(") || last.ends_with(b")")) else {
            let first = String::from_utf8_lossy(first);
            return Err(format!("ERR Unmatched parenthesis in acl selector starting at '{first}'."));
        };
        let (parts, rest) = modifiers.split_at(last + 1);
        joined.push(parts.join(&b' '));
        modifiers = rest;
    }
    Ok(joined)
}

/// The limit on a user's rules. Every member parses them while it applies the change.
const RULES_BYTES_MAX: usize = 16 << 10;
/// The limit on the password changes of one command. Each takes several slow hashes.
const PASSWORD_CHANGES_MAX: usize = 16;
const TOO_LARGE: &str = "LIMIT the rules of a user are limited to 16 KiB, and a command to 16 password changes";
