//! The settings of PostgreSQL that are not among the built-in ones. A session stores only those that it has changed.
//!
//! Invariant: a setting that would change a result is implemented, or accepts only the value that Atoll follows.

use super::units::normalize;
use super::values::read_only_error;
use atoll_model::{Error, ErrorKind, Result};
use atoll_sql::catalog::{self, SettingDefinition};
use std::collections::BTreeMap;
use std::sync::LazyLock;

/// The settings that accept only their defaults, with the reason.
const FIXED: &[(&str, &str)] = &[
    ("allow_system_table_mods", "The system catalogs are computed, and cannot be changed."),
    ("array_nulls", "An unquoted NULL in an array is always a null value."),
    ("backslash_quote", "In an escape string, a backslash can always precede a quote."),
    ("createrole_self_grant", "The creator of a role does not become its member."),
    ("exit_on_error", "An error does not end a session."),
    ("gin_fuzzy_search_limit", "An index search always returns all matching rows."),
    ("ignore_checksum_failure", "Damaged data is never read."),
    ("lo_compat_privileges", "The privileges on large objects are always checked."),
    ("local_preload_libraries", "Atoll loads no libraries."),
    ("output_plugin_libraries", "Atoll loads no libraries."),
    ("scram_iterations", "A new SCRAM verifier always has this number of iterations."),
    ("session_preload_libraries", "Atoll loads no libraries."),
    ("timezone_abbreviations", "Atoll has one set of abbreviations."),
    ("track_activities", "Every session reports its statement."),
    ("transform_null_equals", "A comparison with NULL always gives NULL."),
    ("xmlbinary", "Binary values in XML are always encoded in Base64."),
    ("zero_damaged_pages", "Damaged data is never read."),
];

/// The values that are not PostgreSQL's compiled defaults, as SHOW displays them.
const OWN_DEFAULTS: &[(&str, &str)] = &[
    ("data_checksums", "on"),
    ("data_directory_mode", "0700"),
    ("jit_provider", ""),
    ("krb_server_keyfile", ""),
    ("log_file_mode", "0600"),
    ("log_timezone", "UTC"),
    ("output_plugin_libraries", "pgoutput, test_decoding, wal2json"),
    ("ssl_cert_file", ""),
    ("ssl_key_file", ""),
    ("ssl_library", "rustls"),
    ("superuser_reserved_connections", "0"),
    ("timezone_abbreviations", "Default"),
    ("unix_socket_directories", ""),
    ("unix_socket_permissions", "0777"),
    ("wal_buffers", "4MB"),
];

static DEFAULTS: LazyLock<BTreeMap<&'static str, String>> =
    LazyLock::new(|| catalog::settings().iter().map(|setting| (setting.name, displayed_default(setting))).collect());

fn displayed_default(setting: &SettingDefinition) -> String {
    match find(OWN_DEFAULTS, setting.name) {
        Some(own) => own.to_owned(),
        None => normalize(setting, setting.default).unwrap_or_else(|_| setting.default.to_owned()),
    }
}

fn find(list: &[(&str, &'static str)], name: &str) -> Option<&'static str> {
    list.iter().find(|(own, _)| *own == name).map(|(_, text)| *text)
}

/// Returns the default value of a setting.
pub(super) fn default(setting: &SettingDefinition) -> &'static str {
    &DEFAULTS[setting.name]
}

/// Returns why a setting accepts only its default, if it does.
pub(super) fn reason_to_fix(setting: &SettingDefinition) -> Option<&'static str> {
    find(FIXED, setting.name)
}

/// Checks that a session can change a setting. Some can be changed only when it starts.
pub(super) fn check_context(setting: &SettingDefinition, is_superuser: bool, is_starting: bool) -> Result<()> {
    let name = setting.name;
    let refuse = |why: &str| Error::new(ErrorKind::CantChangeParameter, format!("parameter \"{name}\" {why}"));
    match setting.context {
        "internal" => Err(read_only_error(name)),
        "postmaster" => Err(refuse("cannot be changed without restarting the server")),
        "sighup" => Err(refuse("cannot be changed now")),
        "superuser" | "superuser-backend" if !is_superuser => Err(permission_denied(name)),
        "backend" | "superuser-backend" if !is_starting => Err(refuse("cannot be set after connection start")),
        _ => Ok(()),
    }
}

pub(super) fn permission_denied(name: &str) -> Error {
    Error::new(ErrorKind::InsufficientPrivilege, format!("permission denied to set parameter \"{name}\""))
}

/// Validates a value, and returns it as SHOW displays it.
pub(super) fn validate(setting: &SettingDefinition, value: &str) -> Result<String> {
    let value = normalize(setting, value)?;
    // With UTF8, every use of a backslash before a quote is safe.
    let is_followed = value == default(setting) || (setting.name == "backslash_quote" && value == "on");
    match reason_to_fix(setting) {
        Some(reason) if !is_followed => {
            let message = format!("value \"{value}\" of parameter \"{}\" is not supported", setting.name);
            Err(Error::unsupported(message).detail(reason))
        }
        _ => Ok(value),
    }
}
