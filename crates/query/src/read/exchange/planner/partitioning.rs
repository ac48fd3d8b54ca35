//! Tracks which values determine the node of a row.
//!
//! Invariant: every row of an operator is on the node to which each of its partitionings maps the row's keys. This
//! includes rows whose keys are NULL.

use crate::read::join::matching_fragment_pairs;
use crate::read::rewriting::columns;
use arrow::datatypes::DataType;
use atoll_model::{Fragmentation, NodeId, SqlType, Table};
use datafusion_common::{DFSchema, JoinType, NullEquality, Result};
use datafusion_expr::{Expr, ExprSchemable, Join, LogicalPlan, TableScan};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum number of partitionings that are tracked for one operator. Each inner join can double them.
const MAX_PARTITIONINGS: usize = 16;

/// A mapping from the values of `keys` to nodes.
#[derive(Clone)]
pub(super) struct Partitioning {
    pub keys: Vec<Expr>,
    scheme: Arc<Scheme>,
}

enum Scheme {
    /// The node of the fragment that stores these values of `columns`. `nodes` has the fragments that are read.
    Fragments { table: Arc<Table>, columns: Vec<String>, nodes: BTreeMap<usize, NodeId> },
    /// The node that a shuffle selects.
    Hash { types: Vec<DataType>, nodes: Vec<NodeId> },
}

impl Partitioning {
    pub fn by_hash(keys: Vec<Expr>, schema: &DFSchema, nodes: &[NodeId]) -> Result<Partitioning> {
        let types = keys.iter().map(|key| key.get_type(schema)).collect::<Result<_>>()?;
        Ok(Partitioning { keys, scheme: Arc::new(Scheme::Hash { types, nodes: nodes.to_vec() }) })
    }

    /// Describes a scan, if it returns columns that determine the fragment.
    pub fn of_scan(scan: &TableScan, table: &Arc<Table>, nodes: BTreeMap<usize, NodeId>) -> Option<Partitioning> {
        let ids = match &table.fragmentation {
            _ if table.fragments.iter().any(|fragment| fragment.bounds.salted_key().is_some()) => return None,
            Fragmentation::Hash(columns) | Fragmentation::Range(columns) | Fragmentation::Regional(columns) => {
                columns.as_slice()
            }
            Fragmentation::List(column) => std::slice::from_ref(column),
            Fragmentation::Derived { column, direct, .. }
                if *direct || table.columns[table.position(*column)?].not_null =>
            {
                std::slice::from_ref(column)
            }
            _ => return None,
        };
        let names = ids.iter().map(|id| Some(table.columns[table.position(*id)?].name.clone()));
        let columns = names.collect::<Option<Vec<String>>>()?;
        let read = scan.projected_schema.columns();
        let keys = columns.iter().map(|name| {
            let key = Expr::Column(read.iter().find(|column| column.name == *name)?.clone());
            hashable_type(&key, &scan.projected_schema).map(|_| key)
        });
        let keys = keys.collect::<Option<_>>()?;
        Some(Partitioning { keys, scheme: Arc::new(Scheme::Fragments { table: table.clone(), columns, nodes }) })
    }

    /// Returns the nodes of the shuffle that has produced this partitioning.
    pub fn shuffle_nodes(&self) -> Option<&[NodeId]> {
        match &*self.scheme {
            Scheme::Hash { nodes, .. } => Some(nodes),
            Scheme::Fragments { .. } => None,
        }
    }

    /// Returns true if both partitionings map equal keys to the same node.
    pub fn agrees_with(&self, other: &Partitioning, nulls: NullEquality) -> bool {
        match (&*self.scheme, &*other.scheme) {
            (Scheme::Hash { types, nodes }, Scheme::Hash { types: other_types, nodes: other_nodes }) => {
                types == other_types && nodes == other_nodes
            }
            (
                Scheme::Fragments { table, columns, nodes },
                Scheme::Fragments { table: other_table, columns: other_columns, nodes: other_nodes },
            ) => {
                let is_together = |(own, other): &(usize, usize)| {
                    nodes.get(own).zip(other_nodes.get(other)).is_none_or(|(a, b)| a == b)
                };
                match (columns.as_slice(), other_columns.as_slice()) {
                    // A plan reads each fragment on one node.
                    _ if table.id == other_table.id => true,
                    _ if let Some(pairs) = pairs_with_equal_bounds(table, other_table) => pairs.iter().all(is_together),
                    ([own], [other]) if nulls == NullEquality::NullEqualsNothing => {
                        matching_fragment_pairs(table, own, other_table, other)
                            .is_some_and(|pairs| pairs.iter().all(is_together))
                    }
                    _ => false,
                }
            }
            _ => false,
        }
    }

    /// Replaces each key with the expression at the same position of `to` as it has in `from`.
    pub fn translate(&self, from: &[Expr], to: &[Expr]) -> Option<Partitioning> {
        let keys = self.keys.iter().map(|key| to.get(from.iter().position(|own| own == key)?).cloned());
        Some(Partitioning { keys: keys.collect::<Option<_>>()?, scheme: self.scheme.clone() })
    }
}

/// Pairs the fragments of two tables that place equal keys by the same bounds.
fn pairs_with_equal_bounds(left: &Table, right: &Table) -> Option<Vec<(usize, usize)>> {
    let key_types = |table: &Table| -> Option<Vec<SqlType>> {
        let types = table.fragmentation_positions().into_iter().map(|position| table.columns[position].ty.clone());
        (!matches!(table.fragmentation, Fragmentation::Derived { direct: false, .. })).then(|| types.collect())
    };
    (key_types(left)? == key_types(right)? && left.fragments.len() == right.fragments.len()).then_some(())?;
    let partners = left.fragments.iter().map(|own| right.fragments.iter().position(|other| other.bounds == own.bounds));
    partners.enumerate().map(|(own, other)| Some((own, other?))).collect()
}

/// Derives the partitionings of an operator from those of its inputs.
pub(super) fn of_operator(plan: &LogicalPlan, inputs: &[&[Partitioning]]) -> Vec<Partitioning> {
    match (plan, inputs) {
        (LogicalPlan::Filter(_) | LogicalPlan::Window(_), [input]) => input.to_vec(),
        (LogicalPlan::Projection(own), [input]) => translate_all(input, &unaliased(&own.expr), &columns(plan)),
        (LogicalPlan::Aggregate(own), [input]) => translate_all(input, &unaliased(&own.group_expr), &columns(plan)),
        (LogicalPlan::Join(join), [left, right]) => of_join(join, left, right),
        _ => Vec::new(),
    }
}

/// A side keeps its partitionings if the join returns its columns and never replaces them with NULL.
fn of_join(join: &Join, left: &[Partitioning], right: &[Partitioning]) -> Vec<Partitioning> {
    match join.join_type {
        JoinType::Inner => {
            let (left_keys, right_keys): (Vec<Expr>, Vec<Expr>) = join.on.iter().cloned().unzip();
            let equal = [translate_all(left, &left_keys, &right_keys), translate_all(right, &right_keys, &left_keys)];
            left.iter().chain(right).cloned().chain(equal.into_iter().flatten()).take(MAX_PARTITIONINGS).collect()
        }
        JoinType::Left | JoinType::LeftSemi | JoinType::LeftAnti | JoinType::LeftMark => left.to_vec(),
        JoinType::Right | JoinType::RightSemi | JoinType::RightAnti | JoinType::RightMark => right.to_vec(),
        JoinType::Full => Vec::new(),
    }
}

fn translate_all(partitionings: &[Partitioning], from: &[Expr], to: &[Expr]) -> Vec<Partitioning> {
    partitionings.iter().filter_map(|own| own.translate(from, to)).collect()
}

/// Returns the type of a key, unless equal values can have different representations, as NaN does.
pub(super) fn hashable_type(key: &Expr, schema: &DFSchema) -> Option<DataType> {
    key.get_type(schema).ok().filter(|ty| !ty.is_floating() && !ty.is_nested())
}

pub(super) fn unaliased(exprs: &[Expr]) -> Vec<Expr> {
    exprs.iter().map(|expr| expr.clone().unalias()).collect()
}
