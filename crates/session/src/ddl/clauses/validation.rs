//! Builds the queries that validate existing rows before a constraint is added.
//!
//! Invariant: each query returns a row only if the constraint is violated, and locks the tables that it reads.

use crate::ddl::names::column_names;
use crate::ddl::{Binder, DdlStep, Validated, table_name};
use atoll_model::{Catalog, Column, Error, ErrorKind, ForeignKey, RelationName, Result, SqlType, Table, Zone};
use atoll_query::access::Identity;
use atoll_query::names::PUBLIC;
use atoll_query::schema;
use atoll_query::system::partition_not_null;
use atoll_sql::syntax::tree::{Alias, Expr, ExprKind, FromItem, Query, Select, TypeName};
use atoll_sql::syntax::{build, parse_expression};

/// Returns `identity` with the search path of stored SQL text.
pub(crate) fn stored_path(identity: &Identity) -> Identity {
    Identity { search_path: PUBLIC.into(), ..identity.clone() }
}

/// Calls `bind` with a binder for stored SQL text, whose literals are in UTC.
pub(crate) fn with_stored_path<T>(binder: &Binder<'_>, bind: impl FnOnce(&Binder<'_>) -> Result<T>) -> Result<T> {
    let identity = &Identity { zone: Zone::UTC, ..stored_path(binder.identity) };
    bind(&Binder { identity, text: "", ..*binder }).map_err(Error::without_position)
}

/// Returns a step that fails with `error` if a row of `table` satisfies `filter`.
pub(crate) fn no_rows(catalog: &Catalog, table: &RelationName, filter: Option<Expr>, error: Error) -> DdlStep {
    let subject = if filter.is_some() { Validated::Rows } else { Validated::OneRow };
    let query = first_row(build::table(table_name(catalog, table)), filter).into();
    DdlStep::Check { locked_tables: vec![table.clone()], query, owner: None, error, subject }
}

fn first_row(from: FromItem, filter: Option<Expr>) -> Query {
    Query { limit: Some(build::integer(1)), ..build::select([build::integer(1)], from, filter) }
}

/// Returns a query that has a row if a row of `from` satisfies `filter`, which looks for parents by `key` of `child`.
pub(crate) fn any_referencing_row(
    catalog: &Catalog,
    child: &Table,
    key: &ForeignKey,
    from: FromItem,
    filter: Expr,
) -> Query {
    let mut columns = child.columns.iter().filter(|column| key.columns.contains(&column.id));
    if columns.all(|column| catalog.collations().is_deterministic(column.collation.as_ref())) {
        return first_row(from, Some(filter));
    }
    // No query can search an index by a nondeterministic collation. With LIMIT, the planner would expect an early
    // result and scan the parent for each row. An aggregate needs all rows, so it gets a hash join.
    let having = Some(build::binary(build::call("count", [build::integer(1)]), ">", build::integer(0)));
    let targets = build::targets([build::integer(1)]);
    Query::from(Select { targets, from: vec![from], filter: Some(filter), having, ..Select::default() })
}

pub(crate) fn not_null(catalog: &Catalog, table: &RelationName, column: &str) -> DdlStep {
    DdlStep::Check {
        locked_tables: vec![table.clone()],
        query: first_row(build::table(table_name(catalog, table)), Some(build::is_null(build::column(column)))).into(),
        owner: None,
        error: contains_nulls(table, column),
        subject: Validated::NotNull(column.to_owned()),
    }
}

pub(crate) fn contains_nulls(table: &str, column: &str) -> Error {
    let message = format!("column \"{column}\" of relation \"{table}\" contains null values");
    Error::new(ErrorKind::NotNullViolation, message).table(table).column(column)
}

/// Returns a step that validates a CHECK constraint, given its stored text.
pub(crate) fn check(
    catalog: &Catalog,
    table: &RelationName,
    owner: &str,
    name: &str,
    expression: &str,
) -> Result<DdlStep> {
    let message = format!("check constraint \"{name}\" of relation \"{table}\" is violated by some row");
    let error = Error::new(ErrorKind::CheckViolation, message).table(table).constraint(name);
    let query = first_row(build::table(table_name(catalog, table)), Some(build::not(parse_expression(expression)?)));
    Ok(DdlStep::Check {
        locked_tables: vec![table.clone()],
        query: query.into(),
        owner: Some(owner.to_owned()),
        error,
        subject: Validated::Constraint(name.to_owned()),
    })
}

/// Makes the `step` that validates a CHECK constraint read only one row, for a condition that is the same in all.
pub(crate) fn limit_to_one_row(catalog: &Catalog, table: &Table, condition: &str, step: &mut DdlStep) -> Result<()> {
    let DdlStep::Check { query, subject, .. } = step else { return Ok(()) };
    let rows = build::select([parse_expression(condition)?], build::table(table_name(catalog, &table.name)), None);
    let first = FromItem::Subquery {
        query: Box::new(Query { limit: Some(build::integer(1)), ..rows }),
        alias: Some(Alias { name: "checked".into(), columns: vec!["result".into()] }),
        lateral: false,
    };
    *query = first_row(first, Some(build::not(build::column("result")))).into();
    *subject = Validated::OneRow;
    Ok(())
}

/// Returns true if a valid CHECK constraint says that a column has no NULL. Other clients can write to an external
/// table, so its constraints prove nothing.
pub(crate) fn is_proven_not_null(catalog: &Catalog, table: &Table, column: &str) -> bool {
    let condition = build::is_not_null(build::column(column)).to_string();
    schema::is_embedded(catalog, table)
        && table.leaderless().is_none()
        && table.checks.iter().any(|check| !check.not_valid && check.expression == condition)
}

/// Returns false for a constraint that is NOT VALID.
pub(crate) fn is_valid(table: &Table, name: &str) -> bool {
    !table.checks.iter().any(|check| check.name == name && check.not_valid)
        && !table.foreign_keys.iter().any(|key| key.name == name && key.options.not_valid)
}

/// Returns a step that validates a CHECK constraint or foreign key of the catalog, and `None` for other constraints.
/// The expression of a CHECK constraint runs as `role`.
pub(crate) fn constraint(catalog: &Catalog, table: &Table, name: &str, role: &str) -> Result<Option<DdlStep>> {
    let rows = table.name.sibling(table.partition_member(name).map_or(table.name.as_str(), |member| &member.fragment));
    if let Some(found) = table.checks.iter().find(|check| check.name == name) {
        let mut step = check(catalog, &rows, role, name, &found.expression)?;
        if let Some(column) = partition_not_null::column_of(table, found)
            && let DdlStep::Check { error, .. } = &mut step
        {
            *error = contains_nulls(&rows, &column);
        }
        return Ok(Some(step));
    }
    let key = table.foreign_keys.iter().find(|key| key.name == name);
    Ok(key.and_then(|key| Some(foreign_key(catalog, table, &rows, catalog.tables().get(&key.parent)?, key))))
}

/// Returns the condition that a row of `child` references a row of `parent`. Each table comes with its alias.
pub(crate) fn reference_condition(
    catalog: &Catalog,
    (child, child_alias): (&Table, &str),
    (parent, parent_alias): (&Table, &str),
    key: &ForeignKey,
) -> Expr {
    let pairs = column_pairs(child, parent, key).into_iter();
    build::and(pairs.map(|(own, referenced)| equality(catalog, (own, child_alias), (referenced, parent_alias))))
}

/// Returns each referencing column with the column that it references.
fn column_pairs<'t>(child: &'t Table, parent: &'t Table, key: &ForeignKey) -> Vec<(&'t Column, &'t Column)> {
    let pairs = key.columns.iter().zip(&key.parent_columns);
    let positions = pairs.filter_map(|(own, referenced)| child.position(*own).zip(parent.position(*referenced)));
    positions.map(|(own, referenced)| (&child.columns[own], &parent.columns[referenced])).collect()
}

fn equality(
    catalog: &Catalog,
    (own, child_alias): (&Column, &str),
    (referenced, parent_alias): (&Column, &str),
) -> Expr {
    let value = build::qualified_column(child_alias, &own.name);
    // The referenced type decides whether trailing spaces count, but `=` alone would choose the other type here.
    let value = match (&own.ty, &referenced.ty) {
        (SqlType::Text, _) if is_padded(referenced) && !catalog.objects().needs_sort_key(own) => cast(value, "bpchar"),
        (_, SqlType::Varchar(_)) if is_padded(own) => cast(value, "text"),
        _ => value,
    };
    build::binary(build::qualified_column(parent_alias, &referenced.name), "=", value)
}

/// Like [`equality`], but accepts only the rows that writes will find. They may compare stored sort keys, in which the
/// child's trailing spaces count even if it references a `char` column.
fn enforced_equality(catalog: &Catalog, own: &Column, referenced: &Column) -> Expr {
    if catalog.objects().needs_sort_key(own) && is_padded(referenced) && !is_padded(own) && own.has_stored_equality() {
        build::binary(sort_key("parent", &referenced.name), "=", sort_key("child", &own.name))
    } else {
        equality(catalog, (own, "child"), (referenced, "parent"))
    }
}

/// Returns true if the trailing spaces in a column's strings are insignificant.
fn is_padded(column: &Column) -> bool {
    column.ty.is_char() || column.is_bpchar()
}

fn sort_key(alias: &str, column: &str) -> Expr {
    let mut expr = build::call("equality_key", [build::qualified_column(alias, column)]);
    if let ExprKind::Call(call) = &mut expr.kind {
        call.name.qualifiers.push("atoll".into());
    }
    expr
}

fn cast(operand: Expr, builtin_type: &str) -> Expr {
    let name = build::qualified_name("pg_catalog", builtin_type);
    let target = TypeName { name, modifiers: vec![], array_bounds: vec![], set_of: false };
    ExprKind::Cast { operand: Box::new(operand), target: Box::new(target) }.into()
}

/// `rows` is the name of `child`, or of the only fragment to which the key applies.
pub(crate) fn foreign_key(
    catalog: &Catalog,
    child: &Table,
    rows: &RelationName,
    parent: &Table,
    key: &ForeignKey,
) -> DdlStep {
    let own = || column_names(child, &key.columns).into_iter().map(|name| build::qualified_column("child", &name));
    let pairs = column_pairs(child, parent, key).into_iter();
    let is_parent = build::and(pairs.map(|(column, referenced)| enforced_equality(catalog, column, referenced)));
    let from = build::aliased_table(table_name(catalog, &parent.name), "parent");
    let has_parent = build::exists(build::select([build::integer(1)], from, Some(is_parent)));
    let present = own().map(build::is_not_null);
    let has_key = if key.options.match_full { ExprKind::Or(present.collect()).into() } else { build::and(present) };
    let is_orphan = build::and([has_key, build::not(has_parent)]);

    let message = format!("insert or update on table \"{rows}\" violates foreign key constraint \"{}\"", key.name);
    let error = Error::new(ErrorKind::ForeignKeyViolation, message).table(rows).constraint(&key.name);
    let children = build::aliased_table(table_name(catalog, rows), "child");
    DdlStep::Check {
        locked_tables: vec![child.name.clone(), parent.name.clone()],
        query: any_referencing_row(catalog, child, key, children, is_orphan).into(),
        owner: None,
        error: error.routine("ri_ReportViolation"),
        subject: Validated::Constraint(key.name.clone()),
    }
}
