//! SET, for settings and for the modes of a transaction block.

use super::SqlSession;
use super::settings;
use crate::syntax::fold;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::site::BranchOptions;
use datafusion::sql::sqlparser::ast::{
    ContextModifier, Expr, Set, TransactionAccessMode, TransactionIsolationLevel, TransactionMode, Value as Literal,
};
use std::sync::Arc;

impl SqlSession {
    /// Returns true if the transaction outlasts the statement: after BEGIN, or in a query string with several
    /// statements.
    pub(super) fn is_in_block(&self) -> bool {
        self.is_implicit_block || self.current.is_explicit()
    }

    /// Executes SET.
    pub(super) fn set(&mut self, set: &Set) -> Result<()> {
        match set {
            Set::SingleAssignment { variable, values, scope, .. } => {
                let name = variable.to_string().replace('"', "");
                let value = match values.as_slice() {
                    [single_value] if is_default(single_value) => None,
                    value_list => Some(value_list.iter().map(setting_value).collect::<Vec<_>>().join(", ")),
                };
                if name.eq_ignore_ascii_case("transaction_isolation") && self.is_in_block() {
                    let level = value.as_deref().and_then(|v| settings::isolation(&v.to_lowercase()));
                    let Some(level) = level else {
                        return Err(Error::new(
                            ErrorKind::InvalidParameterValue,
                            "invalid value for parameter \"transaction_isolation\"",
                        ));
                    };
                    return self.change_block_options(|o| o.isolation = level);
                }
                if name.eq_ignore_ascii_case("transaction_read_only") && self.is_in_block() {
                    let mut probe = self.settings.as_ref().clone();
                    probe.set("transaction_read_only", value.as_deref())?;
                    let read_only = probe.get("transaction_read_only")? == "on";
                    return self.change_block_options(|o| o.read_only = read_only);
                }
                if name.eq_ignore_ascii_case("atoll.read_consistency") && self.is_in_block() {
                    self.set_one(&name, value.as_deref(), *scope == Some(ContextModifier::Local))?;
                    let consistency = self.settings.read_consistency();
                    return self.change_block_options(|o| o.read_consistency = consistency);
                }
                self.set_one(&name, value.as_deref(), *scope == Some(ContextModifier::Local))
            }
            Set::SetTimeZone { value, local } => {
                let value = match value {
                    Expr::Interval(offset) => Some(interval_to_hours(&offset.value)?),
                    value => {
                        (!is_default(value)).then(|| setting_value(value)).filter(|v| !v.eq_ignore_ascii_case("local"))
                    }
                };
                self.set_one("TimeZone", value.as_deref(), *local)
            }
            Set::SetNames { charset_name, .. } => {
                Arc::make_mut(&mut self.settings).set("client_encoding", Some(&charset_name.value))
            }
            Set::SetNamesDefault {} => Arc::make_mut(&mut self.settings).set("client_encoding", None),
            Set::SetTransaction { modes, session: true, .. } => {
                for mode in modes {
                    match mode {
                        TransactionMode::IsolationLevel(level) => {
                            let level = level.to_string().to_lowercase();
                            Arc::make_mut(&mut self.settings).set("default_transaction_isolation", Some(&level))?;
                        }
                        TransactionMode::AccessMode(access) => {
                            let read_only = matches!(access, TransactionAccessMode::ReadOnly);
                            Arc::make_mut(&mut self.settings)
                                .set("default_transaction_read_only", Some(if read_only { "on" } else { "off" }))?;
                        }
                    }
                }
                Ok(())
            }
            Set::SetTransaction { modes, .. } => {
                if !self.is_in_block() {
                    self.notice("WARNING", "25P01", "SET TRANSACTION can only be used in transaction blocks");
                    return Ok(());
                }
                let modes = modes.clone();
                let mut options = self.block_options.unwrap_or_else(|| self.options());
                apply_modes(&mut options, &modes)?;
                self.change_block_options(|o| *o = options)
            }
            Set::SetRole { context_modifier, role_name } => {
                // NONE is parsed as no name.
                let role = role_name.as_ref().map(fold);
                self.set_role(role.as_deref(), *context_modifier == Some(ContextModifier::Local))
            }
            Set::SetSessionAuthorization(_) => Err(Error::unsupported("SET SESSION AUTHORIZATION is not supported")
                .hint("Use SET ROLE, or connect as that user.")),
            other => Err(Error::unsupported(format!("{other} is not supported"))),
        }
    }

    pub(super) fn set_one(&mut self, name: &str, value: Option<&str>, local: bool) -> Result<()> {
        if name.eq_ignore_ascii_case("role") {
            return self.set_role(value.filter(|role| !role.eq_ignore_ascii_case("none")), local);
        }
        if !local {
            return Arc::make_mut(&mut self.settings).set(name, value);
        }
        if self.is_in_block() {
            return Arc::make_mut(&mut self.settings).set_local(name, value);
        }
        self.notice("WARNING", "25P01", "SET LOCAL can only be used in transaction blocks");
        self.settings.as_ref().clone().set(name, value)
    }

    /// Changes the options of a transaction block that has not run a statement yet.
    fn change_block_options(&mut self, change: impl FnOnce(&mut BranchOptions)) -> Result<()> {
        let before = self.block_options.unwrap_or_else(|| self.options());
        let mut options = before;
        change(&mut options);
        let modes = |o: &BranchOptions| (o.isolation, o.read_only, o.read_consistency);
        if modes(&options) == modes(&before) {
            return Ok(());
        }
        let setting = if options.read_consistency == before.read_consistency {
            "TRANSACTION ISOLATION LEVEL"
        } else {
            "atoll.read_consistency"
        };
        if self.current.is_used() {
            return Err(Error::new(
                ErrorKind::ActiveTransaction,
                format!("SET {setting} must be called before any query"),
            ));
        }
        if self.current.savepoints() > 0 {
            return Err(Error::new(
                ErrorKind::ActiveTransaction,
                format!("SET {setting} must not be called in a subtransaction"),
            ));
        }
        self.block_options = Some(options);
        // An implicit block has no transaction before its first query.
        if self.current.is_explicit() {
            self.current.rollback();
            let cluster = self.engine.cluster.clone();
            self.current.begin_block(|| cluster.begin(options));
        }
        Ok(())
    }
}

/// Converts an interval to the hour offset that the `TimeZone` setting expects.
fn interval_to_hours(interval: &Expr) -> Result<String> {
    let text = setting_value(interval);
    let offset = atoll_model::text::parse_interval(&text)?;
    if offset.months != 0 || offset.days != 0 {
        let message = format!("invalid value for parameter \"TimeZone\": \"{text}\"");
        return Err(Error::new(ErrorKind::InvalidParameterValue, message)
            .hint("A time zone interval cannot contain months or days."));
    }
    Ok((offset.micros as f64 / 3.6e9).to_string())
}

pub(super) fn apply_modes(options: &mut BranchOptions, modes: &[TransactionMode]) -> Result<()> {
    use atoll_ports::site::Isolation;
    for mode in modes {
        match mode {
            TransactionMode::AccessMode(access) => {
                options.read_only = matches!(access, TransactionAccessMode::ReadOnly);
            }
            TransactionMode::IsolationLevel(level) => {
                options.isolation = match level {
                    TransactionIsolationLevel::ReadUncommitted | TransactionIsolationLevel::ReadCommitted => {
                        Isolation::ReadCommitted
                    }
                    TransactionIsolationLevel::RepeatableRead => Isolation::RepeatableRead,
                    TransactionIsolationLevel::Serializable => Isolation::Serializable,
                    TransactionIsolationLevel::Snapshot => {
                        return Err(Error::new(ErrorKind::Syntax, "isolation level SNAPSHOT is not supported")
                            .hint("Use REPEATABLE READ, which is PostgreSQL's name for it."));
                    }
                }
            }
        }
    }
    Ok(())
}

fn is_default(expr: &Expr) -> bool {
    matches!(expr, Expr::Identifier(i) if i.value.eq_ignore_ascii_case("default"))
}

fn setting_value(expr: &Expr) -> String {
    match expr {
        Expr::Value(v) => match &v.value {
            Literal::SingleQuotedString(s) | Literal::EscapedStringLiteral(s) | Literal::DoubleQuotedString(s) => {
                s.clone()
            }
            other => other.to_string(),
        },
        Expr::Identifier(i) => i.value.clone(),
        other => other.to_string(),
    }
}
