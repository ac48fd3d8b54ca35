//! The *shadow columns* of an online schema change: hidden columns that a backfill fills with the values of new or
//! converted ones.
//!
//! Only the statement that makes the change evaluates its expressions. A writer instead marks a row as *outdated* if
//! it inserts or moves it, or changes one of the inputs. An index lists the outdated rows.
//!
//! Invariant: a row that the backfill has filled is outdated, or has the shadow values for its current inputs.

use crate::{ColumnId, HiddenValue, IndexId, Table, Value};

/// Keeps the shadow values of a table's rows right during writes.
pub struct ShadowTracker {
    /// The positions of the inputs and the key.
    watched: Vec<usize>,
    /// The positions that the backfill fills, each with its value in an outdated row.
    filled: Vec<(usize, Value)>,
}

impl ShadowTracker {
    /// Completes the new version of a row. `old` is `None` if the row is new to its fragment.
    pub fn track(&self, old: Option<&[Value]>, new: &mut [Value]) {
        let kept = old.filter(|old| self.watched.iter().all(|position| old[*position].is_same_as(&new[*position])));
        for (position, in_outdated_row) in &self.filled {
            new[*position] = kept.map_or(in_outdated_row, |old| &old[*position]).clone();
        }
    }
}

impl Table {
    /// Returns `None` unless the table has shadow columns.
    pub fn shadow_tracker(&self) -> Option<ShadowTracker> {
        let shadows = self.shadows.as_deref()?;
        let mut filled = vec![(shadows.outdated, Value::Bool(true))];
        filled.extend(shadows.columns.iter().map(|(id, _)| (*id, Value::Null)));
        for index in shadows.indexes.iter().filter_map(|(id, _)| self.index(*id)) {
            for (id, content) in &index.hidden {
                filled.push((*id, if *content == HiddenValue::Pending { Value::Bool(true) } else { Value::Null }));
            }
        }
        Some(ShadowTracker {
            watched: shadows.inputs.iter().chain(&self.key).filter_map(|id| self.position(*id)).collect(),
            filled: filled.into_iter().filter_map(|(id, value)| Some((self.position(id)?, value))).collect(),
        })
    }

    /// Returns true for an index whose hidden columns no writer computes, because they belong to the [`Shadows`](crate::Shadows).
    pub fn is_shadow_index(&self, index: IndexId) -> bool {
        self.shadows.as_deref().is_some_and(|shadows| {
            shadows.outdated_index == index || shadows.indexes.iter().any(|(own, _)| *own == index)
        })
    }

    /// Returns a definition for the same rows in which the shadow columns are visible, instead of those that they
    /// replace. It has only their indexes, and serves to bind and evaluate expressions.
    pub(crate) fn with_visible_shadows(&self) -> Table {
        let mut table = Table { shadows: None, preparation: None, global_indexes: vec![], ..self.clone() };
        let Some(shadows) = self.shadows.as_deref() else { return table };
        for (id, name) in &shadows.columns {
            let Some(position) = table.position(*id) else { continue };
            let hidden_name = std::mem::replace(&mut table.columns[position].name, name.clone());
            if let Some(replaced) = table.columns.iter_mut().find(|own| !own.hidden && own.name == *name) {
                replaced.name = hidden_name;
                replaced.hidden = true;
                replaced.expression = None;
            }
            table.columns[position].hidden = false;
        }
        table.indexes.retain(|index| shadows.indexes.iter().any(|(id, _)| *id == index.id));
        table
    }

    /// Removes the columns of the [`Shadows`](crate::Shadows). Their indexes are hidden parts of their own.
    pub(crate) fn discard_shadows(&mut self) {
        let Some(shadows) = self.shadows.take() else { return };
        self.columns
            .retain(|column| column.id != shadows.outdated && shadows.columns.iter().all(|(id, _)| *id != column.id));
    }

    /// Returns true if a later definition has replaced a column of this one with a shadow column. Rows that are written
    /// under it lack the old column.
    pub fn has_replaced_column_in(&self, later: &Table) -> bool {
        let shows = |table: &Table, id: ColumnId| table.position(id).is_some_and(|at| !table.columns[at].hidden);
        later.columns.iter().any(|column| column.is_backfilled && !shows(self, column.id))
            && self.columns.iter().any(|column| !column.hidden && !shows(later, column.id))
    }
}
