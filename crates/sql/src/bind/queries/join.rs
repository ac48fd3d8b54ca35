//! Joins in FROM, with ON, USING and NATURAL.
//!
//! Invariant: a join offers its merged columns first, and then the other columns of its left and right inputs. The
//! inputs' own columns can then be reached only through their names.

use super::from::{self, Source};
use super::recursion;
use crate::algebra::{ColumnId, Expr, ExprKind, JoinKind, Relation};
use crate::bind::annotations;
use crate::bind::binder::Binder;
use crate::bind::calls::operator;
use crate::bind::clause::{self, Clause};
use crate::bind::scope::{self, Item, Visibility};
use crate::bind::typing::coerce;
use crate::catalog::TypeId;
use crate::syntax::tree::{self, JoinCondition, Name, Position};
use atoll_model::{Error, ErrorKind, Result};
use std::mem;

type Columns = Vec<(Name, ColumnId)>;

pub(super) fn bind(b: &mut Binder<'_>, join: &tree::Join) -> Result<Source> {
    let nullable =
        [matches!(join.kind, JoinKind::Right | JoinKind::Full), matches!(join.kind, JoinKind::Left | JoinKind::Full)];
    let mut left = side(b, &join.left, nullable[0])?;
    let visibility = if nullable[0] { Visibility::ForbiddenLateral } else { Visibility::Lateral };
    let items = &mut b.scopes.current().items;
    let earlier = items.len();
    items.extend(left.items.drain(..).map(|item| Item { visibility, ..item }));
    let mut right = side(b, &join.right, nullable[1])?;
    let mut items = b.scopes.current().items.split_off(earlier);
    scope::check_distinct_names(&items, &right.items)?;

    let mut inputs =
        [&items, &right.items].map(|items| items.last().map(|item| item.star_columns().to_vec()).unwrap_or_default());
    items.append(&mut right.items);
    items.iter_mut().for_each(|item| item.visibility = Visibility::Everywhere);
    let mut using = Using::default();
    let condition = match &join.condition {
        JoinCondition::Cross => Expr::conjunction(Vec::new()),
        JoinCondition::Natural => using.bind(b, join.kind, &common_names(&inputs), &mut inputs)?,
        JoinCondition::Using { columns, .. } => using.bind(b, join.kind, columns, &mut inputs)?,
        JoinCondition::On(condition) => {
            // The condition sees only the two inputs.
            mem::swap(&mut b.scopes.current().items, &mut items);
            let condition = clause::condition(b, Clause::JoinCondition, Some(condition));
            mem::swap(&mut b.scopes.current().items, &mut items);
            Expr::conjunction(condition?.into_iter().collect())
        }
    };

    annotations::join(b, join, &using.columns);
    items.retain(|item| item.name.is_some() && join.alias.is_none());
    items.iter_mut().for_each(|item| item.unqualified = false);
    if let JoinCondition::Using { alias: Some(alias), .. } = &join.condition
        && join.alias.is_none()
    {
        let item = Item { unqualified: false, ..Item::new(Some(alias.clone()), using.columns.clone()) };
        scope::check_distinct_names(&items, std::slice::from_ref(&item))?;
        items.push(item);
    }
    let columns: Columns = using.columns.into_iter().chain(inputs.into_iter().flatten()).collect();
    if columns.len() > i16::MAX as usize {
        return Err(Error::new(ErrorKind::ProgramLimit, format!("joins can have at most {} columns", i16::MAX)));
    }
    let mut item = Item::new(None, columns);
    if let Some(alias) = &join.alias {
        b.scopes.current().locks.check_unlockable(&alias.name, "a join")?;
        item = from::declare(b, item, Some(alias))?;
    }
    items.push(item);
    left.locks.append(&mut right.locks);
    let relation = from::combine(left.relation, join.kind, right.relation, condition).map(using.computed);
    Ok(Source { relation, items, locks: left.locks })
}

/// Binds an input. If the join can replace its rows with NULLs, its items get a column that shows when it did.
fn side(b: &mut Binder<'_>, syntax: &tree::FromItem, nullable: bool) -> Result<Source> {
    let mut source = recursion::behind_barrier(b, nullable.then_some("an outer join"), |b| from::item(b, syntax))?;
    if !nullable {
        return Ok(source);
    }
    if let Some(lock) = source.locks.first() {
        let clause = lock.strength;
        return Err(Error::unsupported(format!("{clause} cannot be applied to the nullable side of an outer join")));
    }
    let presence = match &source.relation {
        Relation::Scan(scan) => scan.row_id,
        _ => {
            let column = b.new_column(TypeId::BOOL);
            source.relation = source.relation.map(vec![(column, Expr::constant(true, TypeId::BOOL))]);
            column
        }
    };
    for item in source.items.iter_mut().filter(|item| item.presence.is_none()) {
        item.presence = Some(presence);
        // Whether a table's row is present follows from its primary key.
        let first = item.columns.first().map(|(_, column)| column);
        let tables = b.scopes.current().aggregates.primary_keys.iter_mut();
        tables.filter(|(_, all)| all.first() == first).for_each(|(_, all)| all.push(presence));
    }
    Ok(source)
}

fn common_names([left, right]: &[Columns; 2]) -> Vec<Name> {
    left.iter().map(|(name, _)| name).filter(|name| right.iter().any(|(other, _)| other == *name)).cloned().collect()
}

/// The columns that USING or NATURAL merges.
#[derive(Default)]
struct Using {
    columns: Columns,
    /// The merged columns that are not simply a column of one input.
    computed: Vec<(ColumnId, Expr)>,
}

impl Using {
    /// Merges the named columns, removes them from the inputs, and returns the join condition.
    fn bind(&mut self, b: &mut Binder<'_>, kind: JoinKind, names: &[Name], inputs: &mut [Columns; 2]) -> Result<Expr> {
        let position = Position::default();
        let mut conditions = Vec::new();
        for name in names {
            if self.columns.iter().any(|(merged, _)| merged == name) {
                let message = format!("column name \"{name}\" appears more than once in USING clause");
                return Err(Error::new(ErrorKind::DuplicateColumn, message));
            }
            let pair = [take_column(&mut inputs[0], name, "left")?, take_column(&mut inputs[1], name, "right")?];
            let pair = pair.map(|column| b.read(column, position));
            let merged = merge(b, kind, pair.clone()).map_err(Error::without_position)?;
            let column = merged.as_column().unwrap_or_else(|| {
                let column = b.new_column(merged.ty.clone());
                let info = b.columns.info_mut(column);
                (info.label, info.definition) = (Some(("unnamed_join".into(), name.clone())), Some(merged.clone()));
                self.computed.push((column, merged));
                column
            });
            self.columns.push((name.clone(), column));
            conditions.push(
                operator::apply(b, &operator::named("=", position), pair.into()).map_err(Error::without_position)?,
            );
        }
        Ok(Expr::conjunction(conditions))
    }
}

fn take_column(columns: &mut Columns, name: &str, side: &str) -> Result<ColumnId> {
    let mut matches = columns.extract_if(.., |(candidate, _)| candidate == name);
    match (matches.next(), matches.next()) {
        (Some((_, column)), None) => Ok(column),
        (Some(_), Some(_)) => {
            let message = format!("common column name \"{name}\" appears more than once in {side} table");
            Err(Error::new(ErrorKind::AmbiguousColumn, message))
        }
        (None, _) => {
            let message = format!("column \"{name}\" specified in USING clause does not exist in {side} table");
            Err(Error::new(ErrorKind::UndefinedColumn, message))
        }
    }
}

/// Returns the value of a merged column.
fn merge(b: &mut Binder<'_>, kind: JoinKind, mut pair: [Expr; 2]) -> Result<Expr> {
    let ty = coerce::unify(b, &mut pair.each_mut(), "JOIN/USING")?;
    let [left, right] = pair;
    let is_unchanged = |expr: &Expr| expr.as_column().is_some() && expr.ty == ty;
    let value = match kind {
        JoinKind::Inner if !is_unchanged(&left) && is_unchanged(&right) => right,
        JoinKind::Inner | JoinKind::Left => left,
        JoinKind::Right => right,
        JoinKind::Full => Expr::new(ExprKind::Coalesce(vec![left, right]), ty.clone(), Position::default()),
    };
    coerce::explicitly(b, value, &ty, Position::default())
}
