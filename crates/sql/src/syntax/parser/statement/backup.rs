//! Atoll's statements about repositories, backups, restores and standbys.
//!
//! Invariant: no valid statement of PostgreSQL is taken for one of these. `SHOW backups` still shows a setting.

use super::{Rule, option, words};
use crate::syntax::Keyword;
use crate::syntax::parser::Parser;
use crate::syntax::tree::{
    BackupAction, BackupLocation, ClusterOperation, Name, OptionValue, RepositoryAction, Restore, Secret,
    StandbyAction, Statement,
};
use atoll_model::Result;

/// Returns the rule for the statement at the cursor, if it is one of these.
pub(super) fn select_rule(p: &Parser) -> Option<Rule> {
    let rule: Rule = match p.keyword() {
        Some(Keyword::Create | Keyword::Alter | Keyword::Drop) if p.at_word_nth(1, "REPOSITORY") => repository,
        Some(Keyword::Show) if words::at_nth(p, 1, "BACKUPS IN") => list,
        None if p.at_word("BACKUP") => backup,
        None if p.at_word("RESTORE") => restore,
        None if p.at_word("UNDO") => undo,
        None if words::at(p, "VERIFY BACKUP") => verify,
        Some(Keyword::Start) if p.at_word_nth(1, "STANDBY") => standby,
        None if p.at_word("PROMOTE") || p.at_word("DEMOTE") => standby,
        _ => return None,
    };
    Some(rule)
}

fn repository(p: &mut Parser) -> Result<Statement> {
    let (name, action) = if words::eat(p, "CREATE REPOSITORY") {
        let if_not_exists = words::if_not_exists(p)?;
        (p.col_label()?, RepositoryAction::Create { if_not_exists, options: option::foreign_options(p)? })
    } else if words::eat(p, "ALTER REPOSITORY") {
        (p.col_label()?, RepositoryAction::Alter(option::foreign_option_changes(p)?))
    } else {
        words::expect(p, "DROP REPOSITORY")?;
        let if_exists = words::if_exists(p);
        (p.col_label()?, RepositoryAction::Drop { if_exists })
    };
    Ok(Statement::Repository(name, Box::new(action)))
}

fn backup(p: &mut Parser) -> Result<Statement> {
    let location = location(p, "BACKUP TO")?;
    Ok(operation(BackupAction::Create(options(p)?), location))
}

fn list(p: &mut Parser) -> Result<Statement> {
    Ok(operation(BackupAction::List, location(p, "SHOW BACKUPS IN")?))
}

fn verify(p: &mut Parser) -> Result<Statement> {
    words::expect(p, "VERIFY BACKUP")?;
    let id = if p.at_string() { Some(p.string()?) } else { None };
    let all = id.is_none() && p.eat(Keyword::All);
    let location = location(p, "IN")?;
    Ok(operation(BackupAction::Verify { id, all, options: options(p)? }, location))
}

fn restore(p: &mut Parser) -> Result<Statement> {
    p.expect_word("RESTORE")?;
    let table = p.optional(Keyword::Table, words::qualified_label)?;
    let new_name = if table.is_some() { p.optional(Keyword::As, words::qualified_label)? } else { None };
    let location = location(p, "FROM")?;
    let as_of = words::after(p, "AS OF", Parser::string)?.map(String::from);
    let restore = Restore { table, new_name, as_of, options: options(p)? };
    Ok(operation(BackupAction::Restore(Box::new(restore)), location))
}

fn standby(p: &mut Parser) -> Result<Statement> {
    let action = if p.eat_word("PROMOTE") {
        let as_of = words::after(p, "AS OF", Parser::string)?.map(String::from);
        StandbyAction::Promote { as_of, options: options(p)? }
    } else if p.eat_word("DEMOTE") {
        StandbyAction::Demote(options(p)?)
    } else {
        words::expect(p, "START STANDBY FROM")?;
        StandbyAction::Start { repository: p.col_label()?, options: options(p)? }
    };
    Ok(Statement::ClusterOperation(Box::new(ClusterOperation::Standby(action))))
}

fn undo(p: &mut Parser) -> Result<Statement> {
    words::expect(p, "UNDO TRANSACTION")?;
    Ok(Statement::UndoTransaction { id: p.string()?, options: options(p)? })
}

fn operation(action: BackupAction, location: BackupLocation) -> Statement {
    Statement::ClusterOperation(Box::new(ClusterOperation::Backup(action, location)))
}

/// Parses `introducer` and a location.
fn location(p: &mut Parser, introducer: &str) -> Result<BackupLocation> {
    words::expect(p, introducer)?;
    if p.at_string() {
        Ok(BackupLocation::Url(Secret(p.string()?), option::foreign_options(p)?))
    } else {
        p.col_label().map(BackupLocation::Repository)
    }
}

/// Parses `[WITH (name [= value], …)]`.
fn options(p: &mut Parser) -> Result<Vec<(Name, String)>> {
    if !p.eat_word("WITH") {
        return Ok(Vec::new());
    }
    p.parenthesized_list(|p| {
        let name = p.col_label()?;
        let value = match p.optional('=', option::simple_value)? {
            None => "true".to_owned(),
            Some(OptionValue::String(text)) => text.into(),
            Some(number) => number.to_string(),
        };
        Ok((name, value))
    })
}
