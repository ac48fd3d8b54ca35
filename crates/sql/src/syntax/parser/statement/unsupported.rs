//! Statements of PostgreSQL that have no tree. They are identified by their first words and then skipped.
//!
//! Invariant: a valid statement of these kinds is never a syntax error, so the caller can reject it by name.

use super::words;
use crate::syntax::Keyword;
use crate::syntax::lexer::TokenKind;
use crate::syntax::parser::Parser;
use crate::syntax::tree::Statement;
use atoll_model::Result;

/// A kind of object, and the names of its CREATE, ALTER, DROP and COMMENT commands.
type ObjectCommands = (&'static str, [&'static str; 4]);

macro_rules! objects {
    ($($kind:literal),+ $(,)?) => {
        &[$((
            $kind,
            [
                concat!("CREATE ", $kind),
                concat!("ALTER ", $kind),
                concat!("DROP ", $kind),
                concat!("COMMENT ON ", $kind),
            ],
        )),+]
    };
}

/// A kind precedes those that are its prefixes.
const OBJECTS: &[ObjectCommands] = objects![
    "ACCESS METHOD",
    "ASSERTION",
    "CONVERSION",
    "FOREIGN DATA WRAPPER",
    "FOREIGN TABLE",
    "LANGUAGE",
    "OPERATOR CLASS",
    "OPERATOR FAMILY",
    "RULE",
    "SERVER",
    "SUBSCRIPTION",
    "TABLESPACE",
    "TEXT SEARCH PARSER",
    "TEXT SEARCH TEMPLATE",
    "TRANSFORM",
    "USER MAPPING",
];

const OTHER_COMMANDS: &[&str] = &[
    "ALTER SYSTEM",
    "ALTER TABLE ALL IN TABLESPACE",
    "ALTER INDEX ALL IN TABLESPACE",
    "ALTER MATERIALIZED VIEW ALL IN TABLESPACE",
    "LOAD",
    "SECURITY LABEL",
];

/// Returns the name of the command at the cursor if it has no tree.
pub(super) fn command(p: &Parser) -> Option<&'static str> {
    let (verb, mut distance) = match p.keyword()? {
        Keyword::Create => (0, 1),
        Keyword::Alter | Keyword::Load | Keyword::Security => (1, 1),
        Keyword::Drop => (2, 1),
        Keyword::Comment if p.at_nth(1, Keyword::On) => (3, 2),
        _ => return None,
    };
    if let Some(command) = OTHER_COMMANDS.iter().copied().find(|command| words::at(p, command)) {
        return Some(command);
    }
    if p.at(Keyword::Load) || p.at(Keyword::Security) {
        return None;
    }
    for modifier in ["OR REPLACE", "DEFAULT", "TRUSTED", "PROCEDURAL"] {
        if words::at_nth(p, distance, modifier) {
            distance += modifier.split(' ').count();
        }
    }
    let (kind, commands) = OBJECTS.iter().find(|(kind, _)| words::at_nth(p, distance, kind))?;
    // A user can be named `mapping`.
    let is_user = *kind == "USER MAPPING" && !matches!(p.keyword_nth(distance + 2), Some(Keyword::For | Keyword::If));
    (!is_user).then_some(commands[verb])
}

/// Skips the statement. A semicolon in parentheses, as in CREATE RULE, does not end it.
pub(super) fn statement(p: &mut Parser) -> Result<Statement> {
    let command = command(p).ok_or_else(|| p.unexpected())?;
    let start = p.offset();
    let mut depth = 0_usize;
    while depth > 0 || !p.at_statement_end() {
        match p.peek() {
            TokenKind::Symbol('(') => depth += 1,
            TokenKind::Symbol(')') => depth = depth.checked_sub(1).ok_or_else(|| p.unexpected())?,
            TokenKind::Invalid | TokenKind::End => return Err(p.unexpected()),
            _ => {}
        }
        p.advance();
    }
    Ok(Statement::Unsupported { command, text: p.text()[start..p.previous_end()].to_owned() })
}
