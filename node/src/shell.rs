//! Commands that are printed for a person to paste into a POSIX shell.

/// Quotes a value unless it has only harmless characters.
///
/// IPv6 addresses look like file patterns to a shell, and values that come from the server could contain anything.
pub(crate) fn shell_quote(value: &str) -> String {
    let is_plain = !value.is_empty() && value.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-/:,=".contains(&b));
    if is_plain { value.to_owned() } else { format!("'{}'", value.replace('\'', r"'\''")) }
}
