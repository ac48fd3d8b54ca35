//! Fragment pruning (reduction) through joins of co-located tables.
//!
//! Invariant: a fragment is pruned only if none of its rows can match in *any* remaining fragment of the other table,
//! and the join discards unmatched rows (both sides of an inner join, the inner side of an outer or semi join).
//!
//! For example, let `c` be co-located with `p` on `c.x = p.y`, and let the join condition be `c.x = p.y`. The bounds of
//! each fragment `f` of `c` name one fragment of `p`, and the rows of `f` can match only rows in that fragment. If
//! reduction prunes that fragment of `p`, the join finds no match for any row of `f`, so `f` is pruned too.

use super::table::{AtollTable, table_of};
use atoll_model::{ColumnId, FragmentBounds, Fragmentation, Table};
use datafusion_common::tree_node::{TreeNode as _, TreeNodeRecursion};
use datafusion_common::{Column, NullEquality, TableReference};
use datafusion_expr::{Expr, Join, JoinType, LogicalPlan, TableScan};
use std::collections::{HashMap, HashSet};

/// Information about a scan that is derived from the enclosing plan.
#[derive(Clone, Debug)]
pub(crate) struct ScanContext {
    /// The scanned table's name.
    pub(crate) table: TableReference,
    /// The table's name or alias in the statement.
    pub(crate) name: String,
    /// The result of reduction through a join, if it pruned any fragments.
    pub(crate) join_reduction: Option<JoinReduction>,
}

/// The fragments of a scan that remain after reduction through a join.
#[derive(Clone, Debug)]
pub(crate) struct JoinReduction {
    /// The positions of the remaining fragments.
    pub(crate) kept: Vec<usize>,
    /// The other table's name or alias in the statement.
    pub(crate) partner_name: String,
}

/// The scan and table column that a plan column comes from.
pub(super) struct ColumnOrigin<'a> {
    scan: &'a TableScan,
    pub(super) table: &'a AtollTable,
    pub(super) column: String,
}

/// Traces a column to its scan, through nodes that only remove rows or add columns. Below such nodes, removing a row
/// from the scan removes only the output rows that carry its value.
pub(super) fn origin<'a>(plan: &'a LogicalPlan, column: &Column) -> Option<ColumnOrigin<'a>> {
    match plan {
        LogicalPlan::TableScan(scan) => {
            let qualifier_matches = column.relation.as_ref().is_none_or(|r| *r == scan.table_name);
            let table = table_of(scan).filter(|_| qualifier_matches && scan.projected_schema.has_column(column))?;
            Some(ColumnOrigin { scan, table, column: column.name.clone() })
        }
        LogicalPlan::Filter(f) => origin(&f.input, column),
        LogicalPlan::SubqueryAlias(alias) => {
            let column_index = alias.schema.index_of_column(column).ok()?;
            origin(&alias.input, &Column::from(alias.input.schema().qualified_field(column_index)))
        }
        LogicalPlan::Projection(p) => match p.expr.get(p.schema.index_of_column(column).ok()?)? {
            Expr::Column(inner) => origin(&p.input, inner),
            Expr::Alias(alias) => origin(&p.input, alias.expr.try_as_col()?),
            _ => None,
        },
        LogicalPlan::Join(j) => {
            let sides = match j.join_type {
                JoinType::Inner => [Some(&j.left), Some(&j.right)],
                JoinType::Left | JoinType::LeftSemi | JoinType::LeftAnti | JoinType::LeftMark => [Some(&j.left), None],
                JoinType::Right | JoinType::RightSemi | JoinType::RightAnti | JoinType::RightMark => {
                    [Some(&j.right), None]
                }
                JoinType::Full => return None,
            };
            let side = sides.into_iter().flatten().find(|side| side.schema().has_column(column))?;
            origin(side, column)
        }
        _ => None,
    }
}

/// Returns the context of each Atoll table scan, from left to right.
pub(crate) fn scan_contexts(plan: &LogicalPlan) -> Vec<ScanContext> {
    let mut scans: Vec<(*const TableScan, TableReference)> = vec![];
    let mut analysis = ScanAnalysis::default();
    // These traversals cannot fail, because the closures never do.
    let _ = plan.apply(|node| {
        match node {
            LogicalPlan::SubqueryAlias(alias) => {
                if let Some(scan) = aliased_scan(&alias.input) {
                    analysis.names.insert(scan, alias.alias.to_string());
                }
            }
            LogicalPlan::TableScan(scan) if table_of(scan).is_some() => {
                let address = std::ptr::from_ref(scan);
                if scans.iter().any(|(other, _)| *other == address) {
                    analysis.shared.insert(address);
                }
                scans.push((address, scan.table_name.clone()));
            }
            _ => {}
        }
        Ok(TreeNodeRecursion::Continue)
    });
    // Run two passes, because pruning through one join may enable more pruning through another.
    for _ in 0..2 {
        let _ = plan.apply(|node| {
            if let LogicalPlan::Join(join) = node {
                reduce(join, &mut analysis);
            }
            Ok(TreeNodeRecursion::Continue)
        });
    }
    let to_context = |(address, table): (*const TableScan, TableReference)| ScanContext {
        name: analysis.names.get(&address).cloned().unwrap_or_else(|| table.to_string()),
        join_reduction: analysis.join_reductions.get(&address).cloned(),
        table,
    };
    scans.into_iter().map(to_context).collect()
}

/// Returns the single scan that an alias refers to, if any.
fn aliased_scan(plan: &LogicalPlan) -> Option<&TableScan> {
    match plan {
        LogicalPlan::TableScan(scan) => Some(scan),
        LogicalPlan::Filter(f) => aliased_scan(&f.input),
        LogicalPlan::Projection(p) => aliased_scan(&p.input),
        _ => None,
    }
}

/// Analysis results, keyed by the address of the scan because several scans can share a name.
#[derive(Default)]
struct ScanAnalysis {
    names: HashMap<*const TableScan, String>,
    join_reductions: HashMap<*const TableScan, JoinReduction>,
    /// Scans that appear in the plan more than once, for example in a WITH query. They are not pruned, because a
    /// fragment that one join does not need may be needed by another.
    shared: HashSet<*const TableScan>,
}

impl ScanAnalysis {
    fn name(&self, scan: &TableScan) -> String {
        self.names.get(&std::ptr::from_ref(scan)).cloned().unwrap_or_else(|| scan.table_name.to_string())
    }
}

/// Returns the column whose values a join key compares.
pub(super) fn key_column(key: &Expr) -> Option<&Column> {
    super::numeric::key_argument(key).unwrap_or(key).try_as_col()
}

fn reduce(join: &Join, analysis: &mut ScanAnalysis) {
    let (can_prune_left, can_prune_right) = match join.join_type {
        // NOT IN depends on rows without a match, and co-location says nothing about matches between NULLs.
        _ if join.null_aware || join.null_equality == NullEquality::NullEqualsNull => (false, false),
        JoinType::Inner | JoinType::LeftSemi | JoinType::RightSemi => (true, true),
        JoinType::Left | JoinType::LeftAnti | JoinType::LeftMark => (false, true),
        JoinType::Right | JoinType::RightAnti | JoinType::RightMark => (true, false),
        JoinType::Full => (false, false),
    };
    for (l, r) in &join.on {
        let (Some(l), Some(r)) = (key_column(l), key_column(r)) else { continue };
        let (Some(left), Some(right)) = (origin(&join.left, l), origin(&join.right, r)) else { continue };
        let kept = |source: &ColumnOrigin<'_>| {
            let mut kept = source.table.reduce(&source.scan.filters);
            if let Some(f) = analysis.join_reductions.get(&std::ptr::from_ref(source.scan)) {
                kept.retain(|k| f.kept.contains(k));
            }
            kept
        };
        let lk = kept(&left);
        let rk = kept(&right);
        let Some(pairs) = matching_fragment_pairs(&left.table.table, &left.column, &right.table.table, &right.column)
        else {
            continue;
        };
        if can_prune_right {
            let rest = rk
                .iter()
                .copied()
                .filter(|fragment_index| pairs.iter().any(|(a, b)| b == fragment_index && lk.contains(a)));
            record_reduction(analysis, &right, rest.collect(), rk.len(), &left);
        }
        if can_prune_left {
            let rest = lk
                .iter()
                .copied()
                .filter(|fragment_index| pairs.iter().any(|(a, b)| a == fragment_index && rk.contains(b)));
            record_reduction(analysis, &left, rest.collect(), lk.len(), &right);
        }
    }
}

fn record_reduction(
    analysis: &mut ScanAnalysis,
    source: &ColumnOrigin<'_>,
    kept: Vec<usize>,
    before: usize,
    partner: &ColumnOrigin<'_>,
) {
    if kept.len() < before && !analysis.shared.contains(&std::ptr::from_ref(source.scan)) {
        let partner_name = analysis.name(partner.scan);
        analysis.join_reductions.insert(source.scan, JoinReduction { kept, partner_name });
    }
}

/// Returns the pairs of fragments whose rows can be equal in the given columns, or `None` if any pair can.
pub(super) fn matching_fragment_pairs(
    left: &Table,
    left_column: &str,
    right: &Table,
    right_column: &str,
) -> Option<Vec<(usize, usize)>> {
    let column = |t: &Table, name: &str| t.columns.iter().find(|c| c.name == name).map(|c| (c.id, c.ty.clone()));
    let (lc, lt) = column(left, left_column)?;
    let (rc, rt) = column(right, right_column)?;
    if lt != rt {
        return None;
    }
    if let Some(pairs) = derived_fragment_pairs(left, lc, right, rc) {
        return Some(pairs);
    }
    if let Some(pairs) = derived_fragment_pairs(right, rc, left, lc) {
        return Some(pairs.into_iter().map(|(a, b)| (b, a)).collect());
    }
    // If both tables are fragmented on the column in the same way, equal values are in fragments with equal bounds.
    let is_same_fragmentation = match (&left.fragmentation, &right.fragmentation) {
        _ if determines_fragment(left, lc) && determines_fragment(right, rc) => true,
        (
            Fragmentation::Derived { parent: p, column: a, parent_column: x, .. },
            Fragmentation::Derived { parent: q, column: b, parent_column: y, .. },
        ) => p == q && x == y && *a == lc && *b == rc,
        _ => false,
    };
    if !is_same_fragmentation || left.fragments.len() != right.fragments.len() {
        return None;
    }
    let mut pairs = vec![];
    for (a, fragment) in left.fragments.iter().enumerate() {
        // A fragment without a counterpart means that the fragmentations differ.
        let b = right.fragments.iter().position(|f| f.bounds == fragment.bounds)?;
        match fragment.bounds.salted_key() {
            // Each table distributes the rows of a salted key by its own primary key, so any two buckets can match.
            Some(key) => {
                pairs.extend(right.fragments.buckets_of(&key.iter().collect::<Vec<_>>()).into_iter().map(|b| (a, b)))
            }
            None => pairs.push((a, b)),
        }
    }
    Some(pairs)
}

/// Returns true if the bounds of a table's fragments are conditions on this column alone.
fn determines_fragment(table: &Table, column: ColumnId) -> bool {
    match &table.fragmentation {
        Fragmentation::Hash(key) | Fragmentation::Range(key) => key.as_slice() == [column],
        Fragmentation::List(key) | Fragmentation::Derived { column: key, direct: true, .. } => *key == column,
        _ => false,
    }
}

/// If `child` is co-located with `parent` on these columns, pairs each child fragment with its parent fragment.
fn derived_fragment_pairs(
    child: &Table,
    column: ColumnId,
    parent: &Table,
    parent_column: ColumnId,
) -> Option<Vec<(usize, usize)>> {
    let Fragmentation::Derived { parent: id, column: c, parent_column: p, .. } = &child.fragmentation else {
        return None;
    };
    if *id != parent.id || *c != column || *p != parent_column {
        return None;
    }
    child
        .fragments
        .iter()
        .enumerate()
        .map(|(fragment_index, fragment)| {
            let FragmentBounds::Derived(source) = fragment.bounds else { return None };
            Some((fragment_index, parent.fragment_position(source)?))
        })
        .collect()
}
