//! Orders the changes of one write for a subscriber, which applies them one by one. Atoll checks uniqueness at the end
//! of a statement, but the subscriber checks it after each row.
//!
//! Invariant: no change takes a unique value before an earlier one has freed it.
//! Tests: `key_is_freed_before_it_is_taken`, `unique_value_is_freed_before_it_is_taken`.

use super::entries::ChangeRef;
use crate::rows::{self, Key};
use atoll_model::{Row, Table, invariant, probes};

/// A change, and the position of a fragment that it writes to.
pub(super) type Placed<'a> = (usize, ChangeRef<'a>);

/// An update of a unique value.
struct KeyUpdate<'a> {
    fragment: usize,
    old: &'a Row,
    new: &'a Row,
}

/// How far an update has been added to the result.
#[derive(Clone, Copy, PartialEq)]
enum State {
    Unvisited,
    /// It waits for the updates that free its new values.
    Waiting,
    /// It is part of a cycle, so its old row has been deleted, and its new one will be inserted.
    Deleted,
    Added,
}

/// Returns the positions of the columns of the key and of each unique index.
pub(super) fn unique_keys(table: &Table) -> Vec<Vec<usize>> {
    let mut keys = vec![table.key_positions()];
    for index in table.indexes.iter().filter(|index| index.unique && !index.invalid) {
        keys.push(index.columns.iter().filter_map(|column| table.position(*column)).collect());
    }
    keys
}

/// Keeps the order of the statement, unless a change may reuse a unique value of another.
pub(super) fn applicable<'a>(table: &Table, changes: Vec<Placed<'a>>) -> Vec<Placed<'a>> {
    if changes.len() == 1 {
        return changes;
    }
    let keys = unique_keys(table);
    let updates_key = |change: ChangeRef<'_>| keys.iter().any(|key| change.updates_key(key));
    let frees_key = |(_, change): &Placed<'_>| matches!(change, ChangeRef::Delete(_)) || updates_key(*change);
    let takes_key = |(_, change): &Placed<'_>| matches!(change, ChangeRef::Insert(_)) || updates_key(*change);
    if !changes.iter().any(frees_key) || !changes.iter().any(takes_key) {
        return changes;
    }
    let count = changes.len();
    let mut ordered = Vec::with_capacity(count);
    let mut key_updates = vec![];
    let mut others = vec![];
    for (fragment, change) in changes {
        match change {
            ChangeRef::Delete(_) => ordered.push((fragment, change)),
            ChangeRef::Update(old, new) if updates_key(change) => key_updates.push(KeyUpdate { fragment, old, new }),
            _ => others.push((fragment, change)),
        }
    }
    add_key_updates(&key_updates, find_blockers(&keys, &key_updates), &mut ordered);
    ordered.extend(others);
    invariant!(ordered.len() >= count, "reordering drops no change");
    ordered
}

/// Returns the values of a key, unless one is NULL and they therefore conflict with no others.
fn values_of(key: &[usize], row: &Row) -> Option<Key> {
    key.iter().map(|position| Some(&row[*position]).filter(|value| !value.is_null()).cloned()).collect()
}

/// Returns, for each update, the other updates whose old values it takes.
fn find_blockers(keys: &[Vec<usize>], updates: &[KeyUpdate<'_>]) -> Vec<Vec<usize>> {
    let mut blockers: Vec<Vec<usize>> = vec![vec![]; updates.len()];
    for key in keys {
        let mut freed: Vec<(Key, usize)> = vec![];
        for (index, update) in updates.iter().enumerate() {
            if ChangeRef::Update(update.old, update.new).updates_key(key) {
                freed.extend(values_of(key, update.old).map(|values| (values, index)));
            }
        }
        freed.sort_by(|(a, _), (b, _)| rows::compare_keys(a, b));
        for (index, update) in updates.iter().enumerate() {
            if let Some(taken) = values_of(key, update.new)
                && let Ok(found) = freed.binary_search_by(|(values, _)| rows::compare_keys(values, &taken))
                && freed[found].1 != index
            {
                blockers[index].push(freed[found].1);
            }
        }
    }
    blockers
}

/// Adds each update after its blockers. In a cycle, one becomes a delete and an insert.
fn add_key_updates<'a>(updates: &[KeyUpdate<'a>], mut blockers: Vec<Vec<usize>>, ordered: &mut Vec<Placed<'a>>) {
    let mut states = vec![State::Unvisited; updates.len()];
    let mut stack = vec![];
    for first in 0..updates.len() {
        let mut next = Some(first);
        loop {
            match next.map(|index| (index, states[index])) {
                Some((index, State::Unvisited)) => {
                    states[index] = State::Waiting;
                    stack.push(index);
                }
                Some((index, State::Waiting)) => {
                    probes::rare("capture: updates of keys form a cycle");
                    states[index] = State::Deleted;
                    ordered.push((updates[index].fragment, ChangeRef::Delete(updates[index].old)));
                }
                Some((_, State::Deleted | State::Added)) | None => {}
            }
            let Some(&index) = stack.last() else { break };
            next = blockers[index].pop();
            if next.is_none() {
                let KeyUpdate { fragment, old, new } = updates[index];
                let is_deleted = std::mem::replace(&mut states[index], State::Added) == State::Deleted;
                ordered.push((fragment, if is_deleted { ChangeRef::Insert(new) } else { ChangeRef::Update(old, new) }));
                stack.pop();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::{Column, ColumnId, Index, IndexId, RelationId, SqlType, Value};

    /// Each row is a number. Its tens are the key, and its ones are a unique value, or NULL if they are zero.
    fn order_of(updates: &[(i32, i32)]) -> String {
        let columns = vec![Column::new(ColumnId(1), "id", SqlType::Int4), Column::new(ColumnId(2), "u", SqlType::Int4)];
        let mut table = Table { key: vec![ColumnId(1)], ..Table::new(RelationId(1), "t".into(), columns) };
        table.indexes.push(Index { unique: true, ..Index::new(IndexId(1), "t_u_key", vec![ColumnId(2)]) });
        let row = |n: i32| vec![Value::Int4(n / 10), if n % 10 == 0 { Value::Null } else { Value::Int4(n % 10) }];
        let rows: Vec<[Row; 2]> = updates.iter().map(|(old, new)| [row(*old), row(*new)]).collect();
        let changes = rows.iter().map(|[old, new]| (0, ChangeRef::Update(old, new))).collect();
        let number = |row: &Row| row.iter().fold(0, |sum, value| 10 * sum + value.as_i64().unwrap_or_default());
        let describe = |(_, change): Placed<'_>| match change {
            ChangeRef::Insert(new) => format!("+{}", number(new)),
            ChangeRef::Update(old, new) => format!("{}>{}", number(old), number(new)),
            ChangeRef::Delete(old) => format!("-{}", number(old)),
        };
        Vec::from_iter(applicable(&table, changes).into_iter().map(describe)).join(" ")
    }

    #[test]
    fn key_is_freed_before_it_is_taken() {
        assert_eq!(order_of(&[(20, 120), (10, 110)]), "20>120 10>110");
        assert_eq!(order_of(&[(20, 30), (10, 20), (30, 40), (70, 70)]), "30>40 20>30 10>20 70>70");
        assert_eq!(order_of(&[(10, 20), (20, 30), (30, 10), (50, 60)]), "-10 30>10 20>30 +20 50>60");
    }

    #[test]
    fn unique_value_is_freed_before_it_is_taken() {
        assert_eq!(order_of(&[(11, 12), (22, 23), (33, 30)]), "33>30 22>23 11>12");
        assert_eq!(order_of(&[(11, 12), (22, 21)]), "-11 22>21 +12");
        assert_eq!(order_of(&[(10, 11), (21, 20)]), "21>20 10>11");
        // The first row takes the key of the second, which takes the first one's unique value.
        assert_eq!(order_of(&[(11, 23), (22, 31)]), "-11 22>31 +23");
        assert_eq!(order_of(&[(11, 23), (22, 42), (33, 34)]), "33>34 22>42 11>23");
    }
}
