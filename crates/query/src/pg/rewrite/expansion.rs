//! A bound on how much a statement grows while it is planned.
//!
//! Some rewrites copy an operand: `coalesce(a, b)` becomes `CASE WHEN a IS NOT NULL THEN a ELSE b END`. When such
//! forms are nested, planning takes exponential time and memory. This module estimates the growth in one pass.
//!
//! Invariant: a statement that passes expands to a size that is linear in its own.

use crate::syntax::{self, fold};
use atoll_model::{Error, ErrorKind, Result};
use datafusion::sql::sqlparser::ast::{
    BinaryOperator, Expr, FunctionArguments, ObjectName, Query, TableFactor, Visit, Visitor,
};
use std::collections::HashMap;
use std::ops::ControlFlow;

/// Expressions that any statement may expand to, plus [`GROWTH`] for each one that is written.
const BASE: usize = 500_000;
const GROWTH: usize = 16;

/// Most relations that a statement may read once its WITH queries are copied to the places that name them.
const MAX_READS: usize = 25_000;

/// Checks a tree's estimated size after expansion, and returns the number of expressions that it may grow to.
///
/// # Errors
/// [`too_complex`].
pub(super) fn check(tree: &impl Visit) -> Result<usize> {
    let mut estimator = Estimator::default();
    let _ = syntax::visit(tree, &mut estimator);
    if estimator.reads > MAX_READS {
        return Err(Error::new(ErrorKind::ProgramLimit, "statement is too complex")
            .detail(format!("With its WITH queries expanded, it reads more than {MAX_READS} relations."))
            .hint("Store intermediate results in a table."));
    }
    let allowed = BASE + GROWTH * estimator.written;
    if total(&estimator.done, |_| 1) > allowed { Err(too_complex()) } else { Ok(allowed) }
}

/// The error for a statement that expands beyond its allowance.
pub(super) fn too_complex() -> Error {
    Error::new(ErrorKind::ProgramLimit, "statement is too complex")
        .detail("It nests too many expressions whose operands are copied during planning.")
        .hint("Nest COALESCE, NULLIF, CASE, ANY, ALL and IN less deeply, or compute inner parts in a subquery.")
}

#[derive(Clone, Copy)]
struct Estimate {
    size: usize,
    has_between: bool,
}

#[derive(Default)]
struct Estimator {
    written: usize,
    /// Estimates of the finished nodes whose parents are still open.
    done: Vec<Estimate>,
    /// For each open node, where its children start in `done`.
    starts: Vec<usize>,
    /// Relations read so far.
    reads: usize,
    /// `reads` at the start of each open query.
    reads_before: Vec<usize>,
    /// The names of the WITH queries, by the address of their definition.
    definitions: HashMap<*const Query, String>,
    /// The relations that each WITH query reads.
    reads_by_name: HashMap<String, usize>,
}

impl Estimator {
    fn open(&mut self) -> ControlFlow<()> {
        self.written += 1;
        self.starts.push(self.done.len());
        ControlFlow::Continue(())
    }

    /// Replaces the children of the innermost open node by its own estimate.
    fn close(&mut self, estimate: impl FnOnce(&[Estimate]) -> Estimate) -> ControlFlow<()> {
        let start = self.starts.pop().unwrap_or_default();
        let estimate = estimate(&self.done[start..]);
        self.done.truncate(start);
        self.done.push(estimate);
        ControlFlow::Continue(())
    }
}

impl Visitor for Estimator {
    type Break = ();

    fn pre_visit_expr(&mut self, _: &Expr) -> ControlFlow<()> {
        self.open()
    }

    fn post_visit_expr(&mut self, expr: &Expr) -> ControlFlow<()> {
        self.close(|children| Estimate {
            size: total(children, |at| copies(expr, at, children[at])),
            has_between: match expr {
                Expr::Between { .. } => true,
                Expr::Subquery(_) | Expr::InSubquery { .. } | Expr::Exists { .. } => false,
                _ => children.iter().any(|child| child.has_between),
            },
        })
    }

    fn pre_visit_query(&mut self, query: &Query) -> ControlFlow<()> {
        for cte in query.with.iter().flat_map(|with| &with.cte_tables) {
            self.definitions.insert(std::ptr::from_ref::<Query>(&cte.query), fold(&cte.alias.name));
        }
        self.reads_before.push(self.reads);
        ControlFlow::Continue(())
    }

    fn post_visit_query(&mut self, query: &Query) -> ControlFlow<()> {
        let before = self.reads_before.pop().unwrap_or_default();
        if let Some(name) = self.definitions.remove(&std::ptr::from_ref(query)) {
            let reads = self.reads - before;
            self.reads_by_name.insert(name, reads.max(1));
            // They are counted where the query is named. One that is too large by itself stays counted.
            if reads <= MAX_READS {
                self.reads = before;
            }
        }
        ControlFlow::Continue(())
    }

    fn pre_visit_relation(&mut self, relation: &ObjectName) -> ControlFlow<()> {
        let name = relation.0.last().and_then(|part| part.as_ident()).map(fold);
        let reads = name.and_then(|name| self.reads_by_name.get(&name).copied());
        self.reads = self.reads.saturating_add(reads.unwrap_or(1));
        ControlFlow::Continue(())
    }

    fn pre_visit_table_factor(&mut self, _: &TableFactor) -> ControlFlow<()> {
        self.open()
    }

    fn post_visit_table_factor(&mut self, factor: &TableFactor) -> ControlFlow<()> {
        // A function in FROM may be called once for each of two columns.
        let is_call = matches!(
            factor,
            TableFactor::UNNEST { .. } | TableFactor::Function { .. } | TableFactor::Table { args: Some(_), .. }
        );
        self.close(|children| Estimate { size: total(children, |_| 1 + usize::from(is_call)), has_between: false })
    }
}

/// The size of a node with these children.
fn total(children: &[Estimate], copies: impl Fn(usize) -> usize) -> usize {
    children.iter().enumerate().map(|(at, child)| child.size.saturating_mul(copies(at))).fold(1, usize::saturating_add)
}

/// How often planning may copy, or walk, the operand at position `at`.
fn copies(parent: &Expr, at: usize, child: Estimate) -> usize {
    use BinaryOperator::{PGRegexIMatch, PGRegexMatch, PGRegexNotIMatch, PGRegexNotMatch};
    match parent {
        // `read::between` evaluates a nested operand once.
        Expr::Between { .. } if at == 0 && !child.has_between => 2,
        Expr::InList { expr, list, .. } if at == 0 && is_row(expr) => list.len(),
        Expr::InSubquery { .. } if at == 0 => 2,
        // The optimizer visits a scalar subquery once in its parent and once by itself.
        Expr::Subquery(_) => 2,
        Expr::AnyOp { compare_op: BinaryOperator::Eq, .. } => 2,
        Expr::AnyOp { .. } | Expr::AllOp { .. } => 4,
        // A pattern of alternatives becomes one comparison for each.
        Expr::BinaryOp { op: PGRegexMatch | PGRegexIMatch | PGRegexNotMatch | PGRegexNotIMatch, .. } if at == 0 => 4,
        Expr::Cube(sets) => 1 << sets.len().saturating_sub(1).min(32),
        Expr::Case { operand, conditions, .. } => match at.checked_sub(usize::from(operand.is_some())) {
            // The first result is walked once for its type and once for its nullability.
            Some(1) if !conditions.first().is_some_and(|when| is_case(&when.result)) => 2,
            // A boolean CASE becomes AND and OR, with each condition in both.
            Some(at) if at.is_multiple_of(2) && at / 2 < conditions.len() => 2,
            _ => 1,
        },
        Expr::Function(call) => match (function_name(parent).as_deref(), &call.args) {
            (Some("coalesce" | "nullif"), FunctionArguments::List(list)) if at + 1 < list.args.len() => 2,
            _ => 1,
        },
        _ => 1,
    }
}

fn function_name(expr: &Expr) -> Option<String> {
    let Expr::Function(call) = expr else { return None };
    call.name.0.last()?.as_ident().map(fold)
}

fn is_row(expr: &Expr) -> bool {
    match expr {
        Expr::Nested(inner) => is_row(inner),
        _ => matches!(expr, Expr::Tuple(_)) || function_name(expr).as_deref() == Some("row"),
    }
}

fn is_case(expr: &Expr) -> bool {
    match expr {
        Expr::Nested(inner) => is_case(inner),
        _ => matches!(expr, Expr::Case { .. }),
    }
}
