//! Engine-independent errors for servers and tables that cannot be used in a replica group.
//!
//! Invariant: an error lists every problem found, and its hint lists all fixes in an order in which they can be
//! applied.

use super::name::SiteName;
use atoll_model::{Error, ErrorKind, Result};

/// An unmet requirement and its fix.
pub(super) struct UnmetRequirement {
    /// A clause that describes the problem with the server or table.
    description: String,
    statements: Option<String>,
    /// A line for the server's configuration, without which the problem would return after a restart.
    setting: Option<String>,
}

impl UnmetRequirement {
    pub(super) fn new(description: impl Into<String>) -> Self {
        UnmetRequirement { description: description.into(), statements: None, setting: None }
    }

    /// Sets the SQL statements that fix the problem.
    pub(super) fn with_fix(self, statements: impl Into<String>) -> Self {
        UnmetRequirement { statements: Some(statements.into()), ..self }
    }

    /// Sets the configuration setting that the server must start with.
    pub(super) fn with_setting(self, name: &str, value: &str) -> Self {
        UnmetRequirement { setting: Some(format!("{name} = {value}")), ..self }
    }
}

/// Returns an error if the server has any unmet requirements.
pub(super) fn check_server_requirements(site: &SiteName, unmet: &[UnmetRequirement]) -> Result<()> {
    check_requirements(&format!("site \"{}\" cannot be a member of a replica group", site.0), unmet)
}

/// Returns an error if the table has any unmet requirements.
pub(super) fn check_table_requirements(site: &SiteName, relation: &str, unmet: &[UnmetRequirement]) -> Result<()> {
    check_requirements(&format!("{relation} at site \"{}\" cannot be a replica in a replica group", site.0), unmet)
}

fn check_requirements(summary: &str, unmet: &[UnmetRequirement]) -> Result<()> {
    if unmet.is_empty() {
        return Ok(());
    }
    let join_parts = |part: fn(&UnmetRequirement) -> Option<&str>, separator: &str| {
        unmet.iter().filter_map(part).collect::<Vec<_>>().join(separator)
    };
    let statements = join_parts(|f| f.statements.as_deref(), "; ");
    let settings = join_parts(|f| f.setting.as_deref(), ", ");
    let mut hint = vec![];
    if !statements.is_empty() {
        hint.push(format!("Run at that server: {statements};"));
    }
    if !settings.is_empty() {
        hint.push(format!("Configure the server to start with {settings}."));
    }
    let message = format!("{summary}: {}", join_parts(|f| Some(&f.description), "; "));
    Err(Error::new(ErrorKind::NotInPrerequisiteState, message).hint(hint.join("\n")))
}
