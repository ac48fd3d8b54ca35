//! The columns by which the rows of system tables are found, and the objects to which their values lead.
//!
//! Invariant: the rows that are generated for the [`Scope`] of a value include all that have this value in the key
//! column. The scope can have further objects, so the caller still tests its conditions.

use super::scope::{NameFilter, Objects, Scope};
use crate::system::addresses::Address;
use crate::system::definitions::SCHEMAS;
use crate::system::members::{self, TableEntry};
use Key::{Dependency, Object, OptionalObject, Parent, Referenced, Relation, Routine, Schema, SpecificName, Type};
use atoll_model::{Catalog, DatabaseId, RelationId, Securable, Table, Tag, TypeRef};
use atoll_sql::catalog::{self, TypeId};
use atoll_sql::eval::Restriction;
use atoll_sql::functions::Environment;
use atoll_sql::types::Datum;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The length from which a name that is derived from another one may have been truncated.
const MIN_TRUNCATED_BYTES: usize = 57;

/// The number of names that can be compared with a prefix in the time that one object is visited.
const NAMES_PER_VISIT: usize = 64;
/// The same for any other test.
const TESTS_PER_VISIT: usize = 8;
/// The number of objects from which a filter that admits most of them is not used.
const MIN_UNFILTERED_OBJECTS: usize = 256;

/// How the OID or the name in a column relates to the object that has the row.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Key {
    /// It belongs to the object or to one of its parts.
    Object,
    /// Like [`Key::Object`], for the name of a relation. It is also found by a [`NameFilter`].
    Relation,
    /// Like [`Key::Relation`], for the name of a routine.
    Routine,
    /// Like [`Key::Object`], but any row can have the OID 0.
    OptionalObject,
    /// Like [`Key::Object`], but the name can also be a routine's `specific_name`.
    SpecificName,
    /// Like [`Key::Object`], but the row depends on the types with similar names.
    Type,
    /// It belongs to the parent of a partition, or to one of its parts.
    Parent,
    /// Like [`Key::OptionalObject`], but it can also belong to a table that the object's foreign keys reference.
    Referenced,
    /// It belongs to something on which the object depends.
    Dependency,
    /// It belongs to the object's schema. Such a key skips other objects, but still visits them.
    Schema,
}

type Keys = &'static [(&'static str, Key)];

const OF_TABLE: Keys = &[("table_name", Relation), ("table_schema", Schema)];
const OF_OWN_CONSTRAINT: Keys =
    &[("table_name", Relation), ("constraint_name", Object), ("table_schema", Schema), ("constraint_schema", Schema)];
const OF_USED_TABLE: Keys = &[("constraint_name", Object), ("table_name", Referenced), ("constraint_schema", Schema)];
const OF_ROUTINE: Keys = &[("specific_name", SpecificName), ("routine_name", Routine), ("routine_schema", Schema)];
const OF_VIEW: Keys = &[("view_name", Object)];

/// The keys of the tables in `pg_catalog` and `information_schema`. Each table lists the most selective one first.
#[rustfmt::skip]
pub(super) const KEYS: &[(&str, Keys)] = &[
    ("pg_attrdef", &[("adrelid", Object), ("oid", Object)]),
    ("pg_attribute", &[("attrelid", Object)]),
    ("pg_class", &[("oid", Object), ("relname", Relation), ("reltype", OptionalObject), ("relnamespace", Schema)]),
    ("pg_constraint", &[
        ("oid", Object), ("conrelid", OptionalObject), ("contypid", OptionalObject), ("conname", Object),
        ("conindid", Referenced), ("confrelid", Referenced), ("connamespace", Schema),
    ]),
    ("pg_depend", &[("objid", Object), ("refobjid", Dependency)]),
    ("pg_description", &[("objoid", Object)]),
    ("pg_enum", &[("enumtypid", Object)]),
    ("pg_index", &[("indexrelid", Object), ("indrelid", Object)]),
    ("pg_indexes", &[("indexname", Relation), ("tablename", Relation), ("schemaname", Schema)]),
    ("pg_inherits", &[("inhrelid", Object), ("inhparent", Parent)]),
    ("pg_matviews", &[("matviewname", Relation), ("schemaname", Schema)]),
    ("pg_namespace", &[("oid", Schema), ("nspname", Schema)]),
    ("pg_partitioned_table", &[("partrelid", Object)]),
    ("pg_policies", &[("tablename", Relation), ("schemaname", Schema)]),
    ("pg_policy", &[("oid", Object), ("polrelid", Object)]),
    ("pg_proc", &[("oid", Object), ("proname", Routine), ("pronamespace", Schema)]),
    ("pg_range", &[("rngtypid", Object)]),
    ("pg_rewrite", &[("oid", Object), ("ev_class", Object)]),
    ("pg_sequence", &[("seqrelid", Object)]),
    ("pg_sequences", &[("sequencename", Relation), ("schemaname", Schema)]),
    ("pg_statistic", &[("starelid", Object)]),
    ("pg_stats", &[("tablename", Relation), ("schemaname", Schema)]),
    ("pg_tables", &[("tablename", Relation), ("schemaname", Schema)]),
    ("pg_trigger", &[("oid", Object), ("tgrelid", Object), ("tgname", Object)]),
    ("pg_type", &[("oid", Type), ("typrelid", OptionalObject), ("typname", Object), ("typnamespace", Schema)]),
    ("pg_views", &[("viewname", Relation), ("schemaname", Schema)]),
    ("attributes", &[("udt_name", Object), ("udt_schema", Schema)]),
    ("check_constraints", &[("constraint_name", Object), ("constraint_schema", Schema)]),
    ("column_domain_usage", OF_TABLE),
    ("column_privileges", OF_TABLE),
    ("column_udt_usage", OF_TABLE),
    ("columns", OF_TABLE),
    ("constraint_column_usage", OF_USED_TABLE),
    ("constraint_table_usage", OF_USED_TABLE),
    ("domains", &[("domain_name", Object), ("domain_schema", Schema)]),
    ("element_types", &[("object_name", SpecificName), ("object_schema", Schema)]),
    ("key_column_usage", OF_OWN_CONSTRAINT),
    ("parameters", &[("specific_name", SpecificName), ("specific_schema", Schema)]),
    ("referential_constraints", &[
        ("constraint_name", Object), ("unique_constraint_name", Referenced), ("constraint_schema", Schema),
    ]),
    ("role_column_grants", OF_TABLE),
    ("role_routine_grants", OF_ROUTINE),
    ("role_table_grants", OF_TABLE),
    ("routine_privileges", OF_ROUTINE),
    ("routines", OF_ROUTINE),
    ("sequences", &[("sequence_name", Relation), ("sequence_schema", Schema)]),
    ("table_constraints", OF_OWN_CONSTRAINT),
    ("table_privileges", OF_TABLE),
    ("tables", OF_TABLE),
    ("triggers", &[
        ("event_object_table", Object), ("trigger_name", Object), ("event_object_schema", Schema),
        ("trigger_schema", Schema),
    ]),
    ("view_column_usage", OF_VIEW),
    ("view_table_usage", OF_VIEW),
    ("views", OF_TABLE),
];

/// Restrictions by column, all of which a row must satisfy.
pub(super) type Restrictions = [(usize, Restriction)];

/// Returns the environment in which names are tested.
pub(super) type EnvironmentSource<'a> = &'a dyn Fn() -> Arc<dyn Environment + Send>;

/// Returns a scope with all rows that satisfy the restrictions and, if there are any, one of the alternatives.
pub(super) fn scope(
    catalog: &Catalog,
    database: DatabaseId,
    keys: &[(usize, Key)],
    restrictions: &Restrictions,
    alternatives: &[Vec<(usize, Restriction)>],
    environment: EnvironmentSource<'_>,
) -> Scope {
    let find = |branches: &[&Restrictions]| {
        let mut finder = Finder { catalog, objects: Objects::default(), visited: 0 };
        branches.iter().try_for_each(|branch| finder.add_best_key(keys, branch, environment)).map(|()| finder)
    };
    let alternatives: Vec<&Restrictions> = alternatives.iter().map(Vec::as_slice).collect();
    let found = find(&[restrictions]).or_else(|| if alternatives.is_empty() { None } else { find(&alternatives) });
    let schemas = restricted_keys(keys, restrictions).into_iter().find(|(key, _)| *key == Schema);
    Scope {
        schemas: schemas.and_then(|(_, values)| schema_oids(catalog, database, values)),
        visited: found.as_ref().map_or(0, |finder| finder.visited),
        objects: found.map(|finder| finder.objects),
    }
}

/// Returns the keys that must have one of some values, starting with those that have the fewest.
fn restricted_keys<'r>(keys: &[(usize, Key)], restrictions: &'r Restrictions) -> Vec<(Key, &'r [Datum])> {
    let mut found = Vec::new();
    for (column, key) in keys {
        for (_, restriction) in restrictions.iter().filter(|(own, _)| own == column) {
            if let Restriction::OneOf(values) = restriction {
                found.push((*key, values.as_slice()));
            }
        }
    }
    found.sort_by_key(|(_, values)| values.len());
    found
}

/// Returns the filter that the restrictions put on a column, if they have one.
fn name_filter(column: usize, restrictions: &Restrictions, environment: EnvironmentSource<'_>) -> Option<NameFilter> {
    let mut prefix = String::new();
    let mut tests = Vec::new();
    for (_, restriction) in restrictions.iter().filter(|(own, _)| *own == column) {
        match restriction {
            Restriction::StartsWith(own) if own.len() > prefix.len() => prefix.clone_from(own),
            Restriction::Passes(test) => tests.push(test.clone()),
            _ => {}
        }
    }
    (!prefix.is_empty() || !tests.is_empty()).then(|| NameFilter { prefix, tests, environment: environment() })
}

fn schema_oids(catalog: &Catalog, database: DatabaseId, values: &[Datum]) -> Option<BTreeSet<u32>> {
    let mut oids = BTreeSet::new();
    for value in values {
        if let Datum::Text(name) = value {
            oids.extend(SCHEMAS.iter().filter(|(own, _)| *own == name.as_str()).map(|(_, oid)| *oid));
            oids.extend(catalog.schemas().named(database, name).map(|schema| schema.id.0));
        } else {
            oids.insert(as_oid(value)?);
        }
    }
    Some(oids)
}

fn as_oid(value: &Datum) -> Option<u32> {
    match value {
        Datum::Oid(oid) | Datum::NamedOid(oid, _) => Some(*oid),
        _ => None,
    }
}

/// Collects the objects of a scope. Its methods return `None` if they cannot rule any object out.
struct Finder<'a> {
    catalog: &'a Catalog,
    objects: Objects,
    visited: usize,
}

impl Finder<'_> {
    fn add_best_key(
        &mut self,
        keys: &[(usize, Key)],
        restrictions: &Restrictions,
        environment: EnvironmentSource<'_>,
    ) -> Option<()> {
        let mut usable = restricted_keys(keys, restrictions).into_iter().filter(|(key, _)| *key != Schema);
        let found = usable.find_map(|(key, values)| values.iter().try_for_each(|value| self.add_value(key, value)));
        let mut names = keys.iter().filter(|(_, key)| matches!(key, Relation | Routine));
        found.or_else(|| {
            names.find_map(|(column, key)| self.add_filtered(*key, name_filter(*column, restrictions, environment)?))
        })
    }

    /// Adds the objects that may have a relation or a routine whose name passes a filter.
    fn add_filtered(&mut self, key: Key, filter: NameFilter) -> Option<()> {
        let catalog = self.catalog;
        let (oids, names) = if key == Routine {
            let routines = catalog.routines().values().filter(|own| filter.admits(&own.name));
            (routines.map(|own| own.id.0).collect(), catalog.routines().len())
        } else {
            (relations_passing(catalog, &filter), catalog.names().len())
        };
        if key == Relation && oids.len() > MIN_UNFILTERED_OBJECTS.max(catalog.tables().len() / 2) {
            return None;
        }
        self.visited += oids.len() + names / if filter.prefix.is_empty() { TESTS_PER_VISIT } else { NAMES_PER_VISIT };
        self.objects.oids.extend(oids);
        self.objects.filters.push(filter);
        Some(())
    }

    fn add_value(&mut self, key: Key, value: &Datum) -> Option<()> {
        let owners = match value {
            Datum::Text(name) => self.owners_of_name(name)?,
            _ if as_oid(value) == Some(0) && matches!(key, OptionalObject | Referenced) => return None,
            _ => self.owners_of_oid(as_oid(value)?),
        };
        let mut roots = BTreeSet::new();
        for oid in owners {
            let root = TableEntry::find(self.catalog, oid).map_or(RelationId(oid), |entry| entry.table.id);
            self.visited += 1;
            self.objects.oids.extend([oid, root.0]);
            roots.insert(root);
        }
        match key {
            Object | Relation | Routine | OptionalObject | Schema => {}
            SpecificName => {
                let (_, suffix) = value.try_get::<&str>()?.rsplit_once('_').unwrap_or_default();
                self.objects.oids.extend(suffix.parse::<u32>().ok());
            }
            Type => self.add_similar_types(as_oid(value)?, &roots)?,
            Parent => roots.into_iter().for_each(|id| self.add_with_partitions(id)),
            Referenced => roots.into_iter().for_each(|id| self.add_tagged(Tag::References(id))),
            Dependency => self.add_dependents(roots)?,
        }
        Some(())
    }

    fn tagged(&mut self, tag: Tag) -> Vec<RelationId> {
        let ids = self.catalog.tags().ids(tag);
        self.visited += ids.len();
        ids
    }

    fn add_tagged(&mut self, tag: Tag) {
        for id in self.tagged(tag) {
            self.add_with_partitions(id);
        }
    }

    fn add_with_partitions(&mut self, id: RelationId) {
        let oids = with_partitions(self.catalog, id);
        self.visited += oids.len();
        self.objects.oids.extend(oids);
    }

    /// Returns the objects and partitions that may have an OID, or a part with it. OIDs of different kinds overlap.
    fn owners_of_oid(&mut self, oid: u32) -> Vec<u32> {
        let catalog = self.catalog;
        let mut owners = vec![oid];
        owners.extend(TypeRef::from_oid(oid).object().map(|id| id.0));
        owners.extend(members::possible_owners(catalog, oid).map(TableEntry::oid));
        owners.extend(Address::relations_of_default(catalog, oid));
        owners.extend(self.tagged(Tag::Part(oid)).into_iter().flat_map(|id| with_partitions(catalog, id)));
        owners
    }

    /// Returns the objects and partitions that may have a name, or a part or an array type with it.
    fn owners_of_name(&mut self, name: &str) -> Option<Vec<u32>> {
        let catalog = self.catalog;
        let may_be_index_copy = members::may_name_index_copy(name);
        if name.len() >= MIN_TRUNCATED_BYTES && (may_be_index_copy || name.starts_with('_')) {
            return None;
        }
        self.objects.names.insert(name.to_owned());
        let mut owners = Vec::new();
        for id in self.tagged(Tag::name(name)) {
            owners.push(id.0);
            match catalog.tables().get(&id) {
                Some(table) if is_inherited_name(catalog, table, name) => owners.extend(with_partitions(catalog, id)),
                Some(table) => {
                    owners.extend(fragment_oid(table, name));
                    owners.extend(TableEntry::declaring(catalog, id, name).map(TableEntry::oid));
                }
                None => {}
            }
        }
        for (end, _) in name.match_indices('_').filter(|_| may_be_index_copy) {
            let partition = &name[..end];
            let ids = self.tagged(Tag::name(partition));
            owners.extend(ids.iter().filter_map(|id| fragment_oid(catalog.tables().get(id)?, partition)));
        }
        Some(owners)
    }

    /// Adds the types that compete with an array type for its name. Each can give it up to two more underscores.
    fn add_similar_types(&mut self, oid: u32, roots: &BTreeSet<RelationId>) -> Option<()> {
        let catalog = self.catalog;
        if catalog::extension_of(oid).is_some() {
            self.add_tagged(Tag::name(TypeId::from_oid(oid)?.info().name));
        }
        let location = |id: RelationId| catalog.objects().location_of(Securable::Relation(id));
        for id in roots {
            let of_type = catalog.types().get(id).into_iter().flat_map(|ty| ty.names()).map(|(name, _)| name);
            for name in of_type.chain(catalog.relation_name(*id).map(|name| name.as_str())) {
                let mut similar = self.tagged(Tag::name(name));
                similar.retain(|other| location(*other) == location(*id));
                // An extension can have one more such type.
                if name.len() + 2 * (similar.len() + 1) >= MIN_TRUNCATED_BYTES {
                    return None;
                }
                self.objects.oids.extend(similar.iter().map(|other| other.0));
            }
        }
        Some(())
    }

    /// Adds the objects that may depend on some tables, views or sequences, or on their parts.
    fn add_dependents(&mut self, mut roots: BTreeSet<RelationId>) -> Option<()> {
        let catalog = self.catalog;
        let may_be_type = roots.iter().any(|id| catalog.types().contains_key(id));
        roots.retain(|id| catalog.relation_name(*id).is_some());
        if may_be_type || roots.is_empty() {
            return None;
        }
        for id in &roots {
            for tag in [Tag::References, Tag::OwnedBy, Tag::UsesSequence, Tag::TriggerFrom] {
                self.add_tagged(tag(*id));
            }
        }
        // A text can reach a relation's row type through any object that uses it.
        let mut pending: Vec<RelationId> = roots.iter().copied().collect();
        let mut reached = roots;
        let mut searched = BTreeSet::new();
        while let Some(id) = pending.pop() {
            self.add_with_partitions(id);
            let mut names = names_in_texts(catalog, id)?;
            names.retain(|name| searched.insert(name.clone()));
            let mut users = self.tagged(Tag::UsesType(id));
            users.extend(self.tagged(Tag::Reads(id)));
            users.extend(catalog.tags().texts_mentioning(&names).iter().filter_map(|(object, _)| object.root()));
            pending.extend(users.into_iter().filter(|user| reached.insert(*user)));
        }
        Some(())
    }
}

/// Returns the OIDs of the objects that may have a relation whose name passes a filter.
fn relations_passing(catalog: &Catalog, filter: &NameFilter) -> Vec<u32> {
    let mut oids = Vec::new();
    for table in catalog.tables().values() {
        // The names of a partition's indexes are derived when they are listed.
        let is_partitioned = TableEntry::of(catalog, table).is_partitioned();
        if is_partitioned || filter.admits(&table.name) || table.index_names().any(|name| filter.admits(name)) {
            oids.extend(with_partitions(catalog, table.id));
        }
    }
    oids.extend(catalog.views().values().filter(|own| filter.admits(&own.name)).map(|own| own.id.0));
    oids.extend(catalog.sequences().values().filter(|own| filter.admits(&own.name)).map(|own| own.id.0));
    oids.extend(catalog.types().values().filter(|own| filter.admits(&own.name)).map(|own| own.id.0));
    oids
}

/// Returns the OID of an object, and those of its partitions.
fn with_partitions(catalog: &Catalog, id: RelationId) -> Vec<u32> {
    match catalog.tables().get(&id) {
        Some(table) => TableEntry::of(catalog, table).with_partitions().into_iter().map(TableEntry::oid).collect(),
        None => vec![id.0],
    }
}

fn fragment_oid(table: &Table, name: &str) -> Option<u32> {
    table.fragments.iter().find(|fragment| fragment.name == name).map(|fragment| fragment.oid())
}

/// Returns true for the name of a constraint or trigger whose copies for partitions have the same name.
fn is_inherited_name(catalog: &Catalog, table: &Table, name: &str) -> bool {
    table.checks.iter().any(|check| check.name == name)
        || table.foreign_keys.iter().any(|key| key.name == name)
        || catalog.triggers().of(table.id).iter().any(|trigger| trigger.declared_name() == name)
}

/// Returns the names by which a stored text can refer to an object or its parts, or `None` for an operator or a cast.
fn names_in_texts(catalog: &Catalog, id: RelationId) -> Option<Vec<String>> {
    let mut names: Vec<String> = catalog.relation_name(id).map(String::from).into_iter().collect();
    if let Some(table) = catalog.tables().get(&id) {
        for entry in TableEntry::of(catalog, table).with_partitions() {
            names.extend(entry.partition.map(|partition| partition.name.clone()));
            names.extend(entry.indexes().into_iter().map(|index| index.name));
        }
    }
    if let Some(ty) = catalog.types().get(&id) {
        names.extend(ty.names().map(|(name, _)| name.to_owned()));
    }
    if let Some(routine) = catalog.routines().get(&id) {
        names.push(routine.kind.is_callable().then(|| routine.name.to_string())?);
    }
    Some(names)
}
