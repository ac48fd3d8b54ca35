//! SET and RESET, for settings, the role and the modes of a transaction block.
//!
//! Invariant: when a session's role is set, the session user is a member of it.

use super::auditing;
use super::block::TransactionBlock;
use crate::settings::modes::{self, NominalModes};
use crate::settings::{self, Settings};
use atoll_model::{Error, ErrorKind, Result, SqlType, text};
use atoll_ports::site::{BranchOptions, Isolation};
use atoll_query::row;
use atoll_sql::syntax::tree::{Expr, IsolationLevel, Setting, TransactionMode};

/// Executes SET.
pub(super) fn set(block: &mut TransactionBlock, setting: &Setting, local: bool) -> Result<()> {
    block.save_settings();
    match setting {
        Setting::Value { name, values } => set_with_modes(block, name, Some(&settings::text_of(name, values)), local),
        Setting::Default(name) => set_with_modes(block, name, None, local),
        Setting::TimeZoneInterval(interval) => {
            let hours = interval_to_hours(block, interval)?;
            set_value(block, "TimeZone", Some(&hours), local)
        }
        Setting::Transaction(_) if !block.is_open_or_warn("SET TRANSACTION") => Ok(()),
        Setting::Transaction(modes) => apply_modes(block, modes).and_then(|options| block.set_options(options)),
        Setting::SessionCharacteristics(modes) => modes.iter().try_for_each(|mode| {
            let unsupported = || Error::unsupported("AS OF SYSTEM TIME cannot be a characteristic of a session");
            let (name, value) = modes::setting_of(mode).ok_or_else(unsupported)?;
            set_value(block, &format!("default_{name}"), Some(value), local)
        }),
        Setting::FromCurrent(_) => Err(Error::unsupported("SET ... FROM CURRENT is not supported")),
        Setting::TransactionSnapshot(_) => Err(Error::internal("SET TRANSACTION SNAPSHOT changes no setting")),
    }
}

/// Executes RESET. `None` stands for ALL.
pub(super) fn reset(block: &mut TransactionBlock, name: Option<&str>) -> Result<()> {
    block.save_settings();
    match name {
        Some(name) => set_value(block, name, None, false)?,
        None => {
            if block.settings().would_reset_auditing() {
                auditing::record_indirect_change(block, "RESET", "RESET ALL")?;
            }
            block.settings_mut().reset();
        }
    }
    Ok(())
}

/// Like [`set_value`], but a setting that stands for a mode of the open transaction block changes that mode.
fn set_with_modes(block: &mut TransactionBlock, name: &str, value: Option<&str>, local: bool) -> Result<()> {
    let mut options = block.options();
    match name.to_ascii_lowercase().as_str() {
        modes::ISOLATION if block.is_open() => {
            options.isolation = value
                .and_then(|value| settings::isolation(&value.to_lowercase()))
                .ok_or_else(|| Error::invalid_value("invalid value for parameter \"transaction_isolation\""))?;
            block.settings_mut().set_local(name, value)?;
        }
        modes::DEFERRABLE if block.is_open() => return block.settings_mut().set_local(name, value),
        modes::READ_ONLY if block.is_open() => {
            let mut probe = Settings::clone(block.settings());
            probe.set(name, value)?;
            options.read_only = probe.get(name)? == "on";
        }
        "atoll.read_consistency" if block.is_open() => {
            set_value(block, name, value, local)?;
            options.read_consistency = block.settings().read_consistency();
        }
        _ => return set_value(block, name, value, local),
    }
    block.set_options(options)
}

/// Changes a setting, or resets it if `value` is `None`.
pub(super) fn set_value(block: &mut TransactionBlock, name: &str, value: Option<&str>, local: bool) -> Result<()> {
    if let Some(warning) = value.and_then(|value| settings::warning(name, value)) {
        block.warn("01000", &warning);
    }
    let qualified = settings::qualified(name, value, block.identity(), || block.catalog())?;
    let value = qualified.as_deref().or(value);
    if name.eq_ignore_ascii_case("role") {
        set_role(block, value.filter(|role| !role.eq_ignore_ascii_case("none")), local)
    } else if name.eq_ignore_ascii_case("session_authorization") {
        set_session_user(block, value, local)
    } else if !local {
        block.settings_mut().set(name, value)
    } else if block.is_open_or_warn("SET LOCAL") {
        block.settings_mut().set_local(name, value)
    } else {
        // The value is only validated.
        Settings::clone(block.settings()).set(name, value)
    }
}

fn set_role(block: &mut TransactionBlock, role: Option<&str>, local: bool) -> Result<()> {
    let auth = block.authorization(block.catalog());
    let catalog = auth.current();
    let user = &*block.identity().session_user;
    crate::privileges::check_set_role(catalog, user, role)?;
    if !local || block.is_open_or_warn("SET LOCAL") {
        let superuser = catalog.roles().is_superuser(role.unwrap_or(user));
        block.state.roles.record(catalog.roles(), role);
        block.settings_mut().set_role(role, superuser, local);
    }
    Ok(())
}

fn set_session_user(block: &mut TransactionBlock, user: Option<&str>, local: bool) -> Result<()> {
    let auth = block.authorization(block.catalog());
    let authenticated = block.settings().authenticated_user().to_owned();
    let catalog = auth.current();
    let user = user.unwrap_or(&authenticated);
    if user != authenticated {
        if catalog.roles().named(user).is_none() {
            return Err(Error::invalid_value(format!("role \"{user}\" does not exist")));
        }
        if !catalog.roles().is_superuser(&authenticated) {
            return Err(Error::new(ErrorKind::InsufficientPrivilege, "permission denied to set session authorization"));
        }
    }
    if !local || block.is_open_or_warn("SET LOCAL") {
        block.state.roles.record(catalog.roles(), [user]);
        block.settings_mut().set_session_authorization(user, catalog.roles().is_superuser(user), local);
    }
    Ok(())
}

/// Converts an interval to the hour offset that the `TimeZone` setting expects.
fn interval_to_hours(block: &TransactionBlock, interval: &Expr) -> Result<String> {
    let definitions = block.shared().definitions(&block.catalog());
    let value =
        row::evaluate_constant(interval, &SqlType::Text, &definitions, block.identity(), None, &block.state.interrupt)?;
    let text = text::to_text(&SqlType::Text, &value);
    let offset = text::parse_interval(&text)?;
    if offset.months != 0 || offset.days != 0 {
        return Err(Error::invalid_value(format!("invalid value for parameter \"TimeZone\": \"{text}\""))
            .hint("A time zone interval cannot contain months or days."));
    }
    Ok((offset.micros as f64 / 3.6e9).to_string())
}

/// Applies the modes of BEGIN or SET TRANSACTION to the settings, and returns the transaction's new options.
pub(super) fn apply_modes(block: &mut TransactionBlock, modes: &[TransactionMode]) -> Result<BranchOptions> {
    let mut options = block.options();
    for mode in modes {
        match *mode {
            TransactionMode::ReadOnly(read_only) => options.read_only = read_only,
            TransactionMode::Isolation(level) => {
                options.isolation = match level {
                    IsolationLevel::ReadUncommitted | IsolationLevel::ReadCommitted => Isolation::ReadCommitted,
                    IsolationLevel::RepeatableRead => Isolation::RepeatableRead,
                    IsolationLevel::Serializable => Isolation::Serializable,
                };
                let is_read_uncommitted = level == IsolationLevel::ReadUncommitted;
                change_nominal_modes(block, |nominal| nominal.is_read_uncommitted = is_read_uncommitted);
            }
            TransactionMode::Deferrable(is_on) => change_nominal_modes(block, |nominal| nominal.is_deferrable = is_on),
            TransactionMode::SystemTime(_) => {}
        }
    }
    if modes.iter().any(|mode| matches!(mode, TransactionMode::SystemTime(_))) {
        if modes.contains(&TransactionMode::ReadOnly(false)) {
            return Err(Error::unsupported("a transaction with AS OF SYSTEM TIME cannot be READ WRITE"));
        }
        (options.isolation, options.read_only) = (Isolation::RepeatableRead, true);
    }
    Ok(options)
}

/// Changes the nominal modes of the transaction. They mostly stay the same, and the settings are then not copied.
pub(super) fn change_nominal_modes(block: &mut TransactionBlock, change: impl FnOnce(&mut NominalModes)) {
    let before = block.settings().nominal_modes();
    let mut after = before;
    change(&mut after);
    if after != before {
        block.settings_mut().set_nominal_modes(after);
    }
}
