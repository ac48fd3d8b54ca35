//! The settings that choose what the audit log records: those of pgaudit, and PostgreSQL's `log_` settings.
//!
//! Invariant: only a superuser changes them, and none of them removes a class that the server's configuration names.

use atoll_model::text::parse_bool;
use atoll_model::{Catalog, Error, Result};
use std::collections::BTreeMap;

/// The read-only setting with the classes of the server's configuration. A shipped call carries it to its host.
pub(super) const SERVER_CLASSES: &str = "atoll.audit_log";
pub(super) const CLASSES: &str = "pgaudit.log";
pub(crate) const ROLE: &str = "pgaudit.role";
const CONNECTIONS: &str = "log_connections";
const DISCONNECTIONS: &str = "log_disconnections";
const STATEMENTS: &str = "log_statement";

/// A kind of event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AuditClass {
    Read,
    Write,
    Function,
    Role,
    Ddl,
    Misc,
    MiscSet,
    Login,
    Logout,
    /// Selects the statements of any class that fail for lack of a privilege.
    Denied,
    Backup,
    Replication,
    /// A change of the audit settings or of the cluster's settings. No setting deselects it.
    Config,
}

impl AuditClass {
    const SELECTABLE: [AuditClass; 12] = {
        use AuditClass::*;
        [Read, Write, Function, Role, Ddl, Misc, MiscSet, Login, Logout, Denied, Backup, Replication]
    };

    pub(crate) fn name(self) -> &'static str {
        match self {
            AuditClass::Read => "read",
            AuditClass::Write => "write",
            AuditClass::Function => "function",
            AuditClass::Role => "role",
            AuditClass::Ddl => "ddl",
            AuditClass::Misc => "misc",
            AuditClass::MiscSet => "misc_set",
            AuditClass::Login => "login",
            AuditClass::Logout => "logout",
            AuditClass::Denied => "denied",
            AuditClass::Backup => "backup",
            AuditClass::Replication => "replication",
            AuditClass::Config => "config",
        }
    }
}

/// A set of classes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct AuditClasses(u16);

impl AuditClasses {
    fn of(classes: &[AuditClass]) -> Self {
        AuditClasses(classes.iter().fold(0, |bits, class| bits | (1 << *class as u16)))
    }

    /// Parses a list in which each item adds a class, or removes it if it begins with `-`.
    fn parse(list: &str) -> Option<Self> {
        let mut bits = 0;
        if list.trim().is_empty() {
            return Some(AuditClasses(bits));
        }
        for item in list.split(',').map(|item| item.trim().to_ascii_lowercase()) {
            let named = match item.strip_prefix('-').unwrap_or(&item) {
                "none" => AuditClasses::default(),
                "all" => AuditClasses::of(&AuditClass::SELECTABLE),
                "misc" => AuditClasses::of(&[AuditClass::Misc, AuditClass::MiscSet]),
                name => AuditClasses::of(&[AuditClass::SELECTABLE.into_iter().find(|class| class.name() == name)?]),
            };
            bits = if item.starts_with('-') { bits & !named.0 } else { bits | named.0 };
        }
        Some(AuditClasses(bits))
    }

    /// Returns the classes that apply to a user in a database before a session exists.
    pub(crate) fn at_login(server_classes: &str, catalog: &Catalog, user: &str, database: &str) -> Self {
        let database = catalog.databases().named(catalog.requested_database(database)).map(|database| database.id);
        let stored = |name: &str| {
            let defaults = catalog.session_defaults().iter().filter(|default| {
                default.name == name
                    && default.database.is_none_or(|own| Some(own) == database)
                    && default.role.as_deref().is_none_or(|role| role == user)
            });
            let most_specific = defaults.max_by_key(|default| (default.role.is_some(), default.database.is_some()));
            most_specific.map_or("", |default| default.value.as_str())
        };
        let logs_connections = stored(CONNECTIONS);
        AuditClasses::of_lists(server_classes, stored(CLASSES))
            .with(AuditClass::Login, !logs_connections.is_empty() && matches!(parse_bool(logs_connections), Ok(true)))
    }

    fn of_lists(first: &str, second: &str) -> Self {
        let bits = |list| AuditClasses::parse(list).unwrap_or_default().0;
        AuditClasses(bits(first) | bits(second))
    }

    fn with(self, class: AuditClass, is_added: bool) -> Self {
        AuditClasses(self.0 | (u16::from(is_added) << class as u16))
    }

    #[inline]
    pub(crate) fn contains(self, class: AuditClass) -> bool {
        self.0 & (1 << class as u16) != 0
    }
}

/// Who has written a statement. `log_statement` covers only what clients send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AuditLevel {
    Client,
    Routine,
}

/// The audit settings in parsed form.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct AuditPolicy {
    is_on: bool,
    classes: AuditClasses,
    /// Includes `classes`.
    client_classes: AuditClasses,
    pub(crate) has_role: bool,
    pub(crate) logs_catalog: bool,
    pub(crate) logs_parameters: bool,
    /// Zero means no limit.
    pub(crate) max_parameter_bytes: u32,
    pub(crate) logs_each_relation: bool,
    pub(crate) logs_rows: bool,
    pub(crate) logs_text: bool,
    pub(crate) logs_text_once: bool,
}

impl AuditPolicy {
    pub(super) fn of(values: &BTreeMap<&'static str, String>) -> Self {
        use AuditClass::{Backup, Ddl, Function, Login, Logout, Misc, MiscSet, Read, Replication, Role, Write};
        let is_on = |name: &str| values[name] == "on";
        let classes = AuditClasses::of_lists(&values[SERVER_CLASSES], &values[CLASSES])
            .with(Login, is_on(CONNECTIONS))
            .with(Logout, is_on(DISCONNECTIONS));
        let statements = AuditClasses::of(match values[STATEMENTS].as_str() {
            "ddl" => &[Ddl, Role, Backup],
            "mod" => &[Ddl, Role, Backup, Write],
            "all" => &[Ddl, Role, Backup, Write, Read, Function, Misc, MiscSet, Replication],
            _ => &[],
        });
        let client_classes = AuditClasses(classes.0 | statements.0);
        let has_role = !values[ROLE].is_empty();
        AuditPolicy {
            is_on: has_role || client_classes != AuditClasses::default(),
            classes,
            client_classes,
            has_role,
            logs_catalog: is_on("pgaudit.log_catalog"),
            logs_parameters: is_on("pgaudit.log_parameter"),
            max_parameter_bytes: values["pgaudit.log_parameter_max_size"].parse().unwrap_or(0),
            logs_each_relation: is_on("pgaudit.log_relation"),
            logs_rows: is_on("pgaudit.log_rows"),
            logs_text: is_on("pgaudit.log_statement"),
            logs_text_once: is_on("pgaudit.log_statement_once"),
        }
    }

    /// Returns false if nothing is selected.
    #[inline]
    pub(crate) fn is_on(&self) -> bool {
        self.is_on
    }

    /// Returns true if all events of a class are recorded.
    #[inline]
    pub(crate) fn covers(&self, class: AuditClass, level: AuditLevel) -> bool {
        let classes = if level == AuditLevel::Client { self.client_classes } else { self.classes };
        class == AuditClass::Config || classes.contains(class)
    }

    /// Returns true if a query or a change can be recorded although it is not denied.
    #[inline]
    pub(crate) fn watches_tables(&self, level: AuditLevel) -> bool {
        self.is_on && (self.has_role || self.covers(AuditClass::Read, level) || self.covers(AuditClass::Write, level))
    }

    /// Returns true if the calls or the queries of routines can be recorded although they are not denied.
    pub(crate) fn watches_routines(&self) -> bool {
        self.watches_tables(AuditLevel::Routine) || self.covers(AuditClass::Function, AuditLevel::Routine)
    }
}

/// Returns true for a name with pgaudit's prefix, which is reserved so that a misspelled name is reported.
pub(super) fn has_prefix(name: &str) -> bool {
    name.split_once('.').is_some_and(|(prefix, _)| prefix.eq_ignore_ascii_case("pgaudit"))
}

/// Returns true for a setting that chooses what is recorded.
pub(crate) fn is_audit_setting(name: &str) -> bool {
    has_prefix(name) || is_fixed_at_start(name) || name.eq_ignore_ascii_case(STATEMENTS)
}

/// Returns true for a setting that a session cannot change once it has started.
pub(super) fn is_fixed_at_start(name: &str) -> bool {
    name.eq_ignore_ascii_case(CONNECTIONS) || name.eq_ignore_ascii_case(DISCONNECTIONS)
}

/// Checks a list of the audit log's classes, which is the value of the setting `name`.
///
/// # Errors
/// `InvalidParameterValue`.
pub fn check_audit_classes(name: &str, list: &str) -> Result<()> {
    AuditClasses::parse(list).map(drop).ok_or_else(|| {
        Error::invalid_value(format!("invalid value for parameter \"{name}\": \"{list}\""))
            .hint(format!("Available values: none, all, {}.", AuditClass::SELECTABLE.map(AuditClass::name).join(", ")))
    })
}

/// Returns the only value that one of pgaudit's settings accepts and the reason, if it does not fit Atoll.
pub(super) fn fixed_value(name: &str) -> Option<(&'static str, &'static str)> {
    match name {
        "pgaudit.log_client" => Some(("off", "Audit records are never sent to clients.")),
        "pgaudit.log_level" => Some(("log", "Audit records have no severity.")),
        _ => None,
    }
}

/// Validates a value for a setting that has a [`fixed_value`].
pub(super) fn check_fixed(name: &str, value: &str, (fixed, reason): (&str, &str)) -> Result<String> {
    if value.eq_ignore_ascii_case(fixed) || (fixed == "off" && matches!(parse_bool(value), Ok(false))) {
        return Ok(fixed.to_owned());
    }
    Err(Error::unsupported(format!("value \"{value}\" of parameter \"{name}\" is not supported")).detail(reason))
}

#[cfg(test)]
mod tests {
    use super::AuditClass::*;
    use super::*;
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    #[test]
    fn items_add_and_remove_classes_in_order() {
        assert_eq!(AuditClasses::parse("READ, write ,-read"), Some(AuditClasses::of(&[Write])));
        assert_eq!(AuditClasses::parse("misc, -misc_set, none"), Some(AuditClasses::of(&[Misc])));
        assert_eq!(AuditClasses::parse("all, -all, ddl"), Some(AuditClasses::of(&[Ddl])));
        for invalid in ["reads", "read,", "read write", "--read", "config"] {
            assert_eq!(AuditClasses::parse(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn a_mutated_list_is_rejected_or_means_the_same() {
        let list = "all, -misc, -read, misc_set";
        let mut random = StdRng::seed_from_u64(1);
        for _ in 0..2000 {
            let mut mutated = list.to_owned();
            mutated.insert(random.random_range(0..=list.len()), [' ', ',', 'x', 'é', '\0'][random.random_range(0..5)]);
            let parsed = AuditClasses::parse(&mutated);
            assert!(parsed.is_none() || parsed == AuditClasses::parse(list), "{mutated}");
        }
    }
}
