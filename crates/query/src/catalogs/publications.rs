//! `pg_publication` and the tables that list what publications contain.

use super::declare::{declare, list};
use super::table::{Context, Declaration};
use crate::system::publications::PublishedEntry;
use atoll_model::{Publication, PublishedAction, RelationId, SchemaId};

pub(super) fn tables() -> Vec<Declaration> {
    let definitions = declare! { pg_publication(cx) for own in publications(cx) =>
        oid: oid = own.id.0, pubname: name = &own.name, pubowner: oid = cx.owner(own.id),
        puballtables: bool = own.all_tables,
        pubinsert: bool = own.options.actions.contains(&PublishedAction::Insert),
        pubupdate: bool = own.options.actions.contains(&PublishedAction::Update),
        pubdelete: bool = own.options.actions.contains(&PublishedAction::Delete),
        pubtruncate: bool = own.options.actions.contains(&PublishedAction::Truncate),
        pubviaroot: bool = own.options.via_root,
    };
    let members = declare! { pg_publication_rel(cx) for (member, entry) in PublishedEntry::members(cx.reader) =>
        oid: oid = member.id.0, prpubid: oid = member.publication.0, prrelid: oid = entry.relation.oid(),
        prqual: pg_node_tree = entry.filter(cx.reader), prattrs: int2vector = entry.column_numbers(),
    };
    let namespaces = declare! { pg_publication_namespace(cx) for (id, publication, schema) in schemas(cx) =>
        oid: oid = id.0, pnpubid: oid = publication.0, pnnspid: oid = schema.0,
    };
    let published = declare! { pg_publication_tables(cx) for (publication, entry) in relations(cx) =>
        pubname: name = &publication.name, schemaname: name = cx.schema(&entry.relation.table.name),
        tablename: name = &entry.relation.name(), attnames: _name = entry.column_names(),
        rowfilter: text = entry.filter(cx.reader),
    };
    vec![definitions, members, namespaces, published]
}

/// Returns the publications of the current database.
pub(super) fn publications<'a>(cx: &Context<'a>) -> Vec<&'a Publication> {
    list(cx.reader.catalog.publications().in_database(cx.reader.path.database()).map(|own| &**own))
}

/// Returns the ID, the publication and the schema of each TABLES IN SCHEMA.
pub(super) fn schemas(cx: &Context<'_>) -> Vec<(RelationId, RelationId, SchemaId)> {
    let mut all = vec![];
    for publication in publications(cx) {
        all.extend(publication.schemas.iter().map(|(schema, id)| (*id, publication.id, *schema)));
    }
    all
}

fn relations<'a>(cx: &Context<'a>) -> Vec<(&'a Publication, PublishedEntry<'a>)> {
    let mut all = vec![];
    for publication in publications(cx) {
        all.extend(PublishedEntry::all(cx.reader, publication).into_iter().map(|entry| (publication, entry)));
    }
    all
}
