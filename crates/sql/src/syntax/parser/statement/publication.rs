//! CREATE PUBLICATION and ALTER PUBLICATION.
//!
//! Invariant: an object without TABLE or TABLES IN SCHEMA has the kind of the one before it.

use super::option::{storage_options, with_options};
use super::words::{self, eat};
use crate::syntax::parser::{Parser, expr, from, names};
use crate::syntax::tree::{Name, PublicationAction, PublicationObject, Statement};
use atoll_model::{ErrorKind, Result};

pub(super) fn create_publication(p: &mut Parser) -> Result<Statement> {
    let name = p.col_id()?;
    let all_tables = eat(p, "FOR ALL TABLES");
    let objects = if !all_tables && eat(p, "FOR") { objects(p)? } else { Vec::new() };
    let action = PublicationAction::Create { all_tables, objects, options: with_options(p)? };
    Ok(Statement::Publication(name, Box::new(action)))
}

pub(super) fn alter_publication(p: &mut Parser, name: Name) -> Result<Statement> {
    let action = if eat(p, "ADD") {
        PublicationAction::Add(objects(p)?)
    } else if eat(p, "DROP") {
        PublicationAction::Drop(objects(p)?)
    } else {
        words::expect(p, "SET")?;
        if p.at('(') { PublicationAction::SetOptions(storage_options(p)?) } else { PublicationAction::Set(objects(p)?) }
    };
    Ok(Statement::Publication(name, Box::new(action)))
}

fn objects(p: &mut Parser) -> Result<Vec<PublicationObject>> {
    let mut is_schema = None;
    p.comma_list(|p| {
        if eat(p, "TABLES IN SCHEMA") {
            is_schema = Some(true);
        } else if eat(p, "TABLE") {
            is_schema = Some(false);
        }
        match is_schema {
            Some(true) if eat(p, "CURRENT_SCHEMA") => Ok(PublicationObject::Schema(None)),
            Some(true) => Ok(PublicationObject::Schema(Some(p.col_id()?))),
            Some(false) => table(p),
            None => Err(p.error_at(ErrorKind::Syntax, "invalid publication object list", p.position()).detail(
                "One of TABLE or TABLES IN SCHEMA must be specified before a standalone table or schema name.",
            )),
        }
    })
}

fn table(p: &mut Parser) -> Result<PublicationObject> {
    let name = from::table_reference(p)?.name;
    let columns = names::optional_column_names(p)?;
    let filter = words::after(p, "WHERE", |p| p.parenthesized(expr::expr))?;
    Ok(PublicationObject::Table { name, columns, filter: filter.map(Box::new) })
}
