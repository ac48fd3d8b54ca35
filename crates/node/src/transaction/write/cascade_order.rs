//! Decides whether the foreign keys of deleted rows can be applied to all of these rows at once, and in which order
//! those of updated rows must be applied if they cannot.
//!
//! PostgreSQL applies all keys to one row before it turns to the next. That order decides the outcome only if a
//! trigger observes it, or if an action changes rows that a check may reject.

use crate::rows;
use atoll_model::{Catalog, ForeignKey, ReferentialAction, RelationId, Table, Value};
use std::collections::{BTreeMap, BTreeSet};

/// The foreign keys through which a deletion reaches a table.
#[derive(Default)]
struct Reached {
    keys: usize,
    has_action: bool,
    may_fail: bool,
}

/// Returns true if the order in which the rows of a table are deleted cannot change the outcome.
pub(super) fn is_order_irrelevant(catalog: &Catalog, table: RelationId) -> bool {
    let mut reached: BTreeMap<RelationId, Reached> = BTreeMap::new();
    let mut visited = BTreeSet::from([table]);
    let mut pending = vec![table];
    while let Some(parent) = pending.pop() {
        for (child, key) in catalog.tags().references_to(parent) {
            let own = reached.entry(child.id).or_default();
            own.keys += 1;
            own.has_action |= key.on_delete != ReferentialAction::NoAction;
            match key.on_delete {
                ReferentialAction::NoAction => own.may_fail = true,
                ReferentialAction::Cascade if visited.insert(child.id) => pending.push(child.id),
                ReferentialAction::Cascade => {}
                ReferentialAction::SetNull if !is_referenced(catalog, child, key) => {
                    own.may_fail |= may_reject_null(child, key);
                }
                ReferentialAction::SetNull | ReferentialAction::SetDefault => return false,
            }
        }
    }
    reached
        .iter()
        .filter(|(_, own)| own.has_action)
        .all(|(id, own)| catalog.triggers().of(*id).is_empty() && (own.keys == 1 || !own.may_fail))
}

/// Returns true if another foreign key refers to a column of `key`.
fn is_referenced(catalog: &Catalog, child: &Table, key: &ForeignKey) -> bool {
    let mut references = catalog.tags().references_to(child.id);
    references.any(|(_, other)| other.parent_columns.iter().any(|column| key.columns.contains(column)))
}

/// Returns false if setting a key to NULL cannot fail, and changes no other key.
fn may_reject_null(child: &Table, key: &ForeignKey) -> bool {
    let keys_with = |column| child.foreign_keys.iter().filter(|other| other.columns.contains(column)).count();
    !child.checks.is_empty()
        || key.columns.iter().any(|column| keys_with(column) > 1)
        || child.columns.iter().any(|column| column.not_null && key.columns.contains(&column.id))
}

/// Orders the updates of distinct keys so that each follows the one whose old key it takes, except in a cycle. Returns
/// `None` if none takes the key of another. The old keys have no NULLs.
pub(super) fn vacating_order(old: &[&[Value]], new: &[Vec<Value>]) -> Option<Vec<usize>> {
    let mut sorted: Vec<usize> = (0..old.len()).collect();
    sorted.sort_by(|a, b| rows::compare_keys(old[*a], old[*b]));
    let mut predecessors: Vec<Option<usize>> = Vec::with_capacity(new.len());
    for (update, taken) in new.iter().enumerate() {
        let found = sorted.binary_search_by(|other| rows::compare_keys(old[*other], taken)).ok();
        let has_null = taken.iter().any(Value::is_null);
        predecessors.push(found.map(|at| sorted[at]).filter(|other| *other != update && !has_null));
    }
    if predecessors.iter().all(Option::is_none) {
        return None;
    }
    let mut order = Vec::with_capacity(new.len());
    let mut is_ordered = vec![false; new.len()];
    for first in 0..new.len() {
        let chain_start = order.len();
        let mut next = Some(first);
        while let Some(update) = next.filter(|update| !is_ordered[*update]) {
            is_ordered[update] = true;
            order.push(update);
            next = predecessors[update];
        }
        order[chain_start..].reverse();
    }
    Some(order)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn order_of(updates: &[(i32, i32)]) -> Option<Vec<usize>> {
        let old: Vec<[Value; 1]> = updates.iter().map(|(old, _)| [Value::Int4(*old)]).collect();
        let new: Vec<Vec<Value>> = updates.iter().map(|(_, new)| vec![Value::Int4(*new)]).collect();
        vacating_order(&old.iter().map(|key| key.as_slice()).collect::<Vec<_>>(), &new)
    }

    #[test]
    fn key_is_vacated_before_it_is_taken() {
        assert_eq!(order_of(&[(1, 11), (2, 12)]), None);
        assert_eq!(order_of(&[(2, 3), (1, 2), (7, 8), (3, 4)]), Some(vec![3, 0, 1, 2]));
        assert_eq!(order_of(&[(1, 2), (2, 1)]), Some(vec![1, 0]));
    }
}
