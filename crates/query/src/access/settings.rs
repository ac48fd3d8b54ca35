//! What a statement can learn about the settings of its session.

use atoll_model::{Catalog, Error, ErrorKind, Result};
use atoll_sql::catalog::setting_named;

/// A setting as `pg_settings` shows it.
pub struct SettingDescription {
    /// The name.
    pub name: &'static str,
    /// The type: `bool`, `enum`, `integer`, `real` or `string`.
    pub kind: &'static str,
    /// Who can change the setting, in PostgreSQL's terms.
    pub context: &'static str,
    /// The section of PostgreSQL's manual.
    pub category: &'static str,
    /// What the setting does in PostgreSQL.
    pub description: &'static str,
    /// How Atoll treats the setting.
    pub support: String,
    /// The unit of the values.
    pub unit: Option<&'static str>,
    /// The least and the greatest number.
    pub range: Option<[&'static str; 2]>,
    /// The values that an enum accepts.
    pub choices: Option<&'static [&'static str]>,
    /// The current value.
    pub value: String,
    /// The value before any configuration.
    pub boot_value: String,
    /// The value that RESET restores.
    pub reset_value: String,
}

/// Checks that a role may read a setting.
///
/// # Errors
/// `InsufficientPrivilege`.
pub fn check_reads_setting(catalog: &Catalog, role: &str, name: &str) -> Result<()> {
    let is_restricted = !name.contains('.') && setting_named(name).is_some_and(|setting| setting.is_restricted);
    if !is_restricted || catalog.security().has_privileges_of_role(role, "pg_read_all_settings") {
        return Ok(());
    }
    let message = format!("must be superuser or have privileges of pg_read_all_settings to examine \"{name}\"");
    Err(Error::new(ErrorKind::InsufficientPrivilege, message))
}
