//! `pg_index` and `pg_constraint`.

use super::table::{Context, Declaration, b, o, t, table};
use super::types::collation;
use crate::system::definitions as def;
use atoll_model::{ColumnId, Deferral, Row, Table, Value};
use atoll_sql::catalog::TypeId;

pub(super) fn tables() -> Vec<Declaration> {
    vec![
        table(
            "pg_index",
            "indexrelid:oid indrelid:oid indnatts:int2 indnkeyatts:int2 indisunique:bool indnullsnotdistinct:bool \
             indisprimary:bool indisexclusion:bool indimmediate:bool indisclustered:bool indisvalid:bool \
             indcheckxmin:bool indisready:bool indislive:bool indisreplident:bool indkey:int2vector \
             indcollation:oidvector indclass:oidvector indoption:int2vector indexprs:pg_node_tree \
             indpred:pg_node_tree",
            indexes,
        ),
        table(
            "pg_constraint",
            "oid:oid conname:name connamespace:oid contype:char condeferrable:bool condeferred:bool convalidated:bool \
             conrelid:oid contypid:oid conindid:oid conparentid:oid confrelid:oid confupdtype:char confdeltype:char \
             confmatchtype:char conislocal:bool coninhcount:int4 connoinherit:bool conkey:int2[] confkey:int2[] \
             conpfeqop:oid[] conppeqop:oid[] conffeqop:oid[] confdelsetcols:int2[] conexclop:oid[] \
             conbin:pg_node_tree",
            constraints,
        ),
    ]
}

fn attnums(table: &Table, columns: &[ColumnId]) -> Vec<Value> {
    def::attnums(table, columns).into_iter().map(Value::Int2).collect()
}

fn indexes(s: &Context<'_>) -> Vec<Row> {
    let mut rows = vec![];
    for x in s.user_tables() {
        let key = x.primary_key.as_ref().map(|_| (None, &x.key, true));
        for (index, ids, unique) in key.into_iter().chain(x.indexes.iter().map(|i| (Some(i), &i.columns, i.unique))) {
            let count = Value::Int2(ids.len() as i16);
            let zeros: Vec<Value> = ids.iter().map(|_| Value::Int2(0)).collect();
            let types = ids.iter().filter_map(|id| TypeId::from_oid(x.columns[x.position(*id)?].ty.pg_oid()));
            let collations = types.map(|ty| o(collation(ty.info()))).collect();
            rows.push(vec![
                o(def::index_oid(x, index)),
                o(x.id.0),
                count.clone(),
                count,
                b(unique),
                b(false),
                b(index.is_none()),
                b(false),
                b(true),
                b(false),
                b(true),
                b(false),
                b(true),
                b(true),
                b(false),
                Value::Array(attnums(x, ids)),
                Value::Array(collations),
                Value::Array(ids.iter().map(|_| o(0)).collect()),
                Value::Array(zeros),
                Value::Null,
                Value::Null,
            ]);
        }
    }
    rows
}

fn constraints(s: &Context<'_>) -> Vec<Row> {
    let action = |a: atoll_model::ReferentialAction| match a {
        atoll_model::ReferentialAction::NoAction => "a",
        atoll_model::ReferentialAction::Cascade => "c",
        atoll_model::ReferentialAction::SetNull => "n",
    };
    let mut rows = vec![];
    for x in s.user_tables() {
        for (constraint_index, constraint) in def::constraints(x).iter().enumerate() {
            let (name, kind, index, columns) = match constraint {
                def::Constraint::Primary(name) => (*name, "p", def::index_oid(x, None), attnums(x, &x.key)),
                def::Constraint::Unique(i) => {
                    (i.name.as_str(), "u", def::index_oid(x, Some(i)), attnums(x, &i.columns))
                }
                def::Constraint::Check(name, _) => {
                    (*name, "c", 0, attnums(x, &s.relations.check_columns(x, name).unwrap_or_default()))
                }
                def::Constraint::Foreign(key) => (key.name.as_str(), "f", 0, attnums(x, &key.columns)),
            };
            let foreign = match constraint {
                def::Constraint::Foreign(key) => s.catalog.tables.get(&key.parent).map(|p| (*key, p)),
                _ => None,
            };
            let (on_update, on_delete, matching) =
                foreign.map_or((" ", " ", " "), |(key, _)| (action(key.on_update), action(key.on_delete), "s"));
            rows.push(vec![
                o(def::constraint_oid(x, constraint_index)),
                t(name),
                o(def::PUBLIC),
                t(kind),
                b(foreign.is_some_and(|(key, _)| key.deferral != Deferral::Never)),
                b(foreign.is_some_and(|(key, _)| key.deferral == Deferral::Deferred)),
                b(true),
                o(x.id.0),
                o(0),
                o(index),
                o(0),
                o(foreign.map_or(0, |(_, p)| p.id.0)),
                t(on_update),
                t(on_delete),
                t(matching),
                b(true),
                Value::Int4(0),
                b(kind != "c"),
                Value::Array(columns),
                foreign.map_or(Value::Null, |(key, p)| Value::Array(attnums(p, &key.parent_columns))),
                Value::Null,
                Value::Null,
                Value::Null,
                Value::Null,
                Value::Null,
                match constraint {
                    def::Constraint::Check(_, expression) => t(*expression),
                    _ => Value::Null,
                },
            ]);
        }
    }
    rows
}
