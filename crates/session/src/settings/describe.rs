//! Describes the settings for `pg_settings`, and says how Atoll treats each.
//!
//! Invariant: a setting with a numeric type shows a plain number in its unit, because monitoring tools parse it.

use super::builtin::{READ_ONLY_SETTINGS, needs_superuser};
use super::values::{choices, integer_range};
use super::{BUILTIN, Settings, audit, units, unlisted};
use atoll_model::RoleLimit;
use atoll_query::access::SettingDescription;
use atoll_sql::catalog::{SettingDefinition, setting_named};

/// The settings of PostgreSQL that a session can change, and that have an effect.
#[rustfmt::skip]
const IMPLEMENTED: &[&str] = &[
    "application_name", "bytea_output", "check_function_bodies", "client_encoding", "client_min_messages", "DateStyle",
    "default_text_search_config", "default_transaction_isolation", "default_transaction_read_only", "enable_bitmapscan",
    "enable_hashjoin", "enable_indexonlyscan", "enable_indexscan", "enable_mergejoin", "enable_nestloop",
    "enable_seqscan", "enable_sort", "event_triggers", "extra_float_digits", "idle_in_transaction_session_timeout",
    "idle_session_timeout", "IntervalStyle", "lock_timeout", "log_min_duration_statement", "quote_all_identifiers",
    "restrict_nonsystem_relation_kind", "role", "row_security", "search_path", "session_authorization",
    "session_replication_role", "statement_timeout", "synchronous_commit", "TimeZone", "track_functions",
    "transaction_isolation", "transaction_read_only", "transaction_timeout", "wal_sender_timeout", "xmloption",
];

/// The unlisted read-only settings whose values are true of Atoll.
#[rustfmt::skip]
const FACTS: &[&str] = &[
    "archive_mode", "data_checksums", "data_directory", "fsync", "listen_addresses", "log_timezone", "port",
    "reserved_connections", "shared_preload_libraries", "ssl", "ssl_library", "superuser_reserved_connections",
    "unix_socket_directories",
];

impl Settings {
    /// Describes a setting that is not user-defined. `value` is what SHOW returns.
    pub(crate) fn describe(&self, name: &'static str, value: &str) -> SettingDescription {
        let definition = setting_named(name);
        let context = context(name, definition);
        let is_read_only = matches!(context, "internal" | "postmaster" | "sighup");
        let boot = if is_read_only { value } else { BUILTIN.get(name).unwrap_or_default() };
        let reset = self.defaults.get(name).map(String::as_str);
        let reset = reset.or_else(|| self.custom_defaults.get(name).map(|value| &**value)).unwrap_or(boot);
        // A built-in setting without effect accepts any value. It is a string while that value is no number.
        let numeric = definition.filter(|own| own.range.is_some() && units::to_number(own, value).is_some());
        let show = |text: &str| {
            let number = numeric.filter(|own| own.unit.is_some()).and_then(|own| units::to_number(own, text));
            number.map_or_else(|| text.to_owned(), |number| number.to_string())
        };
        let choices = choices(name).or_else(|| definition.map(|own| own.choices.as_slice()));
        let choices = choices.filter(|choices| !choices.is_empty());
        let kind = match numeric {
            Some(numeric) => numeric.kind,
            None if choices.is_some() => "enum",
            None if matches!(boot, "on" | "off") => "bool",
            None if name.starts_with("pg_trgm.") || name == "hnsw.scan_mem_multiplier" => "real",
            None if integer_range(name).is_some() => "integer",
            None => "string",
        };
        SettingDescription {
            name,
            kind,
            context,
            category: definition.map_or("Atoll", |own| own.category),
            description: description(name),
            support: support(name, definition, is_read_only),
            unit: numeric.and_then(|own| own.unit),
            range: numeric.and_then(|own| own.range),
            choices,
            value: show(value),
            boot_value: show(boot),
            reset_value: show(reset),
        }
    }
}

/// Returns PostgreSQL's sentence about a setting.
pub(crate) fn description(name: &str) -> &'static str {
    setting_named(name).map_or("", |setting| setting.description)
}

/// Returns who can change a setting, in PostgreSQL's terms.
fn context(name: &str, definition: Option<&SettingDefinition>) -> &'static str {
    match definition {
        Some(own) if READ_ONLY_SETTINGS.contains(&name) || !BUILTIN.values.contains_key(name) => own.context,
        Some(own) if audit::is_fixed_at_start(name) => own.context,
        _ if READ_ONLY_SETTINGS.contains(&name) => "internal",
        _ if needs_superuser(name) || RoleLimit::named(name).is_some() => "superuser",
        _ => "user",
    }
}

/// Says how Atoll treats a setting. The manual lists the settings by these texts.
fn support(name: &str, definition: Option<&SettingDefinition>, is_read_only: bool) -> String {
    if let Some((setting, reason)) = definition.and_then(|own| Some((own, unlisted::reason_to_fix(own)?))) {
        return format!("Rejects values other than '{}'. {reason}", unlisted::default(setting));
    }
    if let Some((value, reason)) = audit::fixed_value(name) {
        return format!("Rejects values other than '{value}'. {reason}");
    }
    let text = match name {
        "standard_conforming_strings" => "Rejects values other than 'on'. A backslash is an ordinary character.",
        "lc_numeric" | "lc_time" => "Rejects values other than 'C'. Numbers and dates have no local formats.",
        "lc_monetary" => "Accepted with a warning, unless it is 'C' or 'en_US'. Money is always in dollars.",
        _ if READ_ONLY_SETTINGS.contains(&name) || FACTS.contains(&name) => "Read-only. The value describes Atoll.",
        _ if is_read_only => "Read-only, because it configures PostgreSQL's server. The value has no meaning.",
        "hnsw.ef_search" | "ivfflat.probes" => "Implemented.",
        _ if name.starts_with("hnsw.") || name.starts_with("ivfflat.") => "Accepted without effect.",
        _ if name.contains('.') || audit::is_audit_setting(name) || IMPLEMENTED.contains(&name) => "Implemented.",
        _ => "Accepted without effect.",
    };
    text.to_owned()
}
