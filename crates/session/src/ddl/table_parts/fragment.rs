//! Binds CREATE TABLE … PARTITION OF, which declares a fragment.
//!
//! Invariant: the bounds of a declared fragment have the types of the fragmentation columns. [`Catalog::apply`], which
//! sees all of the table's fragments, checks that their bounds do not overlap.

use super::partition_key;
use super::placement::{are_groups, partitioning};
use crate::ddl::clauses::options::{self, invalid};
use crate::ddl::clauses::validation;
use crate::ddl::{Binder, BoundDdl, undefined_table};
use atoll_model::table_options::{Scope, TableOption, TableOptions};
use atoll_model::{
    Allocation, Catalog, CatalogCommand, Column, Error, ErrorKind, FragmentBounds, Fragmentation, NewFragment,
    RangeBound, RelationName, Replication, Result, Table, TableChange, Value,
};
use atoll_query::datums;
use atoll_query::user_types::ColumnType;
use atoll_sql::syntax::tree::{self, Expr, Partition, PartitionBound, PartitionBy};

/// Looks up a table, or a fragment with its table.
pub(crate) fn find<'c>(catalog: &'c Catalog, name: &RelationName) -> Result<(&'c Table, Option<usize>)> {
    match catalog.fragment(name) {
        Some((table, position)) => Ok((&**table, Some(position))),
        None => catalog.table(name).map(|table| (&**table, None)).ok_or_else(|| undefined_table(name)),
    }
}

pub(crate) fn create_fragment(
    binder: &Binder<'_>,
    name: &RelationName,
    partition: &Partition,
    key: Option<&PartitionBy>,
    options: &TableOptions,
    adopted: Option<String>,
) -> Result<BoundDdl> {
    let parent = binder.relation_name(&partition.table)?;
    let (table, position) = find(binder.catalog, &parent)?;
    if name.schema() != parent.schema() {
        return Err(Error::unsupported("a partition must be in the schema of its table"));
    }
    let is_for_table = |option: &TableOption| option.scopes.contains(&Scope::Table);
    if options.given().any(|option| is_for_table(option) && !option.is_valid_for(Scope::Partition)) {
        let valid = options::names(|option| is_for_table(option) && option.is_valid_for(Scope::Partition));
        return Err(invalid(format!("only the options \"{}\" are valid for a fragment", valid.join("\", \""))));
    }
    binder.catalog.placement().sites_named(options.sites())?;
    check_replication(table, options, binder.catalog)?;
    let mut bound = BoundDdl::empty("CREATE TABLE");
    let mut added = vec![];
    let key = key.map(|key| partitioning(&partition_key::resolve(binder, table, key, &mut added)?)).transpose()?;
    added.into_iter().for_each(|column| bound.alter(table, TableChange::AddColumn(column)));
    let is_adopted = adopted.is_some();
    if is_adopted && key.is_some() {
        return Err(Error::unsupported("an adopted table cannot have subpartitions"));
    }
    let fragment = NewFragment {
        name: name.to_string(),
        bounds: bounds(binder, &table.level(position), &partition.bound)?,
        sites: options.sites().to_vec(),
        adopted,
        parent: position.map(|_| parent.to_string()),
        key,
        regions: options.regions(),
    };
    bound.apply(CatalogCommand::CreateFragment { table: table.name.clone(), fragment });
    if let Some(columns) = options.column_order.clone() {
        bound.alter(table, TableChange::SetColumnOrder { fragment: name.to_string(), columns });
    }
    if options.given().any(|option| !option.is_valid_for(Scope::Partition)) {
        bound.warning("01000", "the options of topics and materialized views have no effect on a fragment".into());
    }
    if is_adopted {
        // The external database has not enforced these constraints on the existing rows.
        let owner = binder.catalog.security().owner_of(table.id);
        for check in &table.checks {
            bound.steps.push(validation::check(binder.catalog, &table.name, owner, &check.name, &check.expression)?);
        }
    }
    Ok(bound)
}

/// Rejects a fragment's `replication` option unless it matches the mode implied by the table and the fragment's sites.
fn check_replication(table: &Table, options: &TableOptions, catalog: &Catalog) -> Result<()> {
    let is_stored_on_groups = match (options.sites(), catalog.allocations().get(&table.id)) {
        ([], Some(Allocation { sites, .. })) => {
            !sites.is_empty() && sites.iter().all(|site| catalog.sites().is_group(*site))
        }
        (site_names, _) => are_groups(site_names, catalog),
    };
    let requests_leaderless =
        options.replication.as_ref().map(|requested| matches!(requested, Replication::Leaderless(_)));
    if requests_leaderless.is_some_and(|requested| requested != table.leaderless().is_some())
        || options.given().any(TableOption::is_leaderless)
    {
        return Err(invalid("leaderless replication can be configured only for a whole table")
            .hint("Omit the option from the fragment."));
    }
    match (&options.replication, is_stored_on_groups || table.replication == Replication::Quorum) {
        (Some(Replication::Global), _) => Err(invalid("a partition cannot have replication = 'global'")),
        (Some(Replication::All), true) => {
            Err(invalid("fragment stored on a replica group must use quorum replication")
                .hint("Omit the \"replication\" option."))
        }
        (Some(Replication::Quorum), false)
            if options.sites.is_none() && catalog.placement().is_default_table(table) =>
        {
            Ok(())
        }
        (Some(Replication::Quorum), false) => Err(invalid(format!(
            "cannot create a replica group for a fragment of table \"{}\", which has replication = 'all'",
            table.name
        ))
        .hint("Create the group with CREATE SITE … ENGINE quorum, and use it as the fragment's TABLESPACE.")),
        _ => Ok(()),
    }
}

/// Binds the bounds of a partition of one [level](Table::level).
pub(crate) fn bounds(binder: &Binder<'_>, table: &Table, bound: &PartitionBound) -> Result<FragmentBounds> {
    let keys: Vec<_> = table.fragmentation_positions().into_iter().map(|position| &table.columns[position]).collect();
    match (&table.fragmentation, bound) {
        (
            Fragmentation::None
            | Fragmentation::Derived { .. }
            | Fragmentation::Nested { .. }
            | Fragmentation::Regional(_),
            _,
        ) => Err(Error::new(ErrorKind::InvalidObjectDefinition, format!("\"{}\" is not partitioned", table.name))),
        (Fragmentation::Hash(_), PartitionBound::Default) => {
            reject("a hash-partitioned table may not have a default partition")
        }
        (_, PartitionBound::Default) => Ok(FragmentBounds::Default),
        (Fragmentation::List(_), PartitionBound::List(values)) => {
            let values = values.iter().map(|value| bound_value(binder, value, keys[0]));
            Ok(FragmentBounds::List(values.collect::<Result<_>>()?))
        }
        (Fragmentation::Range(_), PartitionBound::Range { from, to }) => {
            Ok(FragmentBounds::Range { from: range_bound(binder, from, &keys)?, to: range_bound(binder, to, &keys)? })
        }
        (Fragmentation::Hash(_), &PartitionBound::Hash { modulus, remainder }) => match modulus {
            0 => reject("modulus for hash partition must be an integer value greater than zero"),
            _ if remainder >= modulus => reject("remainder for hash partition must be less than modulus"),
            _ => Ok(FragmentBounds::Hash { modulus, remainder }),
        },
        (Fragmentation::List(_), _) => reject("invalid bound specification for a list partition"),
        (Fragmentation::Range(_), _) => reject("invalid bound specification for a range partition"),
        (Fragmentation::Hash(_), _) => reject("invalid bound specification for a hash partition"),
    }
}

fn range_bound(binder: &Binder<'_>, bounds: &[tree::RangeBound], keys: &[&Column]) -> Result<Vec<RangeBound>> {
    if bounds.len() != keys.len() {
        return reject("FROM and TO must specify exactly one value per partitioning column");
    }
    let bounds = bounds.iter().zip(keys).map(|(bound, key)| match bound {
        tree::RangeBound::MinValue => Ok(RangeBound::Min),
        tree::RangeBound::MaxValue => Ok(RangeBound::Max),
        tree::RangeBound::Value(expr) => match bound_value(binder, expr, key)? {
            Value::Null => reject("cannot specify NULL in range bound"),
            value => Ok(RangeBound::Value(value)),
        },
    });
    bounds.collect()
}

fn bound_value(binder: &Binder<'_>, expr: &Expr, key: &Column) -> Result<Value> {
    let value = binder.column_constant(expr, &ColumnType::of(binder.catalog, &key.ty, key.declared)?);
    value.map(|value| datums::to_partition_key(value, key)).map_err(|error| match error.kind() {
        ErrorKind::InvalidTableDefinition => error,
        kind => Error::new(kind, format!("invalid partition bound for column \"{}\": {}", key.name, error.message())),
    })
}

fn reject<T>(message: &'static str) -> Result<T> {
    Err(Error::new(ErrorKind::InvalidTableDefinition, message))
}
