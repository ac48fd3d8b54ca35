//! A session's settings: what SET takes and SHOW gives.
//!
//! Invariant: a setting that would change answers is honoured or refused; those that tools send by habit and that change nothing
//! here (`extra_float_digits`, `client_min_messages` …) are kept and shown. Names with a dot are the user's own, as in PostgreSQL.

use super::forwarding::Forwarding;
use super::leaderless::{ClockChange, LAST_WRITE, SESSION_CLOCK};
use crate::privileges::Identity;
use atoll_model::text::{DateStyle, parse_bool};
use atoll_model::{Error, ErrorKind, Result, Zone};
use atoll_ports::site::{BranchOptions, Isolation, ReadConsistency};
use std::collections::BTreeMap;
use std::time::Duration;

/// PostgreSQL's version that clients are told: the dialect that Atoll follows.
pub(crate) const SERVER_VERSION: &str = "15.0 (Atoll 0.1.0)";

/// Settings that clients are told of when they change.
const REPORTED: [&str; 13] = [
    "server_version",
    "server_encoding",
    "client_encoding",
    "application_name",
    "default_transaction_read_only",
    "in_hot_standby",
    "is_superuser",
    "session_authorization",
    "DateStyle",
    "IntervalStyle",
    // Without it pgJDBC takes binary timestamps for floating-point numbers.
    "integer_datetimes",
    "TimeZone",
    "standard_conforming_strings",
];

/// (name, default): what may be set and changes nothing, or is looked at by this module.
const KNOWN: [(&str, &str); 67] = [
    ("application_name", ""),
    ("atoll.cache_ttl", "tables"),
    ("atoll.forwarding", "on"),
    (LAST_WRITE, ""),
    ("atoll.read_consistency", "cluster"),
    ("atoll.report_writes", "off"),
    ("atoll.request_id", ""),
    (SESSION_CLOCK, ""),
    ("atoll.small_plans", "on"),
    ("bytea_output", "hex"),
    ("check_function_bodies", "on"),
    ("client_encoding", "UTF8"),
    ("client_min_messages", "notice"),
    ("constraint_exclusion", "partition"),
    ("DateStyle", "ISO, MDY"),
    ("deadlock_timeout", "1s"),
    ("default_statistics_target", "100"),
    ("default_table_access_method", "heap"),
    ("default_tablespace", ""),
    ("default_transaction_deferrable", "off"),
    ("default_transaction_isolation", "read committed"),
    ("default_transaction_read_only", "off"),
    ("default_with_oids", "off"),
    ("enable_bitmapscan", "on"),
    ("enable_hashjoin", "on"),
    ("enable_indexscan", "on"),
    ("enable_mergejoin", "on"),
    ("enable_nestloop", "on"),
    ("enable_seqscan", "on"),
    ("escape_string_warning", "on"),
    ("extra_float_digits", "1"),
    ("geqo", "on"),
    ("idle_in_transaction_session_timeout", "0"),
    ("in_hot_standby", "off"),
    ("integer_datetimes", "on"),
    ("IntervalStyle", "postgres"),
    ("is_superuser", "on"),
    ("jit", "off"),
    ("lc_collate", "C"),
    ("lc_ctype", "C"),
    ("lc_messages", "C"),
    ("lc_monetary", "C"),
    ("lock_timeout", "30s"),
    ("maintenance_work_mem", "64MB"),
    ("max_identifier_length", "63"),
    ("max_index_keys", "32"),
    ("max_prepared_transactions", "0"),
    ("password_encryption", "scram-sha-256"),
    ("plan_cache_mode", "auto"),
    ("quote_all_identifiers", "off"),
    ("role", "none"),
    ("row_security", "on"),
    ("search_path", "\"$user\", public"),
    ("server_encoding", "UTF8"),
    ("server_version", SERVER_VERSION),
    ("server_version_num", "150000"),
    ("session_authorization", "atoll"),
    ("standard_conforming_strings", "on"),
    ("statement_timeout", "0"),
    ("synchronize_seqscans", "on"),
    ("synchronous_commit", "on"),
    ("TimeZone", "UTC"),
    ("transaction_deferrable", "off"),
    ("transaction_isolation", "read committed"),
    ("transaction_read_only", "off"),
    ("work_mem", "64MB"),
    ("xmloption", "content"),
];

/// What tells something about the server or the session, and is neither set nor reset.
const FIXED: [&str; 12] = [
    LAST_WRITE,
    "in_hot_standby",
    "integer_datetimes",
    "is_superuser",
    "lc_collate",
    "lc_ctype",
    "max_identifier_length",
    "max_index_keys",
    "max_prepared_transactions",
    "server_encoding",
    "server_version",
    "server_version_num",
];

/// What SET ROLE sets, and RESET ALL leaves.
const OF_ROLE: [&str; 2] = ["role", "is_superuser"];

/// Settings with names of the user's own that a session may have.
const MAX_CUSTOM: usize = 1024;

/// The settings of one session.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    values: BTreeMap<&'static str, String>,
    defaults: BTreeMap<&'static str, String>,
    /// `prefix.name`: kept for whoever asks for it.
    custom: BTreeMap<String, String>,
    changed: Vec<&'static str>,
    /// What SET LOCAL has covered: the values after the transaction.
    beneath: BTreeMap<String, Option<String>>,
    effective: Effective,
    pub(super) clock: ClockChange,
    identity: Identity,
}

/// How a name is known.
enum Name {
    Known(&'static str),
    Custom(String),
}

/// The settings that every statement looks at, read once when they change.
#[derive(Clone, Copy, Debug, Default)]
struct Effective {
    lock_timeout: Duration,
    statement_timeout: Duration,
    isolation: Isolation,
    read_only: bool,
    synchronous_commit: bool,
    read_consistency: ReadConsistency,
    forwarding: Forwarding,
    cache_ttl: Option<Duration>,
    small_plans: bool,
    has_request_id: bool,
    reports_writes: bool,
}

impl Effective {
    fn of(values: &BTreeMap<&'static str, String>) -> Self {
        let time = |name: &str| duration(&values[name].to_ascii_lowercase()).unwrap_or_default();
        Effective {
            lock_timeout: time("lock_timeout"),
            statement_timeout: time("statement_timeout"),
            isolation: isolation(&values["default_transaction_isolation"]).unwrap_or_default(),
            read_only: values["default_transaction_read_only"] == "on",
            synchronous_commit: values["synchronous_commit"] != "off",
            read_consistency: match values["atoll.read_consistency"].as_str() {
                "site" => ReadConsistency::Site,
                "follower" => ReadConsistency::Follower,
                _ => ReadConsistency::Cluster,
            },
            has_request_id: !values["atoll.request_id"].is_empty(),
            reports_writes: values["atoll.report_writes"] == "on",
            forwarding: Forwarding::named(&values["atoll.forwarding"]),
            small_plans: values["atoll.small_plans"] == "on",
            cache_ttl: duration(&values["atoll.cache_ttl"]),
        }
    }
}

impl Settings {
    /// Every setting at its default.
    pub(crate) fn new(lock_timeout: Duration, synchronous_commit: bool) -> Self {
        let mut values: BTreeMap<&'static str, String> = KNOWN.iter().map(|(k, v)| (*k, (*v).to_owned())).collect();
        values.insert("lock_timeout", shown(lock_timeout));
        values.insert("synchronous_commit", if synchronous_commit { "on" } else { "off" }.into());
        Settings {
            defaults: values.clone(),
            effective: Effective::of(&values),
            identity: Identity::of(&values["session_authorization"]),
            values,
            custom: BTreeMap::new(),
            changed: vec![],
            clock: ClockChange::default(),
            beneath: BTreeMap::new(),
        }
    }

    fn canonical(name: &str) -> Result<Name> {
        if let Some((known, _)) = KNOWN.iter().find(|(k, _)| k.eq_ignore_ascii_case(name)) {
            return Ok(Name::Known(known));
        }
        // What begins with `atoll.` is ours: a typing error in it should be seen.
        match name.split_once('.') {
            Some((prefix, rest)) if !prefix.is_empty() && !rest.is_empty() && !prefix.eq_ignore_ascii_case("atoll") => {
                Ok(Name::Custom(name.to_lowercase()))
            }
            _ => Err(unrecognized(name)),
        }
    }

    /// The value of a setting.
    ///
    /// # Errors
    /// `UndefinedObject`.
    pub(crate) fn get(&self, name: &str) -> Result<&str> {
        match Self::canonical(name)? {
            Name::Known(name) => Ok(&self.values[name]),
            Name::Custom(custom) => self.custom.get(&custom).map(String::as_str).ok_or_else(|| unrecognized(name)),
        }
    }

    /// The name of a setting as SHOW writes it.
    pub(crate) fn shown_name(name: &str) -> String {
        match Self::canonical(name) {
            Ok(Name::Known(known)) => known.to_owned(),
            Ok(Name::Custom(custom)) => custom,
            Err(_) => name.to_owned(),
        }
    }

    /// All settings by name.
    pub(crate) fn all(&self) -> impl Iterator<Item = (&'static str, &str)> {
        self.values.iter().map(|(k, v)| (*k, v.as_str()))
    }

    /// Sets a setting; `None` sets it back to its default.
    ///
    /// # Errors
    /// `UndefinedObject`; `InvalidParameterValue` for a value that Atoll cannot honour.
    pub(crate) fn set(&mut self, name: &str, value: Option<&str>) -> Result<()> {
        match Self::canonical(name)? {
            Name::Known(SESSION_CLOCK) => self.clock.set(value)?,
            Name::Known(name) => {
                let value = match value {
                    None if FIXED.contains(&name) => return Err(fixed(name)),
                    None => self.defaults[name].clone(),
                    Some(v) => self.checked(name, v)?,
                };
                self.put(name, value);
                self.beneath.remove(name);
            }
            Name::Custom(name) => {
                self.beneath.remove(&name);
                self.put_custom(name, value.map(str::to_owned).or(Some(String::new())))?;
            }
        }
        Ok(())
    }

    /// Sets a setting until the transaction ends.
    ///
    /// # Errors
    /// As [`Settings::set`].
    pub(crate) fn set_local(&mut self, name: &str, value: Option<&str>) -> Result<()> {
        let (name, before) = match Self::canonical(name)? {
            Name::Known(name) => (name.to_owned(), Some(self.values[name].clone())),
            Name::Custom(name) => {
                let before = self.custom.get(&name).cloned();
                (name, before)
            }
        };
        let before = self.beneath.get(&name).cloned().unwrap_or(before);
        self.set(&name, value)?;
        self.beneath.insert(name, before);
        Ok(())
    }

    /// The transaction has ended: what SET LOCAL covered is in force again.
    pub(crate) fn end_local(&mut self) {
        for (name, value) in std::mem::take(&mut self.beneath) {
            match (Self::canonical(&name), value) {
                (Ok(Name::Known(name)), Some(value)) => self.put(name, value),
                (Ok(Name::Custom(name)), value) => {
                    // It takes no more room than before.
                    let _ = self.put_custom(name, value);
                }
                _ => {}
            }
        }
    }

    /// Whether SET LOCAL has changed anything.
    pub(crate) fn has_local(&self) -> bool {
        !self.beneath.is_empty()
    }

    /// Goes back to the settings of an earlier time.
    pub(crate) fn restore(&mut self, before: &Settings) {
        for (name, value) in &before.values {
            self.put(name, value.clone());
        }
        self.custom.clone_from(&before.custom);
        self.beneath.clone_from(&before.beneath);
    }

    fn put(&mut self, name: &'static str, value: String) {
        if self.values.get(name) != Some(&value) {
            if name == "role" {
                self.identity.current_user = match value.as_str() {
                    "none" => self.identity.session_user.clone(),
                    role => role.into(),
                };
            }
            self.values.insert(name, value);
            if matches!(name, "TimeZone" | "DateStyle") {
                // What is put here has been read once.
                let zone = Zone::setting(&self.values["TimeZone"]).unwrap_or_default();
                self.identity.zone = zone.with_dates(self.dates());
            }
            self.changed.push(name);
            self.effective = Effective::of(&self.values);
        }
    }

    fn dates(&self) -> DateStyle {
        DateStyle::default().set(&self.values["DateStyle"]).unwrap_or_default()
    }

    fn put_custom(&mut self, name: String, value: Option<String>) -> Result<()> {
        match value {
            None => {
                self.custom.remove(&name);
            }
            Some(_) if self.custom.len() >= MAX_CUSTOM && !self.custom.contains_key(&name) => {
                return Err(Error::new(ErrorKind::ProgramLimit, format!("more than {MAX_CUSTOM} settings")));
            }
            Some(value) => {
                self.custom.insert(name, value);
            }
        }
        Ok(())
    }

    /// RESET ALL, which leaves the role, as in PostgreSQL.
    pub(crate) fn reset(&mut self) {
        for (name, value) in self.defaults.clone() {
            if !OF_ROLE.contains(&name) {
                self.put(name, value);
            }
        }
        self.custom.clear();
        self.clock.reset();
        self.beneath.retain(|name, _| OF_ROLE.contains(&name.as_str()));
    }

    pub(crate) fn request_id(&self) -> Option<&str> {
        self.effective.has_request_id.then(|| self.values["atoll.request_id"].as_str())
    }

    pub(crate) fn reports_writes(&self) -> bool {
        self.effective.reports_writes
    }

    fn checked(&self, name: &'static str, value: &str) -> Result<String> {
        let invalid = || {
            Error::new(ErrorKind::InvalidParameterValue, format!("invalid value for parameter \"{name}\": \"{value}\""))
        };
        let lower = value.to_ascii_lowercase();
        let only = |allowed: &[&str]| allowed.contains(&lower.as_str()).then(|| value.to_owned()).ok_or_else(invalid);
        match name {
            // Only letters and digits of an encoding's name count, as in PostgreSQL.
            "client_encoding" => match lower.replace(|c: char| !c.is_ascii_alphanumeric(), "").as_str() {
                "utf8" | "unicode" => Ok("UTF8".into()),
                // Nothing is converted, and what comes has to be UTF8 all the same.
                "sqlascii" => Ok("SQL_ASCII".into()),
                _ => Err(invalid().hint("Atoll speaks UTF8 with its clients.")),
            },
            "TimeZone" => Zone::setting(value).map(|zone| zone.name().to_owned()).map_err(|_| invalid()),
            "DateStyle" => self.dates().set(value).map(|style| style.to_string()).ok_or_else(invalid),
            "IntervalStyle" => only(&["postgres"]),
            "bytea_output" => only(&["hex"]),
            "standard_conforming_strings" => only(&["on", "true", "1", "yes"]).map(|_| "on".into()),
            "atoll.cache_ttl" if lower == "tables" => Ok(lower),
            "atoll.request_id" if value.len() > 255 => Err(invalid().detail("A request id has at most 255 bytes.")),
            "atoll.report_writes" => Ok(if parse_bool(value).map_err(|_| invalid())? { "on" } else { "off" }.into()),
            "atoll.forwarding" => only(&["on", "notice", "off"]).map(|_| lower.clone()),
            "atoll.small_plans" => only(&["on", "off"]).map(|_| lower.clone()),
            "atoll.read_consistency" => only(&["site", "cluster", "follower"]).map(|_| lower.clone()),
            "default_transaction_isolation" | "transaction_isolation" => {
                isolation(&lower).map(|_| lower.clone()).ok_or_else(invalid)
            }
            "lock_timeout"
            | "statement_timeout"
            | "atoll.cache_ttl"
            | "idle_in_transaction_session_timeout"
            | "deadlock_timeout" => duration(&lower).map(shown).ok_or_else(invalid),
            "synchronous_commit" => match lower.as_str() {
                "on" | "off" | "local" | "remote_write" | "remote_apply" => Ok(lower),
                "true" | "yes" | "1" => Ok("on".into()),
                "false" | "no" | "0" => Ok("off".into()),
                _ => Err(invalid()),
            },
            // It can be set back: nothing but the user who has connected is ever in it.
            "session_authorization" => Err(fixed(name)),
            _ if FIXED.contains(&name) => Err(fixed(name)),
            // Who may have it, the catalog knows: [`Settings::set_role`].
            "role" => {
                Err(Error::unsupported("the setting \"role\" in this way is not supported").hint("SET ROLE sets it."))
            }
            // Whatever is on or off by default is so afterwards.
            _ if KNOWN.iter().any(|(k, v)| *k == name && matches!(*v, "on" | "off")) => match lower.as_str() {
                "on" | "true" | "yes" | "1" | "t" | "y" => Ok("on".into()),
                "off" | "false" | "no" | "0" | "f" | "n" => Ok("off".into()),
                _ => Err(invalid().hint("It is a Boolean value.")),
            },
            _ => Ok(value.to_owned()),
        }
    }

    /// Who the session is.
    pub(crate) fn identity(&self) -> &Identity {
        &self.identity
    }

    /// SET ROLE, `None`: to who has connected. Whoever calls it has checked that the user may.
    pub(crate) fn set_role(&mut self, role: Option<&str>, superuser: bool, local: bool) {
        let superuser = if superuser { "on" } else { "off" };
        for (name, value) in OF_ROLE.into_iter().zip([role.unwrap_or("none"), superuser]) {
            if local {
                let before = Some(self.values[name].clone());
                self.beneath.entry(name.into()).or_insert(before);
            } else {
                self.beneath.remove(name);
            }
            self.put(name, value.into());
        }
    }

    /// Sets without a check: who has connected, and whether as a superuser.
    pub(crate) fn connected(&mut self, user: &str, superuser: bool) {
        self.state("session_authorization", user);
        self.state("is_superuser", if superuser { "on" } else { "off" });
        self.identity = Identity::of(user);
    }

    /// What was set while connecting is what RESET goes back to.
    pub(crate) fn opened(&mut self) {
        self.defaults.clone_from(&self.values);
        self.changed.clear();
    }

    fn state(&mut self, name: &'static str, value: &str) {
        self.values.insert(name, value.to_owned());
        self.defaults.insert(name, value.to_owned());
    }

    /// What clients must be told after connecting.
    pub(crate) fn reported(&self) -> Vec<(String, String)> {
        REPORTED.iter().map(|k| ((*k).to_owned(), self.values[k].clone())).collect()
    }

    /// Whether clients may have to be told something.
    pub(crate) fn has_changed(&self) -> bool {
        !self.changed.is_empty()
    }

    /// What clients must be told since the last call.
    pub(crate) fn take_changed(&mut self) -> Vec<(String, String)> {
        let changed = std::mem::take(&mut self.changed);
        changed.into_iter().filter(|k| REPORTED.contains(k)).map(|k| (k.to_owned(), self.values[k].clone())).collect()
    }

    /// `lock_timeout`.
    pub(crate) fn lock_timeout(&self) -> Duration {
        self.effective.lock_timeout
    }

    /// `statement_timeout`; zero: none.
    pub(crate) fn statement_timeout(&self) -> Duration {
        self.effective.statement_timeout
    }

    /// Isolation of new transactions.
    pub(crate) fn isolation(&self) -> Isolation {
        self.effective.isolation
    }

    /// Whether new transactions are read-only.
    pub(crate) fn read_only(&self) -> bool {
        self.effective.read_only
    }

    /// What reads over several sites promise in new transactions.
    pub(crate) fn read_consistency(&self) -> ReadConsistency {
        self.effective.read_consistency
    }

    /// What becomes of statements about rows of other nodes.
    pub(super) fn forwarding(&self) -> Forwarding {
        self.effective.forwarding
    }

    /// For how long answers are kept; zero: none are given or kept; `None`: as the tables say.
    pub(crate) fn cache_ttl(&self) -> Option<Duration> {
        self.effective.cache_ttl
    }

    /// Whether queries over few rows may run without the planner.
    pub(crate) fn small_plans(&self) -> bool {
        self.effective.small_plans
    }

    /// Whether commits wait for the disk.
    pub(crate) fn synchronous_commit(&self) -> bool {
        self.effective.synchronous_commit
    }
}

/// Reads an isolation level's name.
pub(crate) fn isolation(name: &str) -> Option<Isolation> {
    Some(match name {
        "read committed" | "read uncommitted" => Isolation::ReadCommitted,
        "repeatable read" => Isolation::RepeatableRead,
        "serializable" => Isolation::Serializable,
        _ => return None,
    })
}

/// A transaction's mode, as the setting of that name shows it.
pub(crate) fn mode(options: &BranchOptions, name: &str) -> Option<&'static str> {
    match name.to_ascii_lowercase().as_str() {
        "transaction_isolation" => Some(match options.isolation {
            Isolation::ReadCommitted => "read committed",
            Isolation::RepeatableRead => "repeatable read",
            Isolation::Serializable => "serializable",
        }),
        "transaction_read_only" => Some(if options.read_only { "on" } else { "off" }),
        _ => None,
    }
}

fn fixed(name: &str) -> Error {
    Error::new(ErrorKind::CantChangeParameter, format!("parameter \"{name}\" cannot be changed"))
}

fn unrecognized(name: &str) -> Error {
    Error::new(ErrorKind::UndefinedObject, format!("unrecognized configuration parameter \"{name}\""))
}

/// A duration in the largest unit that gives a whole number, as SHOW writes it.
fn shown(duration: Duration) -> String {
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

fn duration(text: &str) -> Option<Duration> {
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

#[cfg(test)]
mod tests;
