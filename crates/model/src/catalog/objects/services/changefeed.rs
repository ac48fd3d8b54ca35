//! Changefeeds, which publish the changes of tables to a topic.
//!
//! Invariant: each changefeed has a system table with one row, which holds its progress and shares its ID.

use crate::{Error, ErrorKind, ExactType, RelationId, RelationName, Result, SqlType};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A changefeed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changefeed {
    /// The ID of the table that holds the changefeed's progress.
    pub id: RelationId,
    /// The name, which is unique among the changefeeds of all databases.
    pub name: String,
    /// The tables whose changes are published.
    pub tables: Vec<RelationId>,
    /// The topic that receives the events.
    pub topic: RelationId,
    /// True if a record without a value follows each deletion at a broker.
    pub tombstones: bool,
}

impl Changefeed {
    /// The columns that the topic must have.
    pub const TOPIC_COLUMNS: [(&str, SqlType); 6] = [
        ("key", SqlType::Exact(ExactType::Jsonb)),
        ("op", SqlType::Text),
        ("before", SqlType::Exact(ExactType::Jsonb)),
        ("after", SqlType::Exact(ExactType::Jsonb)),
        ("source", SqlType::Exact(ExactType::Jsonb)),
        ("ts_ms", SqlType::Int8),
    ];
}

/// A change to the definition of a changefeed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangefeedChange {
    /// CREATE CHANGEFEED. The caller must insert the row of its progress table.
    Create {
        /// See [`Changefeed::tables`].
        tables: Vec<RelationName>,
        /// See [`Changefeed::topic`].
        topic: RelationName,
        /// See [`Changefeed::tombstones`].
        tombstones: bool,
    },
    /// Replaces the list of tables.
    SetTables(Vec<RelationName>),
    /// DROP CHANGEFEED. The topic remains.
    Drop,
}

collection! {
    /// The changefeeds, by the ID of their progress table.
    Changefeeds(BTreeMap<RelationId, Arc<Changefeed>>)
}

impl Changefeeds {
    /// Looks up a changefeed by name.
    ///
    /// # Errors
    /// `UndefinedObject`.
    pub fn require(&self, name: &str) -> Result<&Arc<Changefeed>> {
        let found = self.values().find(|feed| feed.name == name);
        found.ok_or_else(|| Error::new(ErrorKind::UndefinedObject, format!("changefeed \"{name}\" does not exist")))
    }
}
