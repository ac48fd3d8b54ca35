//! Validates, parses and formats the values of settings.
//!
//! Invariant: a validated value is in the form that SHOW returns.

use super::audit;
use super::builtin::{BLOCKING_DDL, BUILTIN_SETTINGS, DISABLED_ROUTES, ONLINE_DDL_THRESHOLD, READ_ONLY_SETTINGS};
use super::units::{normalize, switch};
use atoll_model::quote::split_identifiers;
use atoll_model::text::{DateStyle, parse_bool};
use atoll_model::{Error, ErrorKind, Result, Zone};
use atoll_ports::site::Isolation;
use atoll_query::row::{RouteKind, RouteSet};
use atoll_sql::catalog::setting_named;
use atoll_sql::syntax::quote_identifier;
use atoll_sql::syntax::tree::OptionValue;
use std::time::Duration;

/// How a forwarded statement is handled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Forwarding {
    /// The statement succeeds.
    #[default]
    On,
    /// The statement succeeds with a notice.
    Notice,
    /// The statement fails.
    Off,
}

impl Forwarding {
    /// Parses the setting's value.
    pub(super) fn from_setting(name: &str) -> Forwarding {
        match name {
            "notice" => Forwarding::Notice,
            "off" => Forwarding::Off,
            _ => Forwarding::On,
        }
    }
}

/// Which queries and changes without routines a session ships to the leader of their tables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Relay {
    /// Those that would otherwise need several requests.
    #[default]
    Auto,
    /// All that the leader can run.
    On,
    /// Only those that the leader also commits, and short inserts that use a sequence.
    Off,
}

impl Relay {
    /// Parses the setting's value.
    pub(super) fn from_setting(name: &str) -> Relay {
        match name {
            "on" => Relay::On,
            "off" => Relay::Off,
            _ => Relay::Auto,
        }
    }
}

/// Returns the text that the values in a SET statement stand for.
pub(crate) fn text_of(name: &str, values: &[OptionValue]) -> String {
    let text = |value: &OptionValue| match value {
        OptionValue::String(text) if name.eq_ignore_ascii_case("search_path") => quote_identifier(text).into_owned(),
        OptionValue::String(text) => text.to_string(),
        number => number.to_string(),
    };
    values.iter().map(text).collect::<Vec<_>>().join(", ")
}

/// Returns the values that a setting accepts, if it is an enum.
pub(super) fn choices(name: &str) -> Option<&'static [&'static str]> {
    let allowed: &'static [&'static str] = match name {
        "IntervalStyle" => &atoll_model::OutputFormats::INTERVAL_STYLES,
        "bytea_output" => &["escape", "hex"],
        "xmloption" => &["content", "document"],
        "session_replication_role" => &["origin", "replica", "local"],
        "log_statement" => &["none", "ddl", "mod", "all"],
        "track_functions" => &["none", "pl", "all"],
        "hnsw.iterative_scan" => &["off", "relaxed_order", "strict_order"],
        "ivfflat.iterative_scan" => &["off", "relaxed_order"],
        BLOCKING_DDL => &["warn", "error"],
        "atoll.distribute" => &["auto", "on", "off", "shuffle"],
        "atoll.executor" => &["auto", "rows"],
        "atoll.forwarding" => &["on", "notice", "off"],
        "atoll.local_reads" | "atoll.relay" => &["auto", "on", "off"],
        "atoll.small_plans" => &["on", "off"],
        "atoll.read_consistency" => &["site", "cluster", "follower"],
        "default_transaction_isolation" | "transaction_isolation" => {
            &["serializable", "repeatable read", "read committed", "read uncommitted"]
        }
        "synchronous_commit" => &["local", "remote_write", "remote_apply", "on", "off"],
        _ => return None,
    };
    Some(allowed)
}

/// Returns the values that an integer setting of Atoll or pgvector accepts.
pub(super) fn integer_range(name: &str) -> Option<(i64, i64)> {
    match name {
        ONLINE_DDL_THRESHOLD => Some((0, i32::MAX.into())),
        "pgaudit.log_parameter_max_size" => Some((0, (1 << 30) - 1)),
        super::cron::MAX_RUN_DETAILS => Some((1, 100_000)),
        super::cron::MAX_RUNNING_JOBS => Some((1, 256)),
        "hnsw.ef_search" => Some((1, 1000)),
        "hnsw.max_scan_tuples" => Some((1, i32::MAX.into())),
        "ivfflat.probes" | "ivfflat.max_probes" => Some((1, 32_768)),
        _ => None,
    }
}

/// Validates a value of a built-in setting. A new `DateStyle` keeps the parts of `date_style` that it omits.
pub(super) fn validate(name: &'static str, value: &str, date_style: DateStyle) -> Result<String> {
    let invalid = || Error::invalid_value(format!("invalid value for parameter \"{name}\": \"{value}\""));
    let lower = value.to_ascii_lowercase();
    let require_one_of =
        |allowed: &[&str]| allowed.contains(&lower.as_str()).then(|| value.to_owned()).ok_or_else(invalid);
    match name {
        // As in PostgreSQL, only the letters and digits of an encoding name are significant.
        "client_encoding" => match lower.replace(|c: char| !c.is_ascii_alphanumeric(), "").as_str() {
            "utf8" | "unicode" => Ok("UTF8".into()),
            // No conversion is performed, so the input must still be valid UTF-8.
            "sqlascii" => Ok("SQL_ASCII".into()),
            _ => Err(invalid().hint("Only the UTF8 client encoding is supported.")),
        },
        atoll_model::DEFAULT_REGION_SETTING => match lower.as_str() {
            "" | "none" => Ok(String::new()),
            region if atoll_model::is_region_name(region) => Ok(region.to_owned()),
            _ => Err(invalid()),
        },
        audit::CLASSES => audit::check_audit_classes(name, value).map(|()| value.to_owned()),
        _ if let Some(fixed) = audit::fixed_value(name) => audit::check_fixed(name, value, fixed),
        // PostgreSQL 18 spells it this way.
        "log_connections" if lower == "all" => Ok("on".into()),
        "TimeZone" | super::cron::TIME_ZONE => {
            Zone::parse_setting(value).map(|zone| zone.name().to_owned()).map_err(|_| invalid())
        }
        "DateStyle" => DateStyle::parse_setting(value, date_style).map(|style| style.to_string()),
        "search_path" if split_identifiers(value).is_none() => Err(invalid().detail("List syntax is invalid.")),
        "restrict_nonsystem_relation_kind" => {
            let is_known = |kind: &str| matches!(kind.trim(), "" | "view" | "foreign-table");
            lower.split(',').all(is_known).then(|| value.to_owned()).ok_or_else(invalid)
        }
        "default_text_search_config" => {
            match atoll_sql::types::Language::of_configuration(value) {
                Ok(language) => Ok(format!("pg_catalog.{}", language.name)),
                // The default of a role or database is read without a catalog.
                Err(_) if value.contains('.') && !lower.starts_with("pg_catalog.") => Ok(value.to_owned()),
                Err(_) => Err(invalid()),
            }
        }
        _ if name.starts_with("pg_trgm.") => {
            let threshold = value.trim().parse::<f64>().ok().filter(|threshold| (0.0..=1.0).contains(threshold));
            threshold.map(|threshold| threshold.to_string()).ok_or_else(invalid)
        }
        _ if let Some((min, max)) = integer_range(name) => match value.trim().parse::<i64>().map_err(|_| invalid())? {
            number if (min..=max).contains(&number) => Ok(number.to_string()),
            number => Err(Error::invalid_value(format!(
                "{number} is outside the valid range for parameter \"{name}\" ({min} .. {max})"
            ))),
        },
        "hnsw.scan_mem_multiplier" => {
            let factor = value.trim().parse::<f64>().ok().filter(|factor| (1.0..=1000.0).contains(factor));
            factor.map(|factor| factor.to_string()).ok_or_else(invalid)
        }
        "lc_numeric" | "lc_time" => require_one_of(&["c", "posix", ""]),
        "extra_float_digits" => {
            let digits = value.trim().parse::<i8>().ok().filter(|digits| (-15..=3).contains(digits));
            digits.map(|digits| digits.to_string()).ok_or_else(invalid)
        }
        "standard_conforming_strings" => require_one_of(&["on", "true", "1", "yes"]).map(|_| "on".into()),
        DISABLED_ROUTES => RouteSet::parse(value).map(|_| lower.clone()).ok_or_else(|| {
            let names: Vec<_> = RouteKind::optional().map(RouteKind::name).collect();
            invalid().hint(format!("Available values: {}.", names.join(", ")))
        }),
        "atoll.cache_ttl" if lower == "tables" => Ok(lower),
        "atoll.request_id" if value.len() > 255 => Err(invalid().detail("A request ID can be at most 255 bytes long.")),
        "atoll.check_ctid_ranges" | "atoll.explain_internal" | "atoll.report_writes" | "row_security" => {
            Ok(switch(parse_bool(value).map_err(|_| invalid())?).into())
        }
        "log_min_duration_statement" if lower == "-1" => Ok(lower),
        "lock_timeout"
        | "idle_session_timeout"
        | "wal_sender_timeout"
        | "log_min_duration_statement"
        | "statement_timeout"
        | "transaction_timeout"
        | "atoll.cache_ttl"
        | "atoll.max_staleness"
        | "idle_in_transaction_session_timeout"
        | "deadlock_timeout" => parse_duration(&lower).map(format_duration).ok_or_else(invalid),
        "synchronous_commit" if matches!(lower.as_str(), "true" | "yes" | "1") => Ok("on".into()),
        "synchronous_commit" if matches!(lower.as_str(), "false" | "no" | "0") => Ok("off".into()),
        _ if let Some(allowed) = choices(name) => require_one_of(allowed).map(|_| lower.clone()),
        // See [`Settings::set_session_authorization`].
        "session_authorization" => Err(read_only_error(name)),
        _ if READ_ONLY_SETTINGS.contains(&name) => Err(read_only_error(name)),
        // Changing the role needs a membership check against the catalog. See [`Settings::set_role`].
        "role" => {
            Err(Error::unsupported("parameter \"role\" cannot be set in this context").hint("Use SET ROLE instead."))
        }
        // A setting whose default is `on` or `off` is a Boolean.
        _ if BUILTIN_SETTINGS.iter().any(|(k, v)| *k == name && matches!(*v, "on" | "off")) => match lower.as_str() {
            "on" | "true" | "yes" | "1" | "t" | "y" => Ok("on".into()),
            "off" | "false" | "no" | "0" | "f" | "n" => Ok("off".into()),
            _ => Err(invalid().hint("The parameter requires a Boolean value.")),
        },
        // These settings have no effect, and earlier releases have accepted any value.
        _ => {
            let normalized = setting_named(name).filter(|own| own.range.is_some()).map(|own| normalize(own, value));
            Ok(normalized.and_then(Result::ok).unwrap_or_else(|| value.to_owned()))
        }
    }
}

/// Returns the warning for a value that would change results in PostgreSQL, but that earlier releases have accepted.
pub(crate) fn warning(name: &str, value: &str) -> Option<String> {
    let language = value.split('.').next().unwrap_or_default();
    let has_dollars = ["", "C", "POSIX", "en_US"].iter().any(|known| known.eq_ignore_ascii_case(language));
    (name.eq_ignore_ascii_case("lc_monetary") && !has_dollars)
        .then(|| format!("locale \"{value}\" is not supported for money, which is always formatted in dollars"))
}

/// Parses the name of an isolation level.
pub(crate) fn isolation(name: &str) -> Option<Isolation> {
    Some(match name {
        "read committed" | "read uncommitted" => Isolation::ReadCommitted,
        "repeatable read" => Isolation::RepeatableRead,
        "serializable" => Isolation::Serializable,
        _ => return None,
    })
}

pub(super) fn read_only_error(name: &str) -> Error {
    Error::new(ErrorKind::CantChangeParameter, format!("parameter \"{name}\" cannot be changed"))
}

/// Formats a duration as SHOW does, in the largest unit that gives a whole number.
pub(super) fn format_duration(duration: Duration) -> String {
    let ms = duration.as_millis();
    match ms {
        0 => "0".into(),
        _ if ms.is_multiple_of(86_400_000) => format!("{}d", ms / 86_400_000),
        _ if ms.is_multiple_of(3_600_000) => format!("{}h", ms / 3_600_000),
        _ if ms.is_multiple_of(60_000) => format!("{}min", ms / 60_000),
        _ if ms.is_multiple_of(1000) => format!("{}s", ms / 1000),
        _ => format!("{ms}ms"),
    }
}

pub(super) fn parse_duration(text: &str) -> Option<Duration> {
    let text = text.trim();
    let split = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, unit) = text.split_at(split);
    let number: f64 = number.parse().ok()?;
    let seconds = match unit.trim() {
        "" | "ms" => number / 1000.0,
        "us" => number / 1e6,
        "s" => number,
        "min" => number * 60.0,
        "h" => number * 3600.0,
        "d" => number * 86400.0,
        _ => return None,
    };
    Duration::try_from_secs_f64(seconds).ok()
}
