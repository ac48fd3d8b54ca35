//! The DDL binder. Turns a statement and a catalog into a sequence of steps: catalog changes, and the validation
//! queries and row copies to run between them.
//!
//! Invariants: binding has no side effects. Names and types are validated as far as the statement allows, and
//! [`atoll_model::Catalog::apply`] validates the rest. Definitions that Atoll could not enforce later, such as a CHECK
//! that is not a predicate over the row or an option of an unimplemented protocol, are rejected here with the reason.

mod alter;
mod alter_column;
mod alter_constraint;
mod binder;
mod column;
mod comment;
mod constraint;
mod consumer;
mod create;
mod database;
mod drop;
mod endpoint;
mod expression;
mod fragment;
mod grant;
mod import;
mod index;
mod leaderless;
mod names;
mod options;
mod owner;
mod parameters;
mod placement;
mod primary_key;
mod roles;
mod sequence;
mod site;
mod stars;
mod steps;
#[cfg(test)]
mod tests;
mod topic;
mod types;
mod validation;
mod view;

pub(crate) use binder::Binder;
pub(crate) use column::columns_from_query;
pub(crate) use consumer::consumer_definition;
pub(crate) use create::create_table;
pub(crate) use endpoint::endpoint_name;
pub(crate) use grant::user_relation_name;
pub(crate) use import::{check_import, import_schema};
pub(crate) use names::{own_name, plain_name, public_name, table_name, undefined_table};
pub(crate) use steps::{BoundDdl, DdlStep};
pub(crate) use types::sql_type;

use atoll_model::Result;
use atoll_sql::syntax::tree::Statement;

/// Binds a statement. Returns `None` if it is not supported DDL, or if the caller must first obtain the input for
/// [`create_table`] (the columns of a query) or [`import_schema`] (the tables of a site).
pub(crate) fn bind(statement: &Statement, binder: &Binder<'_>) -> Result<Option<BoundDdl>> {
    for bind in [roles::bind, grant::bind, owner::bind, site::bind, endpoint::bind, topic::bind, consumer::bind] {
        if let Some(bound) = bind(statement, binder)? {
            return Ok(Some(bound));
        }
    }
    let bound = match statement {
        Statement::CreateTable(create) if create.query.is_none() => create_table(binder, create, None),
        Statement::AlterTable(alter) => alter::alter_table(binder, alter),
        Statement::AlterObject(alter) => alter::alter_object(binder, alter),
        Statement::CreateIndex(create) => index::create_index(binder, create),
        Statement::CreateView(create) => view::create_view(binder, create),
        Statement::CreateSequence(create) => sequence::create_sequence(binder, create),
        Statement::AlterSequence { name, if_exists, options } => {
            sequence::alter_sequence(binder, name, *if_exists, options)
        }
        Statement::Drop(objects) => drop::drop_objects(binder, objects),
        Statement::Truncate { tables, restart_identity, cascade } => {
            drop::truncate(binder, tables, *restart_identity, *cascade)
        }
        Statement::Comment { object, text } => comment::comment(binder, object, text.as_deref()),
        Statement::CreateSchema(create) => database::create_schema(create),
        Statement::CreateExtension(create) => database::create_extension(create),
        _ => return Ok(None),
    };
    bound.map(Some)
}
