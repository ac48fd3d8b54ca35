//! Describes the settings for `pg_settings`.
//!
//! Invariant: a setting with a numeric type shows a plain number in its unit, because monitoring tools parse it.

use super::builtin::{READ_ONLY_SETTINGS, SUPERUSER_SETTINGS};
use super::values::{choices, parse_duration};
use super::{BUILTIN, Settings};
use atoll_query::access::SettingDescription;

impl Settings {
    /// Describes a built-in setting. `value` is what SHOW returns.
    pub(crate) fn describe(&self, name: &'static str, value: &str) -> SettingDescription {
        let boot = BUILTIN.values[name].as_str();
        let reset = self.defaults[name].as_str();
        // A setting without effect accepts any value. It is a string while that value is no number.
        let numeric = numeric_type(name, boot).filter(|(_, unit)| to_number(value, *unit).is_some());
        let show = |text: &str| {
            let number = numeric.and_then(|(_, unit)| to_number(text, unit));
            number.map_or_else(|| text.to_owned(), |number| number.to_string())
        };
        let kind = match numeric {
            Some((kind, _)) => kind,
            None if choices(name).is_some() => "enum",
            None if matches!(boot, "on" | "off") => "bool",
            None => "string",
        };
        let context = match name {
            "max_connections" | "max_prepared_transactions" | "track_commit_timestamp" => "postmaster",
            _ if READ_ONLY_SETTINGS.contains(&name) => "internal",
            _ if SUPERUSER_SETTINGS.contains(&name) => "superuser",
            _ => "user",
        };
        SettingDescription {
            name,
            kind,
            context,
            unit: numeric.and_then(|(_, unit)| unit),
            choices: choices(name),
            value: show(value),
            boot_value: show(boot),
            reset_value: show(reset),
        }
    }
}

/// Returns the type and the unit of a numeric setting, which PostgreSQL's naming conventions imply.
fn numeric_type(name: &str, default: &str) -> Option<(&'static str, Option<&'static str>)> {
    let ends_with = |suffixes: &[&str]| suffixes.iter().any(|suffix| name.ends_with(*suffix));
    if ends_with(&["_timeout", "_duration_statement"]) {
        Some(("integer", Some("ms")))
    } else if ends_with(&["_mem"]) {
        Some(("integer", Some("kB")))
    } else if ends_with(&["_buffers", "_cache_size", "_scan_size"]) {
        Some(("integer", Some("8kB")))
    } else if ends_with(&["_cost", "_fraction", "_multiplier", "similarity_threshold"]) {
        Some(("real", None))
    } else {
        default.parse::<i32>().is_ok().then_some(("integer", None))
    }
}

/// Converts a value to a number of `unit`.
fn to_number(text: &str, unit: Option<&str>) -> Option<f64> {
    if let Ok(number) = text.trim().parse::<f64>() {
        return Some(number);
    }
    let amount = match unit? {
        "ms" => parse_duration(text)?.as_secs_f64() * 1000.0,
        "kB" => parse_bytes(text)? / 1024.0,
        _ => parse_bytes(text)? / 8192.0,
    };
    Some(amount.round())
}

fn parse_bytes(text: &str) -> Option<f64> {
    ["B", "kB", "MB", "GB", "TB"].into_iter().zip(0_i32..).find_map(|(unit, power)| {
        let number: f64 = text.trim().strip_suffix(unit)?.trim().parse().ok()?;
        Some(number * 1024_f64.powi(power))
    })
}
