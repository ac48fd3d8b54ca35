//! The SEARCH and CYCLE clauses of a recursive common table.
//!
//! Invariant: the clauses append their columns in the order search sequence, cycle mark, cycle path. The recursive term
//! first passes these through from the row that it read, and they are then advanced.

use super::query::{Output, Target};
use crate::algebra::{Expr, ExprKind};
use crate::bind::binder::{Binder, error_at};
use crate::bind::calls::operator;
use crate::bind::clause::{self, Clause};
use crate::bind::expressions::{constructor, indirection};
use crate::bind::typing::coerce;
use crate::catalog::TypeId;
use crate::syntax::tree::{self, FromItem, Name, Position, QueryBody};
use crate::types::Field;
use atoll_model::{Error, ErrorKind, Result};
use std::borrow::Cow;

/// The clauses of one table. Keys are indexes of its columns.
pub(crate) struct Tracking {
    search: Option<Search>,
    cycle: Option<Cycle>,
    /// The names of the appended columns.
    names: Vec<Name>,
}

struct Search {
    keys: Vec<usize>,
    breadth_first: bool,
}

struct Cycle {
    keys: Vec<usize>,
    /// The mark of a row that closes a cycle, and that of other rows.
    marks: [Expr; 2],
}

impl Tracking {
    pub fn bind(b: &mut Binder<'_>, table: &tree::CommonTable, fields: &[Field]) -> Result<Tracking> {
        let mut tracking = Tracking { search: None, cycle: None, names: Vec::new() };
        if let Some(clause) = &table.search {
            let keys = key_indexes(&clause.columns, fields, "search", clause.position)?;
            tracking.search = Some(Search { keys, breadth_first: clause.breadth_first });
            tracking.names.push(clause.sequence_column.clone());
        }
        if let Some(clause) = &table.cycle {
            let mut marks = match &clause.marks {
                Some((mark, default)) => {
                    [clause::bind_in(b, Clause::Default, mark)?, clause::bind_in(b, Clause::Default, default)?]
                }
                None => [true, false].map(|mark| Expr::constant(mark, TypeId::BOOL)),
            };
            let ty = coerce::unify(b, &mut marks.each_mut(), "CYCLE")?;
            coerce::check_comparable(&ty, "an equality", clause.position)?;
            tracking.cycle =
                Some(Cycle { keys: key_indexes(&clause.columns, fields, "cycle", clause.position)?, marks });
            tracking.names.extend([clause.mark_column.clone(), clause.path_column.clone()]);
        }
        for (index, name) in tracking.names.iter().enumerate() {
            if tracking.names[..index].contains(name) || fields.iter().any(|field| field.name == *name) {
                let message = format!("column name \"{name}\" of SEARCH or CYCLE is already used in the WITH query");
                return Err(error_at(table.name.position, ErrorKind::Syntax, message));
            }
        }
        Ok(tracking)
    }

    /// Appends the first values of the columns to the non-recursive term.
    pub fn extend_initial(&self, initial: &mut Output) -> Result<()> {
        let mut values = Vec::new();
        if let Some(Search { keys, breadth_first }) = &self.search {
            let depth = breadth_first.then(|| Expr::constant(0_i64, TypeId::INT8));
            let row = key_row(depth, keys, initial)?;
            values.push(if *breadth_first { row } else { path_of(row)? });
        }
        if let Some(Cycle { keys, marks: [_, default] }) = &self.cycle {
            values.extend([default.clone(), path_of(key_row(None, keys, initial)?)?]);
        }
        initial.targets.extend(self.names.iter().cloned().zip(values).map(|(name, expr)| Target { name, expr }));
        Ok(())
    }

    /// Returns the recursive term with the columns appended to its select list.
    pub fn pass_through<'a>(&self, table: &tree::CommonTable, step: &'a tree::Query) -> Result<Cow<'a, tree::Query>> {
        if self.names.is_empty() {
            return Ok(Cow::Borrowed(step));
        }
        let mut step = step.clone();
        let QueryBody::Select(select) = &mut step.body else {
            return Err(Error::new(
                ErrorKind::Syntax,
                "with a SEARCH or CYCLE clause, the right side of the UNION must be a SELECT",
            ));
        };
        let name = &table.name.name;
        let alias = find_alias(&select.from, name).ok_or_else(|| {
            Error::unsupported(format!(
                "with a SEARCH or CYCLE clause, the recursive reference to WITH query \"{name}\" must be at the top level of \
                 its right-hand SELECT"
            ))
        })?;
        select.targets.extend(self.names.iter().map(|column| {
            let kind = tree::ExprKind::Column(vec![alias.clone(), column.clone()]);
            tree::Target { expr: tree::Expr { kind, position: table.name.position }, alias: None }
        }));
        Ok(Cow::Owned(step))
    }

    /// Advances the columns that the recursive term passed through, which start at index `first`.
    pub fn extend_step(&self, b: &mut Binder<'_>, step: Output, first: usize) -> Result<Output> {
        if self.names.is_empty() {
            return Ok(step);
        }
        let mut step = step.project(b)?.reopen(b);
        let mut previous = step.targets.split_off(first).into_iter().map(|target| target.expr);
        let symbol = |symbol| operator::named(symbol, Position::default());
        let mut values = Vec::new();
        if let Some((search, sequence)) = self.search.as_ref().and_then(|search| Some((search, previous.next()?))) {
            values.push(if search.breadth_first {
                let depth = vec![indirection::field(sequence, 0), Expr::constant(1_i64, TypeId::INT8)];
                key_row(Some(operator::apply(b, &symbol("+"), depth)?), &search.keys, &step)?
            } else {
                operator::apply(b, &symbol("||"), vec![sequence, path_of(key_row(None, &search.keys, &step)?)?])?
            });
        }
        if let (Some(Cycle { keys, marks: [mark, default] }), Some(old_mark), Some(path)) =
            (&self.cycle, previous.next(), previous.next())
        {
            let row = key_row(None, keys, &step)?;
            let is_repeated = operator::over_array(b, &symbol("="), row.clone(), path.clone(), false)?;
            let choice = ExprKind::Case(vec![(is_repeated, mark.clone())], Box::new(default.clone()));
            values.push(Expr::new(choice, mark.ty.clone(), Position::default()));
            values.push(operator::apply(b, &symbol("||"), vec![path, path_of(row)?])?);
            step.relation =
                step.relation.filter(Some(operator::apply(b, &symbol("<>"), vec![old_mark, mark.clone()])?));
        }
        step.targets.extend(self.names.iter().cloned().zip(values).map(|(name, expr)| Target { name, expr }));
        Ok(step)
    }
}

fn key_indexes(names: &[Name], fields: &[Field], clause: &str, position: Position) -> Result<Vec<usize>> {
    let mut indexes = Vec::new();
    for name in names {
        let index = fields.iter().position(|field| field.name == *name).ok_or_else(|| {
            error_at(position, ErrorKind::Syntax, format!("{clause} column \"{name}\" not in WITH query column list"))
        })?;
        if indexes.contains(&index) {
            let message = format!("{clause} column \"{name}\" specified more than once");
            return Err(error_at(position, ErrorKind::DuplicateColumn, message));
        }
        indexes.push(index);
    }
    Ok(indexes)
}

/// Returns a row value with the depth, if there is one, and the key columns of `term`.
fn key_row(depth: Option<Expr>, keys: &[usize], term: &Output) -> Result<Expr> {
    let fields = depth.into_iter().chain(keys.iter().map(|key| term.targets[*key].expr.clone()));
    constructor::row_of(fields.collect(), Position::default())
}

/// Returns a path with one row.
fn path_of(row: Expr) -> Result<Expr> {
    let ty = coerce::array_type(&row.ty, Position::default())?;
    Ok(constructor::array_of(vec![row], ty))
}

/// Returns the name under which FROM refers to the table `name`.
fn find_alias(from: &[FromItem], name: &Name) -> Option<Name> {
    let mut pending: Vec<&FromItem> = from.iter().collect();
    while let Some(item) = pending.pop() {
        match item {
            FromItem::Table { table, alias, .. } if table.name.qualifiers.is_empty() && table.name.name == *name => {
                return Some(alias.as_ref().map_or(name, |alias| &alias.name).clone());
            }
            FromItem::Join(join) => pending.extend([&join.left, &join.right]),
            _ => {}
        }
    }
    None
}
