//! Publications and replica identities, which determine what logical replication sends.
//!
//! Invariants:
//! - A publication's name is unique within its database.
//! - A table's memberships are stored with the table, and name only existing publications, partitions and columns.

use crate::{ColumnId, DatabaseId, PersistentMap, RelationId, RelationName, Revision, SchemaId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A set of tables whose changes subscribers receive.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Publication {
    /// The publication's ID.
    pub id: RelationId,
    /// The database that contains it.
    pub database: DatabaseId,
    /// The name.
    pub name: String,
    /// FOR ALL TABLES
    pub all_tables: bool,
    /// The schemas after TABLES IN SCHEMA, each with the object ID of its entry.
    pub schemas: BTreeMap<SchemaId, RelationId>,
    /// The parameters after WITH.
    pub options: PublicationOptions,
}

impl Publication {
    /// Returns true if the publication has all tables of a schema of its database.
    pub fn covers(&self, schema: SchemaId) -> bool {
        self.all_tables || self.schemas.contains_key(&schema)
    }
}

/// A kind of change that a publication can include.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PublishedAction {
    /// INSERT and COPY
    Insert,
    /// UPDATE
    Update,
    /// DELETE
    Delete,
    /// TRUNCATE
    Truncate,
}

impl PublishedAction {
    /// All actions.
    pub const ALL: [PublishedAction; 4] =
        [PublishedAction::Insert, PublishedAction::Update, PublishedAction::Delete, PublishedAction::Truncate];

    /// Returns the action's name in the parameter `publish`.
    pub fn name(self) -> &'static str {
        match self {
            PublishedAction::Insert => "insert",
            PublishedAction::Update => "update",
            PublishedAction::Delete => "delete",
            PublishedAction::Truncate => "truncate",
        }
    }
}

/// The parameters of a publication.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PublicationOptions {
    /// `publish`
    pub actions: Vec<PublishedAction>,
    /// `publish_via_partition_root`
    pub via_root: bool,
    /// True if `publish_generated_columns` is `stored`.
    pub generated_columns: bool,
}

impl Default for PublicationOptions {
    fn default() -> Self {
        PublicationOptions { actions: PublishedAction::ALL.to_vec(), via_root: false, generated_columns: false }
    }
}

/// A table or partition that a publication names.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PublicationMember {
    /// The object ID of the membership.
    pub id: RelationId,
    /// The publication.
    pub publication: RelationId,
    /// The name of the partition, unless the member is the table.
    pub partition: Option<String>,
    /// The column list.
    pub columns: Option<Vec<ColumnId>>,
    /// The row filter, as SQL.
    pub filter: Option<String>,
    /// The columns that the row filter reads.
    pub filter_columns: Vec<ColumnId>,
}

/// The columns by which a subscriber finds the row that was updated or deleted.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub enum ReplicaIdentity {
    /// Those of the primary key, if there is one.
    #[default]
    Default,
    /// All columns.
    Full,
    /// No columns.
    Nothing,
    /// Those of the index with this name, while it exists. The name is empty after the index has been dropped.
    Index(String),
}

impl ReplicaIdentity {
    /// Returns `pg_class.relreplident`.
    pub fn code(&self) -> char {
        match self {
            ReplicaIdentity::Default => 'd',
            ReplicaIdentity::Full => 'f',
            ReplicaIdentity::Nothing => 'n',
            ReplicaIdentity::Index(_) => 'i',
        }
    }
}

/// What DDL has declared about the replication of a table and its partitions.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TablePublishing {
    /// The memberships.
    pub members: Vec<PublicationMember>,
    /// The table's replica identity.
    pub identity: ReplicaIdentity,
    /// The replica identities of partitions, by name. As in PostgreSQL, a partition does not inherit one.
    pub partition_identities: BTreeMap<String, ReplicaIdentity>,
}

impl Revision for TablePublishing {}

/// A change to a publication, or to the replication of a table. The caller checks privileges.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum PublicationCommand {
    /// Creates a publication without members.
    Create {
        /// The publication's database.
        database: DatabaseId,
        /// The publication's name.
        name: String,
        /// FOR ALL TABLES
        all_tables: bool,
        /// The parameters.
        options: PublicationOptions,
    },
    /// Changes a publication, which an earlier command of the statement may create.
    Alter {
        /// The publication's database.
        database: DatabaseId,
        /// The publication's name.
        name: String,
        /// The change.
        change: PublicationChange,
    },
    /// Sets the replica identity of a table or partition.
    SetIdentity(RelationName, ReplicaIdentity),
}

/// A change to a publication.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum PublicationChange {
    /// Replaces the parameters.
    SetOptions(PublicationOptions),
    /// Adds a table or partition.
    AddTable {
        /// The table or partition.
        name: RelationName,
        /// The names in the column list.
        columns: Option<Vec<String>>,
        /// The row filter, as SQL.
        filter: Option<String>,
        /// The names of the columns that the row filter reads.
        filter_columns: Vec<String>,
    },
    /// Adds a schema.
    AddSchema(SchemaId),
    /// Removes a schema.
    DropSchema(SchemaId),
}

collection! {
    /// The publications of all databases.
    Publications(PersistentMap<RelationId, Arc<Publication>>)
}

impl Publications {
    /// Looks up a publication by name.
    pub fn named(&self, database: DatabaseId, name: &str) -> Option<&Arc<Publication>> {
        self.in_database(database).find(|publication| publication.name == name)
    }

    /// Returns the publications of a database.
    pub fn in_database(&self, database: DatabaseId) -> impl Iterator<Item = &Arc<Publication>> {
        self.values().filter(move |publication| publication.database == database)
    }

    /// Returns true if a publication has all tables of a schema.
    pub fn cover(&self, database: DatabaseId, schema: SchemaId) -> bool {
        !self.is_empty() && self.in_database(database).any(|publication| publication.covers(schema))
    }

    /// Returns the name of a publication, which is empty if the publication has been dropped.
    pub fn name_of(&self, id: RelationId) -> &str {
        self.get(&id).map_or("", |publication| &publication.name)
    }
}
