//! Orders the changes of one write for a subscriber, which applies them one by one.
//!
//! Invariant: no change takes a key before an earlier one has freed it.

use super::entries::ChangeRef;
use crate::rows::{self, Key};
use atoll_model::{Row, Table};

/// A change, and the position of a fragment that it writes to.
pub(super) type Placed<'a> = (usize, ChangeRef<'a>);

/// An update of a key.
struct KeyUpdate<'a> {
    fragment: usize,
    old: &'a Row,
    new: &'a Row,
    old_key: Key,
}

/// Keeps the order of the statement, unless a change may reuse the key of another.
pub(super) fn applicable<'a>(table: &Table, changes: Vec<Placed<'a>>) -> Vec<Placed<'a>> {
    let key = table.key_positions();
    let frees_key = |(_, change): &Placed<'_>| matches!(change, ChangeRef::Delete(_)) || change.updates_key(&key);
    let takes_key = |(_, change): &Placed<'_>| matches!(change, ChangeRef::Insert(_)) || change.updates_key(&key);
    if changes.len() == 1 || !changes.iter().any(frees_key) || !changes.iter().any(takes_key) {
        return changes;
    }
    let mut ordered = Vec::with_capacity(changes.len());
    let mut key_updates = vec![];
    let mut others = vec![];
    for (fragment, change) in changes {
        match change {
            ChangeRef::Delete(_) => ordered.push((fragment, change)),
            ChangeRef::Update(old, new) if change.updates_key(&key) => {
                key_updates.push(KeyUpdate { fragment, old, new, old_key: table.key_of(old) });
            }
            _ => others.push((fragment, change)),
        }
    }
    add_key_updates(table, &key_updates, &mut ordered);
    ordered.extend(others);
    ordered
}

/// Adds each update after the one that frees its new key. In a cycle, one becomes a delete and an insert.
fn add_key_updates<'a>(table: &Table, updates: &[KeyUpdate<'a>], ordered: &mut Vec<Placed<'a>>) {
    let mut by_old_key: Vec<usize> = (0..updates.len()).collect();
    by_old_key.sort_by(|a, b| rows::compare_keys(&updates[*a].old_key, &updates[*b].old_key));
    let blocker_of = |index: usize| {
        let new_key = table.key_of(updates[index].new);
        let found = by_old_key.binary_search_by(|other| rows::compare_keys(&updates[*other].old_key, &new_key));
        found.ok().map(|position| by_old_key[position])
    };
    let as_update = |index: &usize| {
        let KeyUpdate { fragment, old, new, .. } = updates[*index];
        (fragment, ChangeRef::Update(old, new))
    };
    let mut is_added = vec![false; updates.len()];
    for (first, update) in updates.iter().enumerate() {
        let mut chain = vec![];
        let mut next = Some(first);
        while let Some(index) = next.filter(|index| !is_added[*index]) {
            is_added[index] = true;
            chain.push(index);
            next = blocker_of(index);
        }
        if chain.len() > 1 && next == Some(first) {
            ordered.push((update.fragment, ChangeRef::Delete(update.old)));
            ordered.extend(chain[1..].iter().rev().map(as_update));
            ordered.push((update.fragment, ChangeRef::Insert(update.new)));
        } else {
            ordered.extend(chain.iter().rev().map(as_update));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::{Column, ColumnId, RelationId, SqlType, Value};

    fn order_of(updates: &[(i32, i32)]) -> String {
        let columns = vec![Column::new(ColumnId(1), "id", SqlType::Int4)];
        let table = Table { key: vec![ColumnId(1)], ..Table::new(RelationId(1), "t".into(), columns) };
        let rows: Vec<[Row; 2]> =
            updates.iter().map(|(old, new)| [*old, *new].map(|id| vec![Value::Int4(id)])).collect();
        let changes = rows.iter().map(|[old, new]| (0, ChangeRef::Update(old, new))).collect();
        let id = |row: &Row| row[0].as_i64().unwrap_or_default();
        let describe = |(_, change): Placed<'_>| match change {
            ChangeRef::Insert(new) => format!("+{}", id(new)),
            ChangeRef::Update(old, new) => format!("{}>{}", id(old), id(new)),
            ChangeRef::Delete(old) => format!("-{}", id(old)),
        };
        Vec::from_iter(applicable(&table, changes).into_iter().map(describe)).join(" ")
    }

    #[test]
    fn key_is_freed_before_it_is_taken() {
        assert_eq!(order_of(&[(2, 12), (1, 11)]), "2>12 1>11");
        assert_eq!(order_of(&[(2, 3), (1, 2), (3, 4), (7, 7)]), "3>4 2>3 1>2 7>7");
        assert_eq!(order_of(&[(1, 2), (2, 3), (3, 1), (5, 6)]), "-1 3>1 2>3 +2 5>6");
    }
}
