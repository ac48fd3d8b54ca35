//! GROUP BY and grouping sets, and the rewriting of expressions that are evaluated after grouping.
//!
//! Invariant: after [`Grouping::rewrite`], an expression reads no input column of its query. It reads grouping keys and
//! aggregates instead.

use super::ordering;
use super::query::Target;
use crate::algebra::{Aggregate, ColumnId, Expr, ExprKind, Relation};
use crate::bind::binder::{Binder, Role, error_at};
use crate::bind::clause::Clause;
use crate::bind::{annotations, lenient};
use crate::stack;
use crate::syntax::tree::{self, GroupItem, Position};
use atoll_model::{Error, ErrorKind, Result};
use std::collections::BTreeSet;

const MAX_GROUPING_SETS: usize = 4096;
const MAX_CUBE_ELEMENTS: usize = 12;

/// A grouping set, as indexes of targets.
type Set = BTreeSet<usize>;

/// The grouping sets of a query. A query without GROUP BY has none.
pub(crate) struct GroupBy(Vec<Set>);

impl GroupBy {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the targets that are in any set.
    pub fn keys(&self) -> impl Iterator<Item = usize> + use<> {
        self.0.iter().flatten().copied().collect::<Set>().into_iter()
    }
}

pub(super) fn bind(
    b: &mut Binder<'_>,
    select: &tree::Select,
    targets: &mut Vec<Target>,
    visible: usize,
) -> Result<GroupBy> {
    if select.group_by.is_empty() {
        return Ok(GroupBy(Vec::new()));
    }
    if lenient::groups_by_all(b, select)? {
        let reads = |index: usize, role: Role| b.columns.is_read_by(&targets[index].expr, b.scopes.level(), role);
        let is_key = |index: &usize| {
            reads(*index, Role::Input) && !reads(*index, Role::Aggregate) && !reads(*index, Role::Window)
        };
        return Ok(GroupBy(vec![(0..visible).filter(is_key).collect()]));
    }
    let mut expander = Expander { b, targets, visible };
    let mut sets = vec![Set::new()];
    for item in &select.group_by {
        sets = product(&sets, &expander.item(item)?)?;
    }
    if select.group_distinct {
        sets.sort();
        sets.dedup();
    }
    Ok(GroupBy(sets))
}

fn check_count(sets: usize) -> Result<()> {
    if sets > MAX_GROUPING_SETS {
        let message = format!("too many grouping sets present (maximum {MAX_GROUPING_SETS})");
        return Err(Error::new(ErrorKind::StatementTooComplex, message));
    }
    Ok(())
}

fn product(left: &[Set], right: &[Set]) -> Result<Vec<Set>> {
    check_count(left.len() * right.len())?;
    Ok(left.iter().flat_map(|left| right.iter().map(move |right| left | right)).collect())
}

/// Expands the items of GROUP BY into grouping sets.
struct Expander<'a, 'b> {
    b: &'a mut Binder<'b>,
    targets: &'a mut Vec<Target>,
    visible: usize,
}

impl Expander<'_, '_> {
    fn item(&mut self, item: &GroupItem) -> Result<Vec<Set>> {
        let mut sets = vec![Set::new()];
        match item {
            GroupItem::Empty => {}
            GroupItem::Expr(expr) => sets = vec![self.keys(expr)?],
            GroupItem::Rollup(elements) => {
                check_count(elements.len() + 1)?;
                for element in elements {
                    sets.insert(0, &sets[0] | &self.keys(element)?);
                }
            }
            GroupItem::Cube(elements) => {
                if elements.len() > MAX_CUBE_ELEMENTS {
                    let message = format!("CUBE is limited to {MAX_CUBE_ELEMENTS} elements");
                    return Err(Error::new(ErrorKind::TooManyColumns, message));
                }
                for element in elements {
                    sets = product(&sets, &[self.keys(element)?, Set::new()])?;
                }
            }
            GroupItem::Sets(items) => {
                sets.clear();
                for item in items {
                    sets.extend(stack::grow(|| self.item(item))?);
                    check_count(sets.len())?;
                }
            }
        }
        Ok(sets)
    }

    /// Binds an expression, or a list of them in parentheses.
    fn keys(&mut self, key: &tree::Expr) -> Result<Set> {
        if let tree::ExprKind::Row { fields, explicit: false } = &key.kind {
            return fields.iter().try_fold(Set::new(), |set, field| Ok(&set | &stack::grow(|| self.keys(field))?));
        }
        let index = ordering::find_target(self.b, Clause::GroupBy, key, self.targets, self.visible)?;
        let expr = &self.targets[index].expr;
        for (role, kind, what) in
            [(Role::Aggregate, ErrorKind::Grouping, "aggregate"), (Role::Window, ErrorKind::Windowing, "window")]
        {
            if self.b.columns.is_read_by(expr, self.b.scopes.level(), role) {
                return Err(error_at(expr.position, kind, format!("{what} functions are not allowed in GROUP BY")));
            }
        }
        lenient::check_comparable(self.b, &expr.ty, "an equality", key.position)?;
        Ok(Set::from([index]))
    }
}

/// The keys of a grouped query.
pub(crate) struct Grouping {
    keys: Vec<(ColumnId, Expr)>,
    /// The number of keys that GROUP BY names. The others are columns that depend on a primary key among these.
    declared: usize,
    sets: Vec<Vec<usize>>,
    /// The columns of the tables whose primary key is in every set.
    dependent: BTreeSet<ColumnId>,
}

impl Grouping {
    /// Takes the keys out of the targets.
    pub fn new(b: &mut Binder<'_>, group_by: GroupBy, targets: &mut [Target]) -> Result<Grouping> {
        let indexes: Vec<usize> = group_by.keys().collect();
        let in_every_set = indexes.iter().filter(|index| group_by.0.iter().all(|set| set.contains(index)));
        let common: Vec<ColumnId> = in_every_set.filter_map(|index| targets[*index].expr.as_column()).collect();
        let dependent = b.scopes.current().aggregates.columns_determined_by(&common);
        let as_keys = |set: &Set| (0..indexes.len()).filter(|key| set.contains(&indexes[*key])).collect();
        let sets = if group_by.is_empty() { vec![Vec::new()] } else { group_by.0.iter().map(as_keys).collect() };
        let mut grouping = Grouping { keys: Vec::new(), declared: indexes.len(), sets, dependent };
        for index in indexes {
            let expr = &mut targets[index].expr;
            let column = grouping.add_key(b, expr.clone());
            if varies(b, expr) || expr.as_column().is_none() {
                *expr = b.columns.reference(column, expr.position);
            }
        }
        Ok(grouping)
    }

    fn add_key(&mut self, b: &mut Binder<'_>, expr: Expr) -> ColumnId {
        let column = b.columns.add(expr.ty.clone(), b.scopes.level(), Role::Aggregate);
        b.columns.info_mut(column).origin = expr.as_column().and_then(|source| b.columns.info(source).origin.clone());
        self.keys.push((column, expr));
        column
    }

    /// Replaces the parts of `expr` that equal a key with that key's column.
    pub fn rewrite(&mut self, b: &mut Binder<'_>, expr: &mut Expr) -> Result<()> {
        self.replace(b, expr, false)
    }

    /// Within a subquery, only keys that are plain columns are recognized.
    fn replace(&mut self, b: &mut Binder<'_>, expr: &mut Expr, in_subquery: bool) -> Result<()> {
        let definition = |key: &Expr| b.columns.info(key.as_column()?).definition.as_ref();
        let is_match = |(_, key): &&(ColumnId, Expr)| key == expr || definition(key) == Some(expr);
        if !in_subquery
            && varies(b, expr)
            && let Some((column, _)) = self.keys.iter().find(is_match)
        {
            expr.kind = ExprKind::Column(*column);
            return Ok(());
        }
        if let Some(column) = expr.as_column().filter(|column| !in_subquery && is_input(b, *column))
            && let Some(definition) = &b.columns.info(column).definition
        {
            *expr = definition.clone();
            return b.nested(1, |b| self.replace(b, expr, false));
        }
        let position = expr.position;
        let mut result = Ok(());
        match &mut expr.kind {
            ExprKind::Column(column) => *column = self.key_column(b, *column, position, in_subquery)?,
            ExprKind::Subquery(subquery) if subquery.outer_columns.iter().any(|column| is_input(b, *column)) => {
                subquery.relation.walk_exprs_mut(&mut |expr| {
                    if result.is_ok() {
                        result = self.replace(b, expr, true);
                    }
                });
                for column in &mut subquery.outer_columns {
                    *column = self.key_column(b, *column, position, true).unwrap_or(*column);
                }
            }
            _ => {}
        }
        expr.for_each_operand_mut(&mut |operand| {
            if result.is_ok() {
                result = stack::grow(|| self.replace(b, operand, in_subquery));
            }
        });
        result
    }

    /// Returns the column that has the value of `column` after grouping.
    fn key_column(
        &mut self,
        b: &mut Binder<'_>,
        column: ColumnId,
        position: Position,
        in_subquery: bool,
    ) -> Result<ColumnId> {
        if !is_input(b, column) {
            return Ok(column);
        }
        if let Some((key, _)) = self.keys.iter().find(|(_, key)| key.as_column() == Some(column)) {
            return Ok(*key);
        }
        if self.dependent.contains(&column) {
            annotations::dependent_column(b, column);
            self.sets.iter_mut().for_each(|set| set.push(self.keys.len()));
            return Ok(self.add_key(b, b.columns.reference(column, position)));
        }
        let name = b.columns.info(column).label.as_ref().map_or("*".into(), |(item, name)| format!("{item}.{name}"));
        let message = if in_subquery {
            format!("subquery uses ungrouped column \"{name}\" from outer query")
        } else {
            format!("column \"{name}\" must appear in the GROUP BY clause or be used in an aggregate function")
        };
        Err(error_at(position, ErrorKind::Grouping, message))
    }

    /// Builds the operator, with the aggregates that the current query has collected.
    pub fn into_operator(mut self, b: &mut Binder<'_>, input: Relation) -> Result<Relation> {
        let (mut calls, groupings) = std::mem::take(&mut b.scopes.current().aggregates).finish()?;
        calls.iter_mut().flat_map(|(_, call)| &mut call.direct_arguments).try_for_each(|expr| self.rewrite(b, expr))?;
        let key_index = |argument: &Expr| {
            self.keys[..self.declared].iter().position(|(_, key)| key == argument).ok_or_else(|| {
                let message = "arguments to GROUPING must be grouping expressions of the associated query level";
                error_at(argument.position, ErrorKind::Grouping, message)
            })
        };
        let groupings = groupings
            .into_iter()
            .map(|(column, arguments)| Ok((column, arguments.iter().map(key_index).collect::<Result<_>>()?)))
            .collect::<Result<_>>()?;
        // Without keys and aggregates, the result does not depend on the input.
        let input = if self.keys.is_empty() && calls.is_empty() { Relation::Unit } else { input };
        Ok(Relation::Aggregate(
            input.into(),
            Box::new(Aggregate { keys: self.keys, sets: self.sets, calls, groupings }),
        ))
    }
}

/// Returns false for a constant, a parameter and a column of an enclosing query. They keep their value in a grouping
/// set that omits them.
fn varies(b: &Binder<'_>, expr: &Expr) -> bool {
    match expr.kind {
        ExprKind::Constant(_) | ExprKind::Parameter(_) => false,
        ExprKind::Column(column) => b.columns.info(column).level == b.scopes.level(),
        _ => true,
    }
}

/// Returns true if the column is an input of the current query, which grouping hides.
fn is_input(b: &Binder<'_>, column: ColumnId) -> bool {
    let info = b.columns.info(column);
    info.level == b.scopes.level() && info.role == Role::Input
}
