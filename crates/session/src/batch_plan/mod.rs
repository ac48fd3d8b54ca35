//! Decides whether a consumer's statements can run once for many events, and how.
//!
//! Invariant: if a batch succeeds, then running the statements once per event, in order, would have succeeded for every
//! event and left the same rows. If a batch fails, its events may still succeed individually, so the caller splits the
//! batch, down to single events.
//!
//! The invariant holds because of these restrictions:
//!
//! - Each statement is an `INSERT … SELECT` that computes an event's rows from that event alone, and from tables that
//!   the consumer does not write. Aggregates are grouped by event, so they never combine two events.
//! - Rows are written in event order, and `ON CONFLICT` handles them one at a time.
//! - No two statements write the same table, so only a foreign key can connect them. If an event inserts a parent key
//!   that an earlier event of the batch references, it starts a new batch.

mod insert;

use atoll_model::{Consumer, EVENT_ID, RelationId, Row, Value};
use atoll_query::broker::visible_columns;
use atoll_query::schema::Definitions;
use atoll_sql::syntax::tree::Dml;
use insert::BatchInsert;
use std::collections::{HashMap, HashSet};

/// Returns true if a consumer's statements run once for many events.
pub(crate) fn is_batched(definitions: &Definitions, consumer: &Consumer) -> bool {
    BatchPlan::of(definitions, consumer).is_some()
}

/// A plan for running a consumer's statements once for many events.
#[derive(Debug, PartialEq)]
pub(crate) struct BatchPlan {
    /// The batched form of each of the consumer's statements.
    pub(crate) statements: Vec<Dml>,
    /// The position of `event_id` in an event, if a statement groups or sorts by it.
    event_id: Option<usize>,
    references: Vec<ForeignKeyColumns>,
}

/// A foreign key between tables that the consumer writes. The fields are the positions of the event columns that supply
/// the referencing value and the referenced value.
#[derive(Debug, PartialEq)]
struct ForeignKeyColumns {
    child: usize,
    parent: usize,
}

impl BatchPlan {
    /// Builds the batch plan. Returns `None` if the consumer must run once per event.
    pub(crate) fn of(definitions: &Definitions, consumer: &Consumer) -> Option<BatchPlan> {
        let topic = definitions.catalog().tables().get(&consumer.topic)?;
        let inserts: Vec<BatchInsert> = consumer
            .definition
            .statements
            .iter()
            .map(|text| BatchInsert::of(definitions, topic, text))
            .collect::<Option<_>>()?;
        let writers: HashMap<RelationId, &BatchInsert> =
            inserts.iter().map(|insert| (insert.target.id, insert)).collect();
        let reads_own_writes =
            inserts.iter().flat_map(|insert| &insert.joined_tables).any(|id| writers.contains_key(id));
        if writers.len() < inserts.len() || reads_own_writes {
            return None;
        }
        let mut references = vec![];
        for child in &inserts {
            for key in &child.target.foreign_keys {
                let Some(parent) = writers.get(&key.parent) else { continue };
                // Keys that differ in any column do not match, so it is enough to compare one column.
                references.push(key.columns.iter().zip(&key.parent_columns).find_map(|(from, to)| {
                    Some(ForeignKeyColumns {
                        child: *child.copied_columns.get(from)?,
                        parent: *parent.copied_columns.get(to)?,
                    })
                })?);
            }
        }
        let event_id = if inserts.iter().any(|insert| insert.is_sorted) {
            Some(visible_columns(topic).position(|column| column.name == EVENT_ID)?)
        } else {
            None
        };
        Some(BatchPlan {
            statements: inserts.into_iter().map(|insert| insert.statement).collect(),
            event_id,
            references,
        })
    }

    /// True if [`BatchPlan::split`] can return more than one batch.
    pub(crate) fn may_split(&self) -> bool {
        self.event_id.is_some() || !self.references.is_empty()
    }

    /// Splits events into consecutive batches for which the invariant holds.
    pub(crate) fn split<'e>(&self, mut events: &'e [Row]) -> Vec<&'e [Row]> {
        let mut batches = vec![];
        while !events.is_empty() {
            let (batch, rest) = events.split_at(self.first_batch_len(events));
            batches.push(batch);
            events = rest;
        }
        batches
    }

    /// Returns the length of the first batch, which is at least 1 unless `events` is empty.
    fn first_batch_len(&self, events: &[Row]) -> usize {
        let mut referenced: Vec<HashSet<String>> = vec![HashSet::new(); self.references.len()];
        for (position, event) in events.iter().enumerate() {
            // End the batch where the event IDs stop ascending. Kafka records can have arbitrary event IDs, including
            // duplicates.
            if position > 0
                && self.event_id.is_some_and(|id| key_text(&event[id]) <= key_text(&events[position - 1][id]))
            {
                return position;
            }
            for (reference, keys) in self.references.iter().zip(&mut referenced) {
                if key_text(&event[reference.parent]).is_some_and(|key| keys.contains(&key)) {
                    return position;
                }
                keys.extend(key_text(&event[reference.child]));
            }
        }
        events.len()
    }
}

fn key_text(value: &Value) -> Option<String> {
    match value {
        Value::Text(text) => Some(text.clone()),
        other => other.as_i64().map(|number| number.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch_sizes(plan: &BatchPlan, events: &[Row]) -> Vec<usize> {
        plan.split(events).into_iter().map(<[Row]>::len).collect()
    }

    #[test]
    fn batch_ends_before_parent_that_was_already_referenced() {
        let plan = BatchPlan {
            statements: vec![],
            event_id: None,
            references: vec![ForeignKeyColumns { parent: 0, child: 1 }],
        };
        let event = |id: i32, parent: Option<i64>| vec![Value::Int4(id), parent.map_or(Value::Null, Value::Int8)];
        let events = [event(1, None), event(2, Some(1)), event(3, Some(5)), event(4, Some(4)), event(5, None)];
        assert_eq!(batch_sizes(&plan, &events), [4, 1]);
        assert!(batch_sizes(&plan, &[]).is_empty());
    }

    #[test]
    fn sorted_batch_has_strictly_ascending_ids() {
        let plan = BatchPlan { statements: vec![], event_id: Some(0), references: vec![] };
        let events = ["a", "c", "b", "b", "d"].map(|id| vec![Value::Text(id.to_owned())]);
        assert_eq!(batch_sizes(&plan, &events), [2, 1, 2]);
    }
}
