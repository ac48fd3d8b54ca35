//! Tables, partitions, indexes and constraints as PostgreSQL's catalogs list them.
//!
//! A partition shares the indexes and constraints of its table, but PostgreSQL lists a copy of each for it.
//!
//! Invariant: the OID of an index or constraint consists of its relation's ID and its number in the table.

use super::partition_not_null;
use atoll_model::{
    Catalog, Check, Column, ColumnId, Deferral, ForeignKey, Fragment, GLOBAL_PARAMETER, IndexDefinition, KeySource,
    ObjectId, RelationId, RelationName, Table, TableProperties, Tag, Trigger, choose_name,
};
use std::borrow::Cow;

const FIRST_INDEX: u32 = 0x4000_0000;
const FIRST_CONSTRAINT: u32 = 0x8000_0000;
const FIRST_TRIGGER: u32 = 0xC000_0000;
/// The number of OIDs that each relation has for its indexes, and for its constraints.
const OIDS_PER_RELATION: u32 = 1024;
/// The number of relation IDs after which derived OIDs repeat.
const RELATIONS: u32 = FIRST_INDEX / OIDS_PER_RELATION;

fn derived_oid(first: u32, relation: u32, number: u32) -> u32 {
    first + relation % RELATIONS * OIDS_PER_RELATION + number % OIDS_PER_RELATION
}

/// Returns the relations from which an OID can be derived.
fn owners(catalog: &Catalog, first: u32, oid: u32) -> impl Iterator<Item = TableEntry<'_>> {
    let lowest = oid.checked_sub(first).map(|offset| offset / OIDS_PER_RELATION).filter(|id| *id < RELATIONS);
    let ids = (lowest.unwrap_or(u32::MAX)..catalog.next_id()).step_by(RELATIONS as usize);
    ids.filter_map(move |id| TableEntry::find(catalog, id))
}

/// Returns the tables and partitions that may have an index, a constraint or a copy of a trigger with this OID.
pub(crate) fn possible_owners(catalog: &Catalog, oid: u32) -> impl Iterator<Item = TableEntry<'_>> {
    [FIRST_INDEX, FIRST_CONSTRAINT, FIRST_TRIGGER].into_iter().flat_map(move |first| owners(catalog, first, oid))
}

/// Returns true if a name has the form that a partition's copy of an index gets. It starts with the partition's name.
pub(crate) fn may_name_index_copy(name: &str) -> bool {
    let unnumbered = name.trim_end_matches(|c: char| c.is_ascii_digit());
    ["_pkey", "_key", "_idx"].iter().any(|label| unnumbered.ends_with(label))
}

/// Returns the OID of the table or partition for which an index was declared, and the OID of the index.
pub fn index_oids(catalog: &Catalog, table: RelationId, name: &str) -> Option<(u32, u32)> {
    let owner = TableEntry::declaring(catalog, table, name)?;
    owner.indexes().into_iter().find(|index| index.stored_name == name).map(|index| (owner.oid(), index.oid))
}

/// Finds a partition's copy of an index. Returns the table, and the name under which it stores the index.
pub fn find_index_copy(catalog: &Catalog, name: &RelationName) -> Option<(RelationId, String)> {
    let tables = catalog.tables().values().filter(|table| table.name.schema() == name.schema());
    let entries = tables.flat_map(|table| TableEntry::of(catalog, table).with_partitions());
    let index = entries.flat_map(TableEntry::indexes).find(|own| own.parent.is_some() && own.name == name.as_str())?;
    Some((index.owner.table.id, index.stored_name.to_owned()))
}

/// A table or one of its partitions.
#[derive(Clone, Copy)]
pub(crate) struct TableEntry<'a> {
    catalog: &'a Catalog,
    pub table: &'a Table,
    pub partition: Option<&'a Fragment>,
}

/// An index, including that of a primary key.
#[derive(Clone)]
pub(crate) struct IndexEntry<'a> {
    pub owner: TableEntry<'a>,
    pub oid: u32,
    pub name: String,
    /// The name in the table's definition.
    pub stored_name: &'a str,
    pub definition: Cow<'a, IndexDefinition>,
    pub is_primary: bool,
    pub is_constraint: bool,
    /// The table's index, if this is its copy for a partition.
    pub parent: Option<u32>,
}

/// A constraint of a table or partition.
#[derive(Clone)]
pub(crate) struct ConstraintEntry<'a> {
    pub owner: TableEntry<'a>,
    pub oid: u32,
    pub name: String,
    pub kind: ConstraintKind<'a>,
    /// The table's constraint, if this is its copy for a partition.
    pub parent: Option<u32>,
}

#[derive(Clone)]
pub(crate) enum ConstraintKind<'a> {
    /// PRIMARY KEY, UNIQUE or EXCLUDE.
    Index(Box<IndexEntry<'a>>),
    Check(&'a Check),
    Foreign(&'a ForeignKey),
}

/// Removes the parameter that PostgreSQL lacks, so that a dump can be restored there.
fn without_global(mut definition: Cow<'_, IndexDefinition>) -> Cow<'_, IndexDefinition> {
    if definition.options.iter().any(|(name, _)| name == GLOBAL_PARAMETER) {
        definition.to_mut().options.retain(|(name, _)| name != GLOBAL_PARAMETER);
    }
    definition
}

/// Returns true if the relation with this OID has the `relkind` of a partitioned table.
pub fn is_partitioned(catalog: &Catalog, oid: u32) -> bool {
    TableEntry::find(catalog, oid).is_some_and(TableEntry::is_partitioned)
}

impl<'a> TableEntry<'a> {
    pub fn of(catalog: &'a Catalog, table: &'a Table) -> Self {
        TableEntry { catalog, table, partition: None }
    }

    pub fn find(catalog: &'a Catalog, oid: u32) -> Option<Self> {
        if let Some(table) = catalog.tables().get(&RelationId(oid)) {
            return Some(TableEntry::of(catalog, table));
        }
        let (table, position) = catalog.placement().fragment_by_oid(oid)?;
        Some(TableEntry { catalog, table, partition: Some(&table.fragments[position]) })
    }

    /// Returns the table or partition for which an index or constraint was declared.
    pub fn declaring(catalog: &'a Catalog, table: RelationId, member: &str) -> Option<Self> {
        let table = catalog.tables().get(&table)?;
        let name = table.partition_member(member).map(|member| &member.fragment);
        Some(TableEntry { catalog, table, partition: table.fragments.iter().find(|own| Some(&own.name) == name) })
    }

    pub fn with_partitions(self) -> Vec<Self> {
        let fragments = &self.table.fragments;
        let below = if self.is_partitioned() { fragments.descendants(self.position()) } else { 0..0 };
        let partitions = fragments[below].iter().filter(|fragment| fragment.bounds.is_partition());
        std::iter::once(self).chain(partitions.map(|own| TableEntry { partition: Some(own), ..self })).collect()
    }

    pub fn oid(self) -> u32 {
        self.partition.map_or(self.table.id.0, |partition| partition.oid())
    }

    pub fn name(self) -> RelationName {
        self.partition.map_or_else(|| self.table.name.clone(), |partition| self.table.name.sibling(&partition.name))
    }

    /// A partition has no properties.
    pub fn properties(self) -> TableProperties {
        self.catalog.annotations().properties_of(RelationId(self.oid()))
    }

    /// Returns the position of a partition in its table.
    pub fn position(self) -> Option<usize> {
        self.table.fragment_position(self.partition?.id)
    }

    /// Returns the table or partition of which this is a partition.
    pub fn parent(self) -> Option<Self> {
        let is_nested = self.partition?.bounds.depth() > 0;
        let parent = if is_nested { self.table.fragments.parent(self.position()?) } else { None };
        Some(TableEntry { partition: parent.map(|position| &self.table.fragments[position]), ..self })
    }

    /// Returns this entry, followed by those above it.
    pub fn ancestors(self) -> Vec<Self> {
        std::iter::successors(Some(self), |child| child.parent()).collect()
    }

    /// Returns true if the entry has a declared partition key. PostgreSQL cannot partition a materialized view.
    pub fn is_partitioned(self) -> bool {
        match self.partition {
            Some(partition) => partition.bounds.declared_key().is_some(),
            None => self.catalog.placement().has_declared_fragments(self.table) && !self.is_materialized(),
        }
    }

    pub fn is_materialized(self) -> bool {
        self.catalog.materialized().contains_key(&self.table.id)
    }

    /// Returns `None` unless a member of the table applies here, and otherwise true if it is inherited.
    fn inherits(self, member: &str) -> Option<bool> {
        self.inherits_from(self.table.partition_member(member).map(|member| member.fragment.as_str()))
    }

    /// Like [`TableEntry::inherits`], for something that was declared on a fragment, or else on the table.
    fn inherits_from(self, fragment: Option<&str>) -> Option<bool> {
        if self.partition.map(|own| own.name.as_str()) == fragment {
            return Some(false);
        }
        self.parent()?.inherits_from(fragment).map(|_| true)
    }

    /// Returns the OID of the member with this number in the entry's parent.
    fn parent_member(self, first: u32, number: u32) -> u32 {
        derived_oid(first, self.parent().unwrap_or(self).oid(), number)
    }

    /// Returns the definition of the primary key under which the rows are stored.
    fn key_definition(self) -> IndexDefinition<ColumnId> {
        let table = self.table;
        let names = self.catalog.annotations().properties_of(table.id).key_include;
        let include = names.iter().filter_map(|name| Some(table.columns[table.position_of(name)?].id)).collect();
        IndexDefinition { include, ..IndexDefinition::plain(&table.key, true) }
    }

    pub fn indexes(self) -> Vec<IndexEntry<'a>> {
        let table = self.table;
        let key = table.primary_key.iter().map(|name| (0, name, Cow::Owned(self.key_definition()), true));
        let others = table.declared_indexes().map(|index| {
            let number = 1 + u32::from(index.id.0).saturating_sub(1) % (OIDS_PER_RELATION - 1);
            (number, &index.name, without_global(index.declared()), index.constraint)
        });
        let mut all: Vec<IndexEntry<'a>> = vec![];
        for (number, name, definition, is_constraint) in key.chain(others) {
            let Some(is_inherited) = self.inherits(name) else { continue };
            let mut index = IndexEntry {
                owner: self,
                oid: derived_oid(FIRST_INDEX, self.oid(), number),
                name: name.clone(),
                stored_name: name,
                is_primary: table.is_primary_key(name),
                definition,
                is_constraint,
                parent: is_inherited.then(|| self.parent_member(FIRST_INDEX, number)),
            };
            if is_inherited {
                index.name = index.default_name(&all);
            }
            all.push(index);
        }
        all
    }

    pub fn constraints(self) -> Vec<ConstraintEntry<'a>> {
        let table = self.table;
        let indexes = self.indexes();
        let keys = table.declared_indexes().filter(|index| index.constraint).map(|index| &index.name);
        let keys = table.primary_key.iter().chain(keys).map(|name| {
            let index = indexes.iter().find(|index| index.stored_name == name.as_str());
            (name, index.map(|index| ConstraintKind::Index(Box::new(index.clone()))))
        });
        let checks = table.checks.iter().filter(|check| !partition_not_null::is_stored_in(table, check));
        let checks = checks.map(|check| (&check.name, Some(ConstraintKind::Check(check))));
        let foreign = table.foreign_keys.iter().map(|key| (&key.name, Some(ConstraintKind::Foreign(key))));
        let others = checks.chain(foreign).filter(|(name, _)| !table.is_hidden_constraint(name));
        let entries = (0..).zip(keys.chain(others)).filter_map(|(number, (name, kind))| {
            let parent = self.inherits(name)?.then(|| self.parent_member(FIRST_CONSTRAINT, number));
            let name = if let Some(ConstraintKind::Index(index)) = &kind { index.name.clone() } else { name.clone() };
            let oid = derived_oid(FIRST_CONSTRAINT, self.oid(), number);
            Some(ConstraintEntry { owner: self, oid, name, kind: kind?, parent })
        });
        entries.collect()
    }

    /// Returns the visible columns in the entry's own order.
    pub fn columns(self) -> Vec<&'a Column> {
        self.table.listed_columns(self.ordered_position())
    }

    /// Returns the columns that are NOT NULL by a constraint of this partition, or of a partition above it.
    pub fn not_null_columns(self) -> Vec<String> {
        // This spares most partitions the search for their position.
        if self.table.partition_members.is_empty() {
            return vec![];
        }
        partition_not_null::columns(self.table, self.position())
    }

    /// Returns true for a partition with its own order of columns, and therefore its own row type.
    pub fn has_own_order(self) -> bool {
        self.ordered_position().is_some_and(|position| self.table.has_own_order(position))
    }

    /// Like [`TableEntry::position`], but spares the search if all partitions have the order of the table.
    fn ordered_position(self) -> Option<usize> {
        if self.table.column_orders.is_empty() { None } else { self.position() }
    }

    /// Returns the `pg_attribute.attnum` of a visible column.
    pub fn attnum(self, id: ColumnId) -> Option<i16> {
        i16::try_from(self.columns().iter().position(|column| column.id == id)? + 1).ok()
    }

    pub fn attnums(self, ids: &[ColumnId]) -> Vec<i16> {
        ids.iter().filter_map(|id| self.attnum(*id)).collect()
    }

    pub fn column_name(self, id: ColumnId) -> &'a str {
        self.table.position(id).map_or("", |position| &self.table.columns[position].name)
    }
}

impl<'a> IndexEntry<'a> {
    pub fn find(catalog: &'a Catalog, oid: u32) -> Option<Self> {
        owners(catalog, FIRST_INDEX, oid).flat_map(TableEntry::indexes).find(|index| index.oid == oid)
    }

    /// Returns the unique index that a foreign key refers to.
    pub fn referenced_by(catalog: &'a Catalog, key: &ForeignKey) -> Option<Self> {
        TableEntry::find(catalog, key.parent.0)?.indexes().into_iter().find(|index| {
            let IndexDefinition { unique, predicate, keys, .. } = &*index.definition;
            let has_columns = keys.iter().all(|own| own.column().is_some_and(|id| key.parent_columns.contains(id)));
            *unique && predicate.is_none() && has_columns && keys.len() == key.parent_columns.len()
        })
    }

    pub fn object(&self) -> ObjectId {
        ObjectId::Index(self.owner.table.id, self.stored_name.to_owned())
    }

    /// Returns the stored index if its concurrent build has not finished.
    pub fn unfinished(&self) -> Option<&'a atoll_model::Index> {
        self.owner.table.indexes.iter().find(|index| index.invalid && index.name == self.stored_name)
    }

    /// Returns the names of the keys and of the included columns.
    pub fn column_names(&self) -> Vec<&str> {
        let keys = self.definition.keys.iter().map(|key| match &key.source {
            KeySource::Column(id) => self.owner.column_name(*id),
            KeySource::Expression { name, .. } => name.as_str(),
        });
        keys.chain(self.definition.include.iter().map(|id| self.owner.column_name(*id))).collect()
    }

    fn default_name(&self, earlier: &[IndexEntry<'_>]) -> String {
        let (columns, label) = match (self.is_primary, self.is_constraint) {
            (true, _) => (vec![], "pkey"),
            (false, true) => (self.column_names(), "key"),
            (false, false) => (self.column_names(), "idx"),
        };
        let relation = self.owner.name();
        choose_name(&relation, &columns.join("_"), label, |name: &str| {
            earlier.iter().any(|index| index.name == name)
                || self.owner.catalog.names().contains_key(&relation.sibling(name))
        })
    }
}

impl<'a> ConstraintEntry<'a> {
    pub fn find(catalog: &'a Catalog, oid: u32) -> Option<Self> {
        owners(catalog, FIRST_CONSTRAINT, oid).flat_map(TableEntry::constraints).find(|own| own.oid == oid)
    }

    pub fn object(&self) -> ObjectId {
        ObjectId::Constraint(self.owner.table.id, self.name.clone())
    }

    /// Returns `pg_constraint.contype`. `pg_dump` would lose WITHOUT OVERLAPS, unless it sees an exclusion constraint.
    pub fn catalog_code(&self) -> char {
        if matches!(&self.kind, ConstraintKind::Index(index) if index.definition.is_exclusion()) {
            'x'
        } else {
            self.code()
        }
    }

    /// Returns the code of the kind that the constraint was declared as.
    pub fn code(&self) -> char {
        match &self.kind {
            ConstraintKind::Index(index) if index.is_primary => 'p',
            ConstraintKind::Index(index) if index.definition.is_declared_unique() => 'u',
            ConstraintKind::Index(_) => 'x',
            ConstraintKind::Check(_) => 'c',
            ConstraintKind::Foreign(_) => 'f',
        }
    }

    pub fn foreign_key(&self) -> Option<&'a ForeignKey> {
        if let ConstraintKind::Foreign(key) = self.kind { Some(key) } else { None }
    }

    pub fn deferral(&self) -> Deferral {
        match &self.kind {
            ConstraintKind::Index(index) => index.definition.deferral,
            ConstraintKind::Check(_) => Deferral::Never,
            ConstraintKind::Foreign(key) => key.deferral,
        }
    }

    pub fn has_no_inherit(&self) -> bool {
        self.owner.properties().no_inherit.contains(&self.name)
    }

    pub fn is_valid(&self) -> bool {
        match &self.kind {
            ConstraintKind::Index(_) => true,
            ConstraintKind::Check(check) => !check.not_valid,
            ConstraintKind::Foreign(key) => !key.options.not_valid,
        }
    }
}

/// A trigger, or its copy for a partition.
#[derive(Clone)]
pub(crate) struct TriggerEntry<'a> {
    pub oid: u32,
    pub trigger: &'a Trigger,
    /// The table or view with which the trigger is stored.
    pub table: RelationId,
    pub relation: u32,
    pub relation_name: RelationName,
    /// The trigger of the relation's parent, if this is its copy.
    pub parent: Option<u32>,
}

impl<'a> TriggerEntry<'a> {
    /// Returns the triggers of a view, or of a table and its partitions.
    pub fn all(catalog: &'a Catalog, id: RelationId) -> Vec<Self> {
        if let Some(table) = catalog.tables().get(&id) {
            return TableEntry::of(catalog, table).with_partitions().into_iter().flat_map(TriggerEntry::of).collect();
        }
        let entries = catalog.triggers().of(id).iter().filter_map(|trigger| {
            let relation_name = catalog.relation_name(id)?.clone();
            Some(TriggerEntry { oid: trigger.id.0, trigger, table: id, relation: id.0, relation_name, parent: None })
        });
        entries.collect()
    }

    pub fn find(catalog: &'a Catalog, oid: u32) -> Option<Self> {
        let declared = catalog.tags().ids(Tag::Part(oid)).into_iter().flat_map(|id| TriggerEntry::all(catalog, id));
        declared.chain(owners(catalog, FIRST_TRIGGER, oid).flat_map(TriggerEntry::of)).find(|own| own.oid == oid)
    }

    fn of(owner: TableEntry<'a>) -> Vec<Self> {
        let table = owner.table.id;
        let relation = owner.oid();
        let mut all = vec![];
        for (number, trigger) in (0..).zip(owner.catalog.triggers().of(table)) {
            let oid_at = |entry: TableEntry<'_>| {
                if entry.inherits_from(trigger.fragment())? {
                    trigger.for_each_row.then(|| derived_oid(FIRST_TRIGGER, entry.oid(), number))
                } else {
                    Some(trigger.id.0)
                }
            };
            let Some(oid) = oid_at(owner) else { continue };
            let parent = owner.parent().and_then(oid_at);
            all.push(TriggerEntry { oid, trigger, table, relation, relation_name: owner.name(), parent });
        }
        all
    }
}
