//! References to objects of any kind, and the commands that apply to many kinds.
//!
//! Invariant: an object has one [`ObjectId`], except that a key is both a constraint and an index. The parts of a
//! relation are identified by name, so renaming a part changes its ID.

use crate::{
    ColumnId, DatabaseId, ExtensionMember, ExtensionVersion, NewColumn, NewIndex, NewSequence, RelationId,
    RelationName, SchemaId, TableProperties,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Identifies an object of the catalog.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum ObjectId {
    /// A database.
    Database(DatabaseId),
    /// A role.
    Role(String),
    /// A schema.
    Schema(SchemaId),
    /// An installed extension.
    Extension(RelationId),
    /// A table, topic, materialized view, view, sequence or endpoint.
    Relation(RelationId),
    /// A declared fragment of a table.
    Fragment(RelationId, String),
    /// A consumer.
    Consumer(RelationId),
    /// A column. The columns of views and composite types are numbered by position, starting at 1.
    Column(RelationId, ColumnId),
    /// The default of a column.
    Default(RelationId, ColumnId),
    /// An index of a table.
    Index(RelationId, String),
    /// A constraint of a table or domain.
    Constraint(RelationId, String),
    /// A trigger of a table or view.
    Trigger(RelationId, String),
    /// A policy of a table.
    Policy(RelationId, String),
    /// A user-defined type.
    Type(RelationId),
    /// A function, procedure or aggregate.
    Routine(RelationId),
    /// A collation.
    Collation(RelationId),
    /// A publication.
    Publication(RelationId),
    /// The membership of a table or partition in a publication: the table, and the ID of the membership.
    PublicationMember(RelationId, RelationId),
    /// A statistics object, an event trigger, or a text search configuration or dictionary.
    Auxiliary(RelationId),
}

impl ObjectId {
    /// Returns the relation or type of which this object is a part.
    pub fn parent(&self) -> Option<RelationId> {
        match self {
            ObjectId::Fragment(id, _)
            | ObjectId::Column(id, _)
            | ObjectId::Default(id, _)
            | ObjectId::Index(id, _)
            | ObjectId::Constraint(id, _)
            | ObjectId::Trigger(id, _)
            | ObjectId::Policy(id, _)
            | ObjectId::PublicationMember(id, _) => Some(*id),
            _ => None,
        }
    }

    /// Returns the ID of a member of a database or schema, or that of the parent for a part.
    pub fn root(&self) -> Option<RelationId> {
        match self {
            ObjectId::Extension(id)
            | ObjectId::Relation(id)
            | ObjectId::Consumer(id)
            | ObjectId::Type(id)
            | ObjectId::Routine(id)
            | ObjectId::Collation(id)
            | ObjectId::Publication(id)
            | ObjectId::Auxiliary(id) => Some(*id),
            _ => self.parent(),
        }
    }
}

/// A change to an existing object. The caller checks privileges, and updates the SQL texts that name the object.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ObjectCommand {
    /// Removes a routine, collation, extension, trigger, policy, publication, membership or auxiliary object, or the
    /// default of a view's column.
    Remove(ObjectId),
    /// Renames an object other than a database, role, schema or type.
    Rename {
        /// The object.
        object: ObjectId,
        /// The new name.
        name: String,
    },
    /// Moves a relation, routine, collation or extension. A table takes its indexes, fragments and sequences along.
    SetSchema {
        /// The object.
        object: ObjectId,
        /// The new schema.
        schema: SchemaId,
    },
    /// COMMENT ON
    Comment {
        /// The object.
        object: ObjectId,
        /// The comment, or `None` to remove it.
        text: Option<String>,
    },
    /// Copies the comments on columns and CHECK constraints to those of the same name in another table.
    CopyComments {
        /// The source.
        from: RelationName,
        /// The target.
        to: RelationName,
    },
    /// Replaces the options of the sequence with the same name. The caller restarts it if its steps or limits change.
    AlterSequence(NewSequence),
    /// ALTER SEQUENCE … OWNED BY NONE
    DisownSequence(RelationName),
    /// Creates an empty staging table with the new layout of a table, to which the caller copies the rows.
    BeginRebuild {
        /// The table.
        table: RelationName,
        /// The name of the staging table.
        staging: RelationName,
        /// The changes.
        layout: Box<NewLayout>,
    },
    /// Gives a table the layout and the fragments of its staging table, which ceases to exist.
    FinishRebuild {
        /// The table.
        table: RelationName,
        /// The staging table.
        staging: RelationName,
    },
    /// Sets a comment on a table that an earlier command of the statement may create, or on one of its parts.
    CommentByName {
        /// The table.
        table: RelationName,
        /// The table or its part. The table's ID replaces the one in it.
        object: ObjectId,
        /// The comment.
        text: String,
    },
    /// Records the installed version of an extension.
    SetExtensionVersion(RelationId, ExtensionVersion),
    /// Adds objects to extensions, or removes them. Each has its [member ID](crate::Objects::member_id).
    SetExtensionMembers(Vec<(RelationId, Option<ExtensionMember>)>),
    /// `[NO] DEPENDS ON EXTENSION`
    SetExtensionDependency {
        /// A routine, trigger, index or materialized view.
        object: ObjectId,
        /// The extension.
        extension: RelationId,
        /// False to remove the dependency.
        depends: bool,
    },
    /// Makes a part of a table depend on an extension. An earlier command of the statement may create the table.
    AddExtensionDependencyByName {
        /// The table.
        table: RelationName,
        /// An index or trigger. The table's ID replaces the one in it.
        object: ObjectId,
        /// The extension.
        extension: RelationId,
    },
    /// Records that a name in a plain or materialized view now stands for another table, or for its partition.
    ReplaceDependency {
        /// The view.
        view: RelationId,
        /// The table that the view no longer reads, if any.
        old: Option<RelationId>,
        /// The other table, which an earlier command of the statement may create.
        new: RelationName,
    },
}

/// The layout of a table after a rebuild.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NewLayout {
    /// New columns, and the new types of existing columns whose values change.
    pub columns: Vec<NewColumn>,
    /// The name and the columns of the primary key.
    pub primary_key: Option<(Option<String>, Vec<String>)>,
    /// All secondary indexes.
    pub indexes: Vec<NewIndex>,
    /// True if the whole key replaces a [chosen shard key](crate::Families::has_chosen_key).
    #[serde(default)]
    pub resets_shard_key: bool,
}

/// Descriptions that have no effect on queries.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Annotations {
    /// The comments that are not in [`Catalog::comments`](crate::Catalog::comments).
    pub comments: Vec<(ObjectId, String)>,
    /// PostgreSQL's storage parameters, by table.
    pub parameters: BTreeMap<RelationId, Vec<(String, String)>>,
    /// The properties of the tables that have any.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub properties: BTreeMap<RelationId, TableProperties>,
    /// The objects that are dropped with an extension without being its members, each with that extension.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub extension_dependencies: Vec<(ObjectId, RelationId)>,
}

impl Annotations {
    /// Returns the properties of a table.
    pub fn properties_of(&self, table: RelationId) -> TableProperties {
        self.properties.get(&table).cloned().unwrap_or_default()
    }

    /// Returns the typed tables of a composite type.
    pub fn tables_of_type(&self, ty: RelationId) -> impl Iterator<Item = RelationId> {
        self.properties.iter().filter(move |(_, own)| own.of_type == Some(ty)).map(|(table, _)| *table)
    }

    /// Returns the storage parameters of a table.
    pub fn storage_parameters(&self, table: RelationId) -> &[(String, String)] {
        self.parameters.get(&table).map_or(&[], Vec::as_slice)
    }

    /// Returns the extensions that DEPENDS ON EXTENSION has named for an object.
    pub fn extensions_of(&self, object: &ObjectId) -> Vec<RelationId> {
        self.extension_dependencies.iter().filter(|(own, _)| own == object).map(|(_, extension)| *extension).collect()
    }

    /// Returns true if there are no annotations.
    pub fn is_empty(&self) -> bool {
        self.comments.is_empty()
            && self.parameters.is_empty()
            && self.properties.is_empty()
            && self.extension_dependencies.is_empty()
    }
}

/// Returns the keys of an object in [`Catalog::comments`](crate::Catalog::comments).
pub(crate) fn comment_keys(object: &ObjectId) -> Option<(RelationId, u32)> {
    match object {
        ObjectId::Relation(id) => Some((*id, 0)),
        ObjectId::Column(id, column) => Some((*id, column.0.into())),
        _ => None,
    }
}
