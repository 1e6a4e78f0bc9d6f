//! Finds `TRIUNE_*` variables that are probably misspelt. Other programs use the prefix too, so only those are errors.

use super::keys::{self, KEYS};

/// The variables of the client commands.
pub(crate) const OF_CLIENTS: [&str; 8] = [
    "TRIUNE_ENDPOINTS",
    "TRIUNE_CACERT",
    "TRIUNE_CERT",
    "TRIUNE_KEY",
    "TRIUNE_USER",
    "TRIUNE_PASSWORD",
    "TRIUNE_TOKEN_FILE",
    "TRIUNE_ARCHIVE_RECIPIENT",
];

/// Returns the variable of a member's setting that `name` resembles, if `name` is unknown.
pub(super) fn meant_setting(name: &str) -> Option<String> {
    is_unknown(name).then(|| similar_setting(name)).flatten()
}

/// Returns a warning for each unknown variable of this process that resembles an option of the client commands.
pub(crate) fn misspelt_options() -> Vec<String> {
    let warning = |name: String| {
        let meant = nearest(&name, OF_CLIENTS.map(str::to_owned))?;
        // The value is left out, because it may be a password.
        Some(format!("{name} is unknown and ignored; did you mean {meant}?"))
    };
    unknown().into_iter().filter_map(warning).collect()
}

/// Lists the `TRIUNE_*` variables of this process that neither Triune nor Kubernetes defines.
pub(crate) fn unknown() -> Vec<String> {
    std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()).filter(|name| is_unknown(name)).collect()
}

fn of_members() -> impl Iterator<Item = String> {
    KEYS.iter().map(keys::variable).chain(["TRIUNE_CONFIG".to_owned()])
}

fn is_unknown(name: &str) -> bool {
    name.starts_with(PREFIX)
        && !is_of_kubernetes(name)
        && !OF_CLIENTS.contains(&name)
        && of_members().all(|it| it != name)
}

/// Whether Kubernetes may have defined the variable. For a service named `triune-x`, Kubernetes defines `TRIUNE_X_SERVICE_HOST`, `TRIUNE_X_SERVICE_PORT_ETCD`,
/// `TRIUNE_X_PORT`, `TRIUNE_X_PORT_2379_TCP_ADDR` and more of these forms.
fn is_of_kubernetes(name: &str) -> bool {
    let has_port_number = name.split("_PORT_").skip(1).any(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
    has_port_number || name.ends_with("_PORT") || name.ends_with("_SERVICE_HOST") || name.contains("_SERVICE_PORT_")
}

fn similar_setting(name: &str) -> Option<String> {
    // A variable is named after the flag, which may differ from the key in the file.
    let by_path = KEYS.iter().find(|key| format!("{PREFIX}{}", key.path.replace('.', "_")).eq_ignore_ascii_case(name));
    by_path.map(keys::variable).or_else(|| nearest(name, of_members()))
}

/// Returns the known variable that `name` most resembles. Accepts a typo in every six letters, and a name whose end is
/// missing or too long.
fn nearest(name: &str, known: impl IntoIterator<Item = String>) -> Option<String> {
    let written = name.strip_prefix(PREFIX)?.to_uppercase();
    // The common start must have at least two words, because one word says too little.
    let extends = |long: &str, short: &str| long.starts_with(short) && short.contains('_');
    let distance = |known: String| {
        let wanted = known.strip_prefix(PREFIX)?;
        let distance = strsim::osa_distance(&written, wanted);
        let is_near = distance <= (wanted.len() / 6).max(1) || extends(&written, wanted) || extends(wanted, &written);
        is_near.then_some((distance, known))
    };
    known.into_iter().filter_map(distance).min().map(|(_, known)| known)
}

const PREFIX: &str = "TRIUNE_";

#[cfg(test)]
mod tests {
    use super::*;

    fn suggestion(name: &str) -> Option<String> {
        meant_setting(&format!("{PREFIX}{name}"))
    }

    #[test]
    fn a_misspelt_setting_is_recognised() {
        for (written, meant) in [
            ("DATADIR", "DATA_DIR"),
            ("data_dir", "DATA_DIR"),
            ("NAEM", "NAME"),
            ("NODE_NAME", "NAME"),
            ("PORT_OFSET", "PORT_OFFSET"),
            ("ETCD_ADDRESS", "ETCD_ADDR"),
            ("ETCD_REQUEST_SIZE", "ETCD_REQUEST_SIZE_MAX"),
        ] {
            assert_eq!(suggestion(written), Some(format!("{PREFIX}{meant}")), "{written}");
        }
    }

    #[test]
    fn the_variables_of_others_are_accepted() {
        for name in
            ["DATA_DIR", "CONFIG", "CACERT", "NAMESPACE", "VERSION", "ETCD_DIR", "REDIS_DIR", "CONSOLE_URL", "SIM_SEED"]
        {
            assert_eq!(suggestion(name), None, "{name}");
        }
        // A service may have any name, even that of a setting.
        for service in ["", "PEER_", "PEER_ADDR_", "TLS_CA_"] {
            for form in
                ["PORT", "SERVICE_HOST", "SERVICE_PORT", "SERVICE_PORT_ETCD", "PORT_2379_TCP", "PORT_2379_TCP_ADDR"]
            {
                assert_eq!(suggestion(&format!("{service}{form}")), None, "{service}{form}");
            }
        }
    }
}
