//! The schemas and their objects, including the rows of tables.
//!
//! Invariant: a clone shares all objects with the original until one of the two changes them. Object IDs are never
//! reused, even after a rollback.

use super::heap::Heap;
use super::sequence::Sequence;
use atoll_model::{Error, ErrorKind, Result};
use atoll_sql::algebra::Table;
use atoll_sql::syntax::quote_identifier;
use atoll_sql::syntax::tree::{Name, ObjectKind};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

pub(super) const TEMPORARY_SCHEMA: &str = "pg_temp";
pub(super) const SYSTEM_SCHEMA: &str = "pg_catalog";
const FIRST_USER_OID: u32 = 16384;

/// A table, view, sequence or index. They share one namespace.
#[derive(Clone)]
pub(super) struct Object {
    pub oid: u32,
    pub schema: Name,
    pub name: Name,
    pub definition: Definition,
    /// The table with which this index or sequence is dropped.
    pub owner: Option<u32>,
    /// The objects that a view's query or a table's defaults refer to.
    pub uses: BTreeSet<u32>,
}

#[derive(Clone)]
pub(super) enum Definition {
    Table(Arc<Table>, Arc<Heap>),
    View(Arc<Table>),
    Sequence(Arc<Sequence>),
    /// The key of a unique index is stored with its table, under the same name.
    Index {
        /// True if the index belongs to a primary key or unique constraint.
        constraint: bool,
    },
}

impl Object {
    pub fn kind(&self) -> ObjectKind {
        match self.definition {
            Definition::Table(..) => ObjectKind::Table,
            Definition::View(_) => ObjectKind::View,
            Definition::Sequence(_) => ObjectKind::Sequence,
            Definition::Index { .. } => ObjectKind::Index,
        }
    }

    /// Returns the definition and the rows, or 42809 if the object is not a table.
    pub fn table(&self) -> Result<(&Arc<Table>, &Arc<Heap>)> {
        match &self.definition {
            Definition::Table(table, heap) => Ok((table, heap)),
            _ => Err(self.wrong_kind("a table")),
        }
    }

    pub fn wrong_kind(&self, expected: &str) -> Error {
        Error::new(ErrorKind::WrongObjectType, format!("\"{}\" is not {expected}", self.name))
    }
}

/// Returns a table's qualified name as SQL text.
pub(super) fn qualified_name(table: &Table) -> String {
    format!("{}.{}", quote_identifier(&table.schema), quote_identifier(&table.name))
}

#[derive(Clone)]
pub(super) struct Catalog {
    pub schemas: BTreeSet<Name>,
    objects: Arc<BTreeMap<u32, Object>>,
    next_oid: Arc<AtomicU32>,
}

impl Default for Catalog {
    fn default() -> Self {
        Catalog {
            schemas: ["public", SYSTEM_SCHEMA, TEMPORARY_SCHEMA].into_iter().map(Name::from).collect(),
            objects: Arc::default(),
            next_oid: Arc::new(AtomicU32::new(FIRST_USER_OID)),
        }
    }
}

impl Catalog {
    pub fn allocate_oid(&self) -> u32 {
        self.next_oid.fetch_add(1, Ordering::Relaxed)
    }

    pub fn objects(&self) -> impl Iterator<Item = &Object> {
        self.objects.values()
    }

    pub fn get(&self, oid: u32) -> Result<&Object> {
        let missing = || Error::new(ErrorKind::UndefinedTable, format!("relation with OID {oid} does not exist"));
        self.objects.get(&oid).ok_or_else(missing)
    }

    pub fn find(&self, schema: &str, name: &str) -> Option<&Object> {
        self.objects().find(|object| object.name.as_str() == name && object.schema.as_str() == schema)
    }

    /// Adds an object, or replaces the one with the same ID. Fails if another object has its name.
    pub fn put(&mut self, object: Object) -> Result<()> {
        if self.find(&object.schema, &object.name).is_some_and(|other| other.oid != object.oid) {
            return Err(Error::new(ErrorKind::DuplicateTable, format!("relation \"{}\" already exists", object.name)));
        }
        Arc::make_mut(&mut self.objects).insert(object.oid, object);
        Ok(())
    }

    /// Adds a new object that uses no others, and returns its ID.
    pub fn add(&mut self, schema: &Name, name: Name, definition: Definition, owner: Option<u32>) -> Result<u32> {
        let oid = self.allocate_oid();
        self.put(Object { oid, schema: schema.clone(), name, definition, owner, uses: BTreeSet::new() })?;
        Ok(oid)
    }

    /// Replaces the definition of an object.
    pub fn redefine(&mut self, oid: u32, definition: Definition) {
        if let Some(object) = Arc::make_mut(&mut self.objects).get_mut(&oid) {
            object.definition = definition;
        }
    }

    pub fn remove(&mut self, oids: &BTreeSet<u32>) {
        Arc::make_mut(&mut self.objects).retain(|oid, _| !oids.contains(oid));
    }

    pub fn remove_temporary_objects(&mut self) {
        Arc::make_mut(&mut self.objects).retain(|_, object| object.schema != TEMPORARY_SCHEMA);
    }
}
