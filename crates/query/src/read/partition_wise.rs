//! Partition-wise joins of co-located tables (Özsu & Valduriez, section 4.2.2: joins of horizontally fragmented
//! relations).
//!
//! If rows can only match within pairs of co-located fragments, `(A1 ∪ A2) ⋈ (B1 ∪ B2)` equals `(A1 ⋈ B1) ∪ (A2 ⋈ B2)`.
//! Each join then reads one site and builds a smaller hash table, and the joins run in parallel.
//!
//! Invariant: every fragment read on either side is in exactly one pair. No row is lost, joined twice, or reported as
//! unmatched twice. This also holds for outer and semi joins.

use super::join::{key_column, matching_fragment_pairs, origin};
use super::rewriting;
use super::table::{AtollTable, table_of};
use datafusion_common::tree_node::Transformed;
use datafusion_common::{NullEquality, Result};
use datafusion_expr::{Join, JoinType, LogicalPlan, Union};
use std::sync::Arc;

/// Maximum number of fragment pairs in one join. Each pair costs planning time and memory.
const MAX_PAIRS: usize = 32;

/// Splits the eligible joins of a localized plan into per-fragment joins.
///
/// # Errors
/// Fails only if the plan cannot be rebuilt.
pub(crate) fn split_joins(plan: LogicalPlan) -> Result<Transformed<LogicalPlan>> {
    rewriting::plan_up(plan, &mut |node| match node {
        LogicalPlan::Join(join) => match fragment_pairs(&join) {
            Some(pairs) => union_of_pairwise_joins(&join, &pairs).map(Transformed::yes),
            None => Ok(Transformed::no(LogicalPlan::Join(join))),
        },
        other => Ok(Transformed::no(other)),
    })
}

/// Returns the fragment pairs into which a join can be split, or `None` if splitting is impossible or not worthwhile.
fn fragment_pairs(join: &Join) -> Option<Vec<(usize, usize)>> {
    let left = single_scanned_table(&join.left)?;
    let right = single_scanned_table(&join.right)?;
    let left = &left.bound.as_ref()?.fragments;
    let right = &right.bound.as_ref()?.fragments;
    // A join cannot be split if a NULL on one side affects all rows of the other side, or if NULLs compare equal.
    let is_mark_join = matches!(join.join_type, JoinType::LeftMark | JoinType::RightMark);
    if is_mark_join || join.null_aware || join.null_equality != NullEquality::NullEqualsNothing {
        return None;
    }
    if left.len() < 2 || left.len() != right.len() || left.len() > MAX_PAIRS {
        return None;
    }
    join.on.iter().find_map(|(l, r)| {
        let l = origin(&join.left, key_column(l)?)?;
        let r = origin(&join.right, key_column(r)?)?;
        let matching_pairs = matching_fragment_pairs(&l.table.table, &l.column, &r.table.table, &r.column)?;
        let pairs: Vec<(usize, usize)> =
            matching_pairs.into_iter().filter(|(l, r)| left.contains(l) && right.contains(r)).collect();
        let each_appears_once = |side: &[usize], side_of: fn(&(usize, usize)) -> usize| {
            side.iter().all(|fragment_index| pairs.iter().filter(|pair| side_of(pair) == *fragment_index).count() == 1)
        };
        (each_appears_once(left, |p| p.0) && each_appears_once(right, |p| p.1)).then_some(pairs)
    })
}

/// Returns the table of a plan that consists of one scan with only filters, aliases and projections above it.
fn single_scanned_table(plan: &LogicalPlan) -> Option<&AtollTable> {
    match plan {
        LogicalPlan::TableScan(scan) => table_of(scan),
        LogicalPlan::Filter(f) => single_scanned_table(&f.input),
        LogicalPlan::Projection(p) => single_scanned_table(&p.input),
        LogicalPlan::SubqueryAlias(a) => single_scanned_table(&a.input),
        _ => None,
    }
}

fn union_of_pairwise_joins(join: &Join, pairs: &[(usize, usize)]) -> Result<LogicalPlan> {
    let joins = pairs.iter().map(|(left, right)| {
        let mut pair_join = join.clone();
        pair_join.left = Arc::new(restrict_to_fragment(join.left.as_ref().clone(), *left)?);
        pair_join.right = Arc::new(restrict_to_fragment(join.right.as_ref().clone(), *right)?);
        Ok(Arc::new(LogicalPlan::Join(pair_join)))
    });
    Ok(LogicalPlan::Union(Union { inputs: joins.collect::<Result<_>>()?, schema: join.schema.clone() }))
}

/// Restricts one side of the join to a single fragment.
fn restrict_to_fragment(plan: LogicalPlan, fragment_index: usize) -> Result<LogicalPlan> {
    let plan = rewriting::plan_up(plan, &mut |node| {
        let LogicalPlan::TableScan(mut scan) = node else { return Ok(Transformed::no(node)) };
        let table = table_of(&scan).and_then(|table| Some((table, table.bound.clone()?)));
        let Some((table, mut binding)) = table else { return Ok(Transformed::no(LogicalPlan::TableScan(scan))) };
        binding.fragments = vec![fragment_index];
        let bound = table.bind(binding);
        scan.source = Arc::new(bound);
        Ok(Transformed::yes(LogicalPlan::TableScan(scan)))
    })?;
    Ok(plan.data)
}
