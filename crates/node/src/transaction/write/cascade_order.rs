//! Decides whether the foreign keys of deleted rows can be applied to all of these rows at once.
//!
//! PostgreSQL applies all keys to one row before it turns to the next. That order decides the outcome only if a
//! trigger observes it, or if an action changes rows that a check may reject.

use atoll_model::{Catalog, ForeignKey, ReferentialAction, RelationId, Table};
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
