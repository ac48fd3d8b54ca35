//! The `pg_catalog` tables that describe relations, as read by psql's `\d`.

use super::table::{Context, Declaration, b, empty, o, optional_text, t, table, texts};
use crate::system::acl;
use crate::system::definitions as def;
use atoll_model::{Column, Generated, RelationId, Row, Securable, Sequence, SqlType, Table, Value};
use atoll_sql::catalog::{TypeId, TypeInfo};
use std::collections::HashSet;

const CLASS: &str = "oid:oid relname:name relnamespace:oid reltype:oid reloftype:oid relowner:oid relam:oid \
    relfilenode:oid reltablespace:oid relpages:int4 reltuples:float4 relallvisible:int4 reltoastrelid:oid \
    relhasindex:bool relisshared:bool relpersistence:char relkind:char relnatts:int2 relchecks:int2 relhasrules:bool \
    relhastriggers:bool relhassubclass:bool relrowsecurity:bool relforcerowsecurity:bool relispopulated:bool \
    relreplident:char relispartition:bool relrewrite:oid relfrozenxid:xid relminmxid:xid relacl:aclitem[] \
    reloptions:text[] relpartbound:pg_node_tree";

pub(super) fn tables() -> Vec<Declaration> {
    vec![
        table("pg_class", CLASS, classes),
        table("pg_inherits", "inhrelid:oid inhparent:oid inhseqno:int4 inhdetachpending:bool", |s| {
            fragments(s).map(|(table, f)| vec![o(f.id.0), o(table.id.0), Value::Int4(1), b(false)]).collect()
        }),
        table(
            "pg_partitioned_table",
            "partrelid:oid partstrat:char partnatts:int2 partdefid:oid partattrs:int2vector partclass:oidvector \
             partcollation:oidvector partexprs:pg_node_tree",
            |s| {
                s.user_tables()
                    .filter(|x| def::has_declared_fragments(s.catalog, x))
                    .map(|x| {
                        let strategy = def::partition_key(x)
                            .unwrap_or_default()
                            .chars()
                            .next()
                            .unwrap_or('h')
                            .to_ascii_lowercase();
                        vec![
                            o(x.id.0),
                            t(strategy.to_string()),
                            Value::Int2(x.fragmentation_positions().len() as i16),
                            o(0),
                            Value::Array(
                                x.fragmentation_positions()
                                    .iter()
                                    .filter_map(|p| def::attnum(x, x.columns[*p].id))
                                    .map(Value::Int2)
                                    .collect(),
                            ),
                            Value::Array(vec![]),
                            Value::Array(vec![]),
                            Value::Null,
                        ]
                    })
                    .collect()
            },
        ),
        table(
            "pg_sequence",
            "seqrelid:oid seqtypid:oid seqstart:int8 seqincrement:int8 seqmax:int8 seqmin:int8 seqcache:int8 \
             seqcycle:bool",
            |s| {
                s.catalog
                    .sequences
                    .values()
                    .map(|q| {
                        vec![
                            o(q.id.0),
                            o(sequence_type(s, q).id.oid()),
                            Value::Int8(q.start),
                            Value::Int8(q.increment),
                            Value::Int8(q.max),
                            Value::Int8(q.min),
                            Value::Int8(1),
                            b(q.cycle),
                        ]
                    })
                    .collect()
            },
        ),
        table(
            "pg_depend",
            "classid:oid objid:oid objsubid:int4 refclassid:oid refobjid:oid refobjsubid:int4 deptype:char",
            |s| {
                s.catalog
                    .sequences
                    .values()
                    .filter_map(|q| {
                        let (table, column) = q.owned_by?;
                        let table = s.catalog.tables.get(&table)?;
                        let kind = if is_identity_sequence(s, q) { "i" } else { "a" };
                        let number = i32::from(def::attnum(table, column)?);
                        Some(vec![
                            o(1259),
                            o(q.id.0),
                            Value::Int4(0),
                            o(1259),
                            o(table.id.0),
                            Value::Int4(number),
                            t(kind),
                        ])
                    })
                    .collect()
            },
        ),
        table(
            "pg_rewrite",
            "oid:oid rulename:name ev_class:oid ev_type:char ev_enabled:char is_instead:bool ev_qual:pg_node_tree \
             ev_action:pg_node_tree",
            |_| vec![],
        ),
        empty("pg_description", "objoid:oid classoid:oid objsubid:int4 description:text"),
        empty("pg_shdescription", "objoid:oid classoid:oid description:text"),
    ]
}

/// Returns the serial or identity column that owns a sequence.
fn owning_column<'a>(s: &Context<'a>, sequence: &Sequence) -> Option<&'a Column> {
    let (table, column) = sequence.owned_by?;
    s.catalog.tables.get(&table)?.columns.iter().find(|candidate| candidate.id == column)
}

/// Returns the type of a sequence. The catalog does not store it, so it is that of the owning column, or `bigint`.
pub(super) fn sequence_type(s: &Context<'_>, sequence: &Sequence) -> &'static TypeInfo {
    match owning_column(s, sequence).map(|column| &column.ty) {
        Some(SqlType::Int2) if sequence.max <= i64::from(i16::MAX) => TypeId::INT2.info(),
        Some(SqlType::Int4) if sequence.max <= i64::from(i32::MAX) => TypeId::INT4.info(),
        _ => TypeId::INT8.info(),
    }
}

/// Returns true for the sequence of a GENERATED ALWAYS column.
pub(super) fn is_identity_sequence(s: &Context<'_>, sequence: &Sequence) -> bool {
    owning_column(s, sequence).is_some_and(|column| matches!(column.generated, Some(Generated::Always(_))))
}

/// Returns the row, byte and modification counts of a table.
pub(super) fn table_size(s: &Context<'_>, table: &Table) -> (i64, i64, i64) {
    let mut sum = (0u64, 0u64, 0u64);
    for fragment in &table.fragments {
        let statistics = s.cluster.sites().statistics(table, fragment.id);
        sum = (sum.0 + statistics.rows, sum.1 + statistics.bytes, sum.2 + statistics.change_version);
    }
    let signed = |n: u64| i64::try_from(n).unwrap_or(i64::MAX);
    (signed(sum.0), signed(sum.1), signed(sum.2))
}

/// Returns the explicitly declared fragments, with their tables.
fn fragments<'s>(s: &'s Context<'_>) -> impl Iterator<Item = (&'s Table, &'s atoll_model::Fragment)> {
    s.user_tables()
        .filter(|x| def::has_declared_fragments(s.catalog, x))
        .flat_map(|x| x.fragments.partitions().map(move |f| (x, f)))
}

/// Returns the tables on either side of a foreign key, which PostgreSQL implements with triggers.
pub(super) fn tables_with_triggers(s: &Context<'_>) -> HashSet<RelationId> {
    s.user_tables().flat_map(|table| table.foreign_keys.iter().flat_map(|key| [table.id, key.parent])).collect()
}

struct Class {
    oid: u32,
    name: String,
    kind: &'static str,
    am: u32,
    natts: usize,
    checks: usize,
    has_indexes: bool,
    has_triggers: bool,
    has_children: bool,
    tuples: i64,
    bytes: i64,
    partition: Option<String>,
    owner: u32,
    /// The access control list, as an array or NULL.
    acl: Value,
}

impl Class {
    fn row(self) -> Row {
        let pages = i32::try_from(self.bytes / 8192).unwrap_or(i32::MAX);
        vec![
            o(self.oid),
            t(self.name),
            o(def::PUBLIC),
            o(0),
            o(0),
            o(self.owner),
            o(self.am),
            o(self.oid),
            o(0),
            Value::Int4(pages),
            Value::Float4(self.tuples as f32),
            Value::Int4(0),
            o(0),
            b(self.has_indexes),
            b(false),
            t("p"),
            t(self.kind),
            Value::Int2(i16::try_from(self.natts).unwrap_or(i16::MAX)),
            Value::Int2(i16::try_from(self.checks).unwrap_or(i16::MAX)),
            b(self.kind == "v"),
            b(self.has_triggers),
            b(self.has_children),
            b(false),
            b(false),
            b(true),
            t(if matches!(self.kind, "r" | "p") { "d" } else { "n" }),
            b(self.partition.is_some()),
            o(0),
            o(0),
            o(0),
            self.acl,
            Value::Null,
            optional_text(self.partition),
        ]
    }
}

fn classes(s: &Context<'_>) -> Vec<Row> {
    let mut rows = vec![];
    let with_triggers = tables_with_triggers(s);
    let default_class = |relation_id: RelationId, oid: u32, name: &str, kind, natts| Class {
        owner: def::role_oid(s.catalog, s.catalog.owner_of(relation_id)),
        // Indexes have no access control list.
        acl: match acl::format_acl(s.catalog, Securable::Relation(relation_id)) {
            Some(list) if kind != "i" => texts(list),
            _ => Value::Null,
        },
        oid,
        name: name.into(),
        kind,
        am: 0,
        natts,
        checks: 0,
        has_indexes: false,
        has_triggers: false,
        has_children: false,
        tuples: -1,
        bytes: 0,
        partition: None,
    };
    for x in s.user_tables() {
        let declared = def::has_declared_fragments(s.catalog, x);
        let natts = x.columns.iter().filter(|c| !c.hidden).count();
        let (tuples, bytes, _) = table_size(s, x);
        let class = |oid: u32, name: &str, kind| Class {
            am: if kind == "r" { 2 } else { 0 },
            checks: x.checks.len(),
            has_indexes: x.primary_key.is_some() || !x.indexes.is_empty(),
            has_triggers: with_triggers.contains(&x.id),
            ..default_class(x.id, oid, name, kind, natts)
        };
        let kind = match s.catalog.materialized.contains_key(&x.id) {
            true => "m",
            false if declared => "p",
            false => "r",
        };
        rows.push(Class { has_children: declared, tuples, bytes, ..class(x.id.0, &x.name, kind) }.row());
        if declared {
            for f in x.fragments.partitions() {
                let statistics = s.cluster.sites().statistics(x, f.id);
                let bounds = super::bounds::format_bounds(s, x, &f.bounds);
                rows.push(
                    Class {
                        tuples: i64::try_from(statistics.rows).unwrap_or(i64::MAX),
                        bytes: i64::try_from(statistics.bytes).unwrap_or(i64::MAX),
                        partition: Some(bounds),
                        ..class(f.id.0, &f.name, "r")
                    }
                    .row(),
                );
            }
        }
        if let Some(key) = &x.primary_key {
            rows.push(Class { am: 403, ..default_class(x.id, def::index_oid(x, None), key, "i", x.key.len()) }.row());
        }
        for i in &x.indexes {
            rows.push(
                Class { am: 403, ..default_class(x.id, def::index_oid(x, Some(i)), &i.name, "i", i.columns.len()) }
                    .row(),
            );
        }
    }
    for v in s.catalog.views.values() {
        let natts = s.relations.view_columns(v).len();
        rows.push(default_class(v.id, v.id.0, &v.name, "v", natts).row());
    }
    for q in s.catalog.sequences.values() {
        rows.push(default_class(q.id, q.id.0, &q.name, "S", 3).row());
    }
    rows
}
