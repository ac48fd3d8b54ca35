//! SPLIT FRAGMENT, MERGE FRAGMENTS, SALT KEY (which spreads the rows of a hot key over several fragments) and related
//! statements.
//!
//! Invariant: if a statement names a colocated table, the request sent to the cluster names the root table of the
//! colocation group and the root's fragments instead.

use super::context::ClusterContext;
use atoll_model::{
    Catalog, Error, ErrorKind, FragmentBounds, Fragmentation, RelationName, RepartitionOp, Result, SqlType, Table,
    Value,
};
use atoll_ports::session::{Execution, ResultColumn};
use atoll_ports::splits::HotFragment;
use atoll_query::user_types::ColumnType;
use atoll_sql::syntax::tree::{Expr, FragmentName, QualifiedName};
use std::sync::Arc;

/// Executes SPLIT FRAGMENT. If `at` is empty, the cluster chooses the split point.
pub(super) async fn split(
    cx: &ClusterContext<'_>,
    catalog: &Arc<Catalog>,
    fragment: &FragmentName,
    at: &[Expr],
) -> Result<()> {
    let (root, fragment) = root_fragment(cx, catalog, fragment.table.as_deref(), &fragment.name)?;
    let at = if at.is_empty() { None } else { Some(key_values(cx, catalog, root, at)?) };
    let operation = match at {
        None if has_no_halves(catalog, root, &fragment) => RepartitionOp::Spread(fragment),
        at => RepartitionOp::Split { fragment, at },
    };
    cx.shared.cluster.splitter().repartition(&root.name, operation).await
}

/// Returns true for a partition in a default group whose bounds cannot be divided, so that it spreads instead.
fn has_no_halves(catalog: &Catalog, table: &Table, name: &str) -> bool {
    let Some(position) = table.fragments.position_of(name) else { return false };
    let fragment = &table.fragments[position];
    let is_indivisible = matches!(fragment.bounds, FragmentBounds::List(_) | FragmentBounds::Default)
        || (table.has_subpartitions() && fragment.bounds.is_partition());
    is_indivisible && fragment.replicas.iter().all(|site| catalog.sites().is_default_group(*site))
}

/// Executes MERGE FRAGMENTS.
pub(super) async fn merge(
    cx: &ClusterContext<'_>,
    catalog: &Catalog,
    table: Option<&str>,
    first: &str,
    second: &str,
) -> Result<()> {
    let (root, lower) = root_fragment(cx, catalog, table, first)?;
    let (other, upper) = root_fragment(cx, catalog, table, second)?;
    if root.id != other.id {
        return Err(Error::invalid_value(format!("fragments \"{first}\" and \"{second}\" belong to different tables")));
    }
    cx.shared.cluster.splitter().repartition(&root.name, RepartitionOp::Merge(lower, upper)).await
}

/// Executes SALT KEY, or UNSALT KEY if `buckets` is `None`.
pub(super) async fn salt(
    cx: &ClusterContext<'_>,
    catalog: &Arc<Catalog>,
    table: &QualifiedName,
    key: &[Expr],
    buckets: Option<u64>,
) -> Result<Execution> {
    let root = root_by_key(catalog, &cx.relation_name(table)?)?;
    let key = key_values(cx, catalog, root, key)?;
    let operation = match buckets {
        // The catalog reports a count that is too large.
        Some(buckets) => RepartitionOp::Salt { key, buckets: u32::try_from(buckets).unwrap_or(u32::MAX) },
        None => RepartitionOp::Unsalt(key),
    };
    cx.shared.cluster.splitter().repartition(&root.name, operation).await?;
    Ok(Execution::Done { tag: "ALTER TABLE", rows: None })
}

/// Returns the result columns of SPLIT HOT FRAGMENTS.
pub(super) fn hot_fragment_columns() -> Vec<ResultColumn> {
    ["table_name", "fragment", "action", "detail"].map(|name| ResultColumn::new(name, SqlType::Text)).into()
}

/// Executes SPLIT HOT FRAGMENTS.
pub(super) async fn split_hot(cx: &ClusterContext<'_>, table: Option<&QualifiedName>) -> Result<Execution> {
    let table = table.map(|table| cx.relation_name(table)).transpose()?;
    let row = |HotFragment { table, fragment, action, detail }| {
        [table, fragment, action.to_owned(), detail].map(Value::Text).to_vec()
    };
    let rows = cx.shared.cluster.splitter().split_hot(table.as_ref()).await?.into_iter().map(row).collect();
    Ok(Execution::Rows { columns: hot_fragment_columns().into(), rows, tag: "SPLIT HOT FRAGMENTS" })
}

/// Evaluates values for a table's fragmentation key. Extra values become NULL, and the catalog reports the wrong count.
fn key_values(cx: &ClusterContext<'_>, catalog: &Arc<Catalog>, table: &Table, exprs: &[Expr]) -> Result<Vec<Value>> {
    let definitions = cx.shared.definitions(catalog);
    let positions = table.fragmentation_positions();
    let binder = cx.binder(&definitions);
    let value = |(index, expr): (usize, &Expr)| match positions.get(index) {
        Some(position) => {
            let column = &table.columns[*position];
            let ty = ColumnType::of(catalog, &column.ty, column.declared)?;
            binder.column_constant(expr, &ty).map_err(Error::without_position)
        }
        None => Ok(Value::Null),
    };
    exprs.iter().enumerate().map(value).collect()
}

/// Returns the root table of a fragment's colocation group, and the name of the corresponding root fragment.
fn root_fragment<'a>(
    cx: &ClusterContext<'_>,
    catalog: &'a Catalog,
    table: Option<&str>,
    fragment: &str,
) -> Result<(&'a Arc<Table>, String)> {
    let (table, fragment_index) =
        catalog.placement().fragment_named(table.map(|table| cx.table_name(table)).as_ref(), fragment)?;
    let root = catalog.tables().root_of(table);
    Ok((root, root.fragments[fragment_index].name.clone()))
}

/// Returns the root table for the named table, which must have the same fragmentation key as the root.
fn root_by_key<'a>(catalog: &'a Catalog, name: &RelationName) -> Result<&'a Arc<Table>> {
    let undefined_table = || Error::new(ErrorKind::UndefinedTable, format!("table \"{name}\" does not exist"));
    let table = catalog.table(name).ok_or_else(undefined_table)?;
    if matches!(table.fragmentation, Fragmentation::Derived { direct: false, .. }) {
        return Err(Error::unsupported(format!(
            "cannot salt a key of table \"{name}\" because its rows are placed with their parent rows"
        ))
        .hint(format!(
            "Salt a key of table \"{}\" instead, and the colocated rows will follow.",
            catalog.tables().root_of(table).name
        )));
    }
    Ok(catalog.tables().root_of(table))
}
