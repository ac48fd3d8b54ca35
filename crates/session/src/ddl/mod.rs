//! The DDL binder. Turns a statement and a catalog into a sequence of steps: catalog changes, and the validation
//! queries and row copies to run between them.
//!
//! Invariants: binding has no side effects. Names and types are validated as far as the statement allows, and
//! [`atoll_model::Catalog::apply`] validates the rest. Definitions that Atoll could not enforce later, such as a CHECK
//! that is not a predicate over the row or an option of an unimplemented protocol, are rejected here with the reason.

mod alter;
mod alter_column;
mod alter_constraint;
mod alter_options;
mod binder;
mod cascade;
pub(crate) mod changefeed;
mod collation;
mod column;
mod column_type;
mod comment;
mod constraint;
mod consumer;
mod create;
mod database;
mod dependents;
mod domain;
mod drop;
mod endpoint;
mod expression;
mod extension;
mod fragment;
mod generated;
mod grant;
mod import;
mod index;
mod index_constraint;
mod index_method;
pub(crate) mod layout;
mod leaderless;
mod like;
mod names;
mod not_null;
mod object;
mod options;
mod owner;
mod ownership;
mod partition;
mod partition_key;
mod partition_member;
mod placement;
mod rebuild;
mod rename;
mod repository;
mod roles;
pub(crate) mod routine;
mod rules;
mod sequence;
mod site;
mod steps;
mod stored;
pub(crate) mod subscription;
mod table_constraint;
#[cfg(test)]
mod tests;
mod topic;
mod type_definition;
mod types;
mod user_type;
mod validation;
mod view;

pub(crate) use binder::Binder;
pub(crate) use column::columns_from_query;
pub(crate) use consumer::consumer_definition;
pub(crate) use create::create_table;
pub(crate) use database::{drop_silently, schema_and_owner};
pub(crate) use endpoint::endpoint_name;
pub(crate) use grant::{incomplete_grant, parse_privileges, user_relation_name};
pub(crate) use import::{check_import, import_schema};
pub(crate) use index::reindex_targets;
pub(crate) use index_constraint::constraint_names;
pub(crate) use names::{check_schema_create, own_name, plain_name, public_name, table_name, undefined_table};
pub(crate) use roles::{check_granted_by, grantee, role_name};
pub(crate) use sequence::check_within_limits;
pub(crate) use steps::{BoundDdl, CopyRole, DdlStep};
pub(crate) use types::parameter_type;
pub(crate) use validation::{contains_nulls, stored_path};

use atoll_model::Result;
use atoll_sql::syntax::tree::Statement;

/// Binds a statement. Returns `None` if it is not supported DDL, or if the caller must first obtain the input for
/// [`create_table`] (the columns of a query) or [`import_schema`] (the tables of a site).
pub(crate) fn bind(statement: &Statement, binder: &Binder<'_>) -> Result<Option<BoundDdl>> {
    for bind in [
        roles::bind,
        rules::bind,
        database::bind,
        grant::bind,
        owner::bind,
        user_type::bind,
        routine::bind,
        site::bind,
        endpoint::bind,
        topic::bind,
        consumer::bind,
    ] {
        if let Some(bound) = bind(statement, binder)? {
            return Ok(Some(bound));
        }
    }
    let bound = match statement {
        Statement::CreateTable(create) if create.query.is_none() => create_table(binder, create, None),
        Statement::AlterTable(alter) => alter::alter_table(binder, alter),
        Statement::AlterObject(alter) => rename::alter_object(binder, alter),
        Statement::CreateIndex(create) => partition_member::create_index(binder, create),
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

        Statement::Repository(name, action) => Ok(repository::bind(binder, name, action)),
        Statement::CreateExtension(create) => extension::create(binder, create),
        Statement::UpdateExtension { name, version } => extension::update(binder, name, version.as_deref()),
        Statement::CreateCollation { name, if_not_exists, options } => {
            collation::create(binder, name, *if_not_exists, options)
        }
        _ => return Ok(None),
    };
    bound.map(Some)
}
