//! The clauses and statements that put a table's rows on its current sites.

use crate::catalogs::bounds;
use crate::catalogs::table::Context;
use crate::system::definitions as def;
use crate::system::print::clause;
use atoll_model::table_options::TableOptions;
use atoll_model::{Catalog, Fragment, Fragmentation, Site, SiteEngine, Table};
use atoll_sql::syntax::{build, quote_identifier};

/// Returns the PARTITION BY and WITH clauses. The WITH clause begins with the storage parameters.
pub(super) fn placement(catalog: &Catalog, table: &Table, parameters: Vec<String>) -> String {
    let by_hidden_key = table.has_hidden_key() && table.fragmentation.columns() == table.key;
    let key = def::partition_key(table, None).filter(|_| !by_hidden_key && !catalog.placement().is_unspread(table));
    let options = TableOptions::of(catalog, table).print(catalog, quote_identifier);
    clauses(key, &[parameters, options].concat())
}

pub(super) fn clauses(key: Option<String>, options: &[String]) -> String {
    let key = key.map(|key| format!(" PARTITION BY {key}")).unwrap_or_default();
    if options.is_empty() { key } else { format!("{key} WITH ({})", options.join(", ")) }
}

/// Returns a statement for each declared fragment.
pub(super) fn fragments(cx: &Context<'_>, table: &Table) -> Vec<String> {
    let catalog = cx.catalog;
    let is_derived = matches!(table.fragmentation, Fragmentation::Derived { .. });
    if is_derived || !catalog.placement().has_declared_fragments(table) {
        return vec![];
    }
    let statements = table.fragments.partitions().filter_map(|fragment| {
        let position = table.fragment_position(fragment.id)?;
        let parent = table.fragments.parent(position);
        let parent = table.name.sibling(parent.map_or(table.name.as_str(), |parent| &table.fragments[parent].name));
        let name = cx.reader.relation(&table.name.sibling(&fragment.name));
        let parent = cx.reader.relation(&parent);
        let bounds = bounds::format_bounds(cx, table, fragment);
        let options = TableOptions::of_partition(catalog, table, position).print(catalog, quote_identifier);
        let clauses = clauses(def::partition_key(table, Some(position)), &options);
        Some(format!("CREATE TABLE {name} PARTITION OF {parent} {bounds}{clauses}{}", adoption(fragment)))
    });
    statements.collect()
}

/// Returns the clause that names an adopted table.
pub(super) fn adoption(fragment: &Fragment) -> String {
    clause(" OPTIONS (table ", fragment.adopted.values().next().map(|name| build::string(name)), ")")
}

/// Returns CREATE SITE. The options of an external site are omitted, because they contain credentials.
pub(super) fn site(site: &Site) -> String {
    let is_internal = matches!(site.engine, SiteEngine::Embedded | SiteEngine::Quorum);
    let options =
        site.options.iter().filter(|_| is_internal).map(|(name, value)| format!("{name} {}", build::string(value)));
    let options = clause(" OPTIONS (", options, ")");
    format!("CREATE SITE IF NOT EXISTS {} ENGINE {}{options}", quote_identifier(&site.name), site.engine.name())
}
