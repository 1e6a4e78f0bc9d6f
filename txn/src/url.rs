//! Splits libpq's two forms of connection string into options (PostgreSQL manual, "Connection Strings").
//!
//! The drivers' own parsers lack `sslmode=verify-full` and `sslrootcert`. No error here quotes the input, because a
//! password with a character that should have been escaped can end up in any part of it.

use std::collections::BTreeMap;

/// Why a connection string is invalid. Correct it. The message never contains the password.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid connection string: {0}")]
pub struct UrlError(pub(crate) String);

pub(crate) type Options = BTreeMap<&'static str, String>;

/// Accepts only the options in `names` and `others`. An error lists the former. A later option replaces an earlier one,
/// and an empty one counts as absent.
pub(crate) fn parse(
    text: &str,
    schemes: [&str; 2],
    names: &[&'static str],
    others: &[&'static str],
) -> Result<Options, UrlError> {
    let url = schemes.iter().find_map(|scheme| text.trim().strip_prefix(scheme));
    let mut options = Options::new();
    for (name, value) in url.map_or_else(|| split_pairs(text, schemes[0]), split_url)? {
        let known = names.iter().chain(others).find(|known| **known == name);
        let unknown = || UrlError(format!("unknown option; valid options are {}", names.join(", ")));
        options.insert(known.ok_or_else(unknown)?, value);
    }
    options.retain(|_, value| !value.is_empty());
    Ok(options)
}

/// Pairs each host with its port.
pub(crate) fn hosts(options: &Options, port_default: u16) -> Result<Vec<(String, u16)>, UrlError> {
    let list = |name| options.get(name).map_or("", String::as_str).split(',').collect::<Vec<_>>();
    let hosts = list("host");
    let ports = list("port");
    if ports.len() != 1 && ports.len() != hosts.len() {
        return Err(UrlError("give one port, or one for each host".into()));
    }
    let address = |(host, port): (&str, &str)| {
        let port = if port.is_empty() { Ok(port_default) } else { port.parse() };
        let port = port.map_err(|_| UrlError("a port is not a number up to 65535".into()))?;
        Ok((if host.is_empty() { "localhost" } else { host }.to_owned(), port))
    };
    hosts.into_iter().zip(ports.into_iter().cycle()).map(address).collect()
}

/// The inverse of [`hosts`], as in a URL.
pub(crate) fn show_hosts(hosts: &[(String, u16)]) -> String {
    let address = |(host, port): &(String, u16)| {
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{}:{port}", host.replace('/', "%2F")) }
    };
    Vec::from_iter(hosts.iter().map(address)).join(",")
}

/// Reads a limit. In libpq, 0 means that there is none or that the system chooses. Here it means the default.
pub(crate) fn positive(options: &Options, name: &str, default: u32) -> Result<u32, UrlError> {
    match options.get(name).map(|value| value.trim().parse()) {
        None | Some(Ok(0)) => Ok(default),
        Some(value) => value.map_err(|_| UrlError(format!("{name} must be a positive integer"))),
    }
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
    let hosts = hosts.join(",");
    let ports = ports.join(",");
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

/// Replaces each `%XX` by its byte.
fn decode(text: &str) -> Result<String, UrlError> {
    let mut pieces = text.split('%');
    let mut bytes = pieces.next().unwrap_or_default().as_bytes().to_vec();
    for piece in pieces {
        let digits = piece.get(..2).filter(|digits| digits.bytes().all(|digit| digit.is_ascii_hexdigit()));
        let byte = digits.and_then(|digits| u8::from_str_radix(digits, 16).ok());
        bytes.push(byte.ok_or_else(|| UrlError(ESCAPE.into()))?);
        bytes.extend(piece.bytes().skip(2));
    }
    String::from_utf8(bytes).map_err(|_| UrlError("a value is not UTF-8".into()))
}

/// Splits `name=value name='quoted value'`. A backslash escapes the next character.
fn split_pairs(text: &str, scheme: &str) -> Result<Vec<(String, String)>, UrlError> {
    let syntax = || UrlError(format!("expected {scheme}user@host:port/database, or pairs such as host=db user=triune"));
    let mut pairs = Vec::new();
    let mut rest = text.trim_start();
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
                Some('\\') => {
                    if let Some(escaped) = chars.next() {
                        value.push(escaped);
                    }
                }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_give_the_same_options() {
        let names = ["user", "password", "host", "port", "dbname", "sslmode", "options"];
        let parse = |text| parse(text, ["postgres://", "postgresql://"], &names, &[]);
        let url = parse("postgresql://me:it's%20a%2F@[::1]:6432,b/shop?sslmode=require&options=").unwrap();
        let pairs = parse(r"user = me password='it\'s a/' host=::1,b port=6432, dbname=shop sslmode=require ").unwrap();
        assert_eq!(url, pairs);
        assert_eq!((url["password"].as_str(), url["host"].as_str(), url.len()), ("it's a/", "::1,b", 6));
    }
}
