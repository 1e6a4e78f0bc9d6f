//! Splits libpq's two forms of connection string into options (PostgreSQL manual, "Connection Strings").
//!
//! The driver's own parser rejects `sslmode=verify-full` and `sslrootcert`. No error quotes the input, because a
//! password with a character that should have been escaped can end up in any part of it.

use std::collections::BTreeMap;

/// Why a connection string is invalid. Correct it. The message never contains the password.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid PostgreSQL connection string: {0}")]
pub struct UrlError(pub(super) String);

pub(super) type Options = BTreeMap<&'static str, String>;

/// A later option replaces an earlier one, and an empty one counts as absent.
pub(super) fn parse(text: &str) -> Result<Options, UrlError> {
    let url = text.strip_prefix("postgres://").or_else(|| text.strip_prefix("postgresql://"));
    let mut options = Options::new();
    for (name, value) in url.map_or_else(|| split_pairs(text), split_url)? {
        let known = NAMES.iter().find(|known| **known == name);
        let unknown = || UrlError(format!("an option is unknown; the options are {}", NAMES.join(", ")));
        options.insert(known.ok_or_else(unknown)?, value);
    }
    options.retain(|_, value| !value.is_empty());
    Ok(options)
}

fn split_url(url: &str) -> Result<Vec<(String, String)>, UrlError> {
    let (url, query) = url.split_once('?').unwrap_or((url, ""));
    let (authority, database) = url.split_once('/').unwrap_or((url, ""));
    if database.contains('@') {
        return Err(UrlError(ESCAPE.into()));
    }
    let (login, addresses) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    let (hosts, ports): (Vec<_>, Vec<_>) = addresses.split(',').map(split_address).unzip();
    let (hosts, ports) = (hosts.join(","), ports.join(","));
    let mut pairs =
        vec![("user", user), ("password", password), ("host", &hosts), ("port", &ports), ("dbname", database)];
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        pairs.push(pair.split_once('=').ok_or_else(|| UrlError(format!("an option has no value; {ESCAPE}")))?);
    }
    pairs.into_iter().map(|(name, value)| Ok((decode(name)?, decode(value)?))).collect()
}

/// Splits `host:port` or `[address]:port`. The port may be missing.
fn split_address(address: &str) -> (&str, &str) {
    match address.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((host, port)) => (host, port.strip_prefix(':').unwrap_or(port)),
        None => address.split_once(':').unwrap_or((address, "")),
    }
}

fn decode(text: &str) -> Result<String, UrlError> {
    let mut pieces = text.split('%');
    let mut bytes = pieces.next().unwrap_or_default().as_bytes().to_vec();
    for piece in pieces {
        let digits = piece.get(..2).filter(|digits| digits.bytes().all(|digit| digit.is_ascii_hexdigit()));
        bytes.push(
            digits.and_then(|digits| u8::from_str_radix(digits, 16).ok()).ok_or_else(|| UrlError(ESCAPE.into()))?,
        );
        bytes.extend(piece.bytes().skip(2));
    }
    String::from_utf8(bytes).map_err(|_| UrlError("a value is not UTF-8".into()))
}

fn split_pairs(text: &str) -> Result<Vec<(String, String)>, UrlError> {
    let syntax =
        || UrlError("expected postgres://user@host:port/database, or pairs such as host=db user=triune".into());
    let (mut pairs, mut rest) = (Vec::new(), text.trim_start());
    while pairs.is_empty() || !rest.is_empty() {
        let (name, after) = rest.split_once('=').filter(|(name, _)| !name.contains("://")).ok_or_else(syntax)?;
        let is_quoted = after.trim_start().starts_with('\'');
        let mut chars = after.trim_start().chars();
        if is_quoted {
            chars.next();
        }
        let mut value = String::new();
        loop {
            match chars.next() {
                Some('\\') => value.extend(chars.next()),
                Some('\'') if is_quoted => break,
                Some(c) if is_quoted || !c.is_whitespace() => value.push(c),
                None if is_quoted => return Err(UrlError("a quote is not closed".into())),
                _ => break,
            }
        }
        pairs.push((name.trim_end().to_owned(), value));
        rest = chars.as_str().trim_start();
    }
    Ok(pairs)
}

const ESCAPE: &str = "in a name or password, write / as %2F, ? as %3F, @ as %40 and % as %25";

const NAMES: [&str; 19] = [
    "host",
    "port",
    "dbname",
    "user",
    "password",
    "passfile",
    "sslmode",
    "sslrootcert",
    "channel_binding",
    "target_session_attrs",
    "connect_timeout",
    "reply_timeout",
    "tcp_user_timeout",
    "keepalives",
    "keepalives_idle",
    "keepalives_interval",
    "keepalives_count",
    "application_name",
    "options",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_give_the_same_options() {
        let url = parse("postgresql://me:it's%20a%2F@[::1]:6432,b/shop?sslmode=require&options=").unwrap();
        let pairs = parse(r"user = me password='it\'s a/' host=::1,b port=6432, dbname=shop sslmode=require ").unwrap();
        assert_eq!(url, pairs);
        assert_eq!((url["password"].as_str(), url["host"].as_str(), url.len()), ("it's a/", "::1,b", 6));
    }
}
