//! The `information_schema` views.

use super::attributes::Attribute;
use super::relations::{is_identity_sequence, sequence_type};
use super::table::{Context, Declaration, optional_text, t, table};
use crate::datums;
use crate::system::definitions as def;
use atoll_model::{Deferral, MAX_SECOND_DIGITS, Row, SqlType, Table, Value};

const COLUMNS: &str = "table_catalog:text table_schema:text table_name:text column_name:text ordinal_position:int4 \
    column_default:text is_nullable:text data_type:text character_maximum_length:int4 character_octet_length:int4 \
    numeric_precision:int4 numeric_precision_radix:int4 numeric_scale:int4 datetime_precision:int4 interval_type:text \
    collation_name:text udt_catalog:text udt_schema:text udt_name:text is_identity:text identity_generation:text \
    is_generated:text generation_expression:text is_updatable:text";

pub(super) fn tables() -> Vec<Declaration> {
    vec![
        table(
            "tables",
            "table_catalog:text table_schema:text table_name:text table_type:text self_referencing_column_name:text \
             reference_generation:text user_defined_type_catalog:text user_defined_type_schema:text \
             user_defined_type_name:text is_insertable_into:text is_typed:text commit_action:text",
            |s| {
                let row = |name: &str, kind: &str, insertable: &str| -> Row {
                    let mut row = vec![t("atoll"), t("public"), t(name), t(kind)];
                    row.extend(std::iter::repeat_n(Value::Null, 5));
                    row.extend([t(insertable), t("NO"), Value::Null]);
                    row
                };
                let tables = s.user_tables().filter(|x| !s.catalog.materialized.contains_key(&x.id));
                let mut rows: Vec<Row> = tables.map(|x| row(&x.name, "BASE TABLE", "YES")).collect();
                rows.extend(s.catalog.views.values().map(|v| row(&v.name, "VIEW", "NO")));
                rows.extend(super::atoll_views().map(|view| in_atoll_schema(row(&view.name, "VIEW", "NO"))));
                rows
            },
        ),
        table("columns", COLUMNS, columns),
        table(
            "table_constraints",
            "constraint_catalog:text constraint_schema:text constraint_name:text table_catalog:text table_schema:text \
             table_name:text constraint_type:text is_deferrable:text initially_deferred:text enforced:text \
             nulls_distinct:text",
            |s| {
                constraints(s, |x, name, constraint| {
                    let kind = match constraint {
                        def::Constraint::Primary(_) => "PRIMARY KEY",
                        def::Constraint::Unique(_) => "UNIQUE",
                        def::Constraint::Check(..) => "CHECK",
                        def::Constraint::Foreign(_) => "FOREIGN KEY",
                    };
                    let deferral = match constraint {
                        def::Constraint::Foreign(key) => key.deferral,
                        _ => Deferral::Never,
                    };
                    let yes_or_no = |yes: bool| t(if yes { "YES" } else { "NO" });
                    vec![vec![
                        t("atoll"),
                        t("public"),
                        t(name),
                        t("atoll"),
                        t("public"),
                        t(&x.name),
                        t(kind),
                        yes_or_no(deferral != Deferral::Never),
                        yes_or_no(deferral == Deferral::Deferred),
                        t("YES"),
                        Value::Null,
                    ]]
                })
            },
        ),
        table(
            "key_column_usage",
            "constraint_catalog:text constraint_schema:text constraint_name:text table_catalog:text table_schema:text \
             table_name:text column_name:text ordinal_position:int4 position_in_unique_constraint:int4",
            |s| {
                constraints(s, |x, name, constraint| {
                    let (ids, foreign) = match constraint {
                        def::Constraint::Primary(_) => (&x.key, false),
                        def::Constraint::Unique(i) => (&i.columns, false),
                        def::Constraint::Foreign(k) => (&k.columns, true),
                        def::Constraint::Check(..) => return vec![],
                    };
                    (1..)
                        .zip(column_names(x, ids))
                        .map(|(ordinal, column)| {
                            vec![
                                t("atoll"),
                                t("public"),
                                t(name),
                                t("atoll"),
                                t("public"),
                                t(&x.name),
                                t(column),
                                Value::Int4(ordinal),
                                if foreign { Value::Int4(ordinal) } else { Value::Null },
                            ]
                        })
                        .collect()
                })
            },
        ),
        table(
            "constraint_column_usage",
            "table_catalog:text table_schema:text table_name:text column_name:text constraint_catalog:text \
             constraint_schema:text constraint_name:text",
            |s| {
                constraints(s, |x, name, constraint| {
                    let (table, ids) = match constraint {
                        def::Constraint::Primary(_) => (Some(x), &x.key),
                        def::Constraint::Unique(i) => (Some(x), &i.columns),
                        def::Constraint::Foreign(k) => {
                            (s.catalog.tables.get(&k.parent).map(|p| &**p), &k.parent_columns)
                        }
                        def::Constraint::Check(..) => return vec![],
                    };
                    table
                        .map(|owner| {
                            column_names(owner, ids)
                                .into_iter()
                                .map(|c| {
                                    vec![
                                        t("atoll"),
                                        t("public"),
                                        t(&owner.name),
                                        t(c),
                                        t("atoll"),
                                        t("public"),
                                        t(name),
                                    ]
                                })
                                .collect()
                        })
                        .unwrap_or_default()
                })
            },
        ),
        table(
            "referential_constraints",
            "constraint_catalog:text constraint_schema:text constraint_name:text unique_constraint_catalog:text \
             unique_constraint_schema:text unique_constraint_name:text match_option:text update_rule:text \
             delete_rule:text",
            |s| {
                constraints(s, |_, name, constraint| {
                    let def::Constraint::Foreign(key) = constraint else { return vec![] };
                    let rule = |a: atoll_model::ReferentialAction| match a {
                        atoll_model::ReferentialAction::NoAction => "NO ACTION",
                        atoll_model::ReferentialAction::Cascade => "CASCADE",
                        atoll_model::ReferentialAction::SetNull => "SET NULL",
                    };
                    let parent = s.catalog.tables.get(&key.parent).and_then(|p| {
                        if p.key == key.parent_columns {
                            p.primary_key.clone()
                        } else {
                            p.indexes
                                .iter()
                                .find(|i| i.unique && i.columns == key.parent_columns)
                                .map(|i| i.name.clone())
                        }
                    });
                    vec![vec![
                        t("atoll"),
                        t("public"),
                        t(name),
                        t("atoll"),
                        t("public"),
                        optional_text(parent),
                        t("NONE"),
                        t(rule(key.on_update)),
                        t(rule(key.on_delete)),
                    ]]
                })
            },
        ),
        table(
            "check_constraints",
            "constraint_catalog:text constraint_schema:text constraint_name:text check_clause:text",
            |s| {
                constraints(s, |_, name, constraint| match constraint {
                    def::Constraint::Check(_, expression) => {
                        vec![vec![t("atoll"), t("public"), t(name), t(format!("({expression})"))]]
                    }
                    _ => vec![],
                })
            },
        ),
        table(
            "schemata",
            "catalog_name:text schema_name:text schema_owner:text default_character_set_catalog:text \
             default_character_set_schema:text default_character_set_name:text sql_path:text",
            |_| {
                ["pg_catalog", "public", "information_schema", "atoll"]
                    .into_iter()
                    .map(|n| vec![t("atoll"), t(n), t("atoll"), Value::Null, Value::Null, Value::Null, Value::Null])
                    .collect()
            },
        ),
        table(
            "views",
            "table_catalog:text table_schema:text table_name:text view_definition:text check_option:text \
             is_updatable:text is_insertable_into:text",
            |s| {
                s.catalog
                    .views
                    .values()
                    .map(|v| vec![t("atoll"), t("public"), t(&v.name), t(&v.query), t("NONE"), t("NO"), t("NO")])
                    .collect()
            },
        ),
        table(
            "sequences",
            "sequence_catalog:text sequence_schema:text sequence_name:text data_type:text numeric_precision:int4 \
             numeric_precision_radix:int4 numeric_scale:int4 start_value:text minimum_value:text maximum_value:text \
             increment:text cycle_option:text",
            |s| {
                s.catalog
                    .sequences
                    .values()
                    .filter(|q| !is_identity_sequence(s, q))
                    .map(|q| {
                        let ty = sequence_type(s, q);
                        vec![
                            t("atoll"),
                            t("public"),
                            t(&q.name),
                            t(ty.sql_name),
                            Value::Int4(8 * i32::from(ty.length)),
                            Value::Int4(2),
                            Value::Int4(0),
                            t(q.start.to_string()),
                            t(q.min.to_string()),
                            t(q.max.to_string()),
                            t(q.increment.to_string()),
                            t(if q.cycle { "YES" } else { "NO" }),
                        ]
                    })
                    .collect()
            },
        ),
        super::table::empty(
            "routines",
            "specific_catalog:text specific_schema:text specific_name:text routine_schema:text routine_name:text \
             routine_type:text data_type:text",
        ),
        super::table::empty(
            "parameters",
            "specific_schema:text specific_name:text ordinal_position:int4 parameter_name:text data_type:text",
        ),
        super::table::empty(
            "triggers",
            "trigger_schema:text trigger_name:text event_manipulation:text event_object_schema:text \
             event_object_table:text",
        ),
        super::table::empty("domains", "domain_catalog:text domain_schema:text domain_name:text data_type:text"),
        table("information_schema_catalog_name", "catalog_name:text", |_| vec![vec![t("atoll")]]),
    ]
}

fn column_names(table: &Table, ids: &[atoll_model::ColumnId]) -> Vec<String> {
    ids.iter().filter_map(|id| table.position(*id)).map(|p| table.columns[p].name.clone()).collect()
}

fn constraints(s: &Context<'_>, rows: impl Fn(&Table, &str, &def::Constraint<'_>) -> Vec<Row>) -> Vec<Row> {
    let mut all = vec![];
    for x in s.user_tables() {
        for constraint in def::constraints(x) {
            let name = match &constraint {
                def::Constraint::Primary(n) | def::Constraint::Check(n, _) => n,
                def::Constraint::Unique(i) => i.name.as_str(),
                def::Constraint::Foreign(k) => k.name.as_str(),
            };
            all.extend(rows(x, name, &constraint));
        }
    }
    all
}

fn columns(s: &Context<'_>) -> Vec<Row> {
    let rows_of = |relation: &str, attributes: &[Attribute<'_>]| -> Vec<Row> {
        (1..).zip(attributes).map(|(ordinal, attribute)| column(s, relation, ordinal, attribute)).collect()
    };
    let mut rows = vec![];
    for table in s.user_tables() {
        rows.extend(rows_of(&table.name, &Attribute::of_table(table)));
    }
    for view in s.catalog.views.values() {
        rows.extend(rows_of(&view.name, &Attribute::of_view(&s.relations.view_columns(view))));
    }
    for view in super::atoll_views() {
        rows.extend(rows_of(&view.name, &Attribute::of_view(&view.columns)).into_iter().map(in_atoll_schema));
    }
    rows
}

/// Sets the schema column of a row to `atoll`. The row must start with the catalog and schema columns.
fn in_atoll_schema(mut row: Row) -> Row {
    row[1] = t("atoll");
    row
}

fn column(s: &Context<'_>, relation: &str, ordinal: i32, attribute: &Attribute<'_>) -> Row {
    let (info, is_identity) = (attribute.ty.id.info(), attribute.is_identity());
    let stored = datums::stored_type(&attribute.ty);
    let ty = stored.as_ref();
    let number = |n: Option<i32>| n.map_or(Value::Null, Value::Int4);
    let (precision, radix, scale) = match ty {
        Some(SqlType::Int2) => (Some(16), Some(2), Some(0)),
        Some(SqlType::Int4) => (Some(32), Some(2), Some(0)),
        Some(SqlType::Int8) => (Some(64), Some(2), Some(0)),
        Some(SqlType::Float4) => (Some(24), Some(2), None),
        Some(SqlType::Float8) => (Some(53), Some(2), None),
        // The modifier holds the precision and a signed scale of eleven bits, plus 4.
        Some(SqlType::Numeric(_)) => match attribute.ty.modifier - 4 {
            packed @ 0.. => (Some(packed >> 16), Some(10), Some(((packed & 0x7ff) ^ 0x400) - 0x400)),
            _ => (None, Some(10), None),
        },
        _ => (None, None, None),
    };
    let length = match ty {
        Some(SqlType::Varchar(Some(n)) | SqlType::Char(n)) => i32::try_from(*n).ok(),
        _ => None,
    };
    let octets = match ty {
        Some(SqlType::Text | SqlType::Varchar(None)) => Some(1 << 30),
        _ => length.map(|n| n.saturating_mul(4)),
    };
    let datetime = match ty {
        Some(SqlType::Date) => Some(0),
        Some(SqlType::Time(digits) | SqlType::Timestamp(digits) | SqlType::TimestampTz(digits)) => {
            Some(digits.unwrap_or(MAX_SECOND_DIGITS).into())
        }
        Some(SqlType::Interval) => Some(6),
        _ => None,
    };
    vec![
        t("atoll"),
        t("public"),
        t(relation),
        t(attribute.name),
        Value::Int4(ordinal),
        optional_text(attribute.default_expression(s.catalog)),
        t(if attribute.not_null { "NO" } else { "YES" }),
        t(if info.element.is_some() { "ARRAY" } else { info.sql_name }),
        number(length),
        number(octets),
        number(precision),
        number(radix),
        number(scale),
        number(datetime),
        Value::Null,
        Value::Null,
        t("atoll"),
        t("pg_catalog"),
        t(info.name),
        t(if is_identity { "YES" } else { "NO" }),
        if is_identity { t("ALWAYS") } else { Value::Null },
        t("NEVER"),
        Value::Null,
        t(if attribute.stored.is_some() { "YES" } else { "NO" }),
    ]
}
