//! The DDL binder. Turns a statement and a catalog into a sequence of steps: catalog changes, and the validation
//! queries and row copies to run between them.
//!
//! From the top, the layers are `auxiliaries`, `services`, `relations`, `rules`, `user_types`, `admin`,
//! `table_parts`, `object`, `routine` and `clauses`. The remaining modules are below all of them.
//!
//! Invariants: binding has no side effects. Names and types are validated as far as the statement allows, and
//! [`atoll_model::Catalog::apply`] validates the rest. Definitions that Atoll could not enforce later, such as a CHECK
//! that is not a predicate over the row or an option of an unimplemented protocol, are rejected here with the reason.

mod admin;
mod auxiliaries;
mod binder;
pub(crate) mod clauses;
mod names;
mod object;
mod ownership;
pub(crate) mod relations;
pub(crate) mod routine;
mod rules;
pub(crate) mod select_into;
pub(crate) mod services;
mod steps;
mod table_parts;
pub(crate) mod tags;
#[cfg(test)]
mod tests;
mod user_types;

pub(crate) use admin::database::{drop_silently, schema_and_owner, template_of};
pub(crate) use admin::grant::{incomplete_grant, parse_privileges, user_relation_name};
pub(crate) use admin::roles::{check_granted_by, grantee, role_name};
pub(crate) use admin::{extension, extension_members};
pub(crate) use binder::Binder;
pub(crate) use clauses::types::parameter_type;
pub(crate) use clauses::validation::{contains_nulls, stored_path};
pub(crate) use names::{
    as_plain_name, check_part_names, check_schema_create, endpoint_name, own_name, plain_name, public_name, table_name,
    undefined_table,
};
pub(crate) use object::targets;
pub(crate) use relations::create::create_table;
pub(crate) use relations::import::{check_import, import_schema};
pub(crate) use relations::partition_member::renewed_guards;
pub(crate) use relations::widening::ignores_width;
pub(crate) use services::consumer::consumer_definition;
pub(crate) use steps::{BoundDdl, CatalogPreview, CopyRole, DdlStep, Validated};
pub(crate) use table_parts::column::columns_from_query;
pub(crate) use table_parts::fragment::find as table_or_fragment;
pub(crate) use table_parts::index::{check_index_tablespace, reindex_targets};
pub(crate) use table_parts::index_constraint::constraint_names;
pub(crate) use table_parts::index_upgrade::{
    Upgrade, has_other_sort_keys, missing_order, new_graph, outdated_indexes, upgrade,
};
pub(crate) use table_parts::rebuild::copied_value;
pub(crate) use table_parts::sequence::check_within_limits;

use atoll_model::Result;
use atoll_sql::syntax::tree::Statement;

/// Binds a statement. Returns `None` if it is not supported DDL, or if the caller must first obtain the input for
/// [`create_table`] (the columns of a query) or [`import_schema`] (the tables of a site).
pub(crate) fn bind(statement: &Statement, binder: &Binder<'_>) -> Result<Option<BoundDdl>> {
    for bind in [
        admin::roles::bind,
        rules::bind,
        admin::database::bind,
        admin::grant::bind,
        admin::owner::bind,
        user_types::user_type::bind,
        routine::bind,
        admin::site::bind,
        services::endpoint::bind,
        relations::topic::bind,
        services::consumer::bind,
    ] {
        if let Some(bound) = bind(statement, binder)? {
            return Ok(Some(bound));
        }
    }
    let bound = match statement {
        Statement::CreateTable(create) if create.query.is_none() => create_table(binder, create, None),
        Statement::AlterTable(alter) => relations::alter::alter_table(binder, alter),
        Statement::AlterObject(alter) => admin::rename::alter_object(binder, alter),
        Statement::CreateIndex(create) => relations::partition_member::create_index(binder, create),
        Statement::CreateView(create) => relations::view::create_view(binder, create),
        Statement::CreateSequence(create) => table_parts::sequence::create_sequence(binder, create),
        Statement::AlterSequence { name, if_exists, options } => {
            table_parts::sequence::alter_sequence(binder, name, *if_exists, options)
        }
        Statement::Drop(objects) => admin::drop::drop_objects(binder, objects),
        Statement::Truncate { tables, restart_identity, cascade } => {
            admin::drop::truncate(binder, tables, *restart_identity, *cascade)
        }
        Statement::Comment { object, text } => admin::comment::comment(binder, object, text.as_deref()),

        Statement::Repository(name, action) => Ok(admin::repository::bind(binder, name, action)),
        Statement::Publication(name, action) => services::publication::bind(binder, name, action),
        Statement::Auxiliary(statement) => auxiliaries::bind(binder, statement),
        Statement::CreateExtension(create) => extension::create(binder, create),
        Statement::UpdateExtension { name, version } => extension::update(binder, name, version.as_deref()),
        Statement::ExtensionMember { extension, object, is_added } => {
            extension_members::alter(binder, extension, object, *is_added)
        }
        Statement::CreateCollation { name, if_not_exists, options } => {
            clauses::collation::create(binder, name, *if_not_exists, options)
        }
        _ => return Ok(None),
    };
    bound.map(Some)
}
