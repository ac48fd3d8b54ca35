//! Constraints and their columns. The standard has no exclusion constraints.

use crate::catalogs::constraints::{self, columns};
use crate::catalogs::declare::{declare, list};
use crate::catalogs::table::{Context, Declaration};
use crate::system::addresses::domain_checks;
use crate::system::members::{ConstraintEntry, ConstraintKind, IndexEntry, TableEntry};
use crate::system::print;
use atoll_model::{ColumnId, Deferral};

pub(super) fn tables() -> Vec<Declaration> {
    let of_tables = declare! { table_constraints(cx) for own in of_kinds(cx, "pufc") =>
        constraint_catalog: text = cx.database(), constraint_schema: text = schema(cx, own.owner),
        constraint_name: text = &own.name, table_catalog: text = cx.database(),
        table_schema: text = schema(cx, own.owner), table_name: text = &own.owner.name(),
        constraint_type: text = match own.code() {
            'p' => "PRIMARY KEY",
            'u' => "UNIQUE",
            'f' => "FOREIGN KEY",
            _ => "CHECK",
        },
        is_deferrable: text = !own.deferral().is_never(),
        initially_deferred: text = own.deferral() == Deferral::Deferred, enforced: text = true,
        nulls_distinct: text = match &own.kind {
            ConstraintKind::Index(index) if !index.is_primary => Some(!index.definition.nulls_not_distinct),
            _ => None,
        },
    };
    let of_domains = declare! { domain_constraints(cx)
        for (ty, check) in cx.types().flat_map(|ty| domain_checks(ty).iter().map(move |check| (ty, check))) =>
        constraint_catalog: text = cx.database(), constraint_schema: text = cx.schema(&ty.name),
        constraint_name: text = &check.name, domain_catalog: text = cx.database(),
        domain_schema: text = cx.schema(&ty.name), domain_name: text = &ty.name, is_deferrable: text = false,
        initially_deferred: text = false,
    };
    let checks = declare! { check_constraints(cx)
        for own in constraints::constraints(cx).iter().filter(|own| own.code == 'c') =>
        constraint_catalog: text = cx.database(), constraint_schema: text = cx.schema(&own.name),
        constraint_name: text = &own.name, check_clause: text = print::clause("(", own.condition(cx), ")"),
    };
    let references = declare! { referential_constraints(cx) for own in of_kinds(cx, "f") =>
        constraint_catalog: text = cx.database(), constraint_schema: text = schema(cx, own.owner),
        constraint_name: text = &own.name, unique_constraint_catalog: text = cx.database(),
        unique_constraint_schema: text = schema(cx, used_table(cx, &own)),
        unique_constraint_name: text = referenced(cx, &own).map(|index| index.name),
        match_option: text = own.foreign_key().map(|key| if key.options.match_full { "FULL" } else { "NONE" }),
        update_rule: text = own.foreign_key().map(|key| print::actions(key)[0].1),
        delete_rule: text = own.foreign_key().map(|key| print::actions(key)[1].1),
    };
    [of_tables, of_domains, checks, references].into_iter().chain(usage()).collect()
}

fn usage() -> [Declaration; 3] {
    let keys = declare! { key_column_usage(cx) for (own, position, column) in with_columns(cx, &of_kinds(cx, "puf")) =>
        constraint_catalog: text = cx.database(), constraint_schema: text = schema(cx, own.owner),
        constraint_name: text = &own.name, table_catalog: text = cx.database(),
        table_schema: text = schema(cx, own.owner), table_name: text = &own.owner.name(),
        column_name: text = own.owner.column_name(column), ordinal_position: int4 = position + 1,
        position_in_unique_constraint: int4 = referenced(cx, own).zip(own.foreign_key()).and_then(|(index, key)| {
            Some(index.definition.columns().position(|id| *id == key.parent_columns[position])? + 1)
        }),
    };
    let columns = declare! { constraint_column_usage(cx)
        for (own, position, column) in with_columns(cx, &of_kinds(cx, "pufc")) =>
        table_catalog: text = cx.database(), table_schema: text = schema(cx, used_table(cx, own)),
        table_name: text = &used_table(cx, own).name(),
        column_name: text =
            used_table(cx, own).column_name(own.foreign_key().map_or(column, |key| key.parent_columns[position])),
        constraint_catalog: text = cx.database(), constraint_schema: text = schema(cx, own.owner),
        constraint_name: text = &own.name,
    };
    let tables = declare! { constraint_table_usage(cx) for own in of_kinds(cx, "puf") =>
        table_catalog: text = cx.database(), table_schema: text = schema(cx, used_table(cx, &own)),
        table_name: text = &used_table(cx, &own).name(), constraint_catalog: text = cx.database(),
        constraint_schema: text = schema(cx, own.owner), constraint_name: text = &own.name,
    };
    [keys, columns, tables]
}

/// Returns the constraints whose `contype` is among `kinds`.
fn of_kinds<'a>(cx: &Context<'a>, kinds: &str) -> Vec<ConstraintEntry<'a>> {
    list(cx.entries().flat_map(TableEntry::constraints).filter(|own| kinds.contains(own.code())))
}

fn with_columns<'c, 'a>(
    cx: &Context<'_>,
    constraints: &'c [ConstraintEntry<'a>],
) -> Vec<(&'c ConstraintEntry<'a>, usize, ColumnId)> {
    list(constraints.iter().flat_map(|own| columns(cx, own).into_iter().enumerate().map(move |(at, id)| (own, at, id))))
}

fn schema<'a>(cx: &Context<'a>, entry: TableEntry<'_>) -> &'a str {
    cx.schema(&entry.table.name)
}

fn referenced<'a>(cx: &Context<'a>, constraint: &ConstraintEntry<'_>) -> Option<IndexEntry<'a>> {
    IndexEntry::referenced_by(cx.reader.catalog, constraint.foreign_key()?)
}

/// Returns the table that a foreign key references, and any other constraint's own table.
fn used_table<'a>(cx: &Context<'a>, constraint: &ConstraintEntry<'a>) -> TableEntry<'a> {
    constraint
        .foreign_key()
        .and_then(|key| TableEntry::find(cx.reader.catalog, key.parent.0))
        .unwrap_or(constraint.owner)
}
