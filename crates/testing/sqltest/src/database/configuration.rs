//! The configuration parameters of a session.

use atoll_model::{Error, ErrorKind, Result};
use atoll_sql::syntax::quote_identifier;
use atoll_sql::syntax::tree::Name;
use atoll_sql::types::{DateStyle, IntervalStyle, Settings, TimeZone};
use std::mem;

use super::rejection::unsupported;

/// The Boolean parameter that makes the database optimize and plan its statements. The default is on.
pub const OPTIMIZE_SETTING: &str = "atoll.optimize";
/// The Boolean parameter that gives the planner invented statistics for each request. The default is off.
pub const VARY_PLANS_SETTING: &str = "atoll.vary_plans";

/// The prefixes of parameters that affect only plans, resources or notices. Their values are not stored.
const IGNORED_PREFIXES: &[&str] = &[
    "client_min_messages",
    "constraint_exclusion",
    "cpu_",
    "effective_cache_size",
    "enable_",
    "force_parallel_mode",
    "from_collapse_limit",
    "geqo",
    "hash_mem_multiplier",
    "jit",
    "join_collapse_limit",
    "maintenance_work_mem",
    "max_parallel_",
    "min_parallel_",
    "parallel_",
    "plan_cache_mode",
    "random_page_cost",
    "seq_page_cost",
    "synchronous_commit",
    "work_mem",
];

/// The units of a timeout in milliseconds, from the largest to the smallest.
const TIME_UNITS: [(&str, u32); 5] = [("d", 86_400_000), ("h", 3_600_000), ("min", 60_000), ("s", 1000), ("ms", 1)];

#[derive(Clone)]
pub(super) struct Configuration {
    pub settings: Settings,
    /// `statement_timeout`, or 0 if there is none.
    pub timeout_millis: u32,
    pub optimize: bool,
    pub varies_plans: bool,
    search_path: Vec<Name>,
}

impl Default for Configuration {
    fn default() -> Self {
        Configuration {
            settings: Settings::default(),
            timeout_millis: 0,
            optimize: true,
            varies_plans: false,
            search_path: vec!["$user".into(), "public".into()],
        }
    }
}

impl Configuration {
    /// Returns the schemas of `search_path`, with `$user` replaced.
    pub fn schemas(&self, user: &Name) -> Vec<Name> {
        self.search_path.iter().map(|schema| if schema.as_str() == "$user" { user } else { schema }).cloned().collect()
    }

    /// Sets a parameter to a list of values. After an error, the configuration must be discarded.
    pub fn set(&mut self, name: &str, values: &[Name]) -> Result<()> {
        let text = values.join(", ");
        let invalid = || {
            Error::new(ErrorKind::InvalidParameterValue, format!("invalid value for parameter \"{name}\": \"{text}\""))
        };
        let choice = |on: &str, off: &str| match text.to_ascii_lowercase() {
            word if word == on || word == off => Ok(word == on),
            _ => Err(invalid()),
        };
        let settings = &mut self.settings;
        match name.to_ascii_lowercase().as_str() {
            "timezone" => settings.zone = TimeZone::parse_setting(&text)?,
            "datestyle" => settings.date_style = DateStyle::parse_setting(&text, mem::take(&mut settings.date_style))?,
            "intervalstyle" => settings.interval_style = IntervalStyle::parse_setting(&text)?,
            "extra_float_digits" => {
                let digits = text.parse::<i32>().ok().filter(|digits| (-15..=3).contains(digits));
                settings.extra_float_digits = digits.ok_or_else(invalid)?;
            }
            "bytea_output" => settings.escape_bytea = choice("escape", "hex")?,
            "search_path" => self.search_path = values.to_vec(),
            "statement_timeout" => self.timeout_millis = parse_timeout(&text).ok_or_else(invalid)?,
            OPTIMIZE_SETTING => self.optimize = choice("on", "off")?,
            VARY_PLANS_SETTING => self.varies_plans = choice("on", "off")?,
            name if is_ignored(name) => {}
            _ if self.show(name).is_ok_and(|(_, current)| current.eq_ignore_ascii_case(&text)) => {}
            _ => return Err(unsupported(&format!("changing the parameter \"{name}\""))),
        }
        Ok(())
    }

    /// Sets a parameter to its default.
    pub fn reset(&mut self, name: &str) -> Result<()> {
        let default = Configuration::default();
        match name.to_ascii_lowercase().as_str() {
            "search_path" => self.set(name, &default.search_path),
            name if is_ignored(name) => Ok(()),
            _ => self.set(name, &[default.show(name)?.1.into()]),
        }
    }

    /// Returns the canonical name and the value of a parameter.
    pub fn show(&self, name: &str) -> Result<(&'static str, String)> {
        let settings = &self.settings;
        Ok(match name.to_ascii_lowercase().as_str() {
            "timezone" => ("TimeZone", settings.zone.to_string()),
            "datestyle" => ("DateStyle", settings.date_style.to_string()),
            "intervalstyle" => ("IntervalStyle", settings.interval_style.to_string()),
            "extra_float_digits" => ("extra_float_digits", settings.extra_float_digits.to_string()),
            "bytea_output" => ("bytea_output", if settings.escape_bytea { "escape" } else { "hex" }.to_owned()),
            "search_path" => {
                let schemas: Vec<_> = self.search_path.iter().map(|schema| quote_identifier(schema)).collect();
                ("search_path", schemas.join(", "))
            }
            "statement_timeout" => ("statement_timeout", format_timeout(self.timeout_millis)),
            OPTIMIZE_SETTING => (OPTIMIZE_SETTING, if self.optimize { "on" } else { "off" }.to_owned()),
            VARY_PLANS_SETTING => (VARY_PLANS_SETTING, if self.varies_plans { "on" } else { "off" }.to_owned()),
            "client_encoding" => ("client_encoding", "UTF8".to_owned()),
            "server_encoding" => ("server_encoding", "UTF8".to_owned()),
            "standard_conforming_strings" => ("standard_conforming_strings", "on".to_owned()),
            _ => return Err(unsupported(&format!("the parameter \"{name}\""))),
        })
    }
}

fn is_ignored(name: &str) -> bool {
    IGNORED_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

fn parse_timeout(text: &str) -> Option<u32> {
    let (digits, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let factor = match unit.trim() {
        "" => 1,
        unit => TIME_UNITS.iter().find(|(name, _)| *name == unit)?.1,
    };
    digits.parse::<u32>().ok()?.checked_mul(factor)
}

fn format_timeout(millis: u32) -> String {
    match TIME_UNITS.iter().find(|(_, factor)| millis > 0 && millis.is_multiple_of(*factor)) {
        Some((unit, factor)) => format!("{}{unit}", millis / factor),
        None => "0".to_owned(),
    }
}
