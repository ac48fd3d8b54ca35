//! Transactions, prepared statements, cursors and notifications.
//!
//! Invariant: a noise word such as SAVEPOINT or NEXT is a name if it ends the statement.

use super::option;
use super::words::{self, eat, eat_unless_last};
use crate::syntax::Keyword;
use crate::syntax::lexer::TokenKind;
use crate::syntax::parser::{Parser, dml, expr, from, query, types};
use crate::syntax::tree::{
    DeclareCursor, Execute, FetchDirection, Name, Prepare, Statement, TransactionControl, TransactionMode,
};
use atoll_model::{Error, ErrorKind, Result};

/// BEGIN and START TRANSACTION.
pub(super) fn begin(p: &mut Parser) -> Result<Statement> {
    if words::clause(p, "START TRANSACTION")? {
        return Ok(Statement::Transaction(TransactionControl::Start(transaction_modes(p)?)));
    }
    p.advance();
    skip_noise_word(p);
    Ok(Statement::Transaction(TransactionControl::Begin(transaction_modes(p)?)))
}

fn skip_noise_word(p: &mut Parser) {
    if !p.eat(Keyword::Work) {
        p.eat(Keyword::Transaction);
    }
}

/// Parses any number of modes. Commas between them are optional.
pub(super) fn transaction_modes(p: &mut Parser) -> Result<Vec<TransactionMode>> {
    let mut modes = Vec::new();
    loop {
        let required = !modes.is_empty() && p.eat(',');
        match transaction_mode(p)? {
            Some(mode) => modes.push(mode),
            None if required => return Err(p.unexpected()),
            None => return Ok(modes),
        }
    }
}

fn transaction_mode(p: &mut Parser) -> Result<Option<TransactionMode>> {
    if words::clause(p, "ISOLATION LEVEL")? {
        return Ok(Some(TransactionMode::Isolation(words::phrase(p)?)));
    }
    if let Some(time) = from::system_time(p)? {
        return Ok(Some(TransactionMode::SystemTime(time)));
    }
    let modes = [
        ("READ ONLY", TransactionMode::ReadOnly(true)),
        ("READ WRITE", TransactionMode::ReadOnly(false)),
        ("DEFERRABLE", TransactionMode::Deferrable(true)),
        ("NOT DEFERRABLE", TransactionMode::Deferrable(false)),
    ];
    words::choose(p, modes)
}

/// COMMIT, END, ROLLBACK and ABORT.
pub(super) fn end(p: &mut Parser) -> Result<Statement> {
    if eat(p, "COMMIT PREPARED") {
        return Ok(Statement::Transaction(TransactionControl::CommitPrepared(p.string()?)));
    }
    if eat(p, "ROLLBACK PREPARED") {
        return Ok(Statement::Transaction(TransactionControl::RollbackPrepared(p.string()?)));
    }
    let verb = p.keyword();
    p.advance();
    skip_noise_word(p);
    if verb == Some(Keyword::Rollback) && p.eat(Keyword::To) {
        return Ok(Statement::Transaction(TransactionControl::RollbackTo(savepoint_name(p)?)));
    }
    let chain = words::choose(p, [("AND CHAIN", true), ("AND NO CHAIN", false)])?.unwrap_or(false);
    Ok(Statement::Transaction(match verb {
        Some(Keyword::Commit | Keyword::End) => TransactionControl::Commit { chain },
        _ => TransactionControl::Rollback { chain },
    }))
}

/// SAVEPOINT and RELEASE.
pub(super) fn savepoint(p: &mut Parser) -> Result<Statement> {
    if p.eat(Keyword::Release) {
        return Ok(Statement::Transaction(TransactionControl::Release(savepoint_name(p)?)));
    }
    p.advance();
    Ok(Statement::Transaction(TransactionControl::Savepoint(p.col_id()?)))
}

fn savepoint_name(p: &mut Parser) -> Result<Name> {
    eat_unless_last(p, "SAVEPOINT");
    p.col_id()
}

pub(super) fn prepare(p: &mut Parser) -> Result<Statement> {
    p.advance();
    if matches!(p.peek_nth(1), TokenKind::String(_)) && p.eat(Keyword::Transaction) {
        return Ok(Statement::Transaction(TransactionControl::Prepare(p.string()?)));
    }
    let name = p.col_id()?;
    let parameter_types = if p.at('(') { p.parenthesized_list(types::type_name)? } else { Vec::new() };
    p.expect(Keyword::As)?;
    Ok(Statement::Prepare(Box::new(Prepare { name, parameter_types, statement: dml::dml(p)? })))
}

pub(super) fn execute(p: &mut Parser) -> Result<Execute> {
    p.advance();
    let name = p.col_id()?;
    let arguments = if p.at('(') { p.parenthesized_list(expr::expr)? } else { Vec::new() };
    Ok(Execute { name, arguments })
}

pub(super) fn deallocate(p: &mut Parser) -> Result<Statement> {
    p.advance();
    eat_unless_last(p, "PREPARE");
    words::name_or_all(p).map(Statement::Deallocate)
}

pub(super) fn declare(p: &mut Parser) -> Result<Statement> {
    p.advance();
    let name = p.col_id()?;
    let mut binary = false;
    let mut insensitive = None;
    let mut scroll = None;
    while !p.eat(Keyword::Cursor) {
        if p.eat(Keyword::Binary) {
            binary = true;
        } else if let Some(value) = words::choose(p, [("SCROLL", true), ("NO SCROLL", false)])? {
            set_cursor_option(&mut scroll, value, "SCROLL and NO SCROLL")?;
        } else {
            let value = words::one_of(p, [("INSENSITIVE", true), ("ASENSITIVE", false)])?;
            set_cursor_option(&mut insensitive, value, "ASENSITIVE and INSENSITIVE")?;
        }
    }
    let hold = words::choose(p, [("WITH HOLD", true), ("WITHOUT HOLD", false)])?.unwrap_or(false);
    p.expect(Keyword::For)?;
    let query = query::query(p)?;
    Ok(Statement::DeclareCursor(Box::new(DeclareCursor { name, binary, insensitive, scroll, hold, query })))
}

fn set_cursor_option(option: &mut Option<bool>, value: bool, alternatives: &str) -> Result<()> {
    if option.replace(value) == Some(!value) {
        return Err(Error::new(ErrorKind::InvalidCursorDefinition, format!("cannot specify both {alternatives}")));
    }
    Ok(())
}

/// FETCH and MOVE.
pub(super) fn fetch(p: &mut Parser) -> Result<Statement> {
    let is_move = p.at(Keyword::Move);
    p.advance();
    let direction = fetch_direction(p)?;
    if !p.eat(Keyword::From) {
        p.eat(Keyword::In);
    }
    let cursor = p.col_id()?;
    Ok(if is_move { Statement::Move { direction, cursor } } else { Statement::Fetch { direction, cursor } })
}

fn fetch_direction(p: &mut Parser) -> Result<FetchDirection> {
    let fixed = [
        ("NEXT", FetchDirection::Forward(1)),
        ("PRIOR", FetchDirection::Backward(1)),
        ("FIRST", FetchDirection::Absolute(1)),
        ("LAST", FetchDirection::Absolute(-1)),
    ];
    if let Some((_, direction)) = fixed.into_iter().find(|(word, _)| eat_unless_last(p, word)) {
        return Ok(direction);
    }
    if eat_unless_last(p, "ABSOLUTE") {
        return words::signed_integer(p).map(FetchDirection::Absolute);
    }
    if eat_unless_last(p, "RELATIVE") {
        return words::signed_integer(p).map(FetchDirection::Relative);
    }
    let backward = !eat_unless_last(p, "FORWARD") && eat_unless_last(p, "BACKWARD");
    if p.eat(Keyword::All) {
        return Ok(if backward { FetchDirection::BackwardAll } else { FetchDirection::ForwardAll });
    }
    let count = if option::at_number(p) { words::signed_integer(p)? } else { 1 };
    Ok(if backward { FetchDirection::Backward(count) } else { FetchDirection::Forward(count) })
}

pub(super) fn close(p: &mut Parser) -> Result<Statement> {
    p.advance();
    words::name_or_all(p).map(Statement::CloseCursor)
}

/// LISTEN, UNLISTEN and NOTIFY.
pub(super) fn notification(p: &mut Parser) -> Result<Statement> {
    if p.eat(Keyword::Listen) {
        return p.col_id().map(Statement::Listen);
    }
    if p.eat(Keyword::Unlisten) {
        return Ok(Statement::Unlisten(if p.eat('*') { None } else { Some(p.col_id()?) }));
    }
    p.advance();
    Ok(Statement::Notify { channel: p.col_id()?, payload: p.optional(',', Parser::string)? })
}
