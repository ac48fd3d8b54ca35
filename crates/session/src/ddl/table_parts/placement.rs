//! Binds the fragmentation and allocation of a new table.
//!
//! Invariant: every site and fragmentation column that an accepted definition names exists.

use super::constraint::check_columns_exist;
use super::index;
use crate::ddl::Binder;
use crate::ddl::clauses::options::invalid;
use atoll_model::table_options::TableOptions;
use atoll_model::{
    Catalog, DEFAULT_REGION_SETTING, Error, ErrorKind, GroupOptions, NewFragmentation, NewTable, RegionSource,
    Replication, Result, SYSTEM_SCHEMA,
};
use atoll_query::system::definitions::replication;
use atoll_sql::syntax::tree::{PartitionBy, PartitionStrategy};

/// Applies PARTITION BY and the table options to `table`.
pub(crate) fn apply_placement(
    table: &mut NewTable,
    partition_by: Option<&PartitionBy>,
    options: &TableOptions,
    catalog: &Catalog,
) -> Result<()> {
    catalog.placement().sites_named(options.sites())?;
    if options.replication == Some(Replication::Global) {
        check_global(options)?;
    }
    table.fragmentation = match (&options.colocate_with, partition_by) {
        (Some(_), Some(_)) => return Err(invalid("cannot specify both colocate_with and PARTITION BY")),
        (Some(parent), None) => colocation(table, parent, options, catalog)?,
        (None, Some(partition_by)) => {
            check_columns_exist(table, &partition_columns(partition_by)?, "named in partition key")?;
            partitioning(partition_by)?
        }
        (None, None) if options.replication.is_some() && options.fragments.is_none() && options.replicas.is_none() => {
            NewFragmentation::Replicated
        }
        (None, None) => NewFragmentation::Default,
    };
    if options.fragments.is_some()
        && matches!(table.fragmentation, NewFragmentation::List(_) | NewFragmentation::Range(_))
    {
        return Err(invalid("cannot specify option \"fragments\" with list or range partitioning")
            .hint("Declare each fragment with CREATE TABLE … PARTITION OF."));
    }
    if matches!(table.fragmentation, NewFragmentation::Default)
        && options.fragments.is_some_and(|n| n > 1)
        && options.sites.is_none()
        && catalog.sites().is_empty()
    {
        return Err(invalid("no sites exist"));
    }
    check_group_size(options, catalog)?;
    let sites = options.sites.as_ref().map_or(catalog.sites().len(), Vec::len);
    if let Some(replicas) = options.replicas
        && replicas as usize > sites
    {
        return Err(invalid(format!("number of replicas ({replicas}) exceeds the number of sites ({sites})")));
    }
    let uses_default_placement = matches!(table.fragmentation, NewFragmentation::Default)
        && options.sites.is_none()
        && !matches!(options.region_column, Some(Some(_)));
    options.apply_to(table);
    table.fragments =
        table.fragments.or_else(|| catalog.sites().spread_fragment_count().filter(|_| uses_default_placement));
    table.may_start_unspread =
        uses_default_placement && options.fragments.is_none() && !table.has_explicit_replication && !table.auto_split;
    Ok(())
}

/// Rejects the options that would place the rows of a global table.
fn check_global(options: &TableOptions) -> Result<()> {
    let is_placing = |name: &str| {
        matches!(name, "sites" | "fragments" | "replicas" | "colocate_with" | "region" | "region_column" | "survive")
    };
    let Some(option) = options.given().find(|option| is_placing(option.name)) else { return Ok(()) };
    Err(invalid(format!("cannot specify option \"{}\" with replication = 'global'", option.name))
        .detail("A global table has one fragment, with a copy in every default replica group."))
}

/// Gives a table that has no placement options the region of `atoll.default_region`.
pub(crate) fn apply_default_region(binder: &Binder<'_>, table: &mut NewTable) {
    let region = binder.session.and_then(|session| session.setting(DEFAULT_REGION_SETTING));
    let Some(region) = region.filter(|region| !matches!(region.as_str(), "" | "none")) else { return };
    if table.regions.source.is_none() && binder.catalog.placement().places_on_default_groups(table) {
        table.regions.source = Some(RegionSource::Fixed(region));
    }
}

fn colocation(table: &NewTable, parent: &str, options: &TableOptions, catalog: &Catalog) -> Result<NewFragmentation> {
    if parent.starts_with(SYSTEM_SCHEMA) {
        return Err(invalid("cannot co-locate with a system table"));
    }
    if options.sites.is_some() || options.fragments.is_some() || options.replicas.is_some() {
        return Err(invalid(
            "cannot specify sites, fragments or replicas for a co-located table, which inherits them from its parent",
        ));
    }
    let is_default =
        catalog.table(table.name.sibling(parent)).is_some_and(|parent| catalog.placement().is_default_table(parent));
    match (&options.replication, &catalog.table(table.name.sibling(parent)).map(|parent| replication(catalog, parent)))
    {
        // The catalog reports a more specific error for these.
        (Some(Replication::Leaderless(_)), _) | (_, Some(Replication::Leaderless(_))) => {}
        (Some(Replication::All), _) if is_default => {}
        (Some(own), Some(inherited)) if own != inherited => {
            return Err(invalid("co-located table must have the same replication as its parent")
                .hint("Omit the \"replication\" option."));
        }
        _ => {}
    }
    let column = options.colocate_on.clone().unwrap_or_default();
    check_columns_exist(table, std::slice::from_ref(&column), "named in partition key")?;
    Ok(NewFragmentation::Derived { parent: table.name.sibling(parent), column })
}

/// Binds PARTITION BY, without looking up its columns.
pub(crate) fn partitioning(partition_by: &PartitionBy) -> Result<NewFragmentation> {
    let columns = partition_columns(partition_by)?;
    match (partition_by.strategy, columns.as_slice()) {
        (PartitionStrategy::List, [column]) => Ok(NewFragmentation::List(column.clone())),
        (PartitionStrategy::List, _) => Err(Error::new(
            ErrorKind::InvalidObjectDefinition,
            "cannot use \"list\" partition strategy with more than one column",
        )),
        (PartitionStrategy::Range, _) => Ok(NewFragmentation::Range(columns)),
        (PartitionStrategy::Hash, _) => Ok(NewFragmentation::Hash(columns)),
    }
}

/// Returns the columns of PARTITION BY.
pub(crate) fn partition_columns(partition_by: &PartitionBy) -> Result<Vec<String>> {
    partition_by.keys.iter().map(|key| index::key_column(key, "partition keys")).collect()
}

/// Validates `replicas` for a quorum table, where it is the size of each replica group created for the table.
fn check_group_size(options: &TableOptions, catalog: &Catalog) -> Result<()> {
    let (Some(Replication::Quorum), Some(replicas)) = (&options.replication, options.replicas) else { return Ok(()) };
    if are_groups(options.sites(), catalog) {
        return Err(
            invalid("cannot specify replicas for an existing replica group").hint("Omit the \"replicas\" option.")
        );
    }
    if !GroupOptions::SIZES.contains(&(replicas as usize)) {
        let (min, max) = GroupOptions::SIZES.into_inner();
        return Err(invalid(format!("replication = 'quorum' requires {min} to {max} replicas, not {replicas}")).hint(
            "A quorum needs three replicas to survive one failure. For fewer replicas, use replication = 'all'.",
        ));
    }
    Ok(())
}

/// Returns true if `sites` is not empty and names only replica groups.
pub(super) fn are_groups(sites: &[String], catalog: &Catalog) -> bool {
    !sites.is_empty()
        && sites.iter().all(|name| catalog.sites().named(name).is_some_and(|site| catalog.sites().is_group(site.id)))
}
