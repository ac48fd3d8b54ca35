//! CREATE TABLE, CREATE MATERIALIZED VIEW and CREATE TOPIC, with columns and partitioning.
//!
//! Invariant: all three accept the same clauses. Unlike in PostgreSQL, the clauses may appear in any order, a table
//! with a query may have constraints and partitions, and a table that names its storage may omit its list of columns.

use super::words::{self, clause, eat};
use super::{constraint, option, session};
use crate::syntax::Keyword;
use crate::syntax::parser::{Parser, dml, expr, names, query, types};
use crate::syntax::tree::{
    ColumnDefinition, CreateTable, Expr, ExprKind, Name, ObjectKind, Partition, PartitionBound, PartitionBy,
    PartitionStrategy, Persistence, Phrase, RangeBound, Statement, TableElement, TableQuery, TableSource,
};
use atoll_model::{Error, ErrorKind, Result};

pub(super) fn create_table(p: &mut Parser, kind: ObjectKind, persistence: Persistence) -> Result<Statement> {
    let if_not_exists = words::if_not_exists(p)?;
    let name = if kind == ObjectKind::Topic { words::qualified_label(p)? } else { names::qualified_name(p)? };
    let mut table = CreateTable { if_not_exists, ..CreateTable::new(kind, name, persistence) };
    let mut query_columns = Vec::new();
    let mut has_shape = true;
    if kind == ObjectKind::Table && eat(p, "PARTITION OF") {
        let parent = names::qualified_name(p)?;
        table.elements = typed_elements(p)?;
        table.partition_of = Some(Partition { table: parent, bound: partition_bound(p)? });
    } else if kind == ObjectKind::Table && p.eat(Keyword::Of) {
        table.of_type = Some(names::any_name(p)?);
        table.elements = typed_elements(p)?;
    } else if !p.at('(') {
        has_shape = false;
    } else if !p.at_nth(1, ')') && (p.at_nth(2, ',') || p.at_nth(2, ')')) {
        query_columns = names::optional_column_names(p)?;
    } else {
        table.elements = words::possibly_empty_list(p, element)?;
    }
    while storage_clause(p, &mut table)? {}
    let names_storage = table.partition_by.is_some() || table.tablespace.is_some() || !table.options.is_empty();
    let needs_query =
        kind == ObjectKind::MaterializedView || !query_columns.is_empty() || !(has_shape || names_storage);
    if needs_query || (p.at(Keyword::As) && table.partition_of.is_none() && table.of_type.is_none()) {
        table.query = Some(table_query(p, kind, query_columns)?);
        while storage_clause(p, &mut table)? {}
    }
    Ok(Statement::CreateTable(Box::new(table)))
}

/// Parses one of the clauses after the columns into `table`. Returns false if there is none.
fn storage_clause(p: &mut Parser, table: &mut CreateTable) -> Result<bool> {
    if table.inherits.is_empty() && p.eat(Keyword::Inherits) {
        table.inherits = p.parenthesized_list(names::qualified_name)?;
    } else if table.partition_by.is_none() && clause(p, "PARTITION BY")? {
        table.partition_by = Some(partition_by(p)?);
    } else if table.access_method.is_none() && p.eat(Keyword::Using) {
        table.access_method = Some(p.col_id()?);
    } else if p.at(Keyword::With) {
        table.options.extend(option::with_options(p)?);
    } else if table.on_commit.is_none() && clause(p, "ON COMMIT")? {
        table.on_commit = Some(words::phrase(p)?);
    } else if table.tablespace.is_none() && p.eat(Keyword::Tablespace) {
        table.tablespace = Some(words::label(p)?);
    } else if table.site_options.is_empty() && p.at(Keyword::Options) {
        table.site_options = option::foreign_options(p)?;
    } else {
        return clause(p, "WITHOUT OIDS");
    }
    Ok(true)
}

fn table_query(p: &mut Parser, kind: ObjectKind, columns: Vec<Name>) -> Result<TableQuery> {
    p.expect(Keyword::As)?;
    let source = if kind == ObjectKind::Table && p.at(Keyword::Execute) {
        TableSource::Execute(session::execute(p)?)
    } else {
        TableSource::Query(Box::new(query::query(p)?))
    };
    Ok(TableQuery { columns, source, with_data: words::with_data(p)? })
}

fn element(p: &mut Parser) -> Result<TableElement> {
    if p.eat(Keyword::Like) {
        let table = names::qualified_name(p)?;
        let options = words::repeat(p, |p| match words::choose(p, [("INCLUDING", true), ("EXCLUDING", false)])? {
            Some(including) => Ok(Some((words::phrase(p)?, including))),
            None => Ok(None),
        })?;
        return Ok(TableElement::Like { table, options });
    }
    if constraint::at_table_constraint(p) {
        return Ok(TableElement::Constraint(Box::new(constraint::table_constraint(p)?)));
    }
    column_definition(p).map(TableElement::Column)
}

pub(super) fn column_definition(p: &mut Parser) -> Result<Box<ColumnDefinition>> {
    let name = p.identifier()?;
    let ty = Some(types::type_name(p)?);
    // As in ALTER COLUMN, the storage mode has no effect.
    p.optional(Keyword::Storage, name_or_default)?;
    let compression = p.optional(Keyword::Compression, name_or_default)?;
    let foreign_options = option::foreign_options(p)?;
    let (collation, constraints) = constraint::column_constraints(p)?;
    Ok(Box::new(ColumnDefinition { name, ty, compression, foreign_options, collation, constraints }))
}

pub(super) fn name_or_default(p: &mut Parser) -> Result<Name> {
    if p.at(Keyword::Default) { p.col_label() } else { p.col_id() }
}

/// Parses the optional elements of a table whose columns come from a type or a parent.
fn typed_elements(p: &mut Parser) -> Result<Vec<TableElement>> {
    if !p.at('(') {
        return Ok(Vec::new());
    }
    p.parenthesized_list(|p| {
        if constraint::at_table_constraint(p) {
            return Ok(TableElement::Constraint(Box::new(constraint::table_constraint(p)?)));
        }
        let name = p.identifier()?;
        clause(p, "WITH OPTIONS")?;
        let (collation, constraints) = constraint::column_constraints(p)?;
        let column =
            ColumnDefinition { name, ty: None, compression: None, foreign_options: Vec::new(), collation, constraints };
        Ok(TableElement::Column(Box::new(column)))
    })
}

pub(super) fn partition_by(p: &mut Parser) -> Result<PartitionBy> {
    let name = p.col_id()?;
    let keys = p.parenthesized_list(dml::partition_key)?;
    match PartitionStrategy::ALL.iter().find(|strategy| strategy.keywords().eq_ignore_ascii_case(&name)) {
        Some(&strategy) => Ok(PartitionBy { strategy, keys }),
        None => Err(Error::invalid_value(format!("unrecognized partitioning strategy \"{name}\""))),
    }
}

/// Parses `FOR VALUES …` or DEFAULT.
pub(super) fn partition_bound(p: &mut Parser) -> Result<PartitionBound> {
    if p.eat(Keyword::Default) {
        return Ok(PartitionBound::Default);
    }
    words::expect(p, "FOR VALUES")?;
    if p.eat(Keyword::In) {
        return p.parenthesized_list(expr::expr).map(PartitionBound::List);
    }
    if p.eat(Keyword::With) {
        return hash_bound(p);
    }
    p.expect(Keyword::From)?;
    let from = p.parenthesized_list(|p| expr::expr(p).map(range_bound))?;
    p.expect(Keyword::To)?;
    Ok(PartitionBound::Range { from, to: p.parenthesized_list(|p| expr::expr(p).map(range_bound))? })
}

fn range_bound(value: Expr) -> RangeBound {
    match &value.kind {
        ExprKind::Column(name) if name.len() == 1 && name[0] == "minvalue" => RangeBound::MinValue,
        ExprKind::Column(name) if name.len() == 1 && name[0] == "maxvalue" => RangeBound::MaxValue,
        _ => RangeBound::Value(value),
    }
}

fn hash_bound(p: &mut Parser) -> Result<PartitionBound> {
    let mut modulus = None::<u32>;
    let mut remainder = None::<u32>;
    for (position, name, value) in p.parenthesized_list(|p| Ok((p.position(), p.non_reserved_word()?, p.integer()?)))? {
        let slot = match name.as_str() {
            "modulus" => &mut modulus,
            "remainder" => &mut remainder,
            _ => {
                let message = format!("unrecognized hash partition bound specification \"{name}\"");
                return Err(p.error_at(ErrorKind::Syntax, message, position));
            }
        };
        if slot.replace(value.unsigned_abs()).is_some() {
            let message = format!("{name} for hash partition provided more than once");
            return Err(p.error_at(ErrorKind::DuplicateObject, message, position));
        }
    }
    let missing = |name: &str| Error::new(ErrorKind::Syntax, format!("{name} for hash partition must be specified"));
    Ok(PartitionBound::Hash {
        modulus: modulus.ok_or_else(|| missing("modulus"))?,
        remainder: remainder.ok_or_else(|| missing("remainder"))?,
    })
}
