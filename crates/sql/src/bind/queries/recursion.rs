//! Recursive common tables.
//!
//! Invariant: the non-recursive term determines the column types. The recursive term reads the table exactly once, and
//! only where more rows in the table cannot remove rows from its result.

use super::query;
use super::search_cycle::Tracking;
use super::with::{self, State};
use crate::algebra::{Recursion, Relation, SetOperator};
use crate::bind::binder::{Binder, error_at};
use crate::syntax::tree::{self, Dml, QueryBody};
use crate::types::{Field, NO_MODIFIER};
use atoll_model::{ErrorKind, Result};

/// Runs `bind` for a construct that must not contain a recursive reference, if `construct` names one.
pub(crate) fn behind_barrier<T>(
    b: &mut Binder<'_>,
    construct: Option<&'static str>,
    bind: impl FnOnce(&mut Binder<'_>) -> T,
) -> T {
    let outer = b.scopes.current().recursion_barrier;
    b.scopes.current().recursion_barrier = construct.or(outer);
    let result = bind(b);
    b.scopes.current().recursion_barrier = outer;
    result
}

/// Binds a common table that refers to itself. `entry` is its index among those of the current query.
pub(super) fn bind(b: &mut Binder<'_>, table: &tree::CommonTable, entry: usize) -> Result<(Relation, Vec<Field>)> {
    let (query, all, initial, step) = split(table)?;
    let level = b.scopes.level();
    let id = b.new_common_table();
    let set_state = |b: &mut Binder<'_>, state| b.scopes.at(level).common_tables[entry].state = state;
    b.in_query(|b| {
        set_state(b, State::InInitialTerm);
        let common_tables = with::bind(b, query.with.as_ref())?;
        let initial = query::bind(b, initial, None)?.project(b)?;
        let mut fields = with::fields(b, table, &initial)?;
        let declared = fields.len();
        let tracking = Tracking::bind(b, table, &fields)?;
        let mut initial = initial.reopen(b);
        tracking.extend_initial(&mut initial)?;
        let added = initial.targets[declared..].iter();
        fields.extend(added.map(|target| Field { name: target.name.clone(), ty: target.expr.ty.clone() }));

        set_state(b, State::InRecursiveTerm { id, fields: fields.clone(), hidden: fields.len() - declared, referenced: false });
        let mut step = query::bind(b, &*tracking.pass_through(table, step)?, None)?;
        let columns = query::match_columns(b, &mut initial, &mut step, "UNION", !all)?;
        let columns: Vec<_> = columns.into_iter().map(|(_, column)| column).collect();
        for (number, (field, column)) in (1..).zip(fields.iter().zip(&columns)) {
            let overall = &b.columns.info(*column).ty;
            if (overall.id != field.ty.id || (field.ty.domain().is_some() && !overall.is_same(&field.ty))) || (overall.modifier != field.ty.modifier && field.ty.modifier != NO_MODIFIER) {
                let message = format!(
                    "recursive query \"{}\" column {number} has type {} in non-recursive term but type {overall} overall",
                    table.name.name, field.ty
                );
                return Err(error_at(table.name.position, ErrorKind::DatatypeMismatch, message)
                    .hint("Cast the output of the non-recursive term to the correct type."));
            }
        }
        let step = tracking.extend_step(b, step, declared)?;
        let initial = initial.project(b)?.relation.into();
        let step = step.project(b)?.relation.into();
        let mut relation = Relation::Recursion(Box::new(Recursion { id, initial, step, distinct: !all, columns }));
        if !common_tables.is_empty() {
            relation = Relation::With(relation.into(), common_tables);
        }
        Ok((relation, fields))
    })
}

/// Returns the query of a recursive table, whether it is UNION ALL, and its two terms.
fn split(table: &tree::CommonTable) -> Result<(&tree::Query, bool, &tree::Query, &tree::Query)> {
    let tree::Identifier { name, position } = &table.name;
    let invalid =
        |problem| error_at(*position, ErrorKind::InvalidRecursion, format!("recursive query \"{name}\" {problem}"));
    let Dml::Query(query) = &table.statement else {
        return Err(invalid("must not contain data-modifying statements"));
    };
    let QueryBody::SetOperation { operator: SetOperator::Union, all, by_name: false, left, right } = &query.body else {
        return Err(invalid("does not have the form non-recursive-term UNION [ALL] recursive-term"));
    };
    let clauses = [
        (!query.order_by.is_empty(), "ORDER BY"),
        (query.offset.is_some(), "OFFSET"),
        (query.limit.is_some(), "LIMIT"),
        (!query.locking.is_empty() || !left.locking.is_empty() || !right.locking.is_empty(), "FOR UPDATE/SHARE"),
    ];
    if let Some((_, clause)) = clauses.iter().find(|(present, _)| *present) {
        let message = format!("{clause} in a recursive query is not implemented");
        return Err(error_at(*position, ErrorKind::NotSupported, message));
    }
    Ok((query, *all, left, right))
}
