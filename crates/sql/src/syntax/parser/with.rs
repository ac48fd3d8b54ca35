//! WITH and its common table expressions.
//!
//! Invariant: the clause is parsed before the kind of its statement is known, so all statements share this module.

use super::constant::constant;
use super::names::optional_column_names;
use super::{Parser, dml};
use crate::syntax::Keyword as K;
use crate::syntax::tree::{CommonTable, CycleClause, Position, SearchClause, With};
use atoll_model::Result;

/// A WITH clause and the position of its keyword.
pub(super) struct WithClause {
    pub with: With,
    pub position: Position,
}

/// Parses WITH if it is present.
pub(super) fn with_clause(p: &mut Parser) -> Result<Option<WithClause>> {
    let position = p.position();
    p.optional(K::With, |p| {
        // RECURSIVE is the first table's name if no name follows.
        let recursive = p.at_col_id_nth(1) && p.eat(K::Recursive);
        Ok(WithClause { with: With { recursive, tables: p.comma_list(common_table)? }, position })
    })
}

fn common_table(p: &mut Parser) -> Result<CommonTable> {
    let name = p.identifier()?;
    let columns = optional_column_names(p)?;
    p.expect(K::As)?;
    let materialized =
        if p.eat_phrase(&[K::Not, K::Materialized])? { Some(false) } else { p.eat(K::Materialized).then_some(true) };
    let statement = p.parenthesized(dml::dml)?;
    Ok(CommonTable { name, columns, materialized, statement, search: search(p)?, cycle: cycle(p)? })
}

fn search(p: &mut Parser) -> Result<Option<SearchClause>> {
    let position = p.position();
    p.optional(K::Search, |p| {
        let breadth_first = p.at(K::Breadth);
        p.expect_all(&[if breadth_first { K::Breadth } else { K::Depth }, K::First, K::By])?;
        let columns = p.comma_list(Parser::col_id)?;
        p.expect(K::Set)?;
        Ok(SearchClause { breadth_first, columns, sequence_column: p.col_id()?, position })
    })
}

fn cycle(p: &mut Parser) -> Result<Option<Box<CycleClause>>> {
    let position = p.position();
    p.optional(K::Cycle, |p| {
        let columns = p.comma_list(Parser::col_id)?;
        p.expect(K::Set)?;
        let mark_column = p.col_id()?;
        let marks = p.optional(K::To, |p| {
            let mark = constant(p)?;
            p.expect(K::Default)?;
            Ok((mark, constant(p)?))
        })?;
        p.expect(K::Using)?;
        Ok(Box::new(CycleClause { columns, mark_column, marks, path_column: p.col_id()?, position }))
    })
}
