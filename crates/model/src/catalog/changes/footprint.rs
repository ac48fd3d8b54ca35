//! The locks that a change of the catalog needs.
//!
//! A change locks the objects that it alters and the names that it takes or frees. It shares the locks of the objects
//! on which it adds a dependency. Existing dependencies need no lock, because other transactions can see them.
//!
//! Invariant: two changes whose footprints do not conflict can be [merged](Catalog::merge) into a valid catalog.

use super::merge::{ChangesSince as _, missing_from};
use crate::{
    Catalog, CollationRef, ColumnId, DatabaseId, Fragmentation, IndexKey, ObjectId, RelationId, RelationName, SchemaId,
    SiteId, Table, TriggerFunction,
};
use std::collections::{BTreeMap, BTreeSet};

/// Something that DDL locks. Schemas and databases share the ID space of relations.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DdlLock {
    /// The definition of an object, with its parts.
    Object(RelationId),
    /// The owner and the privileges of an object.
    Access(RelationId),
    /// A name within the schema or database that has this ID. The names of databases are within 0.
    Name(u32, String),
    /// The attributes and members of all roles.
    Roles,
}

/// How much other DDL a change excludes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DdlScope {
    /// That which needs the same locks.
    #[default]
    Objects,
    /// All, while the change is in progress. Its result affects only the objects that it locks.
    Placement,
    /// All, because any object may depend on it.
    Catalog,
}

/// The objects and names that a change of the catalog touches.
#[derive(Clone, Debug, Default)]
pub struct Footprint {
    /// The locks, with true for the exclusive ones. New objects have none, because no other transaction sees them.
    pub locks: BTreeMap<DdlLock, bool>,
    /// How much other DDL the change excludes.
    pub scope: DdlScope,
    /// The objects that are created, altered or dropped.
    pub changed: BTreeSet<RelationId>,
    /// The sites of those that are tables.
    pub sites: BTreeSet<SiteId>,
    /// The new stored texts. Only the binder can find their dependencies, which [`Footprint::require`] then adds.
    pub texts: Vec<(ObjectId, Vec<String>)>,
    /// True if a changed object is temporary.
    pub has_temporary: bool,
    /// True if a changed object is of a kind that no session can keep private.
    pub has_shared: bool,
}

impl Footprint {
    /// Returns the footprint of the change from `before` to `after`.
    pub fn between(before: &Catalog, after: &Catalog) -> Footprint {
        macro_rules! changed_ids {
            ($($($field:ident).+),*) => {{
                let mut ids = BTreeSet::<RelationId>::new();
                $(ids.extend(after.$($field).+.changes_since(&before.$($field).+).map(|(id, ..)| RelationId(id.0)));)*
                ids
            }};
        }
        let mut footprint = Footprint { scope: scope_of(before, after), ..Footprint::default() };
        let mut defined = changed_ids!(databases, schemas, tables, views, sequences, types, routines);
        defined.extend(changed_ids!(extensions, collations, materialized, cache_ttls, triggers, row_security));
        defined.extend(changed_ids!(publications, table_publishing, auxiliaries, extension_members));
        defined.extend(changed_ids!(
            view_options,
            allocations,
            global_index_states,
            comments,
            annotations.parameters,
            annotations.properties
        ));
        defined.extend(after.unlogged.symmetric_difference(&before.unlogged));
        defined.extend(after.unchecked_tables.symmetric_difference(&before.unchecked_tables));
        let old = &before.annotations.comments;
        let new = &after.annotations.comments;
        for (object, _) in missing_from(old, new).into_iter().chain(missing_from(new, old)) {
            match object {
                ObjectId::Database(DatabaseId(id)) | ObjectId::Schema(SchemaId(id)) => {
                    defined.extend([RelationId(*id)])
                }
                ObjectId::Role(_) => footprint.lock(DdlLock::Roles, true),
                _ => defined.extend(object.root()),
            }
        }
        let old = &before.annotations.extension_dependencies;
        let new = &after.annotations.extension_dependencies;
        defined.extend(missing_from(old, new).into_iter().filter_map(|(object, _)| object.root()));
        for (object, extension) in missing_from(new, old) {
            defined.extend(object.root());
            footprint.require(before, *extension);
        }
        for id in &defined {
            footprint.alter(before, *id);
            footprint.classify(after, *id);
            footprint.lock_names(before, after, *id);
            footprint.add_dependencies(before, after, *id);
        }
        let mut granted = changed_ids!(access.owners, access.lists, access.columns);
        granted.extend((before.access.schema != after.access.schema).then_some(RelationId(SchemaId::PUBLIC.0)));
        for id in granted.difference(&defined) {
            footprint.classify(after, *id);
            footprint.lock(DdlLock::Access(*id), true);
            footprint.lock_object(before, *id, false);
        }
        for (name, ..) in after.names.changes_since(&before.names) {
            // Such a name contains a new ID, which two transactions may expect but only one gets.
            if !name.belongs_to_entry_table() {
                footprint.lock(name_lock(name), true);
            }
        }
        if before.roles != after.roles || before.access.members != after.access.members {
            footprint.lock(DdlLock::Roles, true);
        }
        let old = extract(before, &defined);
        let new = extract(after, &defined);
        let old = old.texts().all();
        let new = new.texts().all();
        for (object, texts) in missing_from(&new, &old) {
            footprint.texts.push((object.clone(), texts.iter().copied().cloned().collect()));
        }
        footprint
    }

    /// Adds a change of an object's definition.
    pub fn alter(&mut self, catalog: &Catalog, id: RelationId) {
        self.lock_object(catalog, id, true);
        self.classify(catalog, id);
    }

    /// Adds a new dependency on an object, and on the types and relations that make it up.
    pub fn require(&mut self, before: &Catalog, id: RelationId) {
        let mut pending = vec![id];
        let mut seen = BTreeSet::new();
        while let Some(id) = pending.pop() {
            if !seen.insert(id) {
                continue;
            }
            self.lock_object(before, id, false);
            pending.extend(components(before, id));
            if let Some(routine) = before.routines.get(&id) {
                // A new overload could change what a call resolves to.
                self.lock(name_lock(&routine.name), false);
            }
        }
    }

    /// Adds a lock, or makes it exclusive.
    pub fn lock(&mut self, lock: DdlLock, is_exclusive: bool) {
        *self.locks.entry(lock).or_default() |= is_exclusive;
    }

    /// Returns true if the footprint has a lock in at least this mode.
    pub fn has_lock(&self, lock: &DdlLock, is_exclusive: bool) -> bool {
        self.locks.get(lock).is_some_and(|own| *own || !is_exclusive)
    }

    /// Returns true if this change may have invalidated another one, which was prepared without its locks.
    pub fn conflicts_with(&self, other: &Footprint) -> bool {
        let conflicts = |(lock, is_exclusive): (&DdlLock, &bool)| {
            self.scope == DdlScope::Catalog
                || self.has_lock(lock, !is_exclusive)
                || (*is_exclusive && matches!(lock, DdlLock::Object(_)) && !self.texts.is_empty())
        };
        other.locks.iter().any(conflicts)
    }

    /// Returns true if this change can give a role other privileges on existing objects.
    pub fn changes_privileges(&self) -> bool {
        self.locks.keys().any(|lock| matches!(lock, DdlLock::Access(_) | DdlLock::Roles))
    }

    /// Discards the texts that name none of the objects that `other` alters. `catalog` is the result of this change.
    pub fn discard_unrelated_texts(&mut self, catalog: &Catalog, other: &Footprint) {
        let altered = other.locks.iter().filter_map(|(lock, is_exclusive)| match lock {
            DdlLock::Object(id) if *is_exclusive => Some(*id),
            _ => None,
        });
        let altered: Vec<RelationId> = altered.collect();
        self.texts.retain(|(owner, texts)| altered.iter().any(|id| may_name(catalog, owner, texts, *id)));
    }

    fn lock_object(&mut self, before: &Catalog, id: RelationId, is_exclusive: bool) {
        if before.objects().securable(id).is_some() {
            self.lock(DdlLock::Object(id), is_exclusive);
        }
    }

    /// Records the kind and the placement that a changed object has in `catalog`.
    fn classify(&mut self, catalog: &Catalog, id: RelationId) {
        self.changed.insert(id);
        let Some(object) = catalog.objects().securable(id) else { return };
        let schema = catalog.objects().location_of(object).1;
        let is_temporary = catalog.schemas.is_temporary(schema.unwrap_or(SchemaId(id.0)));
        self.has_temporary |= is_temporary;
        self.has_shared |= !is_temporary || (schema.is_some() && catalog.relation_name(id).is_none());
        let Some(table) = catalog.tables.get(&id) else { return };
        self.has_shared |= !can_be_private(table);
        for site in table.fragments.iter().chain(table.target_fragments()).flat_map(|own| own.all_replicas()) {
            // DDL at an external database blocks its readers, or is visible before the commit.
            if self.sites.insert(site) && !catalog.sites.is_stored_embedded(site) {
                self.scope = self.scope.max(DdlScope::Placement);
            }
        }
    }

    /// Locks the names that an object takes or frees, and keeps their schemas or databases from being dropped.
    fn lock_names(&mut self, before: &Catalog, after: &Catalog, id: RelationId) {
        let old = names_of(before, id);
        let new = names_of(after, id);
        for (container, name) in old.symmetric_difference(&new) {
            self.lock(DdlLock::Name(*container, (*name).to_owned()), true);
            self.lock_object(before, RelationId(*container), false);
        }
    }

    /// Adds the new dependencies of an object, apart from those of its texts.
    fn add_dependencies(&mut self, before: &Catalog, after: &Catalog, id: RelationId) {
        let mut used = match after.tables.get(&id) {
            Some(table) => self.table_dependencies(before, after, table),
            None => components(after, id),
        };
        used.extend(after.annotations.properties_of(id).of_type);
        used.extend(after.extensions.get(&id).into_iter().flat_map(|extension| extension.requires()));
        if !before.extension_members.contains_key(&id) {
            used.extend(after.extension_members.get(&id).map(|member| member.extension));
        }
        used.extend(after.auxiliaries.get(&id).into_iter().flat_map(|object| object.requirements()));
        used.extend(after.sequences.get(&id).and_then(|sequence| sequence.owned_by).map(|(table, _)| table));
        if let Some(view) = after.materialized.get(&id).filter(|_| !before.materialized.contains_key(&id)) {
            used.extend(&view.depends_on);
        }
        for trigger in missing_from(after.triggers.of(id), before.triggers.of(id)) {
            used.extend(trigger.referenced_table);
            if let TriggerFunction::Routine(routine) = &trigger.function {
                used.push(*routine);
            }
        }
        let members = missing_from(after.publishing().members(id), before.publishing().members(id));
        used.extend(members.iter().map(|member| member.publication));
        used.into_iter().for_each(|other| self.require(before, other));
    }

    /// Locks the parents of a table's new foreign keys, and returns its other new dependencies.
    fn table_dependencies(&mut self, before: &Catalog, after: &Catalog, table: &Table) -> Vec<RelationId> {
        let old = before.tables.get(&table.id);
        let columns = missing_from(&table.columns, old.map(|old| old.columns.as_slice()).unwrap_or_default());
        let mut used = vec![];
        for column in &columns {
            used.extend(column.declared.and_then(|declared| declared.ty.object()));
            used.extend(after.sequences.of_column(column).map(|sequence| sequence.id));
            if let Some(CollationRef::Defined(collation)) = &column.collation {
                used.push(*collation);
            }
        }
        let is_changed = |id: &ColumnId| columns.iter().any(|column| column.id == *id);
        for key in &table.foreign_keys {
            if old.is_none_or(|old| !old.foreign_keys.contains(key)) {
                // The keys that reference one table are ordered among each other.
                self.lock_object(before, key.parent, true);
            } else if key.columns.iter().any(is_changed) || old.is_some_and(|old| old.key != table.key) {
                used.push(key.parent);
            }
        }
        if let Fragmentation::Derived { parent, .. } = &table.fragmentation {
            used.push(*parent);
        }
        used
    }
}

fn scope_of(before: &Catalog, after: &Catalog) -> DdlScope {
    macro_rules! differ {
        ($($($field:ident).+),*) => { $(before.$($field).+ != after.$($field).+)||* };
    }
    // Operators and casts are not found by their names.
    let mut routines = after.routines.changes_since(&before.routines).filter_map(|(_, old, new)| new.or(old));
    if differ!(services, repositories, host_rules, session_defaults, change_log, standby, access.defaults)
        || differ!(endpoints, topics, consumers, changefeeds, publications, records_identities, auxiliaries)
        || routines.any(|routine| !routine.kind.is_callable())
        || after.roles.changes_since(&before.roles).any(|(.., new)| new.is_none())
        || after.sites.changes_since(&before.sites).any(|(.., new)| new.is_none())
        || after.schemas.changes_since(&before.schemas).any(|(_, old, new)| old.is_some() && new.is_some())
        || (after.extensions.changes_since(&before.extensions))
            .any(|(_, old, new)| old.is_some_and(|old| new.is_none_or(|new| new.name != old.name)))
        || after.collations.changes_since(&before.collations).any(|(_, old, _)| old.is_some())
    {
        DdlScope::Catalog
    } else if differ!(sites, cluster_settings) {
        DdlScope::Placement
    } else {
        DdlScope::Objects
    }
}

/// Returns false if the stored texts of `owner` certainly do not name an object.
fn may_name(catalog: &Catalog, owner: &ObjectId, texts: &[String], id: RelationId) -> bool {
    let database = |id| catalog.objects().securable(id).map(|object| catalog.objects().location_of(object).0);
    if owner.root().and_then(database).zip(database(id)).is_some_and(|(own, other)| own != other) {
        return false;
    }
    let is_in_word = |character: char| character.is_alphanumeric() || character == '_';
    let Some(name) = catalog.relation_name(id).filter(|name| name.as_str().chars().all(is_in_word)) else {
        return true;
    };
    let mut words = texts.iter().flat_map(|text| text.split(|character| !is_in_word(character)));
    words.any(|word| word.eq_ignore_ascii_case(name.as_str()))
}

fn name_lock(name: &RelationName) -> DdlLock {
    DdlLock::Name(name.schema().0, name.as_str().to_owned())
}

/// Returns the names of an object, each with the ID of its schema or database.
fn names_of(catalog: &Catalog, id: RelationId) -> BTreeSet<(u32, &str)> {
    let extension = catalog.extensions.get(&id).map(|own| &own.name);
    let member = (catalog.relation_name(id).filter(|name| !name.belongs_to_entry_table()).or(extension))
        .or_else(|| Some(&catalog.routines.get(&id)?.name))
        .or_else(|| Some(&catalog.collations.get(&id)?.name));
    let mut names = BTreeSet::from_iter(member.map(|name| (name.schema().0, name.as_str())));
    names.extend(extension.map(|name| (catalog.schemas.database_of(name.schema()).0, name.as_str())));
    names.extend(catalog.schemas.get(&SchemaId(id.0)).map(|own| (own.database.0, own.name.as_str())));
    names.extend(catalog.databases.get(&DatabaseId(id.0)).map(|own| (0, own.name.as_str())));
    if let Some(ty) = catalog.types.get(&id) {
        names.extend(ty.names().map(|(name, _)| (ty.name.schema().0, name)));
    }
    names
}

/// Returns the types of an object's columns or parameters, a view's relations and an aggregate's functions.
fn components(catalog: &Catalog, id: RelationId) -> Vec<RelationId> {
    let mut found: Vec<RelationId> =
        catalog.objects().type_components(id).iter().filter_map(|ty| ty.object()).collect();
    found.extend(catalog.views.get(&id).into_iter().flat_map(|view| &view.depends_on));
    if let Some(routine) = catalog.routines.get(&id) {
        found.extend(routine.types().filter_map(|ty| ty.object()).chain(routine.support_functions()));
    }
    found
}

/// Returns true if no background task manages a table, and its indexes cannot need an extension or a collation.
fn can_be_private(table: &Table) -> bool {
    let is_plain = |key: &IndexKey| key.collation.is_none() && key.operator_class.is_none();
    let mut indexes = table.indexes.iter().filter_map(|index| index.definition.as_ref());
    table.fragments.len() == 1
        && table.leaderless().is_none()
        && indexes.all(|index| index.method == "btree" && index.keys.iter().all(is_plain))
}

/// Returns a catalog that has only the stored texts of the given objects.
fn extract(catalog: &Catalog, ids: &BTreeSet<RelationId>) -> Catalog {
    let mut part = Catalog::initial();
    macro_rules! copy {
        ($($field:ident),*) => {$(
            for (id, value) in ids.iter().filter_map(|id| Some((*id, catalog.$field.get(id)?))) {
                part.$field.insert(id, value.clone());
            }
        )*};
    }
    copy!(tables, views, materialized, view_options, triggers, row_security, table_publishing, types, routines);
    copy!(auxiliaries);
    part
}
