//! EXPLAIN, LOCK, TRUNCATE, DO, CALL and the maintenance statements.
//!
//! Invariant: the keywords of the older syntax become options, so each statement has one list of options.

use super::words::{self, eat};
use super::{create, option, session};
use crate::syntax::Keyword;
use crate::syntax::parser::{Parser, call, dml, from, names};
use crate::syntax::tree::{Maintenance, Name, Reindex, ReindexScope, Statement, TableLockMode, UtilityOption};
use atoll_model::{Error, ErrorKind, Result};

pub(super) fn explain(p: &mut Parser) -> Result<Statement> {
    p.advance();
    let position = p.position();
    let mut options = option::options_or_keywords(p, &["analyze", "verbose"])?;
    if p.is_lenient() && p.eat_word("format") {
        options.push(UtilityOption { name: "format".into(), value: Some(option::simple_value(p)?), position });
    }
    let statement = match p.keyword() {
        Some(Keyword::Declare) => session::declare(p)?,
        Some(Keyword::Execute) => Statement::Execute(session::execute(p)?),
        Some(Keyword::Refresh) => refresh(p)?,
        Some(Keyword::Create) => create::table_with_query(p)?,
        _ => Statement::Dml(dml::dml(p)?),
    };
    Ok(Statement::Explain { options, statement: Box::new(statement) })
}

pub(super) fn lock(p: &mut Parser) -> Result<Statement> {
    p.advance();
    p.eat(Keyword::Table);
    let tables = p.comma_list(from::table_reference)?;
    let mut mode = TableLockMode::AccessExclusive;
    if p.eat(Keyword::In) {
        mode = words::phrase(p)?;
        p.expect(Keyword::Mode)?;
    }
    Ok(Statement::Lock { tables, mode, no_wait: p.eat(Keyword::Nowait) })
}

pub(super) fn truncate(p: &mut Parser) -> Result<Statement> {
    p.advance();
    p.eat(Keyword::Table);
    let tables = p.comma_list(from::table_reference)?;
    let restart = words::choose(p, [("RESTART IDENTITY", true), ("CONTINUE IDENTITY", false)])?;
    Ok(Statement::Truncate { tables, restart_identity: restart.unwrap_or(false), cascade: words::cascade(p) })
}

/// VACUUM and ANALYZE.
pub(super) fn maintenance(p: &mut Parser) -> Result<Statement> {
    let is_vacuum = p.at(Keyword::Vacuum);
    p.advance();
    let keywords: &[&str] = if is_vacuum { &["full", "freeze", "verbose", "analyze"] } else { &["verbose"] };
    let options = option::options_or_keywords(p, keywords)?;
    let mut tables = Vec::new();
    if !p.at_statement_end() {
        tables = p.comma_list(|p| Ok((from::table_reference(p)?.name, names::optional_column_names(p)?)))?;
    }
    let arguments = Maintenance { options, tables };
    Ok(if is_vacuum { Statement::Vacuum(arguments) } else { Statement::Analyze(arguments) })
}

pub(super) fn reindex(p: &mut Parser) -> Result<Statement> {
    p.advance();
    let mut options = option::utility_options(p)?;
    let scope: ReindexScope = words::phrase(p)?;
    options.extend(option::keyword_options(p, &["concurrently"]));
    let position = p.position();
    let name = match scope {
        ReindexScope::Index | ReindexScope::Table => names::qualified_name(p)?,
        ReindexScope::Database | ReindexScope::System if p.at_statement_end() => {
            return Err(p.unsupported("REINDEX without a database name"));
        }
        _ => names::unqualified(p.col_id()?, position),
    };
    Ok(Statement::Reindex(Box::new(Reindex { scope, name, options })))
}

pub(super) fn cluster(p: &mut Parser) -> Result<Statement> {
    p.advance();
    let options = option::options_or_keywords(p, &["verbose"])?;
    if p.at_statement_end() {
        return Ok(Statement::Cluster { options, table: None, index: None });
    }
    if p.at_nth(1, Keyword::On) {
        let index = Some(p.col_id()?);
        p.advance();
        return Ok(Statement::Cluster { options, table: Some(names::qualified_name(p)?), index });
    }
    let table = Some(names::qualified_name(p)?);
    Ok(Statement::Cluster { options, table, index: p.optional(Keyword::Using, Parser::col_id)? })
}

pub(super) fn refresh(p: &mut Parser) -> Result<Statement> {
    words::expect(p, "REFRESH MATERIALIZED VIEW")?;
    let concurrently = p.eat(Keyword::Concurrently);
    let name = names::qualified_name(p)?;
    Ok(Statement::RefreshMaterializedView { name, concurrently, with_data: words::with_data(p)? })
}

pub(super) fn do_block(p: &mut Parser) -> Result<Statement> {
    p.advance();
    let mut language = None::<Name>;
    let mut code = None::<Name>;
    loop {
        let position = p.position();
        let previous =
            if eat(p, "LANGUAGE") { language.replace(words::word_or_string(p)?) } else { code.replace(p.string()?) };
        if previous.is_some() {
            return Err(option::redundant(p, position));
        }
        if p.at_statement_end() {
            let code = code.ok_or_else(|| Error::new(ErrorKind::Syntax, "no inline code specified"))?;
            return Ok(Statement::Do { language, code });
        }
    }
}

pub(super) fn call(p: &mut Parser) -> Result<Statement> {
    p.advance();
    Ok(Statement::Call(Box::new(p.nested(call::application)?)))
}
