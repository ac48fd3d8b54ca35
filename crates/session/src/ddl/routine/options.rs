//! The options that CREATE FUNCTION and ALTER FUNCTION share.
//!
//! Invariant: a routine's SET clauses cannot change the role. Only SECURITY DEFINER does.

use super::errors::invalid;
use crate::ddl::Binder;
use crate::settings::{self, Settings};
use atoll_model::{Error, ErrorKind, ParallelSafety, Result, Routine, RoutineKind, Volatility};
use atoll_query::access::SessionAccess;
use atoll_sql::syntax::tree::{FunctionOption, FunctionVolatility, OptionValue, Setting, SettingChange};
use std::collections::HashSet;
use std::time::Duration;

pub(super) fn apply(binder: &Binder<'_>, routine: &mut Routine, options: &[FunctionOption]) -> Result<()> {
    use FunctionOption as O;
    let mut seen = HashSet::new();
    for option in options {
        match option {
            O::Setting(change) => change_setting(binder, routine, change)?,
            _ if !seen.insert(std::mem::discriminant(option)) => {
                return Err(Error::new(ErrorKind::Syntax, "conflicting or redundant options"));
            }
            O::As(..) | O::Language(_) => {}
            O::SecurityDefiner(is_definer) => routine.security_definer = *is_definer,
            O::Transform(_) => return Err(Error::unsupported("TRANSFORM is not supported")),
            _ if routine.kind == RoutineKind::Procedure => {
                return Err(invalid("invalid attribute in procedure definition"));
            }
            O::Window => return Err(Error::unsupported("user-defined window functions are not supported")),
            O::Support(_) => return Err(Error::unsupported("SUPPORT functions are not supported")),
            O::Volatility(FunctionVolatility::Immutable) => routine.volatility = Volatility::Immutable,
            O::Volatility(FunctionVolatility::Stable) => routine.volatility = Volatility::Stable,
            O::Volatility(FunctionVolatility::Volatile) => routine.volatility = Volatility::Volatile,
            O::Strict(is_strict) => routine.strict = *is_strict,
            O::Leakproof(true) if !binder.catalog.roles().is_superuser(&binder.identity.current_user) => {
                return Err(Error::new(
                    ErrorKind::InsufficientPrivilege,
                    "only superuser can define a leakproof function",
                ));
            }
            O::Leakproof(is_leakproof) => routine.leakproof = *is_leakproof,
            O::Cost(cost) => routine.cost = Some(estimate("COST", cost)?),
            O::Rows(_) if !routine.returns_set => {
                return Err(Error::invalid_value("ROWS is not applicable when function does not return a set"));
            }
            O::Rows(rows) => routine.rows = Some(estimate("ROWS", rows)?),
            O::Parallel(mode) => routine.parallel = parallel_safety(mode)?,
        }
    }
    Ok(())
}

/// Returns the value of an option without any quotes.
pub(super) fn text(value: &OptionValue) -> String {
    if let OptionValue::String(text) = value { text.to_string() } else { value.to_string() }
}

fn estimate(name: &str, value: &OptionValue) -> Result<String> {
    let positive = Some(text(value)).filter(|number| number.parse::<f32>().is_ok_and(|number| number > 0.0));
    positive.ok_or_else(|| Error::invalid_value(format!("{name} must be positive")))
}

pub(super) fn parallel_safety(mode: &str) -> Result<ParallelSafety> {
    match mode {
        "safe" => Ok(ParallelSafety::Safe),
        "restricted" => Ok(ParallelSafety::Restricted),
        "unsafe" => Ok(ParallelSafety::Unsafe),
        _ => Err(Error::new(ErrorKind::Syntax, "parameter \"parallel\" must be SAFE, RESTRICTED, or UNSAFE")),
    }
}

fn change_setting(binder: &Binder<'_>, routine: &mut Routine, change: &SettingChange) -> Result<()> {
    let (name, value) = match change {
        SettingChange::Set(setting) => setting_value(setting, binder.session)?,
        SettingChange::Reset(Some(name)) => (name.as_str(), None),
        SettingChange::Reset(None) => {
            let is_superuser = binder.catalog.roles().is_superuser(&binder.identity.current_user);
            routine.settings.retain(|(name, _)| !is_superuser && settings::is_audit_setting(name));
            return Ok(());
        }
    };
    if name.eq_ignore_ascii_case("role") {
        return Err(Error::unsupported("a SET clause for the role is not supported").hint("Use SECURITY DEFINER."));
    }
    let mut probe = Settings::new(Duration::ZERO, true);
    let user = &binder.identity.current_user;
    probe.set_session_user(user, binder.catalog.roles().is_superuser(user));
    let catalog = || binder.definitions.catalog().clone();
    let value = settings::qualified(name, value.as_deref(), binder.identity, catalog).ok().flatten().or(value);
    probe.set(name, value.as_deref())?;
    routine.settings.retain(|(other, _)| !other.eq_ignore_ascii_case(name));
    routine.settings.extend(value.map(|value| (Settings::display_name(name), value)));
    Ok(())
}

/// Returns the name and the value for a SET clause of a routine, or for SET within one. `None` stands for DEFAULT.
pub(crate) fn setting_value<'s>(
    setting: &'s Setting,
    session: Option<&dyn SessionAccess>,
) -> Result<(&'s str, Option<String>)> {
    match setting {
        Setting::Value { name, .. } if name == "session_authorization" => {
            Err(Error::unsupported("SET SESSION AUTHORIZATION is not supported in a routine"))
        }
        Setting::Value { name, values } => Ok((name.as_str(), Some(settings::text_of(name, values)))),
        Setting::Default(name) => Ok((name.as_str(), None)),
        Setting::FromCurrent(name) => Ok((name.as_str(), session.and_then(|session| session.setting(name)))),
        Setting::TimeZoneInterval(_) => Err(Error::unsupported("SET TIME ZONE INTERVAL is not supported in a routine")),
        _ => Err(Error::unsupported("this form of SET is not supported in a routine")),
    }
}
