//! Catalog information functions: names and definitions by OID, sizes and visibility.

use super::definitions::{self as def, unqualified_name};
use super::scalar::{Scalar, integer, text};
use atoll_model::{Catalog, Error, ErrorKind, FragmentId, RelationId, Result, SiteId, SqlType, Table, Value};
use std::sync::Arc;

pub(super) fn functions(catalog: &Arc<Catalog>) -> Vec<Scalar> {
    let mut scalars = oid_lookup_functions(catalog);
    scalars.extend(catalog_independent_functions());
    scalars.extend(reg_type_functions("atoll_regtype_oid", "atoll_regtype_text", type_oid, type_name));
    scalars.extend(reg_type_functions("atoll_regnamespace_oid", "atoll_regnamespace_text", schema_oid, schema_name));
    scalars.extend(size_functions(catalog));
    scalars
}

/// Resolves an OID or name to a table, and to one of its fragments if it names a fragment.
fn resolve_table<'c>(catalog: &'c Catalog, value: &Value) -> Result<Option<(&'c Table, Option<FragmentId>)>> {
    let oid = match value {
        Value::Text(name) => relation_oid(catalog, name)?,
        oid => integer(oid),
    };
    let Ok(id) = u32::try_from(oid) else { return Ok(None) };
    if let Some(table) = catalog.tables.get(&RelationId(id)) {
        return Ok(Some((table, None)));
    }
    let fragment = FragmentId(id);
    Ok(catalog.fragment_by_id(fragment).map(|(table, _)| (&**table, Some(fragment))))
}

/// Returns the size functions. Indexes are stored with their table's rows, so a table's size includes them and their
/// own size is 0.
fn size_functions(catalog: &Arc<Catalog>) -> Vec<Scalar> {
    let mut scalars = vec![];
    for (name, arity) in [
        ("pg_table_size", 1..=1),
        ("pg_relation_size", 1..=2),
        ("pg_total_relation_size", 1..=1),
        ("pg_indexes_size", 1..=1),
    ] {
        let catalog = catalog.clone();
        let includes_rows = name != "pg_indexes_size";
        scalars.push(
            Scalar::new(name, arity, SqlType::Int8, move |call, args| {
                let Some((table, fragment)) = resolve_table(&catalog, &args[0])? else { return Ok(Value::Int8(0)) };
                let hooks = super::session::hooks(call)?;
                let bytes: u64 = table
                    .fragments
                    .iter()
                    .filter(|f| includes_rows && fragment.is_none_or(|id| id == f.id))
                    .map(|f| hooks.fragment_bytes(table, f.id))
                    .sum();
                Ok(Value::Int8(i64::try_from(bytes).unwrap_or(i64::MAX)))
            })
            .stable(),
        );
    }
    for name in ["pg_database_size", "pg_tablespace_size"] {
        let catalog = catalog.clone();
        scalars.push(
            Scalar::new(name, 1..=1, SqlType::Int8, move |call, args| {
                let hooks = super::session::hooks(call)?;
                let site = catalog.sites.values().find(|s| match &args[0] {
                    Value::Text(n) => s.name == *n,
                    oid => i64::from(s.id.0) == integer(oid),
                });
                // Data allocated to a replica group is stored on its members.
                let is_on_site = |site_id: &SiteId| {
                    site.is_some_and(|s| s.id == *site_id || catalog.storage_sites(*site_id).contains(&s.id))
                };
                let includes_all_sites = name == "pg_database_size";
                let bytes: u64 = catalog
                    .tables
                    .values()
                    .flat_map(|t| t.fragments.iter().map(move |f| (t, f)))
                    .filter(|(_, f)| includes_all_sites || f.replicas.iter().any(is_on_site))
                    .map(|(t, f)| hooks.fragment_bytes(t, f.id))
                    .sum();
                Ok(Value::Int8(i64::try_from(bytes).unwrap_or(i64::MAX)))
            })
            .stable(),
        );
    }
    let ancestors = catalog.clone();
    let oids = SqlType::Array(Box::new(SqlType::Int8));
    scalars.push(
        Scalar::new("atoll_partition_ancestors", 1..=1, oids, move |_, args| {
            let oid = match &args[0] {
                Value::Text(name) => relation_oid(&ancestors, name)?,
                oid => integer(oid),
            };
            Ok(Value::Array(match resolve_table(&ancestors, &Value::Int8(oid))? {
                Some((table, Some(_))) => vec![Value::Int8(oid), Value::Int8(i64::from(table.id.0))],
                Some((table, None)) if def::has_declared_fragments(&ancestors, table) => vec![Value::Int8(oid)],
                _ => vec![],
            }))
        })
        .stable(),
    );
    scalars
}

/// Defines a stable function that reads the catalog.
pub(super) fn catalog_function(
    catalog: &Arc<Catalog>,
    name: &'static str,
    arity: std::ops::RangeInclusive<usize>,
    returns: SqlType,
    body: impl Fn(&Catalog, &[Value]) -> Result<Value> + Send + Sync + 'static,
) -> Scalar {
    let catalog = catalog.clone();
    Scalar::new(name, arity, returns, move |_, args| body(&catalog, args)).stable()
}

fn optional(value: Option<String>) -> Value {
    value.map_or(Value::Null, Value::Text)
}

fn oid_lookup_functions(catalog: &Arc<Catalog>) -> Vec<Scalar> {
    let regclass = |types: &[SqlType]| {
        Ok(if matches!(types.first(), Some(SqlType::Int2 | SqlType::Int4 | SqlType::Int8)) {
            SqlType::Text
        } else {
            SqlType::Int8
        })
    };
    vec![
        catalog_function(catalog, "atoll_regclass", 1..=1, SqlType::Int8, |catalog, args| match &args[0] {
            Value::Text(name) => relation_oid(catalog, name).map(Value::Int8),
            oid => Ok(Value::Text(relation_name(catalog, integer(oid)))),
        })
        .returning(regclass),
        catalog_function(catalog, "atoll_regclass_oid", 1..=1, SqlType::Int8, |catalog, args| match &args[0] {
            Value::Text(name) => relation_oid(catalog, name).map(Value::Int8),
            oid => Ok(Value::Int8(integer(oid))),
        }),
        catalog_function(catalog, "atoll_regclass_text", 1..=1, SqlType::Text, |catalog, args| {
            let oid = match &args[0] {
                Value::Text(name) => relation_oid(catalog, name)?,
                oid => integer(oid),
            };
            Ok(Value::Text(relation_name(catalog, oid)))
        }),
        catalog_function(catalog, "atoll_regrole_oid", 1..=1, SqlType::Int8, |catalog, args| match &args[0] {
            Value::Text(name) => Ok(Value::Int8(def::role_oid(catalog, &unqualified_name(name)))),
            oid => Ok(Value::Int8(integer(oid))),
        }),
        catalog_function(catalog, "atoll_regrole_text", 1..=1, SqlType::Text, |catalog, args| match &args[0] {
            Value::Text(name) => Ok(Value::Text(unqualified_name(name))),
            oid => Ok(Value::Text(role_name(catalog, integer(oid)))),
        }),
        catalog_function(catalog, "to_regclass", 1..=1, SqlType::Int8, |catalog, args| {
            let bare_name = unqualified_name(text(&args[0]));
            Ok(def::relation_oid_by_name(catalog, &bare_name)
                .or_else(|| crate::pg::catalogs::system_oid(&bare_name))
                .map_or(Value::Null, Value::Int8))
        }),
        catalog_function(catalog, "atoll_regrole", 1..=1, SqlType::Int8, |catalog, args| match &args[0] {
            Value::Text(name) => Ok(Value::Int8(def::role_oid(catalog, &unqualified_name(name)))),
            oid => Ok(Value::Text(role_name(catalog, integer(oid)))),
        })
        .returning(regclass),
        catalog_function(catalog, "pg_get_userbyid", 1..=1, SqlType::Text, |catalog, args| {
            Ok(Value::Text(role_name(catalog, integer(&args[0]))))
        }),
        catalog_function(catalog, "pg_get_indexdef", 1..=3, SqlType::Text, |catalog, args| {
            let Some((table, index)) = def::index_by_oid(catalog, integer(&args[0])) else { return Ok(Value::Null) };
            if let Some(column) = args.get(1).map(integer).filter(|c| *c > 0) {
                let columns = index.map_or(&table.key, |i| &i.columns);
                let id = usize::try_from(column - 1).ok().and_then(|c| columns.get(c));
                return Ok(optional(
                    id.and_then(|id| table.position(*id)).map(|p| def::quote_ident(&table.columns[p].name)),
                ));
            }
            Ok(Value::Text(def::index_definition(table, index, args.get(2) == Some(&Value::Bool(true)))))
        }),
        catalog_function(catalog, "pg_get_constraintdef", 1..=2, SqlType::Text, |catalog, args| {
            let oid = integer(&args[0]);
            for table in catalog.tables.values() {
                for (constraint_index, constraint) in def::constraints(table).iter().enumerate() {
                    if def::constraint_oid(table, constraint_index) == oid {
                        let pretty = args.get(1) == Some(&Value::Bool(true));
                        return Ok(Value::Text(def::constraint_definition(catalog, table, constraint, pretty)));
                    }
                }
            }
            Ok(Value::Null)
        }),
        catalog_function(catalog, "pg_get_viewdef", 1..=2, SqlType::Text, |catalog, args| {
            let view = match &args[0] {
                Value::Text(name) => catalog.view(&unqualified_name(name)),
                oid => u32::try_from(integer(oid)).ok().and_then(|id| catalog.views.get(&RelationId(id))),
            };
            Ok(optional(view.map(|v| format!(" {};", v.query))))
        }),
        catalog_function(catalog, "pg_get_partkeydef", 1..=1, SqlType::Text, |catalog, args| {
            let table = u32::try_from(integer(&args[0])).ok().and_then(|id| catalog.tables.get(&RelationId(id)));
            // As in `pg_class.relkind`, a table without explicitly declared fragments is shown as an ordinary table.
            let partitioned = table.filter(|t| def::has_declared_fragments(catalog, t));
            Ok(optional(partitioned.and_then(|t| def::partition_key(t))))
        }),
        catalog_function(catalog, "pg_get_serial_sequence", 2..=2, SqlType::Text, |catalog, args| {
            let table = catalog.table(&unqualified_name(text(&args[0])));
            let sequence = table.and_then(|t| {
                let column = t.columns.iter().find(|c| c.name == text(&args[1]))?;
                catalog.sequences.values().find(|s| s.owned_by == Some((t.id, column.id)))
            });
            Ok(optional(sequence.map(|s| format!("public.{}", def::quote_ident(&s.name)))))
        }),
    ]
}

/// Returns the OID of the relation called `name`. A numeric string is treated as an OID.
pub(super) fn relation_oid(catalog: &Catalog, name: &str) -> Result<i64> {
    if let Ok(oid) = name.parse() {
        return Ok(oid);
    }
    let bare_name = unqualified_name(name);
    def::relation_oid_by_name(catalog, &bare_name)
        .or_else(|| crate::pg::catalogs::system_oid(&bare_name))
        .ok_or_else(|| Error::new(ErrorKind::UndefinedTable, format!("relation \"{name}\" does not exist")))
}

/// Formats an OID as `regclass` does.
fn relation_name(catalog: &Catalog, oid: i64) -> String {
    if oid == 0 {
        return "-".into();
    }
    def::relation_name_by_oid(catalog, oid)
        .map(|name| def::quote_ident(&name))
        .or_else(|| crate::pg::catalogs::system_name(oid).map(str::to_owned))
        .unwrap_or_else(|| oid.to_string())
}

fn type_oid(name: &str) -> Result<i64> {
    if let Ok(oid) = name.parse() {
        return Ok(oid);
    }
    let bare_name = unqualified_name(name);
    match bare_name.as_str() {
        "oid" => Ok(26),
        "name" => Ok(19),
        "regclass" => Ok(2205),
        _ => SqlType::parse(&bare_name)
            .map(|t| i64::from(t.pg_oid()))
            .ok_or_else(|| Error::new(ErrorKind::UndefinedObject, format!("type \"{name}\" does not exist"))),
    }
}

fn type_name(oid: i64) -> String {
    if oid == 0 { "-".into() } else { def::format_type(oid, -1) }
}

/// The schemas and their OIDs.
const SCHEMAS: [(&str, i64); 4] = [
    ("pg_catalog", def::PG_CATALOG),
    ("public", def::PUBLIC),
    ("information_schema", def::INFORMATION_SCHEMA),
    ("atoll", def::ATOLL),
];

fn schema_oid(name: &str) -> Result<i64> {
    let bare_name = unqualified_name(name);
    SCHEMAS
        .iter()
        .find(|(n, _)| *n == bare_name)
        .map(|(_, oid)| *oid)
        .ok_or_else(|| Error::new(ErrorKind::InvalidSchema, format!("schema \"{name}\" does not exist")))
}

fn schema_name(oid: i64) -> String {
    SCHEMAS.iter().find(|(_, o)| *o == oid).map_or_else(|| oid.to_string(), |(n, _)| (*n).into())
}

/// Defines the pair of functions for `::reg…::oid` and `::reg…::text`.
fn reg_type_functions(
    oid: &'static str,
    name: &'static str,
    find: fn(&str) -> Result<i64>,
    show: fn(i64) -> String,
) -> [Scalar; 2] {
    [
        Scalar::new(oid, 1..=1, SqlType::Int8, move |_, args| match &args[0] {
            Value::Text(name) => find(name).map(Value::Int8),
            oid => Ok(Value::Int8(integer(oid))),
        }),
        Scalar::new(name, 1..=1, SqlType::Text, move |_, args| {
            let oid = match &args[0] {
                Value::Text(name) => find(name)?,
                oid => integer(oid),
            };
            Ok(Value::Text(show(oid)))
        }),
    ]
}

fn role_name(catalog: &Catalog, oid: i64) -> String {
    catalog
        .roles
        .keys()
        .find(|n| def::role_oid(catalog, n) == oid)
        .cloned()
        .unwrap_or_else(|| format!("unknown (OID={oid})"))
}

fn catalog_independent_functions() -> Vec<Scalar> {
    let yes =
        |name: &'static str, arity| Scalar::new(name, arity, SqlType::Bool, |_, _| Ok(Value::Bool(true))).stable();
    let no =
        |name: &'static str, arity| Scalar::new(name, arity, SqlType::Bool, |_, _| Ok(Value::Bool(false))).stable();
    let none = |name: &'static str, arity| Scalar::new(name, arity, SqlType::Text, |_, _| Ok(Value::Null)).stable();
    let zero = |name: &'static str, arity| Scalar::new(name, arity, SqlType::Int8, |_, _| Ok(Value::Int8(0))).stable();
    let regtype = |types: &[SqlType]| {
        Ok(if matches!(types.first(), Some(SqlType::Int2 | SqlType::Int4 | SqlType::Int8)) {
            SqlType::Text
        } else {
            SqlType::Int8
        })
    };
    vec![
        // A placeholder. `register` replaces it with the implementation in `advisory`.
        Scalar::new("pg_advisory_unlock_all", 0..=0, SqlType::Text, |_, _| Ok(Value::Text(String::new()))).stable(),
        yes("pg_table_is_visible", 1..=1),
        yes("pg_type_is_visible", 1..=1),
        yes("pg_function_is_visible", 1..=1),
        yes("pg_operator_is_visible", 1..=1),
        yes("pg_opclass_is_visible", 1..=1),
        yes("pg_collation_is_visible", 1..=1),
        yes("pg_statistics_obj_is_visible", 1..=1),
        yes("has_database_privilege", 2..=3),
        yes("has_function_privilege", 2..=3),
        yes("has_tablespace_privilege", 2..=3),
        no("pg_is_other_temp_schema", 1..=1),
        no("pg_relation_is_publishable", 1..=1),
        none("obj_description", 1..=2),
        none("col_description", 2..=2),
        none("shobj_description", 2..=2),
        none("pg_get_ruledef", 1..=2),
        none("pg_get_triggerdef", 1..=2),
        none("pg_get_functiondef", 1..=1),
        none("pg_get_function_result", 1..=1),
        none("pg_get_function_arguments", 1..=1),
        none("pg_get_function_identity_arguments", 1..=1),
        none("pg_get_statisticsobjdef_columns", 1..=1),
        Scalar::new("pg_tablespace_location", 1..=1, SqlType::Text, |_, _| Ok(Value::Text(String::new()))),
        none("pg_get_function_sqlbody", 1..=1),
        none("pg_get_function_arg_default", 2..=2),
        none("pg_get_statisticsobjdef", 1..=1),
        none("pg_get_partition_constraintdef", 1..=1),
        none("pg_options_to_table", 1..=1),
        yes("pg_ts_config_is_visible", 1..=1),
        yes("pg_ts_dict_is_visible", 1..=1),
        yes("pg_ts_parser_is_visible", 1..=1),
        yes("pg_ts_template_is_visible", 1..=1),
        yes("pg_conversion_is_visible", 1..=1),
        yes("pg_opfamily_is_visible", 1..=1),
        yes("has_type_privilege", 2..=3),
        yes("has_language_privilege", 2..=3),
        yes("has_server_privilege", 2..=3),
        yes("has_foreign_data_wrapper_privilege", 2..=3),
        zero("pg_my_temp_schema", 0..=0),
        zero("pg_stat_get_numscans", 1..=1),
        zero("pg_relation_filenode", 1..=1),
        Scalar::new("pg_get_expr", 2..=3, SqlType::Text, |_, args| Ok(args[0].clone())),
        Scalar::new("format_type", 2..=2, SqlType::Text, |_, args| {
            Ok(match (&args[0], &args[1]) {
                (Value::Null, _) => Value::Null,
                (oid, typmod) => Value::Text(def::format_type(integer(oid), typmod.as_i64().unwrap_or(-1))),
            })
        })
        .with_nulls(),
        Scalar::new("atoll_regtype", 1..=1, SqlType::Int8, |_, args| match &args[0] {
            Value::Text(name) => type_oid(name).map(Value::Int8),
            oid => Ok(Value::Text(type_name(integer(oid)))),
        })
        .returning(regtype),
        // Functions have no OIDs in Atoll. The catalogs reference only the I/O functions of types.
        Scalar::new("atoll_regproc", 1..=1, SqlType::Text, |_, args| match &args[0] {
            Value::Text(name) => {
                let bare_name = unqualified_name(name);
                let of_type = |suffix: &str| {
                    bare_name
                        .strip_suffix(suffix)
                        .is_some_and(|ty| ty.trim_end_matches('_') == "array" || SqlType::parse(ty).is_some())
                };
                if bare_name == "-" || ["in", "out", "recv", "send"].into_iter().any(of_type) {
                    return Ok(Value::Text(bare_name));
                }
                Err(Error::new(ErrorKind::UndefinedFunction, format!("function \"{name}\" does not exist")))
            }
            oid => Ok(Value::Text(if integer(oid) == 0 { "-".into() } else { integer(oid).to_string() })),
        }),
        Scalar::new("atoll_regnamespace", 1..=1, SqlType::Int8, |_, args| match &args[0] {
            Value::Text(name) => schema_oid(name).map(Value::Int8),
            oid => Ok(Value::Text(schema_name(integer(oid)))),
        })
        .returning(regtype),
        Scalar::new("to_regtype", 1..=1, SqlType::Int8, |_, args| {
            Ok(type_oid(text(&args[0])).map_or(Value::Null, Value::Int8))
        }),
        Scalar::new("array_lower", 2..=2, SqlType::Int4, |_, args| Ok(array_bound(args, |_| 1))),
        Scalar::new("array_upper", 2..=2, SqlType::Int4, |_, args| Ok(array_bound(args, |n| n))),
        Scalar::new("like_escape", 2..=2, SqlType::Text, |_, args| like_escape(text(&args[0]), text(&args[1]))),
        Scalar::new("getdatabaseencoding", 0..=0, SqlType::Text, |_, _| Ok(Value::Text("UTF8".into()))),
        Scalar::new("has_parameter_privilege", 2..=3, SqlType::Bool, |_, _| Ok(Value::Bool(true))),
        Scalar::new("pg_encoding_to_char", 1..=1, SqlType::Text, |_, args| {
            Ok(Value::Text(if integer(&args[0]) == 6 { "UTF8".into() } else { String::new() }))
        }),
        Scalar::new("pg_char_to_encoding", 1..=1, SqlType::Int4, |_, args| {
            Ok(Value::Int4(if text(&args[0]).eq_ignore_ascii_case("utf8") { 6 } else { -1 }))
        }),
        Scalar::new("pg_size_pretty", 1..=1, SqlType::Text, |_, args| {
            let bytes = match &args[0] {
                Value::Numeric(n, s) => {
                    atoll_model::text::rescale(*n, *s, 0).and_then(|n| i64::try_from(n).ok()).unwrap_or(i64::MAX)
                }
                other => integer(other),
            };
            Ok(Value::Text(format_size_pretty(bytes)))
        }),
        Scalar::new("pg_typeof", 1..=1, SqlType::Text, |call, _| {
            Ok(Value::Text(
                call.types.first().map_or_else(|| "unknown".into(), |t| def::format_type(i64::from(t.pg_oid()), -1)),
            ))
        })
        .with_nulls(),
        Scalar::new("quote_ident", 1..=1, SqlType::Text, |_, args| Ok(Value::Text(def::quote_ident(text(&args[0]))))),
        Scalar::new("quote_literal", 1..=1, SqlType::Text, |call, args| {
            let value_text = super::scalar::format_value(&call.types[0], &args[0], call.zone());
            let escaped = value_text.replace('\'', "''");
            Ok(Value::Text(if value_text.contains('\\') {
                format!("E'{}'", escaped.replace('\\', "\\\\"))
            } else {
                format!("'{escaped}'")
            }))
        }),
    ]
}

/// Returns a bound of an array's first dimension. Returns NULL for other dimensions and for an empty array.
fn array_bound(args: &[Value], bound_of_length: fn(usize) -> usize) -> Value {
    match (&args[0], integer(&args[1])) {
        (Value::Array(items), 1) if !items.is_empty() => {
            i32::try_from(bound_of_length(items.len())).map_or(Value::Null, Value::Int4)
        }
        _ => Value::Null,
    }
}

/// Converts a LIKE pattern with a custom escape character to one that uses the backslash.
fn like_escape(pattern: &str, escape: &str) -> Result<Value> {
    let mut chars = escape.chars();
    let escape = chars.next();
    if chars.next().is_some() {
        return Err(Error::new(ErrorKind::InvalidParameterValue, "invalid escape string")
            .hint("Escape string must be empty or one character."));
    }
    let mut converted = String::with_capacity(pattern.len());
    let mut rest = pattern.chars();
    while let Some(c) = rest.next() {
        if Some(c) == escape {
            converted.push('\\');
            converted.extend(rest.next());
        } else {
            if c == '\\' {
                converted.push('\\');
            }
            converted.push(c);
        }
    }
    Ok(Value::Text(converted))
}

/// Implements `pg_size_pretty`. Switches to the next unit at ten times that unit, and rounds half up.
fn format_size_pretty(bytes: i64) -> String {
    const UNITS: [&str; 6] = ["bytes", "kB", "MB", "GB", "TB", "PB"];
    let mut size = i128::from(bytes);
    let mut unit = 0;
    // As in PostgreSQL, keep one extra bit for rounding.
    let mut doubled = size * 2;
    while unit + 1 < UNITS.len() && doubled.abs() >= 20_480 - i128::from(unit > 0) {
        doubled /= 1024;
        unit += 1;
    }
    if unit > 0 {
        size = (doubled + doubled.signum()) / 2;
    }
    format!("{size} {}", UNITS[unit])
}
