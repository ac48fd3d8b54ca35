//! Atoll's statements about repositories, backups, restores and standbys.
//!
//! Invariant: the value of an option is always written as a string.

use super::phrases::{IF_EXISTS, IF_NOT_EXISTS, when, write_parenthesized, write_string};
use crate::syntax::deparse::{Commas, Quoted, quote_literal, write_optional};
use crate::syntax::tree::{BackupAction, BackupLocation, Name, RepositoryAction, StandbyAction};
use std::fmt::{self, Display, Formatter};

pub(super) fn write_repository(f: &mut Formatter<'_>, name: &str, action: &RepositoryAction) -> fmt::Result {
    let name = Quoted(name);
    match action {
        RepositoryAction::Create { if_not_exists, options } => {
            write!(f, "CREATE REPOSITORY{} {name}", when(*if_not_exists, IF_NOT_EXISTS))?;
            write_parenthesized(f, " OPTIONS ", options)
        }
        RepositoryAction::Alter(changes) => write!(f, "ALTER REPOSITORY {name} OPTIONS ({})", Commas(changes)),
        RepositoryAction::Drop { if_exists } => write!(f, "DROP REPOSITORY{} {name}", when(*if_exists, IF_EXISTS)),
    }
}

pub(super) fn write_operation(f: &mut Formatter<'_>, action: &BackupAction, location: &BackupLocation) -> fmt::Result {
    match action {
        BackupAction::Create(options) => {
            write!(f, "BACKUP TO {location}")?;
            write_options(f, options)
        }
        BackupAction::List => write!(f, "SHOW BACKUPS IN {location}"),
        BackupAction::Verify { id, all, options } => {
            f.write_str("VERIFY BACKUP")?;
            write_string(f, " ", id)?;
            write!(f, "{} IN {location}", when(*all, " ALL"))?;
            write_options(f, options)
        }
        BackupAction::Restore(restore) => {
            f.write_str("RESTORE")?;
            write_optional(f, " TABLE ", restore.table.as_ref())?;
            write_optional(f, " AS ", restore.new_name.as_ref())?;
            write!(f, " FROM {location}")?;
            write_optional(f, " AS OF ", restore.as_of.as_deref().map(quote_literal))?;
            write_options(f, &restore.options)
        }
    }
}

pub(super) fn write_standby(f: &mut Formatter<'_>, action: &StandbyAction) -> fmt::Result {
    match action {
        StandbyAction::Start { repository, options } => {
            write!(f, "START STANDBY FROM {}", Quoted(repository))?;
            write_options(f, options)
        }
        StandbyAction::Promote { as_of, options } => {
            f.write_str("PROMOTE")?;
            write_optional(f, " AS OF ", as_of.as_deref().map(quote_literal))?;
            write_options(f, options)
        }
        StandbyAction::Demote(options) => {
            f.write_str("DEMOTE")?;
            write_options(f, options)
        }
    }
}

pub(super) fn write_undo(f: &mut Formatter<'_>, id: &str, options: &[(Name, String)]) -> fmt::Result {
    write!(f, "UNDO TRANSACTION {}", quote_literal(id))?;
    write_options(f, options)
}

fn write_options(f: &mut Formatter<'_>, options: &[(Name, String)]) -> fmt::Result {
    let entries = options.iter().map(|(name, value)| format!("{} = {}", Quoted(name), quote_literal(value)));
    write_parenthesized(f, " WITH ", &entries.collect::<Vec<_>>())
}

impl Display for BackupLocation {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            BackupLocation::Repository(name) => Quoted(name).fmt(f),
            BackupLocation::Url(url, options) => {
                f.write_str(&quote_literal(&url.0))?;
                write_parenthesized(f, " OPTIONS ", options)
            }
        }
    }
}
