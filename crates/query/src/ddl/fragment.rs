//! Binds the fragmentation and allocation of a new table, and explicitly declared fragments.
//!
//! Invariant: the bounds of a declared fragment have the types of the fragmentation columns.
//! [`atoll_model::Catalog::apply`], which sees all of the table's fragments, checks that their bounds do not overlap.

use super::options::{self, TableOptions};
use super::{Binder, BoundDdl, DdlStep, expression, undefined_table};
use crate::pg::functions::definitions::replication;
use crate::pg::parse::{self, CreateFragment, PartitionKind};
use atoll_model::{
    Allocation, Catalog, CatalogCommand, Error, ErrorKind, FragmentBounds, Fragmentation, GroupOptions, NewFragment,
    NewFragmentation, NewTable, RangeBound, Replication, Result, SYSTEM_SCHEMA, SqlType, Table, Value,
};

/// Applies PARTITION BY and the table options to `table`.
///
/// # Errors
/// `InvalidParameterValue` or `InvalidTableDefinition` if they conflict. `UndefinedObject` for an unknown site.
pub(super) fn apply_placement(
    table: &mut NewTable,
    partition_by: Option<&(PartitionKind, Vec<String>)>,
    options: TableOptions,
    catalog: &Catalog,
) -> Result<()> {
    let invalid = |m: &str| Error::new(ErrorKind::InvalidParameterValue, m.to_string());
    check_sites_exist(&options.sites, catalog)?;
    table.fragmentation = match (&options.colocate_with, partition_by) {
        (Some(_), Some(_)) => return Err(invalid("cannot specify both colocate_with and PARTITION BY")),
        (Some(parent), None) if parent.starts_with(SYSTEM_SCHEMA) => {
            return Err(invalid("cannot co-locate with a system table"));
        }
        (Some(parent), None) => {
            if !options.sites.is_empty() || options.fragments.is_some() || options.replicas.is_some() {
                return Err(invalid(
                    "cannot specify sites, fragments or replicas for a co-located table, which inherits them from its parent",
                ));
            }
            let parent_replication = catalog.table(parent).map(|parent| replication(catalog, parent));
            // If either table is leaderless, let the catalog report a more specific error.
            let conflicts = |(child_replication, parent_replication): (&Replication, &Replication)| {
                child_replication != parent_replication
                    && ![child_replication, parent_replication]
                        .iter()
                        .any(|mode| matches!(mode, Replication::Leaderless(_)))
            };
            if options.replication.as_ref().zip(parent_replication.as_ref()).is_some_and(conflicts) {
                return Err(invalid("co-located table must have the same replication as its parent")
                    .hint("Omit the \"replication\" option."));
            }
            let column = options.colocate_on.clone().unwrap_or_default();
            check_column_exists(table, &column)?;
            NewFragmentation::Derived { parent: parent.clone(), column }
        }
        (None, Some((kind, columns))) => {
            for column in columns {
                check_column_exists(table, column)?;
            }
            match (kind, columns.as_slice()) {
                (PartitionKind::List, [column]) => NewFragmentation::List(column.clone()),
                (PartitionKind::List, _) => {
                    return Err(Error::new(
                        ErrorKind::InvalidObjectDefinition,
                        "cannot use \"list\" partition strategy with more than one column",
                    ));
                }
                (PartitionKind::Range, columns) => NewFragmentation::Range(columns.to_vec()),
                (PartitionKind::Hash, columns) => NewFragmentation::Hash(columns.to_vec()),
            }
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
        && options.sites.is_empty()
        && catalog.sites.is_empty()
    {
        return Err(invalid("no sites exist"));
    }
    check_group_size(&options, catalog)?;
    let sites = if options.sites.is_empty() { catalog.sites.len() } else { options.sites.len() };
    if let Some(replicas) = options.replicas
        && replicas as usize > sites
    {
        return Err(invalid(&format!("number of replicas ({replicas}) exceeds the number of sites ({sites})")));
    }
    let uses_default_placement = matches!(table.fragmentation, NewFragmentation::Default) && options.sites.is_empty();
    table.fragments = options.fragments.or_else(|| default_fragment_count(catalog).filter(|_| uses_default_placement));
    table.sites = options.sites;
    table.replicas = options.replicas.unwrap_or(1);
    match options.replication {
        Some(Replication::Leaderless(_)) => {
            table.replication =
                Replication::Leaderless(Box::new(super::leaderless::parse_options(&options.leaderless, catalog)?));
        }
        Some(replication) => table.replication = replication,
        None => {}
    }
    table.group = options.group;
    if let Some(balance) = options.read_balance {
        table.read_balance = balance;
    }
    if let Some(choice) = options.on_replica_down {
        table.on_replica_down = choice;
    }
    table.auto_split = options.auto_split.unwrap_or_default();
    table.cache_ttl = options.cache_ttl.flatten();
    Ok(())
}

/// Validates `replicas` for a quorum table, where it is the size of each replica group created for the table.
fn check_group_size(options: &TableOptions, catalog: &Catalog) -> Result<()> {
    let (Some(Replication::Quorum), Some(replicas)) = (&options.replication, options.replicas) else { return Ok(()) };
    let invalid = |message: String| Error::new(ErrorKind::InvalidParameterValue, message);
    if are_groups(&options.sites, catalog) {
        return Err(invalid("cannot specify replicas for an existing replica group".into())
            .hint("Omit the \"replicas\" option."));
    }
    if !GroupOptions::SIZES.contains(&(replicas as usize)) {
        let (min, max) = GroupOptions::SIZES.into_inner();
        return Err(invalid(format!("replication = 'quorum' requires {min} to {max} replicas, not {replicas}")).hint(
            "A quorum needs three replicas to survive one failure. For fewer replicas, use replication = 'all'.",
        ));
    }
    Ok(())
}

/// Rejects a fragment's `replication` option unless it matches the mode implied by the table and the fragment's sites.
fn check_replication(table: &Table, options: &TableOptions, catalog: &Catalog) -> Result<()> {
    let is_stored_on_groups = match (&options.sites[..], catalog.allocations.get(&table.id)) {
        ([], Some(Allocation { sites, .. })) => !sites.is_empty() && sites.iter().all(|site| catalog.is_group(*site)),
        (site_names, _) => are_groups(site_names, catalog),
    };
    let invalid = |message: String| Error::new(ErrorKind::InvalidParameterValue, message);
    let requests_leaderless =
        options.replication.as_ref().map(|requested| matches!(requested, Replication::Leaderless(_)));
    if requests_leaderless.is_some_and(|requested| requested != table.leaderless().is_some())
        || !options.leaderless.is_empty()
    {
        return Err(invalid("leaderless replication can be configured only for a whole table".into())
            .hint("Omit the option from the fragment."));
    }
    match (&options.replication, is_stored_on_groups || table.replication == Replication::Quorum) {
        (Some(Replication::All), true) => {
            Err(invalid("fragment stored on a replica group must use quorum replication".into())
                .hint("Omit the \"replication\" option."))
        }
        (Some(Replication::Quorum), false) => Err(invalid(format!(
            "cannot create a replica group for a fragment of table \"{}\", which has replication = 'all'",
            table.name
        ))
        .hint("Create the group with CREATE SITE … ENGINE quorum, and use it as the fragment's TABLESPACE.")),
        _ => Ok(()),
    }
}

/// Returns true if `sites` is not empty and names only replica groups.
fn are_groups(sites: &[String], catalog: &Catalog) -> bool {
    !sites.is_empty() && sites.iter().all(|name| catalog.site(name).is_some_and(|site| catalog.is_group(site.id)))
}

/// Returns the default fragment count in a cluster. The count is large enough that nodes that join later can take over
/// some of the fragments.
fn default_fragment_count(catalog: &Catalog) -> Option<u32> {
    let node_site_count = catalog.sites.values().filter(|site| site.node().is_some()).count();
    (node_site_count > 0)
        .then(|| u32::try_from(node_site_count * 4).unwrap_or(u32::MAX).clamp(12, options::MAX_FRAGMENTS))
}

fn check_column_exists(table: &NewTable, column: &str) -> Result<()> {
    if table.columns.iter().any(|c| c.name == column) {
        return Ok(());
    }
    Err(Error::new(ErrorKind::UndefinedColumn, format!("column \"{column}\" named in partition key does not exist")))
}

fn check_sites_exist(sites: &[String], catalog: &Catalog) -> Result<()> {
    sites.iter().try_for_each(|site| catalog.site_named(site).map(drop))
}

/// Returns steps that validate the existing rows of an adopted table (an existing table of an external database that
/// Atoll uses in place). The external database has not enforced Atoll's CHECK constraints on those rows.
pub(super) fn adoption_checks<'c>(table: &str, checks: impl Iterator<Item = (&'c str, &'c str)>) -> Vec<DdlStep> {
    checks.map(|(name, expression)| super::alter::validate_check_step(table, name, expression)).collect()
}

impl Binder<'_> {
    pub(super) fn create_fragment(&self, create: &CreateFragment) -> Result<BoundDdl> {
        if create.if_not_exists && self.catalog.names.contains_key(&create.name) {
            return Ok(BoundDdl::skipped(
                "CREATE TABLE",
                "42P07",
                format!("relation \"{}\" already exists, skipping", create.name),
            ));
        }
        let table = self.catalog.table(&create.parent).ok_or_else(|| undefined_table(&create.parent))?;
        let options = options::parse_table_options(&create.options, create.tablespace.as_ref())?;
        if options.fragments.is_some()
            || options.colocate_with.is_some()
            || options.read_balance.is_some()
            || options.on_replica_down.is_some()
            || options.auto_split.is_some()
            || options.cache_ttl.is_some()
            || options.replicas.is_some()
            || !options.group.is_empty()
        {
            return Err(Error::new(
                ErrorKind::InvalidParameterValue,
                "only the options \"sites\" and \"replication\" are valid for a fragment",
            ));
        }
        check_sites_exist(&options.sites, self.catalog)?;
        check_replication(table, &options, self.catalog)?;
        let keys: Vec<(String, SqlType)> = table
            .fragmentation_positions()
            .into_iter()
            .map(|p| (table.columns[p].name.clone(), table.columns[p].ty.clone()))
            .collect();
        let invalid_bounds = |kind: &str| {
            Error::new(ErrorKind::InvalidTableDefinition, format!("invalid bound specification for a {kind} partition"))
        };
        let bounds = match (&table.fragmentation, &create.bounds) {
            (Fragmentation::None | Fragmentation::Derived { .. }, _) => {
                return Err(Error::new(
                    ErrorKind::InvalidObjectDefinition,
                    format!("\"{}\" is not partitioned", table.name),
                ));
            }
            (Fragmentation::Hash(_), parse::Bounds::Default) => {
                return Err(Error::new(
                    ErrorKind::InvalidTableDefinition,
                    "a hash-partitioned table may not have a default partition",
                ));
            }
            (_, parse::Bounds::Default) => FragmentBounds::Default,
            (Fragmentation::List(_), parse::Bounds::In(values)) => {
                FragmentBounds::List(values.iter().map(|v| self.bound_value(v, &keys[0])).collect::<Result<_>>()?)
            }
            (Fragmentation::Range(_), parse::Bounds::FromTo(from, to)) => {
                FragmentBounds::Range { from: self.range_bound(from, &keys)?, to: self.range_bound(to, &keys)? }
            }
            (Fragmentation::Hash(_), parse::Bounds::Hash { modulus, remainder }) => {
                if *modulus == 0 {
                    return Err(Error::new(
                        ErrorKind::InvalidTableDefinition,
                        "modulus for hash partition must be an integer value greater than zero",
                    ));
                }
                if remainder >= modulus {
                    return Err(Error::new(
                        ErrorKind::InvalidTableDefinition,
                        "remainder for hash partition must be less than modulus",
                    ));
                }
                FragmentBounds::Hash { modulus: *modulus, remainder: *remainder }
            }
            (Fragmentation::List(_), _) => return Err(invalid_bounds("list")),
            (Fragmentation::Range(_), _) => return Err(invalid_bounds("range")),
            (Fragmentation::Hash(_), _) => return Err(invalid_bounds("hash")),
        };
        let adopted = create.adopted.clone();
        let checks = match adopted {
            Some(_) => {
                adoption_checks(&table.name, table.checks.iter().map(|c| (c.name.as_str(), c.expression.as_str())))
            }
            None => vec![],
        };
        let fragment = NewFragment { name: create.name.clone(), bounds, sites: options.sites, adopted };
        let mut bound = BoundDdl::empty("CREATE TABLE");
        bound.apply(CatalogCommand::CreateFragment { table: create.parent.clone(), fragment });
        bound.steps.extend(checks);
        Ok(bound)
    }

    fn bound_value(
        &self,
        expr: &datafusion::sql::sqlparser::ast::Expr,
        (name, ty): &(String, SqlType),
    ) -> Result<Value> {
        expression::evaluate_constant(self.state, expr, ty).map_err(|e| match e.kind() {
            ErrorKind::InvalidTableDefinition => e,
            _ => Error::new(e.kind(), format!("invalid partition bound for column \"{name}\": {}", e.message())),
        })
    }

    fn range_bound(&self, bounds: &[parse::Bound], keys: &[(String, SqlType)]) -> Result<Vec<RangeBound>> {
        if bounds.len() != keys.len() {
            return Err(Error::new(
                ErrorKind::InvalidTableDefinition,
                "FROM and TO must specify exactly one value per partitioning column",
            ));
        }
        bounds
            .iter()
            .zip(keys)
            .map(|(bound, key)| {
                Ok(match bound {
                    parse::Bound::Min => RangeBound::Min,
                    parse::Bound::Max => RangeBound::Max,
                    parse::Bound::Value(expr) => match self.bound_value(expr, key)? {
                        Value::Null => {
                            return Err(Error::new(
                                ErrorKind::InvalidTableDefinition,
                                "cannot specify NULL in range bound",
                            ));
                        }
                        value => RangeBound::Value(value),
                    },
                })
            })
            .collect()
    }
}
