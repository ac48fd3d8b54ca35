//! The statements that restore publications and replica identities.

use crate::catalogs::publications::publications;
use crate::catalogs::table::Context;
use crate::system::members::TableEntry;
use crate::system::print::{clause, commas, when};
use crate::system::publications::{self, PublishedEntry};
use atoll_model::{Publication, PublicationOptions, ReplicaIdentity, Table};
use atoll_sql::syntax::quote_identifier;

/// Returns CREATE PUBLICATION for each publication of the current database.
pub(super) fn statements(cx: &Context<'_>) -> Vec<String> {
    publications(cx).into_iter().map(|publication| create(cx, publication)).collect()
}

fn create(cx: &Context<'_>, publication: &Publication) -> String {
    let mut objects = Vec::from_iter(publication.all_tables.then(|| "ALL TABLES".to_owned()));
    for (member, entry) in PublishedEntry::members(cx.reader) {
        if member.publication == publication.id {
            let names = || commas(entry.column_names().into_iter().map(|name| quote_identifier(name).into_owned()));
            let columns = clause(" (", member.columns.as_ref().map(|_| names()), ")");
            let filter = clause(" WHERE (", entry.filter(cx.reader), ")");
            objects.push(format!("TABLE {}{columns}{filter}", cx.reader.relation(&entry.relation.name())));
        }
    }
    for schema in publication.schemas.keys() {
        objects.push(format!("TABLES IN SCHEMA {}", quote_identifier(cx.catalog.schemas().name_of(*schema))));
    }
    let PublicationOptions { actions, via_root, generated_columns } = &publication.options;
    format!(
        "CREATE PUBLICATION {}{} WITH (publish = '{}'{}{})",
        quote_identifier(&publication.name),
        clause(" FOR ", (!objects.is_empty()).then(|| objects.join(", ")), ""),
        commas(actions.iter().map(|action| action.name().to_owned())),
        when(*via_root, ", publish_via_partition_root = true"),
        when(*generated_columns, ", publish_generated_columns = stored"),
    )
}

/// Returns the statements that set the replica identities of a table and its partitions.
pub(super) fn identities(cx: &Context<'_>, table: &Table) -> Vec<String> {
    let catalog = cx.reader.catalog;
    let statement = |entry: TableEntry<'_>| {
        let identity = match publications::identity(catalog, entry) {
            ReplicaIdentity::Default => return None,
            ReplicaIdentity::Full => "FULL".to_owned(),
            _ => publications::identity_index(catalog, entry)
                .map_or_else(|| "NOTHING".to_owned(), |index| format!("USING INDEX {}", quote_identifier(&index.name))),
        };
        Some(format!("ALTER TABLE {} REPLICA IDENTITY {identity}", cx.reader.relation(&entry.name())))
    };
    TableEntry::of(catalog, table).with_partitions().into_iter().filter_map(statement).collect()
}
