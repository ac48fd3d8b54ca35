//! The clauses and statements that put a table's rows on its current sites.
//!
//! Invariant: declared fragments keep their sites exactly. Others keep their number and their set of sites. Default
//! groups are never named, so that the target applies its own default. The same goes for the layout of an unspread table.

use crate::catalogs::bounds;
use crate::catalogs::table::Context;
use crate::system::definitions as def;
use crate::system::print::{clause, commas};
use atoll_model::{
    Catalog, Fragment, Fragmentation, OnReplicaDown, ReadBalance, Replication, Site, SiteEngine, SiteId, Table,
    Topology,
};
use atoll_sql::syntax::{build, quote_identifier};

/// Returns the PARTITION BY and WITH clauses. The WITH clause lists `options` and the options common to all tables.
pub(super) fn placement(catalog: &Catalog, table: &Table, mut options: Vec<String>) -> String {
    if let Fragmentation::Derived { parent, column, .. } = &table.fragmentation {
        let parent = catalog.tables().get(parent);
        let column = table.position(*column).map(|position| &table.columns[position]);
        options.extend(parent.map(|parent| option("colocate_with", &quote_identifier(&parent.name))));
        options.extend(column.map(|column| option("colocate_on", &quote_identifier(&column.name))));
    } else if !catalog.placement().is_unspread(table) {
        let mut uses_default = false;
        if let Some(first) = table.fragments.first().filter(|_| !def::has_declared_fragments(catalog, table)) {
            let sites = sites(catalog, table.fragments.iter().flat_map(|fragment| &fragment.replicas));
            uses_default = sites.is_none();
            options.extend(sites);
            if uses_default || table.fragmentation != Fragmentation::None {
                options.push(format!("fragments = {}", table.fragments.partitions().count()));
                options.extend((first.replicas.len() > 1).then(|| format!("replicas = {}", first.replicas.len())));
            }
        }
        if !uses_default {
            options.extend(replication(catalog, table));
        }
    }
    if table.on_replica_down == OnReplicaDown::CatchUp && !matches!(table.fragmentation, Fragmentation::Derived { .. })
    {
        options.push(option("on_replica_down", "catch_up"));
    }
    options.extend(match table.read_balance {
        ReadBalance::RoundRobin => None,
        ReadBalance::LeastLoaded => Some(option("read_balance", "least_loaded")),
        ReadBalance::Nearest => Some(option("read_balance", "nearest")),
    });
    options.extend(table.repartitioning.auto.then(|| "auto_split = true".to_owned()));
    options.extend(interval_option("cache_ttl", catalog.cache_ttls().get(&table.id).copied()));
    let by_hidden_key = table.has_hidden_key() && table.fragmentation.columns() == table.key;
    clauses(
        def::partition_key(table, None).filter(|_| !by_hidden_key && !catalog.placement().is_unspread(table)),
        &options,
    )
}

pub(super) fn clauses(key: Option<String>, options: &[String]) -> String {
    let key = key.map(|key| format!(" PARTITION BY {key}")).unwrap_or_default();
    if options.is_empty() { key } else { format!("{key} WITH ({})", options.join(", ")) }
}

/// Returns a statement for each declared fragment.
pub(super) fn fragments(cx: &Context<'_>, table: &Table) -> Vec<String> {
    let catalog = cx.catalog;
    if matches!(table.fragmentation, Fragmentation::Derived { .. }) || !def::has_declared_fragments(catalog, table) {
        return vec![];
    }
    let statements = table.fragments.partitions().map(|fragment| {
        let position = table.fragment_position(fragment.id);
        let parent = position.and_then(|position| table.fragments.parent(position));
        let order = column_order(table, position, parent);
        let parent = table.name.sibling(parent.map_or(table.name.as_str(), |parent| &table.fragments[parent].name));
        let name = cx.reader.relation(&table.name.sibling(&fragment.name));
        let parent = cx.reader.relation(&parent);
        let bounds = bounds::format_bounds(cx, table, fragment);
        let key = clauses(def::partition_key(table, position), &[]);
        let options = clause(" WITH (", sites(catalog, fragment.replicas.iter()).into_iter().chain(order), ")");
        format!("CREATE TABLE {name} PARTITION OF {parent} {bounds}{key}{options}{}", adoption(fragment))
    });
    statements.collect()
}

/// Returns the option `column_order` of a partition, unless it has the order of its parent.
fn column_order(table: &Table, position: Option<usize>, parent: Option<usize>) -> Option<String> {
    let names = table.listed_columns(position).into_iter().map(|column| quote_identifier(&column.name));
    (table.listed_positions(position) != table.listed_positions(parent)).then(|| option("column_order", &commas(names)))
}

/// Returns the clause that names an adopted table.
pub(super) fn adoption(fragment: &Fragment) -> String {
    clause(" OPTIONS (table ", fragment.adopted.values().next().map(|name| build::string(name)), ")")
}

fn replication(catalog: &Catalog, table: &Table) -> Vec<String> {
    let mode = option("replication", table.replication.name());
    match &table.replication {
        // Without `fragments`, the option asks for one fragment with a replica on each site.
        Replication::All if table.fragmentation != Fragmentation::None => vec![],
        Replication::All | Replication::Quorum => vec![mode],
        Replication::Leaderless(options) => vec![
            mode,
            format!("write_quorum = {}", options.write_quorum),
            format!("read_quorum = {}", options.read_quorum),
            format!("sloppy_quorum = {}", options.sloppy_quorum),
            option("conflict", options.conflict.name()),
            option("topology", &topology(catalog, &options.topology)),
        ],
    }
}

/// Returns the value of the option `topology`.
pub(in crate::catalogs) fn topology(catalog: &Catalog, topology: &Topology) -> String {
    let site = |id: &SiteId| quote_identifier(&catalog.sites().name_of(*id)).into_owned();
    match topology {
        Topology::Mesh => "mesh".to_owned(),
        Topology::Ring => "ring".to_owned(),
        Topology::Star => "star".to_owned(),
        Topology::Edges(edges) => commas(edges.iter().map(|(from, to)| format!("{} -> {}", site(from), site(to)))),
    }
}

/// Returns CREATE SITE. The options of an external site are omitted, because they contain credentials.
pub(super) fn site(site: &Site) -> String {
    let is_internal = matches!(site.engine, SiteEngine::Embedded | SiteEngine::Quorum);
    let options =
        site.options.iter().filter(|_| is_internal).map(|(name, value)| format!("{name} {}", build::string(value)));
    let options = clause(" OPTIONS (", options, ")");
    format!("CREATE SITE IF NOT EXISTS {} ENGINE {}{options}", quote_identifier(&site.name), site.engine.name())
}

/// Returns the option `sites`, unless one of the sites is a default group.
fn sites<'a>(catalog: &Catalog, sites: impl Iterator<Item = &'a SiteId>) -> Option<String> {
    let mut names = vec![];
    for site in sites {
        if catalog.sites().is_default_group(*site) {
            return None;
        }
        let name = quote_identifier(&catalog.sites().name_of(*site)).into_owned();
        if !names.contains(&name) {
            names.push(name);
        }
    }
    Some(option("sites", &names.join(", ")))
}

pub(super) fn interval_option(name: &str, seconds: Option<u64>) -> Option<String> {
    let seconds = seconds?;
    let units = [(86_400, "d"), (3600, "h"), (60, "min")];
    let (length, unit) = units.into_iter().find(|(length, _)| seconds.is_multiple_of(*length)).unwrap_or((1, "s"));
    Some(option(name, &format!("{} {unit}", seconds / length)))
}

pub(super) fn option(name: &str, value: &str) -> String {
    format!("{name} = {}", build::string(value))
}
