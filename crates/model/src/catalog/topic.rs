//! Topics and their consumers: events in their order, and statements that work on each of them once.
//!
//! Invariants: a topic is a table whose key is the event's id. A consumer has two tables more, in the schema [`SYSTEM_SCHEMA`]: the ids of events that wait for it, and those that it
//! could not work on, with the reason. Their rows lie where the events lie. An event waits from the commit that brings it to the one that brings what the consumer made of it.
//!
//! A topic at a broker has a table for its columns and privileges alone. Its consumers' tables have the offsets from which records wait, and whole records.

use super::{Catalog, NewColumn, NewForeignKey, NewFragmentation, NewTable, ReferentialAction};
use crate::{RelationId, SqlType};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// What the names of tables begin with that the system keeps: no user makes, changes or drops one.
pub const SYSTEM_SCHEMA: &str = "atoll.";

/// The column of a topic that is its key.
pub const EVENT_ID: &str = "event_id";

/// The column of a topic that says when an event came.
pub const EVENT_AT: &str = "event_at";

/// What a topic has beside what every table has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Topic {
    /// For how many seconds events are kept at least; `None`: for good.
    pub retention: Option<u64>,
    /// The tables that get the id of each new event, one for each consumer.
    pub waiting: Vec<RelationId>,
    /// Where its events are, if not in its table.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub broker: Option<BrokerTopic>,
}

/// A topic at a broker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokerTopic {
    /// The broker's site.
    pub site: String,
    /// Its name there.
    pub name: String,
    /// With how many partitions it is made, if the broker does not have it.
    pub partitions: u32,
    /// The columns that are a record's key.
    pub key: Vec<String>,
    /// A record with a field for which there is no column is an event all the same.
    pub ignores_unknown_fields: bool,
}

/// CREATE CONSUMER, but for the relations that it needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsumerDefinition {
    /// Its name: no two consumers have the same.
    pub name: String,
    /// The topic's name.
    pub topic: String,
    /// What stands after AS, as it was written.
    pub body: String,
    /// Its statements, in which the topic's name means the events that they are run for.
    pub statements: Vec<String>,
}

/// A consumer. It belongs to the owner of its tables.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Consumer {
    /// Its id.
    pub id: RelationId,
    /// What was said of it.
    pub definition: ConsumerDefinition,
    /// The topic.
    pub topic: RelationId,
    /// The table of events that wait.
    pub waiting: RelationId,
    /// The table of events that it could not work on.
    pub rejected: RelationId,
    /// Relations that its statements name, the topic among them: they cannot be dropped while it stands.
    pub depends_on: Vec<RelationId>,
}

impl ConsumerDefinition {
    /// Longest name, in bytes: those of its tables are longer, and have to be names.
    pub const MAX_NAME: usize = 40;

    /// The name of the table of events that wait.
    pub fn waiting(&self) -> String {
        format!("{SYSTEM_SCHEMA}waiting_{}", self.name)
    }

    /// The name of the table of events that it could not work on.
    pub fn rejected(&self) -> String {
        format!("{SYSTEM_SCHEMA}rejected_{}", self.name)
    }

    /// Its tables, the one with the events that wait first.
    pub(super) fn tables(&self) -> [NewTable; 2] {
        let table = |name: String, further: Vec<NewColumn>| {
            let columns = std::iter::once(NewColumn::required(EVENT_ID, SqlType::Uuid)).chain(further).collect();
            let mut table = NewTable::kept(name, columns, &[EVENT_ID]);
            // An event that is deleted waits no longer.
            table.foreign_keys.push(NewForeignKey {
                name: None,
                columns: vec![EVENT_ID.to_owned()],
                parent: self.topic.clone(),
                parent_columns: vec![],
                on_delete: ReferentialAction::Cascade,
                on_update: ReferentialAction::NoAction,
                deferral: Default::default(),
            });
            table.fragmentation = NewFragmentation::Derived { parent: self.topic.clone(), column: EVENT_ID.to_owned() };
            table
        };
        [table(self.waiting(), vec![]), table(self.rejected(), reason())]
    }

    /// The same for a topic at a broker.
    pub(super) fn tables_of_records(&self) -> [NewTable; 2] {
        let table = |name, columns, key| NewTable { fragments: Some(1), ..NewTable::kept(name, columns, key) };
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
        // Tables from older releases lack this column, so it must stay the last.
        let key = vec![NewColumn { not_null: false, ..NewColumn::required("record_key", SqlType::Bytea) }];
        let rejected = table(self.rejected(), [record, reason(), key].concat(), &["partition", "record_offset"]);
        [table(self.waiting(), offsets, &["partition"]), rejected]
    }
}

/// The columns that say why an event was set aside.
fn reason() -> Vec<NewColumn> {
    vec![
        NewColumn::required("rejected_at", SqlType::TimestampTz(None)),
        NewColumn::required("sqlstate", SqlType::Text),
        NewColumn::required("reason", SqlType::Text),
    ]
}

impl Catalog {
    /// The consumer of that name.
    pub fn consumer(&self, name: &str) -> Option<&Arc<Consumer>> {
        self.consumers.values().find(|consumer| consumer.definition.name == name)
    }

    /// The consumers of a topic.
    pub fn consumers_of(&self, topic: RelationId) -> impl Iterator<Item = &Arc<Consumer>> {
        self.consumers.values().filter(move |consumer| consumer.topic == topic)
    }

    /// Where a table's events are, if it is a topic at a broker.
    pub fn at_broker(&self, table: RelationId) -> Option<&BrokerTopic> {
        self.topics.get(&table)?.broker.as_ref()
    }

    /// Whether there is a topic of that name.
    pub fn is_topic(&self, name: &str) -> bool {
        self.table(name).is_some_and(|table| self.topics.contains_key(&table.id))
    }
}
