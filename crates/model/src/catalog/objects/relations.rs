//! The collections of tables, views and sequences, and the namespace that they share.

use super::names::{duplicate_relation, no_relation};
use crate::{
    Column, Error, ErrorKind, ForeignKey, Fragmentation, Generated, PersistentMap, ReferentialAction, RelationId,
    RelationName, Result, Revision, Sequence, SqlType, Table, choose_name,
};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

impl Revision for NamedObject {}

/// The object that a name in a schema refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NamedObject {
    /// A table.
    Table(RelationId),
    /// A declared fragment (`PARTITION OF`). The ID is the table's; look the fragment up by name in
    /// [`Table::fragments`].
    Fragment(RelationId),
    /// An index. The ID is the table's.
    Index(RelationId),
    /// A view.
    View(RelationId),
    /// A sequence.
    Sequence(RelationId),
    /// An endpoint.
    Endpoint(RelationId),
}

/// A view.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct View {
    /// The view's ID.
    pub id: RelationId,
    /// The view's name.
    pub name: RelationName,
    /// The explicit column names, or empty if none were specified.
    pub columns: Vec<String>,
    /// The defining query, as SQL text.
    pub query: String,
    /// The relations that the query reads. They cannot be dropped while the view exists.
    pub depends_on: Vec<RelationId>,
}

collection! {
    /// The tables of all schemas.
    Tables(PersistentMap<RelationId, Arc<Table>>)
}

impl Tables {
    /// Returns the table that determines the placement of `table`: the root of its derivation chain, which may be
    /// `table` itself.
    pub fn root_of<'a>(&'a self, mut table: &'a Arc<Table>) -> &'a Arc<Table> {
        while let Fragmentation::Derived { parent, .. } = &table.fragmentation
            && let Some(parent) = self.get(parent)
        {
            table = parent;
        }
        table
    }

    /// Returns true if a reader of format 7 would enforce a constraint differently.
    pub(crate) fn has_constraint_clauses(&self, table: &Table) -> bool {
        !table.partition_members.is_empty()
            || table.checks.iter().any(|check| check.not_valid)
            || table.foreign_keys.iter().any(|key| has_clauses(key) || self.converts_numbers(table, key))
    }

    /// Returns true if a foreign key connects columns that represent numbers differently, other than by exact types.
    fn converts_numbers(&self, child: &Table, key: &ForeignKey) -> bool {
        let parent = self.get(&key.parent).map_or(child, |parent| &**parent);
        let positions = key.columns.iter().zip(&key.parent_columns);
        positions.filter_map(|(own, other)| child.position(*own).zip(parent.position(*other))).any(
            |(own, other)| match (&child.columns[own].ty, &parent.columns[other].ty) {
                (own @ (SqlType::Int2 | SqlType::Int4 | SqlType::Int8), other)
                | (own @ SqlType::Numeric(_), other @ SqlType::Numeric(_)) => own.arrow() != other.arrow(),
                _ => false,
            },
        )
    }
}

collection! {
    /// The views of all schemas.
    Views(PersistentMap<RelationId, Arc<View>>)
}

impl Views {
    /// Returns true if the view `from` reads `target`, directly or through other views.
    pub(crate) fn reads(&self, from: RelationId, target: RelationId) -> bool {
        // The recursion terminates because `create_view` rejects cycles.
        self.get(&from).is_some_and(|v| v.depends_on.iter().any(|d| *d == target || self.reads(*d, target)))
    }
}

collection! {
    /// The sequences of all schemas.
    Sequences(PersistentMap<RelationId, Arc<Sequence>>)
}

impl Sequences {
    /// Returns the sequence of a serial or identity column.
    pub fn of_column(&self, column: &Column) -> Option<&Sequence> {
        let (Generated::Always(id) | Generated::ByDefault(id)) = column.generated.as_ref()?;
        self.get(id).map(|sequence| &**sequence)
    }

    /// Returns true for an identity column, and false for a serial column.
    pub fn is_identity(&self, column: &Column) -> bool {
        matches!(column.generated, Some(Generated::Always(_)))
            || self.of_column(column).is_some_and(|sequence| sequence.traits.identity)
    }
}

collection! {
    /// The names of the tables, fragments, indexes, views, sequences and endpoints.
    RelationNames(PersistentMap<RelationName, NamedObject>)
}

impl RelationNames {
    /// Returns the relation whose owner and privileges control access to `name`. For a declared fragment or an index,
    /// this is its table.
    pub fn secured_relation(&self, name: impl Into<RelationName>) -> Option<RelationId> {
        self.get(&name.into()).map(|object| match object {
            NamedObject::Table(id)
            | NamedObject::Fragment(id)
            | NamedObject::Index(id)
            | NamedObject::View(id)
            | NamedObject::Sequence(id)
            | NamedObject::Endpoint(id) => *id,
        })
    }

    /// Checks that no relation has this name.
    pub(crate) fn check_unused(&self, name: &RelationName) -> Result<()> {
        if self.contains_key(name) { Err(duplicate_relation(name)) } else { Ok(()) }
    }

    /// Returns an unused relation name of the form `<first>_<second>_<label>`.
    pub(crate) fn choose(&self, first: &RelationName, second: &str, label: &str) -> String {
        choose_name(first, second, label, |name| self.contains_key(&first.sibling(name)))
    }

    /// Resolves the name of a relation that a stored statement reads.
    pub(crate) fn resolve_dependency(&self, name: &RelationName) -> Result<RelationId> {
        match self.get(name) {
            Some(
                NamedObject::Table(id) | NamedObject::Fragment(id) | NamedObject::View(id) | NamedObject::Sequence(id),
            ) => Ok(*id),
            _ => Err(no_relation(name)),
        }
    }

    /// Looks up a table, view, sequence or endpoint by name. Only these have their own owner and privileges.
    pub(crate) fn ownable_relation(&self, name: &RelationName) -> Result<RelationId> {
        use crate::catalog::NamedObject as Named;
        match self.get(name) {
            Some(Named::Table(id) | Named::View(id) | Named::Sequence(id) | Named::Endpoint(id)) => Ok(*id),
            Some(Named::Fragment(_)) => {
                Err(Error::unsupported(format!("fragment \"{name}\" has no owner or privileges of its own"))
                    .hint("Specify the table that the fragment belongs to."))
            }
            Some(Named::Index(_)) => Err(Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is an index"))),
            None => Err(no_relation(name)),
        }
    }
}

fn has_clauses(key: &ForeignKey) -> bool {
    let options = &key.options;
    options.not_valid
        || options.match_full
        || !options.delete_columns.is_empty()
        || ((options.restricts_delete || options.restricts_update) && !key.deferral.is_never())
        || [key.on_delete, key.on_update].contains(&ReferentialAction::SetDefault)
}
