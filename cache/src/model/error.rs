//! The cache's two errors: [`Error`] is a reply to a client, with Redis' text where it has one, and [`FormatError`]
//! means that saved state is corrupt.

use std::borrow::Cow;

/// The text of an error reply, without the leading `-`. It may quote arguments, so it need not be UTF-8.
///
/// An error that Redis would not return never begins with `ERR`, because phpredis raises no exception for that code. It
/// begins with `LIMIT`, `UNSUPPORTED` or `REJECTED`, or with the code that Redis has for a similar situation.
///
/// The length of a write command's error is part of the log format, because it counts towards the end of a pipeline.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", String::from_utf8_lossy(.0))]
pub struct Error(Cow<'static, [u8]>);

impl Error {
    /// The keyspace is above its limit and nothing can be evicted.
    pub(crate) const OOM: Self = Self::new("OOM command not allowed when used memory > 'maxmemory'.");
    pub(crate) const MARKS_FULL: Self = Self::new(
        "TRYAGAIN too many keys were invalidated recently; retry in a few seconds, or raise cache.invalidation_bytes_max",
    );
    pub(crate) const TOO_MUCH_WORK: Self = Self::new(
        "LIMIT the request would block the log for too long and was not run; split it, or raise --cache-work-max",
    );
    /// The command does not apply to the type of the key's value.
    pub(crate) const WRONG_TYPE: Self = Self::new("WRONGTYPE Operation against a key holding the wrong kind of value");
    pub(crate) const SYNTAX: Self = Self::new("ERR syntax error");
    pub(crate) const NOT_INTEGER: Self = Self::new("ERR value is not an integer or out of range");
    pub(crate) const NOT_FLOAT: Self = Self::new("ERR value is not a valid float");
    pub(crate) const NOT_FINITE: Self = Self::new("ERR increment would produce NaN or Infinity");
    pub(crate) const OVERFLOW: Self = Self::new("ERR increment or decrement would overflow");
    pub(crate) const OUT_OF_RANGE: Self = Self::new("ERR value is out of range");
    pub(crate) const NO_SUCH_KEY: Self = Self::new("ERR no such key");
    /// A command runs in only one group.
    pub(crate) const OTHER_GROUP: Self =
        Self::new("CROSSSLOT The command can reach keys in the slots of another group");
    pub(crate) const NO_SUCH_DB: Self = Self::new("ERR DB index is out of range");

    pub(crate) const fn new(text: &'static str) -> Self {
        Self(Cow::Borrowed(text.as_bytes()))
    }

    /// Builds a text from parts, such as a message around a client's argument.
    pub(crate) fn join(parts: &[&[u8]]) -> Self {
        Self(Cow::Owned(parts.concat()))
    }

    /// The reply to a request with a wrong number of arguments.
    pub(crate) fn arity(command: &str) -> Self {
        format!("ERR wrong number of arguments for '{command}' command").into()
    }

    pub(crate) fn reply_too_large(bytes_max: usize) -> Self {
        format!("LIMIT the reply exceeds {} MiB", bytes_max >> 20).into()
    }
}

impl From<String> for Error {
    fn from(text: String) -> Self {
        Self(Cow::Owned(text.into_bytes()))
    }
}

impl AsRef<[u8]> for Error {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

pub(crate) type Result<T = ()> = std::result::Result<T, Error>;

/// The first word of an error reply. RESP defines it as the error's kind; the rest is a message for people.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ErrorCode {
    Busy,
    BusyGroup,
    ClusterDown,
    CrossSlot,
    Err,
    Limit,
    Loading,
    Misconf,
    Moved,
    NoAuth,
    NoGroup,
    NoPerm,
    Oom,
    Rejected,
    TryAgain,
    Unsupported,
    WrongType,
    /// A code that no decision depends on, or a text without a code.
    Other,
}

impl ErrorCode {
    /// Parses the code of an error without its leading `-`. A space must follow the code.
    pub(crate) fn of(error: &[u8]) -> Self {
        let length = error.iter().take_while(|byte| byte.is_ascii_uppercase()).count();
        let (code, [b' ', ..]) = error.split_at(length) else { return Self::Other };
        match code {
            b"BUSY" => Self::Busy,
            b"BUSYGROUP" => Self::BusyGroup,
            b"CLUSTERDOWN" => Self::ClusterDown,
            b"CROSSSLOT" => Self::CrossSlot,
            b"ERR" => Self::Err,
            b"LIMIT" => Self::Limit,
            b"LOADING" => Self::Loading,
            b"MISCONF" => Self::Misconf,
            b"MOVED" => Self::Moved,
            b"NOAUTH" => Self::NoAuth,
            b"NOGROUP" => Self::NoGroup,
            b"NOPERM" => Self::NoPerm,
            b"OOM" => Self::Oom,
            b"REJECTED" => Self::Rejected,
            b"TRYAGAIN" => Self::TryAgain,
            b"UNSUPPORTED" => Self::Unsupported,
            b"WRONGTYPE" => Self::WrongType,
            _ => Self::Other,
        }
    }
}

/// A stored row cannot be decoded. Discard what was loaded from the same source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("saved cache state is corrupt: invalid {0}")]
pub struct FormatError(pub(crate) &'static str);

impl FormatError {
    /// The row of a collection's element is malformed.
    pub(crate) const ELEMENT: Self = Self("element");
    /// A fragment of a long string is malformed or missing.
    pub(crate) const FRAGMENT: Self = Self("fragment");
}

/// Sanitizes a client's argument for an error message.
pub(crate) fn printable(arg: &[u8]) -> String {
    String::from_utf8_lossy(arg.get(..128).unwrap_or(arg)).replace(['\r', '\n'], " ")
}

/// Precedes the reason in the reply to an `EXEC` that has had no effect.
pub(crate) const DISCARDED: &str = "EXECABORT Transaction discarded because of: ";
/// The error's prefix if a script calls a command that its user may not run.
pub(crate) const SCRIPT_DENIED: &str = "ERR The user executing the script can't";
/// The reply while a replicated log has no leader. Clients know it from a Redis that is starting, and retry.
pub(crate) const LOADING: &str = "LOADING Redis is loading the dataset in memory";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_code_is_the_whole_first_word() {
        assert_eq!(ErrorCode::of(LOADING.as_bytes()), ErrorCode::Loading);
        assert_eq!(ErrorCode::of(b"BUSYGROUP exists"), ErrorCode::BusyGroup);
        assert_eq!(ErrorCode::of(b"ERR LIMIT is negative"), ErrorCode::Err);
        for text in ["", "LIMIT", "LIMITED offer", "LIMIT_2 reached", "limit reached"] {
            assert_eq!(ErrorCode::of(text.as_bytes()), ErrorCode::Other, "{text}");
        }
    }
}
