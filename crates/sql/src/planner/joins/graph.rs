//! The inputs and the conditions of adjacent joins, without their order.
//!
//! Invariant: the joins have the same rows in every order that begins with a free input, has each [bound](Binding)
//! input after those that it requires, and tests each condition after the inputs that it reads.

use crate::algebra::{
    ColumnId, Conversion, Executor, Expr, ExprKind, Join, JoinKind, Relation, SubqueryKind, Test, is_leakproof,
};
use crate::planner::context::Planner;
use crate::stack;
use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::HashMap;

/// The maximum number of inputs. Further joins form graphs of their own, which can need cross products.
const MAX_INPUTS: usize = 64;

/// A set of inputs, with one bit for each.
pub(super) type InputSet = u128;

/// Returns the set that has just one input.
pub(super) fn only(input: usize) -> InputSet {
    1 << input
}

/// Returns true if such a join has the order of its left rows, and can look up the matches of each.
pub(super) fn keeps_order(kind: JoinKind) -> bool {
    matches!(kind, JoinKind::Inner | JoinKind::Left)
}

/// Returns the column that an operand of a comparison stands for.
pub(super) fn column_of(operand: &Expr) -> Option<ColumnId> {
    match &operand.kind {
        ExprKind::Convert(Conversion::Relabel, converted) => converted.as_column(),
        _ => operand.as_column(),
    }
}

/// Returns true if a relation has only tables, and operators through which a condition can reach them.
///
/// It may expand the values of their rows with built-in functions. Any other function could cost as much in each
/// lookup as it does for the whole relation.
pub(super) fn passes_conditions(relation: &Relation) -> bool {
    use Relation::{Aggregate, Filter, Functions, Join, Map, Project, Scan};
    let mut passes = true;
    let mut has_table = false;
    relation.walk(&mut |own| {
        passes &= match own {
            Functions { calls, .. } => calls.iter().all(|call| !call.expr.may_wait() && call.expr.reads(|_| true)),
            _ => matches!(own, Scan(_) | Filter(..) | Map(..) | Project(..) | Join(_) | Aggregate(..)),
        };
        has_table |= matches!(own, Scan(_));
    });
    passes && has_table
}

/// What a graph is built for, which decides what it merges.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Purpose {
    /// A plan for the row executor.
    Rows,
    /// The same, in a plan whose subtrees may become parts. Lowering needs outer joins and subqueries as they are bound.
    Candidate,
    /// The joins of a part. Its operators are not copied, because lowering needs their marks.
    Part,
}

impl Purpose {
    pub fn of(p: &Planner<'_>) -> Purpose {
        if p.executor == Executor::Row { Purpose::Rows } else { Purpose::Candidate }
    }
}

pub(super) struct Graph<'r> {
    pub purpose: Purpose,
    has_barrier: bool,
    /// The inputs in the written order. The first one is free.
    pub inputs: Vec<Input<'r>>,
    /// The conditions that read several inputs, or one that is bound.
    pub conditions: Vec<Condition>,
    /// In a part, the conditions with subqueries, which become joins of their own.
    pub nested: Vec<Expr>,
    /// The select lists of the merged subqueries, which are computed after all joins. Each can read the later ones.
    pub maps: Vec<&'r [(ColumnId, Expr)]>,
    /// The number of the input that has each column.
    owners: HashMap<ColumnId, usize>,
}

pub(super) struct Input<'r> {
    /// The rows, with the conditions that read no other input.
    pub relation: Cow<'r, Relation>,
    /// In a part, those of these conditions that the relation lacks.
    pub filters: Vec<Expr>,
    /// The relation as it was before it got the value of another input. A lookup by their equality needs no more.
    pub without_shared_values: Option<Cow<'r, Relation>>,
    /// `None` for a free input, which is part of an inner join.
    pub binding: Option<Binding>,
}

/// The join of which an input must remain the right side.
pub(super) struct Binding {
    pub kind: JoinKind,
    pub condition: Expr,
    pub lateral: bool,
    /// The inputs that must be on the left.
    pub required: InputSet,
}

pub(super) struct Condition {
    pub expr: Expr,
    /// The inputs that the condition reads.
    pub inputs: InputSet,
    /// For an equality of columns, the number that it shares with all others that are connected to it.
    pub class: Option<usize>,
    /// True if the condition follows from the others of its class.
    pub is_derived: bool,
    /// True if the inputs have no rows that violate the condition.
    pub always_holds: bool,
}

/// The conditions that the join of two sets of inputs applies.
#[derive(Default)]
pub(super) struct Between<'g> {
    /// The indexes of those that it must test.
    pub tested: Vec<usize>,
    /// Those that remove rows independently of each other.
    pub selective: Vec<&'g Expr>,
    pub classes: Vec<usize>,
}

impl<'r> Graph<'r> {
    /// Builds the graph of a join, with [movable](is_movable) conditions on its result.
    pub fn new(purpose: Purpose, has_barrier: bool, join: &'r Relation, conditions: Vec<Expr>) -> Self {
        let graph = Graph {
            purpose,
            has_barrier,
            inputs: Vec::new(),
            conditions: Vec::new(),
            nested: Vec::new(),
            maps: Vec::new(),
            owners: HashMap::new(),
        };
        let mut builder = Builder {
            graph,
            conditions,
            outer_conditions: Vec::new(),
            joins: 0,
            merges_outer_joins: purpose != Purpose::Candidate,
            merges_subqueries: may_merge_operators(purpose, has_barrier),
        };
        match join {
            Relation::Join(join) if !builder.can_merge(join) => builder.add_as_written(join),
            _ => builder.add(join),
        }
        builder.finish()
    }

    /// Returns the number of the input that has a column. A column of an enclosing query has none.
    pub fn owner(&self, column: ColumnId) -> Option<usize> {
        self.owners.get(&column).copied()
    }

    /// Returns the inputs that an expression reads.
    pub fn inputs_of(&self, expr: &Expr) -> InputSet {
        let mut inputs: InputSet = 0;
        expr.for_each_column(&mut |column| inputs |= self.owner(column).map_or(0, only));
        inputs
    }

    /// Returns the conditions that can be tested once `right` joins `left`, and not before.
    pub fn between(&self, left: InputSet, right: InputSet) -> Between<'_> {
        let applies = |(_, own): &(usize, &Condition)| {
            own.inputs & !(left | right) == 0
                && own.inputs & right != 0
                && (own.inputs & left != 0 || right.is_power_of_two())
        };
        let applied: Vec<(usize, &Condition)> = self.conditions.iter().enumerate().filter(applies).collect();
        let mut between = Between::default();
        // Derived conditions come last. One equality of a class suffices, since its columns on each side are equal.
        for (index, condition) in &applied {
            let is_redundant = condition.class.is_some_and(|class| between.classes.contains(&class));
            between.classes.extend(condition.class.filter(|_| !is_redundant));
            between.tested.extend((!is_redundant || !condition.is_derived).then_some(*index));
            between.selective.extend(condition.class.is_none().then_some(&condition.expr));
        }
        // The estimator recognizes a composite key only if its equalities compare the same two tables.
        let peers = |own: &Condition| applied.iter().filter(|(_, other)| other.inputs == own.inputs).count();
        for class in &between.classes {
            let members = applied.iter().map(|(_, own)| *own).filter(|own| own.class == Some(*class));
            let chosen = members.min_by_key(|own| Reverse(peers(own)));
            between.selective.extend(chosen.filter(|own| !own.always_holds).map(|own| &own.expr));
        }
        between
    }

    /// Gives a free input further conditions that read no other.
    pub fn restrict(&mut self, input: usize, conditions: Vec<Expr>) {
        let input = &mut self.inputs[input];
        if self.purpose == Purpose::Part {
            input.filters.extend(conditions);
            return;
        }
        let (correlated, plain): (Vec<Expr>, Vec<Expr>) = conditions.into_iter().partition(|condition| {
            condition.any(&mut |part| matches!(&part.kind, ExprKind::Subquery(subquery) if subquery.correlated))
        });
        let relation = input.relation.to_mut();
        relation.restrict(plain, self.has_barrier);
        if !correlated.is_empty() {
            *relation = std::mem::take(relation).filter(Some(Expr::conjunction(correlated)));
        }
    }

    fn push(&mut self, relation: &'r Relation, binding: Option<Binding>) {
        let number = self.inputs.len();
        self.owners.extend(relation.columns().into_iter().map(|column| (column, number)));
        let relation = Cow::Borrowed(relation);
        self.inputs.push(Input { relation, filters: Vec::new(), without_shared_values: None, binding });
    }
}

/// Returns true if the conditions of a filter on this input can become part of a graph.
pub(super) fn can_merge_filter(p: &Planner<'_>, input: &Relation) -> bool {
    let is_allowed = may_merge_operators(Purpose::of(p), p.bound.has_barrier());
    is_allowed && matches!(input, Relation::Join(join) if is_reorderable(join, Purpose::Rows))
}

/// Filters and subqueries can be barriers.
fn may_merge_operators(purpose: Purpose, has_barrier: bool) -> bool {
    purpose != Purpose::Candidate && !has_barrier
}

/// Returns true if a condition may be tested for rows that other conditions reject. As a correlated scalar subquery
/// fails on its second row, it may not.
pub(super) fn is_movable(condition: &Expr) -> bool {
    let is_fixed = condition.any(&mut |part| match &part.kind {
        ExprKind::Subquery(subquery) if subquery.correlated => {
            matches!(subquery.kind, SubqueryKind::Single | SubqueryKind::Array) || subquery.relation.has_effects()
        }
        _ => false,
    });
    !is_fixed && !condition.is_volatile()
}

/// Like [`is_movable`], in a part. Its errors only send the statement to the row executor, so just the conditions that
/// a subquery guards stay behind it.
fn is_movable_in_part(condition: &Expr) -> bool {
    let mut guarded = condition.conjuncts().into_iter().skip_while(|own| !own.has_subquery());
    !condition.is_volatile() && guarded.all(|own| own.has_subquery() || is_leakproof(own))
}

pub(super) fn is_reorderable(join: &Join, purpose: Purpose) -> bool {
    let may_move = if purpose == Purpose::Part { is_movable_in_part } else { is_movable };
    join.kind != JoinKind::Full && !join.lateral && may_move(&join.condition)
}

/// Descends the joins. The conditions above an operator are known when it is reached.
struct Builder<'r> {
    graph: Graph<'r>,
    /// The conjuncts that the result must satisfy.
    conditions: Vec<Expr>,
    /// The conditions of the outer joins whose preserved side is being added.
    outer_conditions: Vec<Expr>,
    joins: usize,
    merges_outer_joins: bool,
    merges_subqueries: bool,
}

impl<'r> Builder<'r> {
    fn add(&mut self, relation: &'r Relation) {
        stack::grow(|| match relation {
            Relation::Join(join) if self.can_merge(join) => self.add_join(join),
            Relation::Filter(input, condition) if self.can_merge_filter(input, condition) => {
                // In a part, conditions are tested in this order, and those below guard those above.
                let position = if self.graph.purpose == Purpose::Part { 0 } else { self.conditions.len() };
                self.conditions.splice(position..position, condition.conjuncts().into_iter().cloned());
                self.add(input);
            }
            _ => {
                let select_list: Option<&'r Relation> = match relation {
                    Relation::Project(input, _) if self.merges_subqueries => Some(&**input),
                    // This computes the columns that USING merges.
                    Relation::Map(..) if self.merges_outer_joins => Some(relation),
                    _ => None,
                };
                match select_list.and_then(|list| self.merge_select_list(list)) {
                    Some(source) => self.add(source),
                    None => self.graph.push(relation, None),
                }
            }
        });
    }

    fn can_merge(&self, join: &Join) -> bool {
        self.joins + 1 < MAX_INPUTS
            && (join.kind == JoinKind::Inner || self.merges_outer_joins)
            && is_reorderable(join, self.graph.purpose)
    }

    fn can_merge_filter(&self, input: &Relation, condition: &Expr) -> bool {
        let is_above_join = matches!(input, Relation::Join(_));
        match self.graph.purpose {
            _ if !self.merges_subqueries => false,
            Purpose::Part => (is_above_join || condition.has_subquery()) && is_movable_in_part(condition),
            Purpose::Rows | Purpose::Candidate => is_above_join && is_movable(condition),
        }
    }

    fn add_join(&mut self, join: &'r Join) {
        self.joins += 1;
        let (preserved, padded): (&'r Relation, &'r Relation) =
            if join.kind == JoinKind::Right { (&join.right, &join.left) } else { (&join.left, &join.right) };
        if join.kind == JoinKind::Inner || self.rejects_padded_rows(padded) {
            self.conditions.extend(join.condition.conjuncts().into_iter().cloned());
            self.add(&join.left);
            self.add(&join.right);
            return;
        }
        self.outer_conditions.push(join.condition.clone());
        self.add(preserved);
        let condition = self.outer_conditions.pop().expect("the condition has been pushed");
        let required = self.graph.inputs_of(&condition);
        self.graph.push(padded, Some(Binding { kind: JoinKind::Left, condition, lateral: false, required }));
    }

    fn add_as_written(&mut self, join: &'r Join) {
        let binding =
            Binding { kind: join.kind, condition: join.condition.clone(), lateral: join.lateral, required: only(0) };
        self.graph.push(&join.left, None);
        self.graph.push(&join.right, Some(binding));
    }

    /// Returns true if an outer join is an inner one, because a condition above it rejects the rows that it pads.
    fn rejects_padded_rows(&self, padded: &Relation) -> bool {
        let columns = padded.columns();
        self.conditions.iter().any(|condition| rejects_nulls(condition, &columns))
    }

    /// Moves the select list of a subquery above the joins, and returns the rest of that subquery. Returns `None` if a
    /// condition needs the list, or if the rest has no table or join to offer.
    fn merge_select_list(&mut self, relation: &'r Relation) -> Option<&'r Relation> {
        let (source, columns): (&'r Relation, &'r [(ColumnId, Expr)]) = match relation {
            Relation::Map(input, columns) => (input, columns),
            _ => (relation, &[]),
        };
        let is_simple = matches!(
            source,
            Relation::Scan(_) | Relation::Filter(..) | Relation::Join(_) | Relation::Project(..) | Relation::Map(..)
        );
        // A part computes all rows of its joins, which can be many more.
        let is_part = self.graph.purpose == Purpose::Part;
        let stays = |expr: &Expr| if is_part { expr.as_column().is_none() } else { expr.is_volatile() };
        if !is_simple || columns.iter().any(|(_, expr)| stays(expr)) {
            return None;
        }
        let definition = |column: ColumnId| columns.iter().find(|(own, _)| *own == column).map(|(_, expr)| expr);
        let is_defined = |column: ColumnId| definition(column).is_some();
        let copied = |column: ColumnId| definition(column)?.as_column().filter(|source| !is_defined(*source));
        let needs_list = |condition: &Expr| {
            condition.any(&mut |part| match &part.kind {
                ExprKind::Column(column) => is_defined(*column) && copied(*column).is_none(),
                ExprKind::Subquery(subquery) => subquery.outer_columns.iter().any(|column| is_defined(*column)),
                _ => false,
            })
        };
        if self.conditions.iter().chain(&self.outer_conditions).any(needs_list) {
            return None;
        }
        for condition in self.conditions.iter_mut().chain(&mut self.outer_conditions) {
            condition.walk_mut(&mut |part| {
                if let ExprKind::Column(column) = &mut part.kind {
                    *column = copied(*column).unwrap_or(*column);
                }
            });
        }
        if !columns.is_empty() {
            self.graph.maps.push(columns);
        }
        Some(source)
    }

    /// Gives each free input the conditions that read no other.
    fn finish(self) -> Graph<'r> {
        let mut graph = self.graph;
        let mut filters: Vec<Vec<Expr>> = vec![Vec::new(); graph.inputs.len()];
        for expr in self.conditions {
            let inputs = graph.inputs_of(&expr);
            let last = inputs.checked_ilog2().unwrap_or(0) as usize;
            if graph.purpose == Purpose::Part && expr.has_subquery() {
                graph.nested.push(expr);
            } else if inputs.count_ones() <= 1 && graph.inputs[last].binding.is_none() {
                filters[last].push(expr);
            } else {
                graph.conditions.push(Condition { expr, inputs, class: None, is_derived: false, always_holds: false });
            }
        }
        for (input, conditions) in filters.into_iter().enumerate().filter(|(_, own)| !own.is_empty()) {
            graph.restrict(input, conditions);
        }
        graph
    }
}

/// Returns true if a condition cannot be true while all the columns are NULL.
fn rejects_nulls(condition: &Expr, columns: &[ColumnId]) -> bool {
    stack::grow(|| match &condition.kind {
        ExprKind::And(operands) => operands.iter().any(|operand| rejects_nulls(operand, columns)),
        ExprKind::Or(operands) => operands.iter().all(|operand| rejects_nulls(operand, columns)),
        ExprKind::Test(Test::True | Test::False, operand) => yields_null(operand, columns),
        ExprKind::Not(operand) => match &operand.kind {
            ExprKind::Test(Test::Null, tested) => yields_null(tested, columns),
            _ => yields_null(operand, columns),
        },
        ExprKind::Any(call) => call.comparison().is_some() && yields_null(&call.arguments[0], columns),
        ExprKind::Subquery(subquery) => subquery.as_membership().is_some_and(|(outer, _)| yields_null(outer, columns)),
        _ => yields_null(condition, columns),
    })
}

/// Returns true if an expression is NULL while all the columns are.
fn yields_null(expr: &Expr, columns: &[ColumnId]) -> bool {
    stack::grow(|| match &expr.kind {
        ExprKind::Column(column) => columns.contains(column),
        ExprKind::Call(call) if call.function.strict && call.routine.is_none() => {
            call.arguments.iter().any(|argument| yields_null(argument, columns))
        }
        ExprKind::Convert(Conversion::Relabel | Conversion::ViaText, operand) => yields_null(operand, columns),
        _ => false,
    })
}
