//! Topics and consumers. A topic is an ordered stream of events, and a consumer is a set of statements that processes
//! each event exactly once.
//!
//! Invariants:
//! - A topic is a table whose key is the event ID.
//! - Each consumer has two tables in the schema [`SYSTEM_SCHEMA`], both co-located with the topic. One holds the IDs of
//!   pending events. The other holds dead-lettered events and their errors.
//! - An event is pending from the commit that inserts it until the commit that stores the consumer's results.
//!
//! If a message broker stores a topic's events, the topic's table only defines the columns and privileges. Each
//! consumer's two tables then store the next offset of each partition and full copies of the dead-lettered records.

use crate::{
    NewColumn, NewForeignKey, NewFragmentation, NewTable, PersistentMap, ReferentialAction, RelationId, RelationName,
    SYSTEM_SCHEMA, SqlType,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The name of a topic's key column.
pub const EVENT_ID: &str = "event_id";

/// The name of the column that holds an event's arrival time.
pub const EVENT_AT: &str = "event_at";

/// The metadata that a topic has in addition to its table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Topic {
    /// The minimum time for which events are retained, in seconds. `None` retains them indefinitely.
    pub retention: Option<u64>,
    /// The queue tables of pending events, one per consumer. Each receives the ID of every new event.
    #[serde(rename = "waiting")]
    pub queue_tables: Vec<RelationId>,
    /// The broker that stores the events, or `None` if the table stores them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub broker: Option<BrokerTopic>,
}

/// The settings of a topic that is stored on a message broker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokerTopic {
    /// The broker's site.
    pub site: String,
    /// The topic's name on the broker.
    pub name: String,
    /// The number of partitions to create if the topic does not exist on the broker.
    pub partitions: u32,
    /// The columns that form the record key.
    pub key: Vec<String>,
    /// True if record fields without a matching column are ignored.
    pub ignores_unknown_fields: bool,
}

/// The contents of a CREATE CONSUMER statement, without its resolved dependencies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsumerDefinition {
    /// The consumer's name, which is unique among consumers.
    pub name: String,
    /// The topic's name.
    pub topic: RelationName,
    /// The original text of the AS clause.
    pub body: String,
    /// The statements to run. In them, the topic's name refers to the current batch of events.
    pub statements: Vec<String>,
}

/// A consumer. Its owner is the owner of its tables.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Consumer {
    /// The consumer's ID.
    pub id: RelationId,
    /// The consumer's definition.
    pub definition: ConsumerDefinition,
    /// The topic.
    pub topic: RelationId,
    /// The queue table, which holds the pending events or, for a broker-backed topic, the offsets.
    #[serde(rename = "waiting")]
    pub queue_table: RelationId,
    /// The table of dead-lettered events.
    #[serde(rename = "rejected")]
    pub dead_letter_table: RelationId,
    /// The relations that its statements reference, including the topic. They cannot be dropped while the consumer
    /// exists.
    pub depends_on: Vec<RelationId>,
}

impl ConsumerDefinition {
    /// The maximum length of a consumer name, in bytes. The table names derived from it must still be valid
    /// identifiers.
    pub const MAX_NAME_BYTES: usize = 40;

    /// Returns the name of the consumer's queue table.
    pub fn queue_table_name(&self) -> RelationName {
        RelationName::public(&format!("{SYSTEM_SCHEMA}waiting_{}", self.name))
    }

    /// Returns the name of the table of dead-lettered events.
    pub fn dead_letter_table_name(&self) -> RelationName {
        RelationName::public(&format!("{SYSTEM_SCHEMA}rejected_{}", self.name))
    }

    /// Returns the definitions of the queue table and the dead-letter table, in that order.
    pub(crate) fn tables(&self) -> [NewTable; 2] {
        let table = |name: RelationName, extra_columns: Vec<NewColumn>| {
            let columns = std::iter::once(NewColumn::required(EVENT_ID, SqlType::Uuid)).chain(extra_columns).collect();
            let mut table = NewTable::system_table(name, columns, &[EVENT_ID]);
            // Deleting an event also deletes its pending or dead-letter entry.
            table.foreign_keys.push(NewForeignKey {
                on_delete: ReferentialAction::Cascade,
                ..NewForeignKey::new(vec![EVENT_ID.to_owned()], self.topic.clone())
            });
            table.fragmentation = NewFragmentation::Derived { parent: self.topic.clone(), column: EVENT_ID.to_owned() };
            table
        };
        [table(self.queue_table_name(), vec![]), table(self.dead_letter_table_name(), dead_letter_columns())]
    }

    /// Returns the definitions of the offset table and the dead-letter table for a broker-backed topic.
    pub(crate) fn broker_tables(&self) -> [NewTable; 2] {
        let table = |name, columns, key| NewTable { fragments: Some(1), ..NewTable::system_table(name, columns, key) };
        let offsets = vec![
            NewColumn::required("partition", SqlType::Int4),
            NewColumn::required("next_offset", SqlType::Int8),
            NewColumn::required("end_offset", SqlType::Int8),
            NewColumn::required("since", SqlType::TimestampTz(None)),
        ];
        let record = vec![
            NewColumn::required("partition", SqlType::Int4),
            NewColumn::required("record_offset", SqlType::Int8),
            NewColumn::required("record_at", SqlType::TimestampTz(None)),
            NewColumn::required("value", SqlType::Bytea),
            NewColumn::required("retry", SqlType::Bool),
        ];
        // Tables from older releases lack this column, so it must remain last.
        let key = vec![NewColumn { not_null: false, ..NewColumn::required("record_key", SqlType::Bytea) }];
        let dead_letters = table(
            self.dead_letter_table_name(),
            [record, dead_letter_columns(), key].concat(),
            &["partition", "record_offset"],
        );
        [table(self.queue_table_name(), offsets, &["partition"]), dead_letters]
    }
}

/// Returns the columns that record why an event was dead-lettered.
fn dead_letter_columns() -> Vec<NewColumn> {
    vec![
        NewColumn::required("rejected_at", SqlType::TimestampTz(None)),
        NewColumn::required("sqlstate", SqlType::Text),
        NewColumn::required("reason", SqlType::Text),
    ]
}

collection! {
    /// The topics, by the ID of the underlying table.
    Topics(BTreeMap<RelationId, Topic>)
}

impl Topics {
    /// Returns the broker settings of a table if it is a broker-backed topic.
    pub fn broker_topic(&self, table: RelationId) -> Option<&BrokerTopic> {
        self.get(&table)?.broker.as_ref()
    }
}

collection! {
    /// The consumers of all topics.
    Consumers(PersistentMap<RelationId, Arc<Consumer>>)
}

impl Consumers {
    /// Looks up a consumer by name.
    pub fn named(&self, name: &str) -> Option<&Arc<Consumer>> {
        self.values().find(|consumer| consumer.definition.name == name)
    }

    /// Returns the consumers of a topic.
    pub fn of_topic(&self, topic: RelationId) -> impl Iterator<Item = &Arc<Consumer>> {
        self.values().filter(move |consumer| consumer.topic == topic)
    }
}
