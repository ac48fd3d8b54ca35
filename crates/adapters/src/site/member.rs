//! Engine-independent errors for servers and tables that cannot be used in a replica group.
//!
//! Invariant: an error lists every problem found, and its hint lists all fixes in an order in which they can be
//! applied.

use super::name::SiteName;
use atoll_model::{Error, ErrorKind, Result};

/// An unmet requirement and its fix.
pub(super) struct Flaw {
    /// A clause that describes the problem with the server or table.
    what: String,
    statements: Option<String>,
    /// A line for the server's configuration, without which the problem would return after a restart.
    setting: Option<String>,
}

impl Flaw {
    pub(super) fn new(what: impl Into<String>) -> Self {
        Flaw { what: what.into(), statements: None, setting: None }
    }

    /// Sets the SQL statements that fix the problem.
    pub(super) fn run(self, statements: impl Into<String>) -> Self {
        Flaw { statements: Some(statements.into()), ..self }
    }

    /// Sets the configuration setting that the server must start with.
    pub(super) fn configure(self, name: &str, value: &str) -> Self {
        Flaw { setting: Some(format!("{name} = {value}")), ..self }
    }
}

/// Returns an error if the server has any unmet requirements.
pub(super) fn judge_server(site: &SiteName, flaws: &[Flaw]) -> Result<()> {
    judge(&format!("site \"{}\" cannot be a member of a replica group", site.0), flaws)
}

/// Returns an error if the table has any unmet requirements.
pub(super) fn judge_table(site: &SiteName, relation: &str, flaws: &[Flaw]) -> Result<()> {
    judge(&format!("{relation} at site \"{}\" cannot be a replica in a replica group", site.0), flaws)
}

fn judge(refusal: &str, flaws: &[Flaw]) -> Result<()> {
    if flaws.is_empty() {
        return Ok(());
    }
    let all = |part: fn(&Flaw) -> Option<&str>, between: &str| {
        flaws.iter().filter_map(part).collect::<Vec<_>>().join(between)
    };
    let (statements, settings) = (all(|f| f.statements.as_deref(), "; "), all(|f| f.setting.as_deref(), ", "));
    let mut hint = vec![];
    if !statements.is_empty() {
        hint.push(format!("Run at that server: {statements};"));
    }
    if !settings.is_empty() {
        hint.push(format!("Configure the server to start with {settings}."));
    }
    let message = format!("{refusal}: {}", all(|f| Some(&f.what), "; "));
    Err(Error::new(ErrorKind::NotInPrerequisiteState, message).hint(hint.join("\n")))
}
