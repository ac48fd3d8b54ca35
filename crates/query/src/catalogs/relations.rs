//! `pg_class`, and the tables that describe partitioning.

use super::attributes::Attribute;
use super::class::{all_classes, classes, size};
use super::declare::{assignments, declare, list};
use super::table::{Context, Declaration};
use crate::row_address::PAGE_BYTES;
use crate::system::members::TableEntry;
use crate::system::{definitions as def, operator_classes, publications};
use atoll_model::{Fragment, FragmentBounds, Fragmentation, RelationId, Securable};

pub(super) fn tables() -> Vec<Declaration> {
    let inherits = declare! { pg_inherits(cx)
        for class in classes(cx).iter().filter(|class| class.parent().is_some()) =>
        inhrelid: oid = class.oid, inhparent: oid = class.parent(), inhseqno: int4 = 1, inhdetachpending: bool = false,
    };
    let partitioned = declare! { pg_partitioned_table(cx)
        for entry in cx.entries().filter(|entry| entry.is_partitioned()) =>
        partrelid: oid = entry.oid(),
        partstrat: char = def::partition_key(entry.table, entry.position()).map(|key| key.to_lowercase()),
        partnatts: int2 = key_numbers(entry).len(),
        partdefid: oid = default_partition(entry).map_or(0, Fragment::oid),
        partattrs: int2vector = key_numbers(entry),
        partclass: oidvector = key_classes(cx, entry),
        partcollation: oidvector = list(key_columns(cx, entry).iter().map(Attribute::collation_oid)),
        partexprs: pg_node_tree = key_expressions(entry),
    };
    vec![class_table(), inherits, partitioned]
}

fn key_numbers(entry: TableEntry<'_>) -> Vec<i16> {
    list(entry.table.partition_key(entry.position()).columns().iter().map(|id| entry.attnum(*id).unwrap_or(0)))
}

fn key_columns<'a>(cx: &Context<'_>, entry: TableEntry<'a>) -> Vec<Attribute<'a>> {
    let positions = entry.table.key_positions_of(entry.table.partition_key(entry.position()));
    list(positions.into_iter().map(|position| Attribute::of_column(cx, &entry.table.columns[position])))
}

fn key_classes(cx: &Context<'_>, entry: TableEntry<'_>) -> Vec<u32> {
    let is_hashed = matches!(entry.table.partition_key(entry.position()), Fragmentation::Hash(_));
    let method = if is_hashed { "hash" } else { "btree" };
    list(key_columns(cx, entry).iter().map(|column| operator_classes::class_oid(method, None, column.ty.id)))
}

fn key_expressions(entry: TableEntry<'_>) -> Option<String> {
    let positions = entry.table.key_positions_of(entry.table.partition_key(entry.position()));
    let texts = list(positions.into_iter().filter_map(|position| entry.table.columns[position].key_expression()));
    (!texts.is_empty()).then(|| texts.join(", "))
}

fn default_partition(entry: TableEntry<'_>) -> Option<&Fragment> {
    let fragments = &entry.table.fragments;
    fragments
        .children(entry.position())
        .map(|at| &fragments[at])
        .find(|own| *own.bounds.own() == FragmentBounds::Default)
}

fn pages(bytes: i64) -> i64 {
    bytes.cast_unsigned().div_ceil(PAGE_BYTES).cast_signed()
}

fn class_table() -> Declaration {
    declare! { pg_class(cx) for class in all_classes(cx) =>
        oid: oid = class.oid, relname: name = &class.name, relnamespace: oid = class.name.schema().0,
        reltype: oid = class.row_type(cx),
        reloftype: oid = class.row_definition().map_or(0, |ty| ty.0),
        relowner: oid = cx.owner(class.id), relam: oid = class.method(),
        relfilenode: oid = if matches!(class.kind, 'v' | 'c' | 'p' | 'I') { 0 } else { class.storage_id() },
        reltablespace: oid = 0,
        relpages: int4 = class.table.map_or(0, |entry| pages(size(cx, entry).1)),
        reltuples: float4 = class.table.map_or(-1, |entry| size(cx, entry).0),
        relallvisible: int4 = 0, reltoastrelid: oid = 0, relhasindex: bool = class.has_indexes(),
        relisshared: bool = class.is_shared(),
        relpersistence: char = class.persistence(cx.catalog), relkind: char = class.kind,
        relnatts: int2 = Attribute::of(cx, &class).len(),
        relchecks: int2 = class.table.into_iter().flat_map(TableEntry::constraints).filter(|c| c.code() == 'c').count(),
        relhasrules: bool = matches!(class.kind, 'v' | 'm'), relhastriggers: bool = class.has_triggers(cx.catalog),
        relhassubclass: bool = matches!(class.kind, 'p' | 'I'),
        relrowsecurity: bool = cx.catalog.row_security().get(&RelationId(class.oid)).is_some_and(|own| own.enabled),
        relforcerowsecurity: bool = cx.catalog.row_security().get(&RelationId(class.oid)).is_some_and(|own| own.forced),
        relispopulated: bool = class.is_populated(cx.catalog),
        relreplident: char = class.table.map_or('n', |entry| publications::identity(cx.catalog, entry).code()),
        relispartition: bool = class.parent().is_some(), relrewrite: oid = 0, relfrozenxid: xid = 0,
        relminmxid: xid = 0,
        relacl: _aclitem = cx.acl(Securable::Relation(RelationId(class.oid))).filter(|_| class.kind != 'c'),
        reloptions: _text = assignments(&class.options(cx.catalog)),
        relpartbound: pg_node_tree = class.bounds(cx),
    }
}
