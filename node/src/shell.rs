//! Commands that are printed for a person to paste into a POSIX shell.

/// Quotes a value unless it has only harmless characters.
///
/// IPv6 addresses look like file patterns to a shell, and values that come from the server could contain anything.
pub(crate) fn shell_quote(value: &str) -> String {
    let is_plain = !value.is_empty() && value.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-/:,=".contains(&b));
    if is_plain { value.to_owned() } else { format!("'{}'", value.replace('\'', r"'\''")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_and_quotes_are_quoted() {
        assert_eq!(shell_quote("db1:2380,db2:2380"), "db1:2380,db2:2380");
        assert_eq!(shell_quote("[2001:db8::2]:2380"), "'[2001:db8::2]:2380'");
        assert_eq!(shell_quote("it's"), r"'it'\''s'");
    }
}
