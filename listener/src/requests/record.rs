//! The record of a request, and its parts. All have a fixed size, so making or keeping one allocates nothing.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::net::{Ipv4Addr, SocketAddr};

use triune_member::Stages;
use triune_transport::Nanos;

/// The record of a completed request. It has no field for a value or a password.
///
/// Requests of one connection that are served together, such as a Redis pipeline, share one record.
#[derive(Clone, Copy, Debug)]
pub struct Record {
    /// The protocol's name for the request, such as `Put`, `set` or `Produce`.
    pub operation: &'static str,
    /// The sender.
    pub caller: Caller,
    /// The first key or topic that it names, if the port knows one.
    pub subject: Option<Subject>,
    /// The number of requests.
    pub count: u64,
    /// How many of them have `outcome`. The others have succeeded.
    pub outcome_count: u64,
    /// [`Outcome::Ok`] only if all have succeeded.
    pub outcome: Outcome,
    /// The size of the requests and their responses.
    pub bytes: u64,
    /// When the port began to serve it, by [`boot_time`](triune_member::clock::boot_time).
    pub began_at: Nanos,
    /// The time until the response was ready to be written.
    pub duration: Nanos,
    /// The parts of `duration` that were not spent [waiting](Self::waiting).
    pub stages: Stages,
    /// Whether the client has asked to wait, as for a lock or for new records. The duration then means nothing.
    pub is_long_poll: bool,
    /// Set if the request goes into the audit log even if it is not denied.
    pub audit: Option<AuditKind>,
}

impl Record {
    /// Describes one successful request that has taken no time.
    pub fn new(operation: &'static str, caller: Caller, began_at: Nanos) -> Self {
        Self {
            operation,
            caller,
            subject: None,
            count: 1,
            outcome_count: 1,
            outcome: Outcome::Ok,
            bytes: 0,
            began_at,
            duration: Nanos::ZERO,
            stages: Stages::default(),
            is_long_poll: false,
            audit: None,
        }
    }

    /// Returns the time outside the other stages: for a leader, a login, a lock, the client's bytes or a processor.
    pub fn waiting(&self) -> Nanos {
        let Stages { replicating, syncing, applying } = self.stages;
        self.duration.since(replicating.after(syncing).after(applying))
    }
}

/// The outcome of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It was served. A transaction whose condition was false has this outcome too.
    Ok,
    /// The login was missing or wrong, or the user lacked a permission.
    Denied,
    /// The client got any other error.
    Failed,
    /// The client cancelled the request, or the connection closed before the response. A write may have taken effect.
    Unanswered,
}

impl Outcome {
    /// All outcomes, in the order of their numbers.
    pub(super) const ALL: [Self; 4] = [Self::Ok, Self::Denied, Self::Failed, Self::Unanswered];

    /// Returns the word that metrics and listings use.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Denied => "denied",
            Self::Failed => "failed",
            Self::Unanswered => "unanswered",
        }
    }
}

/// A kind of entry in the audit log. Its number is stored, and is its partition in the audit topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuditKind {
    /// A change of users, permissions, members, topics or settings.
    Administration = 0,
    /// A bulk delete.
    Deletion = 1,
    /// A request that was [denied](Outcome::Denied).
    Denial = 2,
}

impl AuditKind {
    /// All kinds, in the order of their numbers.
    pub const ALL: [Self; 3] = [Self::Administration, Self::Deletion, Self::Denial];

    /// Returns the name in the CLI, the admin API and the console.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Administration => "administration",
            Self::Deletion => "deletion",
            Self::Denial => "denial",
        }
    }
}

/// The sender of a request.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    /// The user that has logged in, or empty. It is never a name from a failed login, which may be a password.
    pub user: Name,
    /// The other end of the connection.
    pub addr: SocketAddr,
    /// The client's self-reported name, or empty. Nothing verifies this.
    pub name: Name,
}

impl Default for Caller {
    fn default() -> Self {
        Self { user: Name::default(), addr: (Ipv4Addr::UNSPECIFIED, 0).into(), name: Name::default() }
    }
}

/// The target of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Subject {
    /// A key, or the start of a range. It has the number of its database if the protocol has several.
    Key(Option<u8>, Name),
    /// A topic.
    Topic(Name),
    /// A description of what was changed.
    Text(Name),
}

impl Subject {
    /// Returns the key, the topic or the text.
    pub const fn name(&self) -> &Name {
        let (Self::Key(_, name) | Self::Topic(name) | Self::Text(name)) = self;
        name
    }
}

/// The first [`Name::BYTES_MAX`] bytes of a name. It is displayed as text that cannot control a terminal.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Name {
    bytes: [u8; Self::BYTES_MAX],
    len: u8,
    is_cut: bool,
}

impl Name {
    /// Longer names that begin with the same bytes are equal.
    pub const BYTES_MAX: usize = 126;

    /// Copies the beginning of `name`.
    pub fn new(name: &[u8]) -> Self {
        let kept = name.get(..Self::BYTES_MAX).unwrap_or(name);
        let mut bytes = [0; Self::BYTES_MAX];
        bytes.split_at_mut(kept.len()).0.copy_from_slice(kept);
        Self { bytes, len: kept.len() as u8, is_cut: kept.len() < name.len() }
    }

    /// Whether there is no name.
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    fn kept(&self) -> &[u8] {
        self.bytes.split_at(self.len.into()).0
    }
}

impl Default for Name {
    fn default() -> Self {
        Self::new(b"")
    }
}

impl Hash for Name {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.kept().hash(state);
    }
}

/// [Escapes](crate::escapes) the name, and ends one that was cut with `\...`.
impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&crate::escapes::escape(self.kept()))?;
        if self.is_cut { f.write_str("\\...") } else { Ok(()) }
    }
}

impl fmt::Debug for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{self}\"")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_cut_and_escaped() {
        assert_eq!(Name::new("café \"7\"".as_bytes()).to_string(), "café \"7\"");
        assert_eq!(Name::new(b"a\n\x1b\xff\\").to_string(), r"a\x0a\x1b\xff\");
        assert_eq!(Name::new(&[b'k'; 126]).to_string(), "k".repeat(126));
        assert_eq!(Name::new(&[b'k'; 5000]).to_string(), "k".repeat(126) + r"\...");
    }
}
