//! libpq's environment variables, and those of its options that the driver lacks (PostgreSQL manual, "Parameter Key
//! Words" and "Environment Variables").
//!
//! Each either counts, asks for nothing, or is an error. So a password is never sent with less protection than psql would
//! give it.

use std::path::Path;

use crate::url::{Options, UrlError};

/// An option that Triune does not implement.
struct Foreign {
    option: &'static str,
    /// The variable that sets it, if that could protect a connection.
    variable: Option<&'static str>,
    /// The values that ask for no more than a connection has anyway.
    harmless: &'static [&'static str],
}

/// The names of all options that [`apply`] handles.
pub(super) fn names() -> Vec<&'static str> {
    FOREIGN.iter().map(|it| it.option).chain(IGNORED).chain(REQUIRING_TLS.map(|(option, ..)| option)).collect()
}

/// Fills in the options that the connection string lacks, and rejects what cannot be honoured.
pub(super) fn apply(options: &mut Options, variable: impl Fn(&str) -> Option<String>) -> Result<(), UrlError> {
    let get = |name: &str| variable(name).filter(|value| !value.is_empty());
    for Foreign { option, variable, harmless } in FOREIGN {
        let is_harmful = |value: &String| !harmless.contains(&value.as_str());
        if options.get(option).is_some_and(is_harmful) {
            let choices =
                if harmless.is_empty() { String::new() } else { format!(", or use {}", harmless.join(" or ")) };
            return Err(UrlError(format!("this use of {option} is not supported; leave it out{choices}")));
        }
        if let Some(name) =
            variable.filter(|name| !options.contains_key(option) && get(name).is_some_and(|it| is_harmful(&it)))
        {
            return Err(UrlError(format!("the variable {name} is set, and is not supported; unset it")));
        }
    }

    let legacy_mode = get("PGREQUIRESSL").filter(|value| value.starts_with('1')).map(|_| "require".to_owned());
    let in_home =
        |name| get("HOME").map(|home| format!("{home}/.postgresql/{name}")).filter(|it| Path::new(it).exists());
    if let Some(list) = in_home("root.crl") {
        return Err(UrlError(format!("{list} exists, and revocation lists are not supported")));
    }
    for (option, value) in [
        ("sslmode", get("PGSSLMODE").or(legacy_mode)),
        ("sslrootcert", get("PGSSLROOTCERT").or_else(|| in_home("root.crt"))),
        ("channel_binding", get("PGCHANNELBINDING")),
    ] {
        if let Some(value) = value {
            options.entry(option).or_insert(value);
        }
    }
    let mut needs_tls = false;
    for (option, requiring, neutral) in REQUIRING_TLS {
        match options.get(option).map(|value| value.to_ascii_lowercase()) {
            Some(value) if requiring.contains(&&*value) => needs_tls = true,
            Some(value) if !neutral.contains(&&*value) => {
                return Err(UrlError(format!("this value of {option} is not supported; use sslmode instead")));
            }
            _ => {}
        }
    }
    if needs_tls && options.get("sslmode").is_none_or(|mode| matches!(&**mode, "disable" | "allow" | "prefer")) {
        options.insert("sslmode", "require".into());
    }
    Ok(())
}

const fn foreign(option: &'static str, variable: Option<&'static str>, harmless: &'static [&'static str]) -> Foreign {
    Foreign { option, variable, harmless }
}

const FOREIGN: [Foreign; 17] = [
    foreign("service", Some("PGSERVICE"), &[]),
    foreign("require_auth", Some("PGREQUIREAUTH"), &[]),
    foreign("requirepeer", Some("PGREQUIREPEER"), &[]),
    foreign("sslcrl", Some("PGSSLCRL"), &[]),
    foreign("sslcrldir", Some("PGSSLCRLDIR"), &[]),
    foreign("sslcertmode", Some("PGSSLCERTMODE"), &["allow", "disable"]),
    foreign("gssencmode", Some("PGGSSENCMODE"), &["disable", "prefer"]),
    foreign("ssl_min_protocol_version", Some("PGSSLMINPROTOCOLVERSION"), &["TLSv1", "TLSv1.1", "TLSv1.2"]),
    foreign("ssl_max_protocol_version", None, &["TLSv1.3"]),
    foreign("min_protocol_version", None, &["3.0"]),
    foreign("sslcert", None, &[]),
    foreign("sslkey", None, &[]),
    foreign("sslsni", None, &["1"]),
    foreign("oauth_issuer", None, &[]),
    foreign("scram_client_key", None, &[]),
    foreign("replication", None, &["false", "off", "no", "0"]),
    // A source needs the primary, which the first two values allow.
    foreign("target_session_attrs", None, &["any", "prefer-standby", "read-write", "primary"]),
];

/// The options that make no difference to a source, whatever their value.
const IGNORED: [&str; 10] = [
    "client_encoding",
    "fallback_application_name",
    "gssdelegation",
    "gsslib",
    "krbsrvname",
    "load_balance_hosts",
    "max_protocol_version",
    "sslcompression",
    "sslkeylogfile",
    "sslpassword",
];

/// The options that can mean at least `sslmode=require`, with the values that do and those that change nothing. A server
/// that accepts a direct handshake also accepts the usual one.
const REQUIRING_TLS: [(&str, &[&str], &[&str]); 3] = [
    ("ssl", &["true", "1"], &["false", "0"]),
    ("requiressl", &["1"], &["0"]),
    ("sslnegotiation", &["direct"], &["postgres"]),
];

#[cfg(test)]
mod tests {
    use super::*;

    fn with(name: &str, value: &str, written: &[(&'static str, &str)]) -> Result<Options, UrlError> {
        let mut options = Options::from_iter(written.iter().map(|(option, value)| (*option, (*value).to_owned())));
        apply(&mut options, |wanted| (wanted == name).then(|| value.to_owned())).map(|()| options)
    }

    #[test]
    fn a_variable_counts_unless_the_string_has_its_option() {
        assert_eq!(with("PGSSLMODE", "require", &[]).unwrap()["sslmode"], "require");
        assert_eq!(with("PGREQUIRESSL", "1", &[]).unwrap()["sslmode"], "require");
        assert_eq!(with("PGCHANNELBINDING", "require", &[]).unwrap()["channel_binding"], "require");
        assert_eq!(with("PGSSLMODE", "disable", &[("sslmode", "verify-full")]).unwrap()["sslmode"], "verify-full");
        assert!(with("PGSSLMODE", "", &[]).unwrap().is_empty());
    }

    #[test]
    fn another_way_to_require_tls_never_weakens_the_mode() {
        let mode = |name, value, written| with(name, value, written).unwrap()["sslmode"].clone();
        assert_eq!(mode("PGSSLMODE", "prefer", &[("ssl", "true")]), "require");
        assert_eq!(mode("PGSSLMODE", "verify-full", &[("ssl", "true")]), "verify-full");
        assert_eq!(mode("PGSSLMODE", "", &[("sslmode", "verify-ca"), ("requiressl", "1")]), "verify-ca");
        assert_eq!(mode("PGSSLMODE", "", &[("ssl", "True")]), "require");
        for written in [("ssl", "require"), ("ssl", "verify-full"), ("ssl", "on"), ("requiressl", "yes")] {
            assert!(with("PGSSLMODE", "", &[written]).unwrap_err().to_string().contains("use sslmode"));
        }
    }

    #[test]
    fn protection_that_is_not_implemented_is_an_error() {
        for (name, value) in [("PGREQUIREAUTH", "scram-sha-256"), ("PGGSSENCMODE", "require"), ("PGSSLCRL", "crl.pem")]
        {
            assert!(with(name, value, &[]).unwrap_err().to_string().contains(name));
        }
        with("PGGSSENCMODE", "disable", &[]).unwrap();
    }
}
