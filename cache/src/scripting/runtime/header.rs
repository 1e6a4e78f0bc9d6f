//! The first line of a script or a library, such as `#!lua flags=no-writes` or `#!lua name=locks`.
//!
//! Redis calls it the shebang. It is optional for a script, where it declares [`ScriptFlags`], and required for a
//! library, which it names.

use crate::model::error::{Error, Result};
use crate::model::resp::inline;

/// What a script declares about itself. Bit n represents the n-th of [`NAMES`], also in the stored catalog.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ScriptFlags(pub(crate) u32);

impl ScriptFlags {
    pub(crate) const NO_WRITES: Self = Self(1 << 0);
    pub(crate) const ALLOW_OOM: Self = Self(1 << 1);
    pub(crate) const NO_CLUSTER: Self = Self(1 << 3);
    pub(crate) const ALLOW_CROSS_SLOT: Self = Self(1 << 4);

    pub(crate) fn contains(self, flag: Self) -> bool {
        self.0 & flag.0 != 0
    }

    /// Adds the flag with this name, or returns `None` if there is none.
    pub(super) fn with(self, name: &[u8]) -> Option<Self> {
        NAMES.iter().position(|known| known.as_bytes() == name).map(|bit| Self(self.0 | 1 << bit))
    }

    pub(super) fn names(self) -> Vec<&'static str> {
        NAMES.into_iter().zip(0..).filter_map(|(name, bit)| self.contains(Self(1 << bit)).then_some(name)).collect()
    }
}

/// Returns the flags if there is a header, and the Lua code.
pub(crate) fn of_script(source: &[u8]) -> Result<(Option<ScriptFlags>, &[u8])> {
    if !source.starts_with(b"#!") {
        return Ok((None, source));
    }
    let (mut words, body) = split(source).ok_or(Error::new("ERR Invalid script shebang"))?;
    let engine = words.remove(0);
    let mut flags = ScriptFlags::default();
    if engine != b"#!lua" {
        return Err(Error::join(&[b"ERR Unexpected engine in script shebang: ", &engine]));
    }
    for word in &words {
        let names = word.strip_prefix(b"flags=");
        let names = names.ok_or_else(|| Error::join(&[b"ERR Unknown lua shebang option: ", word]))?;
        for name in names.split(|byte| *byte == b',').filter(|_| !names.is_empty()) {
            flags = flags.with(name).ok_or_else(|| Error::join(&[b"ERR Unexpected flag in script shebang: ", name]))?;
        }
    }
    Ok((Some(flags), body))
}

/// Returns the library's name and its Lua code.
pub(crate) fn of_library(source: &[u8]) -> Result<(String, &[u8])> {
    if !source.starts_with(b"#!") {
        return Err(Error::new("ERR Missing library metadata"));
    }
    let (mut words, body) = split(source).ok_or(Error::new("ERR Invalid library metadata"))?;
    let engine = words.remove(0).split_off(2);
    let mut name = None;
    for word in &words {
        let option = word.split_at_checked(5).filter(|(key, _)| key.eq_ignore_ascii_case(b"name="));
        let (_, value) = option.ok_or_else(|| Error::join(&[b"ERR Invalid metadata value given: ", word]))?;
        if name.is_some() {
            return Err(Error::new("ERR Invalid metadata value, name argument was given multiple times"));
        }
        name = Some(value);
    }
    let name = valid_name(name.ok_or(Error::new("ERR Library name was not given"))?)?;
    if !engine.eq_ignore_ascii_case(b"lua") {
        return Err(Error::join(&[b"ERR Engine '", &engine, b"' not found"]));
    }
    Ok((name, body))
}

/// Checks the name of a library. Redis uses the same text for the name of a function.
pub(super) fn valid_name(name: &[u8]) -> Result<String> {
    if name.is_empty() || !name.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_') {
        return Err(Error::new(
            "ERR Library names can only contain letters, numbers, or underscores(_) and must be at least one character long",
        ));
    }
    Ok(String::from_utf8_lossy(name).into_owned())
}

/// Returns the words of the first line, and the code. The line break stays in the code, so that its lines keep their
/// numbers.
fn split(source: &[u8]) -> Option<(Vec<Vec<u8>>, &[u8])> {
    let (line, body) = source.split_at(source.iter().take(LINE_BYTES_MAX).position(|byte| *byte == b'\n')?);
    let mut text = Vec::new();
    let mut ranges = Vec::new();
    inline::split(line, &mut text, &mut ranges).ok()?;
    let words = ranges.iter().filter_map(|range| text.get(range.start as usize..range.end as usize));
    Some((words.map(<[u8]>::to_vec).collect(), body))
}

/// The names of the flags by bit number. No member serves stale data, so `allow-stale` changes nothing.
const NAMES: [&str; 5] = ["no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];
const LINE_BYTES_MAX: usize = 1024;
