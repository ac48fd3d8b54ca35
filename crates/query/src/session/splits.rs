//! SPLIT FRAGMENT, MERGE FRAGMENTS, SALT KEY (which spreads the rows of a hot key over several fragments) and related
//! statements. Their work continues independently of the session, so they cannot be part of a transaction.
//!
//! Invariant: if a statement names a colocated table, the request sent to the cluster names the root table of the
//! colocation group and the root's fragments instead.

use super::SqlSession;
use crate::pg::parse::Splitting;
use crate::{ddl, privileges};
use atoll_model::{Catalog, Error, ErrorKind, Fragmentation, RepartitionOp, Result, SqlType, Table, Value};
use atoll_ports::session::{Execution, ResultColumn};
use atoll_ports::splits::HotFragment;
use datafusion::sql::sqlparser::ast::Expr;
use std::sync::Arc;

/// Returns the result columns of a statement.
pub(super) fn columns(statement: &Splitting) -> Vec<ResultColumn> {
    let names = ["table_name", "fragment", "action", "detail"];
    let names = if matches!(statement, Splitting::SplitHot(_)) { &names[..] } else { &[] };
    names.iter().map(|name| ResultColumn::new(*name, SqlType::Text)).collect()
}

impl SqlSession {
    pub(super) async fn split(&mut self, statement: &Splitting) -> Result<Execution> {
        let catalog = self.engine.cluster.catalog();
        let (tag, command, privilege_action) = match statement {
            Splitting::Split { .. } => ("SPLIT FRAGMENT", None, "split a fragment"),
            Splitting::Merge { .. } => ("MERGE FRAGMENTS", None, "merge fragments"),
            Splitting::Salt { buckets: Some(_), .. } => ("ALTER TABLE", Some("SALT KEY"), "salt a key"),
            Splitting::Salt { buckets: None, .. } => ("ALTER TABLE", Some("UNSALT KEY"), "unsalt a key"),
            Splitting::SplitHot(_) => ("SPLIT HOT FRAGMENTS", None, "split a fragment"),
            Splitting::ResetStatistics => ("RESET FRAGMENT STATISTICS", None, "reset fragment statistics"),
        };
        privileges::check_administrator(&catalog, &self.identity().current_user, privilege_action)?;
        self.check_not_in_block(command.unwrap_or(tag))?;
        let splitter = self.engine.cluster.splitter();
        let (root, operation) = match statement {
            Splitting::Split { fragment, table, at: split_point } => {
                let (root, fragment) = root_fragment(&catalog, table.as_deref(), fragment)?;
                let split_point =
                    split_point.as_ref().map(|split_point| self.key_values(&catalog, root, split_point)).transpose()?;
                (root, RepartitionOp::Split { fragment, at: split_point })
            }
            Splitting::Merge { first, second, table } => {
                let (root, lower) = root_fragment(&catalog, table.as_deref(), first)?;
                let (other, upper) = root_fragment(&catalog, table.as_deref(), second)?;
                if root.id != other.id {
                    let message = format!("fragments \"{first}\" and \"{second}\" belong to different tables");
                    return Err(Error::new(ErrorKind::InvalidParameterValue, message));
                }
                (root, RepartitionOp::Merge(lower, upper))
            }
            Splitting::Salt { table, key, buckets } => {
                let root = root_by_key(&catalog, table)?;
                let key = self.key_values(&catalog, root, key)?;
                match *buckets {
                    Some(buckets) => (root, RepartitionOp::Salt { key, buckets }),
                    None => (root, RepartitionOp::Unsalt(key)),
                }
            }
            Splitting::SplitHot(table) => {
                let row = |HotFragment { table, fragment, action, detail }| {
                    [table, fragment, action.to_owned(), detail].map(Value::Text).to_vec()
                };
                let rows = splitter.split_hot(table.as_deref()).await?.into_iter().map(row).collect();
                return Ok(Execution::Rows { columns: columns(statement), rows, tag });
            }
            Splitting::ResetStatistics => {
                splitter.reset_loads().await?;
                return Ok(Execution::Done { tag, rows: None });
            }
        };
        splitter.repartition(&root.name, operation).await?;
        Ok(Execution::Done { tag, rows: None })
    }

    /// Evaluates values for a table's fragmentation key. Extra values become NULL, and the catalog reports the wrong
    /// count.
    fn key_values(&self, catalog: &Arc<Catalog>, table: &Table, exprs: &[Expr]) -> Result<Vec<Value>> {
        let (state, positions) = (self.state(catalog, false)?, table.fragmentation_positions());
        let value = |(n, expr): (usize, &Expr)| match positions.get(n) {
            Some(position) => ddl::evaluate_constant(&state, expr, &table.columns[*position].ty),
            None => Ok(Value::Null),
        };
        exprs.iter().enumerate().map(value).collect()
    }
}

/// Returns the root table of a fragment's colocation group, and the name of the corresponding root fragment.
fn root_fragment<'a>(catalog: &'a Catalog, table: Option<&str>, fragment: &str) -> Result<(&'a Arc<Table>, String)> {
    let (table, fragment_index) = catalog.fragment_named(table, fragment)?;
    let root = catalog.root_of(table);
    Ok((root, root.fragments[fragment_index].name.clone()))
}

/// Returns the root table for the named table, which must have the same fragmentation key as the root.
fn root_by_key<'a>(catalog: &'a Catalog, name: &str) -> Result<&'a Arc<Table>> {
    let undefined_table = || Error::new(ErrorKind::UndefinedTable, format!("table \"{name}\" does not exist"));
    let table = catalog.table(name).ok_or_else(undefined_table)?;
    if matches!(table.fragmentation, Fragmentation::Derived { direct: false, .. }) {
        return Err(Error::unsupported(format!(
            "cannot salt a key of table \"{name}\" because its rows are placed with their parent rows"
        ))
        .hint(format!(
            "Salt a key of table \"{}\" instead, and the colocated rows will follow.",
            catalog.root_of(table).name
        )));
    }
    Ok(catalog.root_of(table))
}
