//! What is said of a server, or a table of it, that cannot serve a replica group, whatever the engine.
//!
//! Invariant: a refusal tells all that was found, and what mends all of it, in an order in which that can be done.

use super::name::SiteName;
use atoll_model::{Error, ErrorKind, Result};

/// Something that is wrong, and its remedy.
pub(super) struct Flaw {
    /// A clause about the server or the table.
    what: String,
    statements: Option<String>,
    /// For the server's configuration, without which the flaw would be back with its next start.
    setting: Option<String>,
}

impl Flaw {
    pub(super) fn new(what: impl Into<String>) -> Self {
        Flaw { what: what.into(), statements: None, setting: None }
    }

    /// These statements mend it.
    pub(super) fn run(self, statements: impl Into<String>) -> Self {
        Flaw { statements: Some(statements.into()), ..self }
    }

    /// The server has to start with this setting.
    pub(super) fn configure(self, name: &str, value: &str) -> Self {
        Flaw { setting: Some(format!("{name} = {value}")), ..self }
    }
}

/// Refuses a server that has flaws.
pub(super) fn judge_server(site: &SiteName, flaws: &[Flaw]) -> Result<()> {
    judge(&format!("site \"{}\" cannot be a member of a replica group", site.0), flaws)
}

/// Refuses a table that has flaws.
pub(super) fn judge_table(site: &SiteName, relation: &str, flaws: &[Flaw]) -> Result<()> {
    judge(&format!("{relation} at site \"{}\" cannot be a copy in a replica group", site.0), flaws)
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
        hint.push(format!("Have it start with {settings}."));
    }
    let message = format!("{refusal}: {}", all(|f| Some(&f.what), "; "));
    Err(Error::new(ErrorKind::NotInPrerequisiteState, message).hint(hint.join("\n")))
}
