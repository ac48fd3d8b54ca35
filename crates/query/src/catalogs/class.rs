//! Lists relations of all kinds, as `pg_class` shows them.

use super::declare::list;
use super::table::Context;
use crate::system::members::{IndexEntry, TableEntry};
use crate::system::{definitions as def, operator_classes};
use atoll_model::{Catalog, CheckOption, Fragment, RelationId, RelationName, SchemaId, Table, TypeKind};

const HEAP_METHOD: u32 = 2;

#[rustfmt::skip]
const SHARED_TABLES: [&str; 11] = [
    "pg_auth_members", "pg_authid", "pg_database", "pg_db_role_setting", "pg_parameter_acl", "pg_replication_origin",
    "pg_shdepend", "pg_shdescription", "pg_shseclabel", "pg_subscription", "pg_tablespace",
];

/// A row of `pg_class`.
pub(super) struct Class<'a> {
    pub oid: u32,
    /// The object itself, or the table of a partition or index.
    pub id: RelationId,
    pub name: RelationName,
    pub kind: char,
    pub table: Option<TableEntry<'a>>,
    pub index: Option<IndexEntry<'a>>,
}

impl<'a> Class<'a> {
    pub fn new(id: RelationId, name: &RelationName, kind: char) -> Self {
        Class { oid: id.0, id, name: name.clone(), kind, table: None, index: None }
    }

    pub fn of_table(entry: TableEntry<'a>) -> Self {
        let kind = match (entry.is_materialized(), entry.is_partitioned()) {
            (true, _) => 'm',
            (false, true) => 'p',
            (false, false) => 'r',
        };
        Class { oid: entry.oid(), table: Some(entry), ..Class::new(entry.table.id, &entry.name(), kind) }
    }

    fn of_index(index: IndexEntry<'a>) -> Self {
        let table = index.owner.table;
        let kind = if index.owner.is_partitioned() { 'I' } else { 'i' };
        let class = Class::new(table.id, &table.name.sibling(&index.name), kind);
        Class { oid: index.oid, index: Some(index), ..class }
    }

    /// Returns the parent of a partition, or the index that this one is a copy of.
    pub fn parent(&self) -> Option<u32> {
        self.index.as_ref().map_or_else(|| self.table?.parent().map(TableEntry::oid), |index| index.parent)
    }

    pub fn is_partition(&self) -> bool {
        self.table.is_some_and(|entry| entry.partition.is_some())
    }

    /// Returns the composite type of a typed table.
    pub fn row_definition(&self) -> Option<RelationId> {
        self.table?.properties().of_type
    }

    /// Returns an ID that changes when a table is rewritten or truncated.
    pub fn storage_id(&self) -> u32 {
        let fragment = self.table.and_then(|entry| entry.partition.or(entry.table.fragments.first()));
        fragment.map_or(self.oid, |fragment| fragment.id.0)
    }

    pub fn has_indexes(&self) -> bool {
        self.table.is_some_and(|entry| !entry.indexes().is_empty())
    }

    /// Also returns true on either side of a foreign key, which PostgreSQL implements with triggers.
    pub fn has_triggers(&self, catalog: &Catalog) -> bool {
        let is_related = |entry: TableEntry<'_>| {
            entry.table.foreign_keys.iter().any(|key| !entry.table.is_hidden_constraint(&key.name))
                || catalog.tags().references_to(self.id).any(|(child, key)| !child.is_hidden_constraint(&key.name))
        };
        self.index.is_none() && (catalog.triggers().contains_key(&self.id) || self.table.is_some_and(is_related))
    }

    pub fn is_populated(&self, catalog: &Catalog) -> bool {
        catalog.materialized().get(&RelationId(self.oid)).is_none_or(|view| view.as_of.is_some())
    }

    /// Returns the OID of the row type, or 0.
    pub fn row_type(&self, cx: &Context<'_>) -> u32 {
        match cx.system_tables.get(&self.oid) {
            Some(system) => system.definition().row_type_oid.unwrap_or(self.oid),
            None if self.index.is_some() || self.kind == 'S' => 0,
            None => self.oid,
        }
    }

    /// Returns true for a system table that all databases share.
    pub fn is_shared(&self) -> bool {
        self.name.schema().0 == def::PG_CATALOG && SHARED_TABLES.contains(&self.name.as_str())
    }

    pub fn method(&self) -> u32 {
        match &self.index {
            Some(index) => operator_classes::method_oid(&index.definition.method),
            None if matches!(self.kind, 'r' | 'm') => HEAP_METHOD,
            None => 0,
        }
    }

    pub fn persistence(&self, catalog: &Catalog) -> char {
        match (catalog.schemas().is_temporary(self.name.schema()), catalog.unlogged().contains(&self.id)) {
            (true, _) => 't',
            (false, true) => 'u',
            (false, false) => 'p',
        }
    }

    pub fn options(&self, catalog: &Catalog) -> Vec<(String, String)> {
        if let Some(index) = &self.index {
            return index.definition.options.clone();
        }
        let Some(view) = catalog.view_options().get(&self.id) else {
            return catalog.annotations().storage_parameters(RelationId(self.oid)).to_vec();
        };
        let check = view.check_option.map(|check| if check == CheckOption::Local { "local" } else { "cascaded" });
        let options = [
            ("security_barrier", view.security_barrier.then_some("true")),
            ("security_invoker", view.security_invoker.then_some("true")),
            ("check_option", check),
        ];
        list(options.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?.to_owned()))))
    }

    pub fn bounds(&self, cx: &Context<'_>) -> Option<String> {
        Some(super::bounds::format_bounds(cx, self.table?.table, self.table?.partition?))
    }
}

/// Returns the user-defined relations of the current database.
pub(super) fn classes<'a>(cx: &Context<'a>) -> Vec<Class<'a>> {
    let mut all = vec![];
    for entry in cx.entries() {
        all.push(Class::of_table(entry));
        all.extend(entry.indexes().into_iter().map(Class::of_index));
    }
    all.extend(cx.views().map(|view| Class::new(view.id, &view.name, 'v')));
    all.extend(cx.sequences().map(|sequence| Class::new(sequence.id, &sequence.name, 'S')));
    let composites = cx.types().filter(|ty| matches!(ty.kind, TypeKind::Composite(_)));
    all.extend(composites.map(|ty| Class::new(ty.id, &ty.name, 'c')));
    all
}

/// Like [`classes`], with PostgreSQL's system tables. Tools would take the views of the schema `atoll` for the user's.
pub(super) fn all_classes<'a>(cx: &Context<'a>) -> Vec<Class<'a>> {
    let mut all = classes(cx);
    // The columns of an index are costly, because its expressions must be bound.
    all.retain(|class| class.index.is_none() || cx.scope.has_oid_or_name(class.oid, &class.name));
    all.extend(system_classes(cx).into_iter().filter(|class| class.name.schema().0 != def::ATOLL));
    all
}

/// Returns the system tables of all schemas.
pub(super) fn system_classes<'a>(cx: &Context<'a>) -> Vec<Class<'a>> {
    let tables = cx.system_tables.values().map(|table| table.definition());
    let tables = tables.filter(|table| {
        cx.scope.has_oid_or_name(table.oid, &table.name) || table.row_type_oid.is_some_and(|oid| cx.scope.has_oid(oid))
    });
    list(tables.filter_map(|table| {
        let (schema, kind) = match table.schema.as_str() {
            super::table::PG_CATALOG if def::is_catalog_table(table.oid) => (def::PG_CATALOG, 'r'),
            super::table::PG_CATALOG => (def::PG_CATALOG, 'v'),
            super::table::INFORMATION_SCHEMA => (def::INFORMATION_SCHEMA, 'v'),
            _ => (def::ATOLL, 'v'),
        };
        let class = || Class::new(RelationId(table.oid), &RelationName::new(SchemaId(schema), &table.name), kind);
        cx.scope.has_schema(schema).then(class)
    }))
}

/// Returns the relations whose `relkind` is among `kinds`.
pub(super) fn classes_of<'a>(cx: &Context<'a>, kinds: &str) -> Vec<Class<'a>> {
    list(classes(cx).into_iter().filter(|class| kinds.contains(class.kind)))
}

/// Returns the row, byte and modification counts of a table.
pub(super) fn table_size(cx: &Context<'_>, table: &Table) -> (i64, i64, i64) {
    size(cx, TableEntry::of(cx.catalog, table))
}

pub(super) fn size(cx: &Context<'_>, entry: TableEntry<'_>) -> (i64, i64, i64) {
    let fragments: Vec<&Fragment> = entry.partition.map_or_else(|| list(&entry.table.fragments), |own| vec![own]);
    let mut sum = (0u64, 0u64, 0u64);
    for fragment in fragments {
        let statistics = cx.cluster.sites().statistics(entry.table, fragment.id);
        sum = (sum.0 + statistics.rows, sum.1 + statistics.bytes, sum.2 + statistics.change_version);
    }
    let signed = |n: u64| i64::try_from(n).unwrap_or(i64::MAX);
    (signed(sum.0), signed(sum.1), signed(sum.2))
}
