//! Session settings: the values that SET accepts and SHOW returns.
//!
//! Invariant: a setting that affects results is either honored or rejected. PostgreSQL's other settings are stored and
//! shown. As in PostgreSQL, names with a dot are user-defined settings.

mod audit;
mod builtin;
mod clock;
pub(crate) mod cron;
mod describe;
pub(crate) mod modes;
mod parsed;
mod role_limits;
mod standby;
#[cfg(test)]
mod tests;
mod text_search;
mod units;
mod unlisted;
mod values;

pub(crate) use audit::ROLE as AUDIT_ROLE_SETTING;
pub use audit::check_audit_classes;
pub(crate) use audit::{AuditClass, AuditClasses, AuditLevel, AuditPolicy, is_audit_setting};
pub(crate) use builtin::{BLOCKING_DDL, ONLINE_DDL_THRESHOLD};
pub(crate) use clock::{SESSION_CLOCK, clock_setting};
pub(crate) use describe::description;
pub(crate) use role_limits::{check_role_limit, role_limit_setting};
pub(crate) use standby::{ReportedRole, standby_setting};
pub(crate) use text_search::qualified;
pub(crate) use units::switch;
pub(crate) use values::{Forwarding, Relay, isolation, text_of, warning};

use atoll_model::text::DateStyle;
use atoll_model::{Catalog, DatabaseId, Error, ErrorKind, Result, RoleLimit, unicode};
use atoll_ports::calls::CallSettings;
use atoll_ports::cluster::{Cluster, Release};
use atoll_ports::site::{BranchOptions, ReadConsistency};
use atoll_query::access::Identity;
use atoll_query::read::DistributionMode;
use atoll_query::row::RouteSet;
use atoll_sql::catalog::{self, SettingDefinition};
use builtin::{
    BUILTIN_SETTINGS, DISABLED_ROUTES, READ_ONLY_SETTINGS, REPORTED_SETTINGS, ROLE_SETTINGS, needs_superuser,
};
use clock::ClockChange;
use parking_lot::Mutex;
use parsed::ParsedSettings;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use values::{format_duration, read_only_error, validate};

/// Maximum number of user-defined settings in a session.
const MAX_CUSTOM_SETTINGS: usize = 1024;

/// The settings before any configuration. All others have the same built-in names.
static BUILTIN: LazyLock<Settings> = LazyLock::new(|| Settings::new(BranchOptions::LOCK_TIMEOUT, true));

/// The settings of one session.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    values: BTreeMap<&'static str, String>,
    defaults: BTreeMap<&'static str, String>,
    /// User-defined settings of the form `prefix.name`, and the unlisted settings that have been changed. Copies share
    /// the values, so that a copy cannot take much memory between two checks of the budget.
    custom: BTreeMap<String, Arc<str>>,
    custom_defaults: BTreeMap<String, Arc<str>>,
    /// The user-defined settings that the session has ever set. As in PostgreSQL, one that has lost its value is the
    /// empty string. Copies share the names, so that no rollback removes one.
    placeholders: Arc<Mutex<BTreeSet<String>>>,
    changed: Vec<&'static str>,
    /// The values that SET LOCAL has overridden, which are restored when the transaction ends.
    saved_by_local: BTreeMap<String, Option<Arc<str>>>,
    parsed: ParsedSettings,
    audit: AuditPolicy,
    pub(crate) clock: ClockChange,
    identity: Identity,
    /// True if the current role is an object's owner, whose code must not switch to the roles of the session.
    has_fixed_role: bool,
    /// The owner whose security-restricted operation is running.
    restricted_to: Option<Arc<str>>,
    /// True in a job that changes the tables of other roles, and must not lend its privileges to their code.
    isolates_owners: bool,
    /// The role that has called the innermost `SECURITY DEFINER` routine.
    calling_role: Option<Arc<str>>,
}

/// A resolved setting name.
enum SettingName {
    Builtin(&'static str),
    Unlisted(&'static SettingDefinition),
    Custom(String),
}

impl Settings {
    /// Creates the settings with their default values.
    pub(crate) fn new(lock_timeout: Duration, synchronous_commit: bool) -> Self {
        let mut values: BTreeMap<&'static str, String> =
            BUILTIN_SETTINGS.iter().map(|(k, v)| (*k, (*v).to_owned())).collect();
        values.insert("lock_timeout", format_duration(lock_timeout));
        values.insert("synchronous_commit", switch(synchronous_commit).into());
        Settings {
            defaults: values.clone(),
            parsed: ParsedSettings::of(&values),
            audit: AuditPolicy::of(&values),
            identity: Identity::of(&values["session_authorization"]),
            values,
            custom: BTreeMap::new(),
            custom_defaults: BTreeMap::new(),
            placeholders: Arc::default(),
            changed: vec![],
            has_fixed_role: false,
            restricted_to: None,
            isolates_owners: false,
            calling_role: None,
            clock: ClockChange::default(),
            saved_by_local: BTreeMap::new(),
        }
    }

    fn canonical(name: &str) -> Result<SettingName> {
        if let Some((builtin_name, _)) = BUILTIN_SETTINGS.iter().find(|(k, _)| k.eq_ignore_ascii_case(name)) {
            return Ok(SettingName::Builtin(builtin_name));
        }
        // The `atoll.` prefix is reserved, so that a misspelled name is reported.
        match name.split_once('.') {
            Some(_) if audit::has_prefix(name) => Err(unrecognized(name)),
            Some((prefix, rest)) if !prefix.is_empty() && !rest.is_empty() && !prefix.eq_ignore_ascii_case("atoll") => {
                Ok(SettingName::Custom(unicode::to_lowercase(name)))
            }
            _ => catalog::setting_named(name).map(SettingName::Unlisted).ok_or_else(|| unrecognized(name)),
        }
    }

    /// Returns the value of a setting.
    ///
    /// # Errors
    /// `UndefinedObject`.
    pub(crate) fn get(&self, name: &str) -> Result<&str> {
        match Self::canonical(name)? {
            SettingName::Builtin(name) => Ok(&self.values[name]),
            SettingName::Unlisted(setting) => Ok(self.unlisted_value(setting)),
            SettingName::Custom(custom) => match self.custom.get(&custom) {
                Some(value) => Ok(&**value),
                None if self.placeholders.lock().contains(&custom) => Ok(""),
                None => Err(unrecognized(name)),
            },
        }
    }

    fn unlisted_value(&self, setting: &SettingDefinition) -> &str {
        self.custom.get(setting.name).map_or(unlisted::default(setting), |value| &**value)
    }

    /// Returns true if `client_min_messages` asks for notices of this severity. INFO is always sent.
    pub(crate) fn sends(&self, severity: &str) -> bool {
        let rank = |level: &str| {
            ["log", "notice", "warning", "error", "info"].iter().position(|known| known.eq_ignore_ascii_case(level))
        };
        let minimum = self.get("client_min_messages").ok().filter(|level| !level.eq_ignore_ascii_case("info"));
        rank(severity) >= rank(minimum.unwrap_or("notice"))
    }

    /// Returns the name of a setting as SHOW displays it.
    pub(crate) fn display_name(name: &str) -> String {
        match Self::canonical(name) {
            Ok(SettingName::Builtin(builtin_name)) => builtin_name.to_owned(),
            Ok(SettingName::Unlisted(setting)) => setting.name.to_owned(),
            Ok(SettingName::Custom(custom)) => custom,
            Err(_) => name.to_owned(),
        }
    }

    /// Returns all settings that are not user-defined, sorted by name.
    pub(crate) fn all(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let builtin = self.values.iter().map(|(name, value)| (*name, value.as_str()));
        let others = catalog::settings().iter().filter(|setting| !self.values.contains_key(setting.name));
        let mut all: Vec<_> = builtin.chain(others.map(|own| (own.name, self.unlisted_value(own)))).collect();
        all.sort_by_cached_key(|(name, _)| name.to_ascii_lowercase());
        all.into_iter()
    }

    /// Sets a setting, or resets it to its default if `value` is `None`.
    ///
    /// # Errors
    /// `UndefinedObject`, or `InvalidParameterValue` for a value that Atoll does not support.
    pub(crate) fn set(&mut self, name: &str, value: Option<&str>) -> Result<()> {
        if audit::is_fixed_at_start(name) && self.is_superuser() {
            let message = format!("parameter \"{name}\" cannot be set after connection start");
            return Err(Error::new(ErrorKind::CantChangeParameter, message).hint("Use ALTER ROLE ... SET."));
        }
        if cron::is_cron_setting(name) {
            return Err(cron::not_settable(name));
        }
        self.set_initial(name, value)
    }

    /// Like [`Settings::set`], for the value with which a session starts.
    pub(crate) fn set_initial(&mut self, name: &str, value: Option<&str>) -> Result<()> {
        match Self::canonical(name)? {
            SettingName::Builtin(SESSION_CLOCK) => self.clock.set(value)?,
            SettingName::Builtin(name) if RoleLimit::named(name).is_some() => {
                return Err(role_limits::not_settable(name, self.is_superuser()));
            }
            SettingName::Builtin(name) if needs_superuser(name) && !self.is_superuser() => {
                return Err(unlisted::permission_denied(name));
            }
            SettingName::Unlisted(setting) => self.set_unlisted(setting, value, false)?,
            SettingName::Builtin(name) => {
                let value = match value {
                    None if READ_ONLY_SETTINGS.contains(&name) || name == "session_authorization" => {
                        return Err(read_only_error(name));
                    }
                    None => self.defaults[name].clone(),
                    Some(v) => validate(name, v, self.date_style())?,
                };
                self.put(name, value);
                self.saved_by_local.remove(name);
            }
            SettingName::Custom(name) => {
                self.saved_by_local.remove(&name);
                let value = value.map(Arc::<str>::from).or_else(|| self.custom_defaults.get(&name).cloned());
                self.add_placeholder(&name);
                self.put_custom(name, Some(value.unwrap_or_default()))?;
            }
        }
        Ok(())
    }

    fn add_placeholder(&self, name: &str) {
        let mut placeholders = self.placeholders.lock();
        if placeholders.len() < MAX_CUSTOM_SETTINGS && !placeholders.contains(name) {
            placeholders.insert(name.to_owned());
        }
    }

    /// Like [`Settings::set`], for a value that the client sends when it connects.
    pub(crate) fn set_at_startup(&mut self, name: &str, value: &str) -> Result<()> {
        match Self::canonical(name)? {
            SettingName::Unlisted(setting) => self.set_unlisted(setting, Some(value), true),
            _ => self.set_initial(name, Some(value)),
        }
    }

    fn set_unlisted(&mut self, setting: &SettingDefinition, value: Option<&str>, is_starting: bool) -> Result<()> {
        unlisted::check_context(setting, self.is_superuser(), is_starting)?;
        let value = match value {
            Some(value) => Some(Arc::from(unlisted::validate(setting, value)?)),
            None => self.custom_defaults.get(setting.name).cloned(),
        };
        self.saved_by_local.remove(setting.name);
        self.put_custom(setting.name.to_owned(), value)
    }

    /// Sets a setting until the transaction ends.
    ///
    /// # Errors
    /// The same errors as [`Settings::set`].
    pub(crate) fn set_local(&mut self, name: &str, value: Option<&str>) -> Result<()> {
        let (name, before) = match Self::canonical(name)? {
            SettingName::Builtin(name) => (name.to_owned(), Some(Arc::<str>::from(self.values[name].as_str()))),
            SettingName::Unlisted(setting) => (setting.name.to_owned(), self.custom.get(setting.name).cloned()),
            SettingName::Custom(name) => {
                let before = self.custom.get(&name).cloned();
                (name, before)
            }
        };
        let before = self.saved_by_local.get(&name).cloned().unwrap_or(before);
        self.set(&name, value)?;
        self.saved_by_local.insert(name, before);
        Ok(())
    }

    /// Restores the values that SET LOCAL overrode. Call it when the transaction ends.
    pub(crate) fn end_local(&mut self) {
        for (name, value) in std::mem::take(&mut self.saved_by_local) {
            match (Self::canonical(&name), value) {
                (Ok(SettingName::Builtin(name)), Some(value)) => self.put(name, value.to_string()),
                (Ok(SettingName::Unlisted(_) | SettingName::Custom(_)), value) => {
                    // Restoring an earlier value cannot exceed the limit.
                    let _ = self.put_custom(name, value);
                }
                _ => {}
            }
        }
    }

    /// Returns true if SET LOCAL has changed any setting.
    pub(crate) fn has_local(&self) -> bool {
        !self.saved_by_local.is_empty()
    }

    /// Restores the settings from an earlier copy.
    pub(crate) fn restore(&mut self, before: &Settings) {
        for (name, value) in &before.values {
            self.put(name, value.clone());
        }
        self.custom.clone_from(&before.custom);
        self.saved_by_local.clone_from(&before.saved_by_local);
    }

    fn put(&mut self, name: &'static str, value: String) {
        if self.values.get(name) != Some(&value) {
            self.values.insert(name, value);
            if name == "search_path" {
                self.identity.search_path = self.values[name].as_str().into();
            }
            if ROLE_SETTINGS.contains(&name) {
                self.identity.session_user = self.values["session_authorization"].as_str().into();
                self.identity.current_user = match self.values["role"].as_str() {
                    "none" => self.identity.session_user.clone(),
                    role => role.into(),
                };
            }
            if matches!(
                name,
                "TimeZone" | "DateStyle" | "IntervalStyle" | "bytea_output" | "extra_float_digits" | "xmloption"
            ) {
                // Stored values have already been validated.
                let zone = atoll_model::Zone::parse_setting(&self.values["TimeZone"]).unwrap_or_default();
                let formats = atoll_model::OutputFormats::from_settings(|name| self.values[name].as_str());
                self.identity.zone = zone.with_dates(self.date_style()).with_formats(formats);
            }
            if name == "restrict_nonsystem_relation_kind" {
                self.identity.restricts_views = self.values[name].to_ascii_lowercase().contains("view");
            }
            self.identity.row_security = self.values["row_security"] == "on";
            self.identity.is_replica = self.values["session_replication_role"] == "replica";
            self.identity.quotes_all_identifiers = self.values["quote_all_identifiers"] == "on";
            if is_audit_setting(name) || name == audit::SERVER_CLASSES {
                self.audit = AuditPolicy::of(&self.values);
            }
            self.changed.push(name);
            self.parsed = ParsedSettings::of(&self.values);
        }
    }

    fn date_style(&self) -> DateStyle {
        DateStyle::parse_setting(&self.values["DateStyle"], DateStyle::default()).unwrap_or_default()
    }

    fn put_custom(&mut self, name: String, value: Option<Arc<str>>) -> Result<()> {
        match value {
            None => {
                self.custom.remove(&name);
            }
            Some(_) if self.custom.len() >= MAX_CUSTOM_SETTINGS && !self.custom.contains_key(&name) => {
                return Err(Error::new(
                    ErrorKind::ProgramLimit,
                    format!("session cannot have more than {MAX_CUSTOM_SETTINGS} custom settings"),
                ));
            }
            Some(value) => {
                self.custom.insert(name, value);
            }
        }
        Ok(())
    }

    /// Executes RESET ALL. As in PostgreSQL, the role and the transaction's modes are not reset.
    pub(crate) fn reset(&mut self) {
        let keeps_auditing = !self.is_superuser();
        let is_kept = |name: &str| {
            ROLE_SETTINGS.contains(&name)
                || [builtin::ISOLATION, builtin::DEFERRABLE].contains(&name)
                || (keeps_auditing && is_audit_setting(name))
        };
        for (name, value) in self.defaults.clone() {
            if !is_kept(name) {
                self.put(name, value);
            }
        }
        self.custom.clone_from(&self.custom_defaults);
        self.clock.reset();
        self.saved_by_local.retain(|name, _| is_kept(name));
    }

    /// Returns true if RESET ALL would change an audit setting.
    pub(crate) fn would_reset_auditing(&self) -> bool {
        let differs =
            |((name, value), default): ((&&str, &String), &String)| value != default && is_audit_setting(name);
        self.is_superuser() && self.values.iter().zip(self.defaults.values()).any(differs)
    }

    /// Returns what the audit log records.
    #[inline]
    pub(crate) fn audit(&self) -> &AuditPolicy {
        &self.audit
    }

    /// Returns the value of `pgaudit.role`.
    pub(crate) fn audit_role(&self) -> &str {
        &self.values[audit::ROLE]
    }

    /// Sets the classes that the server's configuration records for all sessions.
    pub(crate) fn set_server_audit_classes(&mut self, classes: &str) {
        if !classes.is_empty() {
            self.set_value_and_default(audit::SERVER_CLASSES, classes);
            self.audit = AuditPolicy::of(&self.values);
        }
    }

    pub(crate) fn application_name(&self) -> &str {
        &self.values["application_name"]
    }

    pub(crate) fn request_id(&self) -> Option<&str> {
        self.parsed.has_request_id.then(|| self.values["atoll.request_id"].as_str())
    }

    pub(crate) fn reports_writes(&self) -> bool {
        self.parsed.reports_writes
    }

    /// Returns the session's identity.
    pub(crate) fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Sets the current role, or resets it to the session user if `role` is `None`. The caller must have checked
    /// membership.
    pub(crate) fn set_role(&mut self, role: Option<&str>, superuser: bool, local: bool) {
        self.put_scoped("role", role.unwrap_or("none"), local);
        self.put_scoped("is_superuser", switch(superuser), local);
    }

    /// Makes an object's owner the current role, which functions then cannot change.
    pub(crate) fn act_as(&mut self, owner: &str, superuser: bool) {
        self.set_role(Some(owner), superuser, false);
        self.has_fixed_role = true;
    }

    /// Like [`Settings::act_as`], for a `SECURITY DEFINER` routine, which can ask for the role of its caller.
    pub(crate) fn enter_definer(&mut self, owner: &str, superuser: bool) {
        self.calling_role = Some(self.identity.current_user.clone());
        self.act_as(owner, superuser);
    }

    pub(crate) fn calling_role(&self) -> Option<&Arc<str>> {
        self.calling_role.as_ref()
    }

    /// Like [`Settings::act_as`], but the owner's code also leaves no settings or temporary objects in the session.
    pub(crate) fn restrict_to(&mut self, owner: &str, superuser: bool) {
        self.act_as(owner, superuser);
        self.restricted_to = Some(owner.into());
    }

    /// Makes the code of each table run as its owner. See [`Settings::isolates_owners`].
    pub(crate) fn isolate_owners(&mut self) {
        self.isolates_owners = true;
    }

    /// Returns true if a trigger runs as the role that has caused its event, also when it is deferred.
    pub(crate) fn isolates_owners(&self) -> bool {
        self.isolates_owners
    }

    pub(crate) fn has_fixed_role(&self) -> bool {
        self.has_fixed_role
    }

    pub(crate) fn restricted_to(&self) -> Option<&Arc<str>> {
        self.restricted_to.as_ref()
    }

    /// Applies a change that a function has made. A change of the role must have been authorized.
    pub(crate) fn apply_change(&mut self, name: &str, value: Option<&str>, local: bool) -> Result<()> {
        match ROLE_SETTINGS.into_iter().find(|other| *other == name).zip(value) {
            Some(_) if self.has_fixed_role => {}
            Some((name, value)) => self.put_scoped(name, value, local),
            None if local => self.set_local(name, value)?,
            None => self.set(name, value)?,
        }
        Ok(())
    }

    /// Returns the user that connected.
    pub(crate) fn authenticated_user(&self) -> &str {
        &self.defaults["session_authorization"]
    }

    /// Returns the user that connected, the session user and the current role.
    pub(crate) fn role_names(&self) -> [&str; 3] {
        [self.authenticated_user(), &self.identity.session_user, &self.identity.current_user]
    }

    /// Replaces the [names of the roles](Settings::role_names), and states whether the current one is a superuser.
    pub(crate) fn rename_roles(&mut self, [authenticated, session, current]: [&str; 3], superuser: bool) {
        self.defaults.insert("session_authorization", authenticated.to_owned());
        self.put("session_authorization", session.to_owned());
        if self.values["role"] != "none" {
            self.put("role", current.to_owned());
        }
        self.put("is_superuser", switch(superuser).to_owned());
    }

    /// Returns true if the current role may change the settings that only superusers can.
    pub(crate) fn is_superuser(&self) -> bool {
        self.values["is_superuser"] == "on"
    }

    /// Sets the session user and resets the role. The caller must have checked the authenticated user's privileges.
    pub(crate) fn set_session_authorization(&mut self, user: &str, superuser: bool, local: bool) {
        self.put_scoped("session_authorization", user, local);
        self.set_role(None, superuser, local);
    }

    fn put_scoped(&mut self, name: &'static str, value: &str, local: bool) {
        if local {
            let before = Some(Arc::from(self.values[name].as_str()));
            self.saved_by_local.entry(name.into()).or_insert(before);
        } else {
            self.saved_by_local.remove(name);
        }
        self.put(name, value.into());
    }

    pub(crate) fn set_database(&mut self, database: DatabaseId) {
        self.identity.database = database;
    }

    pub(crate) fn set_temporary_schema(&mut self, name: Arc<str>) {
        self.identity.temporary_schema = Some(name);
    }

    /// Sets the values that `lc_collate` and `lc_ctype` show.
    pub(crate) fn set_locale(&mut self, [collate, ctype]: [&str; 2]) {
        self.set_value_and_default("lc_collate", collate);
        self.set_value_and_default("lc_ctype", ctype);
    }

    /// Sets the search path of stored statements, in which no temporary table hides another table.
    pub(crate) fn use_stored_path(&mut self) {
        self.put("search_path", "public, pg_temp".into());
    }

    /// Applies the initial settings of the session's user and database. The more specific ones take precedence.
    pub(crate) fn apply_defaults(&mut self, catalog: &Catalog) -> Result<()> {
        self.apply_selected_defaults(catalog, |_| true)
    }

    /// Like [`Settings::apply_defaults`], for a session that takes only the audit settings from its user.
    pub(crate) fn apply_audit_defaults(&mut self, catalog: &Catalog) -> Result<()> {
        self.apply_selected_defaults(catalog, is_audit_setting)
    }

    /// Like [`Settings::apply_defaults`], for only the settings of `pg_cron`.
    pub(crate) fn apply_cron_defaults(&mut self, catalog: &Catalog) -> Result<()> {
        self.apply_selected_defaults(catalog, cron::is_cron_setting)
    }

    fn apply_selected_defaults(&mut self, catalog: &Catalog, is_selected: fn(&str) -> bool) -> Result<()> {
        let mut defaults: Vec<_> = catalog.session_defaults().iter().collect();
        defaults.retain(|default| {
            default.database.is_none_or(|database| database == self.identity.database)
                && default.role.as_deref().is_none_or(|role| role == &*self.identity.session_user)
                && RoleLimit::named(&default.name).is_none()
                && is_selected(&default.name)
        });
        defaults.sort_by_key(|default| (default.role.is_some(), default.database.is_some()));
        // The role that stored a value was allowed to set it.
        let is_superuser = self.values.insert("is_superuser", "on".into());
        let result = defaults.into_iter().try_for_each(|default| {
            match self.set_initial(&default.name, Some(&default.value)) {
                // Earlier releases have stored any name and value with these prefixes.
                Err(error) if audit::has_prefix(&default.name) || cron::is_cron_setting(&default.name) => {
                    tracing::warn!(%error, "ignoring a stored setting of a role or database");
                    Ok(())
                }
                result => result,
            }
        });
        self.values.extend(is_superuser.map(|value| ("is_superuser", value)));
        result
    }

    /// Sets the session user and its superuser flag, without validation.
    pub(crate) fn set_session_user(&mut self, user: &str, superuser: bool) {
        self.set_value_and_default("session_authorization", user);
        self.set_value_and_default("is_superuser", switch(superuser));
        self.identity = Identity::of(user);
    }

    /// Sets the server's limit that `max_connections` shows.
    pub(crate) fn set_max_connections(&mut self, limit: usize) {
        self.set_value_and_default("max_connections", &limit.to_string());
    }

    /// Makes the current values the defaults for RESET. Call it after applying the startup settings.
    pub(crate) fn save_as_defaults(&mut self) {
        self.defaults.clone_from(&self.values);
        self.custom_defaults.clone_from(&self.custom);
        self.changed.clear();
    }

    fn set_value_and_default(&mut self, name: &'static str, value: &str) {
        self.values.insert(name, value.to_owned());
        self.defaults.insert(name, value.to_owned());
    }

    /// Returns what a shipped call needs to restore these settings.
    pub(crate) fn for_call(&self, cluster: &dyn Cluster) -> CallSettings {
        let changed = self.values.iter().zip(BUILTIN.values.values()).filter(|((_, own), default)| own != default);
        // An earlier host would decline every call that has a setting which it does not know.
        let is_known = |name: &str| {
            ![DISABLED_ROUTES, BLOCKING_DDL, ONLINE_DDL_THRESHOLD].contains(&name)
                || cluster.maintenance().all_nodes_run(Release::V0_6)
        };
        let changed = changed.filter(|((name, _), _)| is_known(name));
        let changed = changed.map(|((name, value), _)| ((*name).to_owned(), value.clone()));
        let values = changed.chain(self.custom.iter().map(|(name, value)| (name.clone(), value.to_string())));
        let placeholders = self.placeholders.lock();
        let unset = placeholders.iter().filter(|name| !self.custom.contains_key(*name));
        let unset = unset.take(MAX_CUSTOM_SETTINGS.saturating_sub(self.custom.len()));
        let values = values.chain(unset.map(|name| (name.clone(), String::new())));
        CallSettings { database: self.identity.database, values: values.collect(), has_fixed_role: self.has_fixed_role }
    }

    /// The inverse of [`Settings::for_call`]. The session's node has validated the values.
    pub(crate) fn of_call(shipped: &CallSettings) -> Result<Settings> {
        let mut settings = Settings { placeholders: Arc::default(), ..Settings::clone(&BUILTIN) };
        for (name, value) in &shipped.values {
            match Self::canonical(name)? {
                SettingName::Builtin(name) => settings.put(name, value.clone()),
                SettingName::Unlisted(_) | SettingName::Custom(_) => {
                    settings.put_custom(name.clone(), Some(value.as_str().into()))?;
                }
            }
        }
        (settings.identity.database, settings.has_fixed_role) = (shipped.database, shipped.has_fixed_role);
        Ok(settings)
    }

    /// Returns the settings to report to the client at startup.
    pub(crate) fn reported(&self) -> Vec<(String, String)> {
        REPORTED_SETTINGS.iter().map(|k| ((*k).to_owned(), self.values[k].clone())).collect()
    }

    /// Returns true if there may be changes to report to the client.
    pub(crate) fn has_changed(&self) -> bool {
        !self.changed.is_empty()
    }

    /// Returns the reportable settings that have changed since the last call.
    pub(crate) fn take_changed(&mut self) -> Vec<(String, String)> {
        let changed = std::mem::take(&mut self.changed);
        changed
            .into_iter()
            .filter(|k| REPORTED_SETTINGS.contains(k))
            .map(|k| (k.to_owned(), self.values[k].clone()))
            .collect()
    }

    /// Returns `lock_timeout`.
    pub(crate) fn lock_timeout(&self) -> Duration {
        self.parsed.lock_timeout
    }

    /// Returns `statement_timeout`. Zero means no timeout.
    pub(crate) fn statement_timeout(&self) -> Duration {
        self.parsed.statement_timeout
    }

    /// Returns `transaction_timeout`. Zero means no timeout.
    pub(crate) fn transaction_timeout(&self) -> Duration {
        self.parsed.transaction_timeout
    }

    /// Returns how long a client that receives changes may be silent, if that is limited.
    pub(crate) fn sender_timeout(&self) -> Option<Duration> {
        Some(self.parsed.sender_timeout).filter(|timeout| !timeout.is_zero())
    }

    /// Returns how long the client may be idle, if that is limited.
    pub(crate) fn idle_timeout(&self, is_in_transaction: bool) -> Option<Duration> {
        let timeout =
            if is_in_transaction { self.parsed.idle_in_transaction_timeout } else { self.parsed.idle_timeout };
        (!timeout.is_zero()).then_some(timeout)
    }

    /// Returns true if `track_functions` covers the functions in PL/pgSQL, or else those in SQL.
    pub(crate) fn tracks_functions(&self, is_procedural: bool) -> bool {
        if is_procedural { self.parsed.tracks_procedural_functions } else { self.parsed.tracks_sql_functions }
    }

    /// Returns `log_min_duration_statement`, unless it is off.
    pub(crate) fn slow_statement_threshold(&self) -> Option<Duration> {
        self.parsed.slow_statement_threshold
    }

    /// Returns the options of new transactions.
    pub(crate) fn transaction_options(&self) -> BranchOptions {
        let ParsedSettings { isolation, read_only, lock_timeout, synchronous_commit, read_consistency, .. } =
            self.parsed;
        BranchOptions {
            isolation,
            read_only,
            lock_timeout,
            synchronous_commit,
            read_consistency,
            ..BranchOptions::default()
        }
    }

    /// Returns the consistency of multi-site reads in new transactions.
    pub(crate) fn read_consistency(&self) -> ReadConsistency {
        self.parsed.read_consistency
    }

    /// Returns `atoll.max_staleness`, unless it is zero.
    pub(crate) fn max_staleness(&self) -> Option<Duration> {
        Some(self.parsed.max_staleness).filter(|bound| !bound.is_zero())
    }

    /// Returns how statements that use other nodes' rows are handled.
    pub(crate) fn forwarding(&self) -> Forwarding {
        self.parsed.forwarding
    }

    /// Returns the value of `atoll.relay`.
    pub(crate) fn relay(&self) -> Relay {
        self.parsed.relay
    }

    /// Returns the session's result cache TTL. Zero disables the cache, and `None` defers to each table's setting.
    pub(crate) fn cache_ttl(&self) -> Option<Duration> {
        self.parsed.cache_ttl
    }

    /// Returns the values of the `enable_` settings.
    pub(crate) fn switches(&self) -> atoll_sql::planner::Switches {
        self.parsed.switches
    }

    /// Returns false if the batch executor runs whatever it can.
    pub(crate) fn small_plans(&self) -> bool {
        self.parsed.small_plans
    }

    /// Returns the value of `atoll.explain_internal`.
    pub(crate) fn explains_internally(&self) -> bool {
        matches!(self.get("atoll.explain_internal"), Ok("on"))
    }

    /// Returns true if `atoll.local_reads` is on.
    pub(crate) fn prefers_followers(&self) -> bool {
        self.parsed.prefers_followers
    }

    /// Returns the value of `atoll.distribute`.
    pub(crate) fn distribution(&self) -> DistributionMode {
        self.parsed.distribution
    }

    /// Returns the routes that `atoll.disabled_routes` or another setting has turned off.
    pub(crate) fn disabled_routes(&self) -> RouteSet {
        self.parsed.disabled_routes
    }
}

fn unrecognized(name: &str) -> Error {
    Error::new(ErrorKind::UndefinedObject, format!("unrecognized configuration parameter \"{name}\""))
}
