//! The catalog change of CREATE DATABASE … TEMPLATE: copies the objects of a database as values, under new IDs.
//!
//! Invariants:
//! - Nothing is parsed or bound, so each copy has the definition, the owner and the privileges of its original.
//! - No copy refers to an object of the template.

mod definitions;
mod ids;
mod tables;

pub use ids::CopiedIds;

use super::auxiliaries::MAX_AUXILIARIES;
use super::namespaces::MAX_NAMESPACES;
use super::publications::MAX_PUBLICATIONS;
use super::roles;
use crate::catalog::objects::limits::{self, MAX_ACCESS_ENTRIES, MAX_RELATIONS};
use crate::{
    AccessControl, Annotations, Catalog, Collation, DatabaseId, DefaultPrivileges, Error, ExtensionMember,
    MaterializedView, PUBLIC_SCHEMA, RelationId, Result, Schema, SchemaId, Securable, TableProperties,
};
use std::sync::Arc;

/// Replaces the empty schema of the new database `copy` with the permanent objects of `template`.
pub(super) fn copy_database(catalog: &mut Catalog, template: DatabaseId, copy: DatabaseId) -> Result<()> {
    if template == DatabaseId::DEFAULT && !catalog.endpoints.is_empty() {
        return Err(Error::unsupported("cannot copy a database that has endpoints"));
    }
    let source = catalog.clone();
    catalog.schemas.retain(|_, schema| schema.database != copy);
    let ids = CopiedIds::allocate(catalog, template)?;
    tables::copy(catalog, &source, &ids, copy)?;
    copy_objects(catalog, &source, &ids, copy);
    copy_annotations(&mut catalog.annotations, &source.annotations, &ids);
    copy_access(catalog, &source, &ids, template, copy)?;
    check_limits(catalog)
}

fn copy_objects(catalog: &mut Catalog, source: &Catalog, ids: &CopiedIds, database: DatabaseId) {
    // The pattern names every part, so a new one does not compile until it is copied or left out here.
    let Catalog {
        // These belong to the cluster, or to a database that cannot be copied.
        format: _,
        version: _,
        next_id: _,
        lookups: _,
        cluster_settings: _,
        sites: _,
        services: _,
        repositories: _,
        databases: _,
        change_log: _,
        standby: _,
        roles: _,
        host_rules: _,
        records_identities: _,
        endpoints: _,
        topics: _,
        changefeeds: _,
        consumers: _,
        // As in PostgreSQL, the settings of a database are not copied.
        session_defaults: _,
        // Other functions copy these.
        tables: _,
        allocations: _,
        global_index_states: _,
        annotations: _,
        access: _,
        schemas,
        names,
        views,
        view_options,
        materialized,
        sequences,
        types,
        routines,
        extensions,
        extension_members,
        collations,
        triggers,
        row_security,
        publications,
        table_publishing,
        auxiliaries,
        comments,
        cache_ttls,
        unlogged,
        unchecked_tables,
    } = source;
    for old in schemas.values().filter(|schema| ids.has_schema(schema.id)) {
        let id = ids.schema(old.id);
        catalog.schemas.insert(id, Arc::new(Schema { id, database, ..Schema::clone(old) }));
    }
    for (name, old) in names.iter() {
        if let Some(new) = definitions::named_object(ids, *old) {
            catalog.names.insert(ids.name(name), new);
        }
    }
    // Copies the entries of one of the maps above, with `$new` as the copy of the value `$old`.
    macro_rules! copy_map {
        ($map:ident, $old:ident => $new:expr) => {
            catalog.$map.extend(ids.copy_entries($map.iter(), |$old| $new))
        };
    }
    copy_map!(views, old => Arc::new(definitions::view(ids, old)));
    copy_map!(view_options, old => old.clone());
    copy_map!(materialized, old => {
        Arc::new(MaterializedView { depends_on: ids.relations(&old.depends_on), ..MaterializedView::clone(old) })
    });
    copy_map!(sequences, old => Arc::new(definitions::sequence(ids, old)));
    copy_map!(types, old => Arc::new(definitions::user_type(ids, old)));
    copy_map!(routines, old => Arc::new(definitions::routine(ids, old)));
    copy_map!(extensions, old => Arc::new(definitions::extension(ids, old)));
    for (id, old) in extension_members.iter() {
        if let Some(extension) = ids.copy_of(old.extension) {
            let member = ExtensionMember { extension, ..ExtensionMember::clone(old) };
            catalog.extension_members.insert(RelationId(ids.oid(id.0)), Arc::new(member));
        }
    }
    copy_map!(collations, old => {
        Arc::new(Collation { id: ids.relation(old.id), name: ids.name(&old.name), ..Collation::clone(old) })
    });
    copy_map!(triggers, old => definitions::triggers(ids, old));
    copy_map!(row_security, old => definitions::row_security(ids, old));
    copy_map!(publications, old => Arc::new(definitions::publication(ids, database, old)));
    copy_map!(table_publishing, old => definitions::table_publishing(ids, old));
    copy_map!(auxiliaries, old => Arc::new(definitions::auxiliary(ids, database, old)));
    copy_map!(comments, old => old.clone());
    copy_map!(cache_ttls, old => *old);
    catalog.unlogged.extend(unlogged.iter().filter_map(|id| ids.copy_of(*id)));
    catalog.unchecked_tables.extend(unchecked_tables.iter().filter_map(|id| ids.copy_of(*id)));
}

fn copy_annotations(annotations: &mut Annotations, source: &Annotations, ids: &CopiedIds) {
    let Annotations { comments, parameters, properties, extension_dependencies } = source;
    let comments = comments.iter().filter_map(|(object, text)| Some((ids.copy_of_object(object)?, text.clone())));
    annotations.comments.extend(comments);
    for (object, extension) in extension_dependencies {
        annotations.extension_dependencies.extend(ids.copy_of_object(object).zip(ids.copy_of(*extension)));
    }
    annotations.parameters.extend(ids.copy_entries(parameters.iter(), |old| old.clone()));
    annotations.properties.extend(ids.copy_entries(properties.iter(), |old| TableProperties {
        of_type: old.of_type.map(|ty| ids.relation(ty)),
        ..old.clone()
    }));
}

/// Copies the owners and privileges of the objects, but not those of the database itself.
fn copy_access(
    catalog: &mut Catalog,
    source: &Catalog,
    ids: &CopiedIds,
    template: DatabaseId,
    copy: DatabaseId,
) -> Result<()> {
    let AccessControl { owners, lists, columns, defaults, schema: _, members: _ } = &source.access;
    let security = source.security();
    let access = &mut catalog.access;
    access.owners.extend(ids.copy_entries(owners.iter(), |old| old.clone()));
    access.lists.extend(ids.copy_entries(lists.iter(), |old| old.clone()));
    access.columns.extend(ids.copy_entries(columns.iter(), |old| old.clone()));
    // This schema's list is stored apart from the others, and has its own default.
    if ids.has_schema(SchemaId::PUBLIC) {
        let list = security.effective_acl(Securable::Schema(SchemaId::PUBLIC));
        access.store_acl(Securable::Schema(ids.schema(SchemaId::PUBLIC)), list);
    }
    for old in defaults.iter().filter(|old| old.database == template && old.schema.is_none_or(|id| ids.has_schema(id)))
    {
        let schema = old.schema.map(|id| ids.schema(id));
        access.defaults.push(DefaultPrivileges { database: copy, schema, ..old.clone() });
    }
    // As in PostgreSQL, the schema `public` passes from the owner of the template to the owner of the copy.
    if let Some(public) = source.schemas.named(template, PUBLIC_SCHEMA)
        && security.owner(Securable::Schema(public.id)) == security.owner(Securable::Database(template))
    {
        let owner = security.owner(Securable::Database(copy));
        roles::change_owner(catalog, Securable::Schema(ids.schema(public.id)), owner)?;
    }
    Ok(())
}

fn check_limits(catalog: &Catalog) -> Result<()> {
    let counts = [
        ("schemas", catalog.schemas.len(), MAX_NAMESPACES),
        ("tables", catalog.tables.len(), MAX_RELATIONS),
        ("views", catalog.views.len(), MAX_RELATIONS),
        ("sequences", catalog.sequences.len(), MAX_RELATIONS),
        ("types", catalog.types.len(), MAX_RELATIONS),
        ("publications", catalog.publications.len(), MAX_PUBLICATIONS),
        ("statistics objects, event triggers and text search objects", catalog.auxiliaries.len(), MAX_AUXILIARIES),
        ("default privileges", catalog.access.defaults.len(), MAX_ACCESS_ENTRIES),
    ];
    counts.into_iter().try_for_each(|(noun, count, limit)| limits::check(noun, count.saturating_sub(1), limit))
}
