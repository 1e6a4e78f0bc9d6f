//! libpq's environment variables that protect a connection (PostgreSQL manual, "Environment Variables").
//!
//! Each either counts or is an error, so that a password is never sent with less protection than psql would give it.

use std::path::Path;

use crate::url::{Options, UrlError};

/// Fills in the options that the connection string lacks.
pub(super) fn apply(options: &mut Options, variable: impl Fn(&str) -> Option<String>) -> Result<(), UrlError> {
    let get = |name: &str| variable(name).filter(|value| !value.is_empty());
    for (name, harmless) in UNSUPPORTED {
        if get(name).is_some_and(|value| !harmless.contains(&value.as_str())) {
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
    Ok(())
}

/// Each with the values that ask for no more than a connection has anyway.
const UNSUPPORTED: [(&str, &[&str]); 8] = [
    ("PGSERVICE", &[]),
    ("PGREQUIREAUTH", &[]),
    ("PGREQUIREPEER", &[]),
    ("PGSSLCRL", &[]),
    ("PGSSLCRLDIR", &[]),
    ("PGSSLCERTMODE", &["allow", "disable"]),
    ("PGGSSENCMODE", &["disable", "prefer"]),
    ("PGSSLMINPROTOCOLVERSION", &["TLSv1", "TLSv1.1", "TLSv1.2"]),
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
    fn protection_that_is_not_implemented_is_an_error() {
        for (name, value) in [("PGREQUIREAUTH", "scram-sha-256"), ("PGGSSENCMODE", "require"), ("PGSSLCRL", "crl.pem")]
        {
            assert!(with(name, value, &[]).unwrap_err().to_string().contains(name));
        }
        with("PGGSSENCMODE", "disable", &[]).unwrap();
    }
}
