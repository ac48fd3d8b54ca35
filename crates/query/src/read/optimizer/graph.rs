//! A tree of joins as a set of inputs and conditions, without an order.
//!
//! The inputs of inner joins combine in any order. The second input of a left join, a semijoin or an antijoin is
//! *attached*: its join extends or removes each row of the first input by itself, so it commutes with inner joins,
//! filters and other such joins.
//!
//! Invariant: a tree returns the rows of the original one if each attached input is joined alone, to inputs that
//! include those that its join reads, and each join applies [`JoinGraph::keys`] and [`JoinGraph::conditions`].

use crate::read::sites::has_volatile_call;
use datafusion::common::{Column, JoinType, NullEquality};
use datafusion::logical_expr::utils::split_conjunction;
use datafusion::logical_expr::{Expr, Join, LogicalPlan};
use std::collections::HashMap;

/// A set of inputs, with one bit for each.
pub(super) type InputSet = u64;

/// Returns the positions of the inputs in a set.
pub(super) fn positions(mut set: InputSet) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let position = (set != 0).then(|| set.trailing_zeros() as usize)?;
        set &= set - 1;
        Some(position)
    })
}

/// Returns the position of a set's input, if it has exactly one.
pub(super) fn only_position(set: InputSet) -> Option<usize> {
    set.is_power_of_two().then(|| set.trailing_zeros() as usize)
}

pub(super) fn is_subset(part: InputSet, whole: InputSet) -> bool {
    part & !whole == 0
}

pub(super) struct Input<'p> {
    pub plan: &'p LogicalPlan,
    pub attachment: Option<Attachment<'p>>,
}

/// A join that keeps its own conditions. The attached input is its second one.
pub(super) struct Attachment<'p> {
    pub kind: JoinType,
    pub keys: Vec<(&'p Expr, &'p Expr)>,
    /// The original join, for its filter and its treatment of NULL.
    pub join: &'p Join,
    /// The other inputs that the conditions read.
    pub requires: InputSet,
}

/// An expression with the inputs that it reads.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Term<'p> {
    pub reads: InputSet,
    pub expr: &'p Expr,
}

/// Expressions that are all equal. Each reads one input, which no other member reads and which is not attached.
pub(super) struct EquivalenceClass<'p> {
    pub inputs: InputSet,
    pub members: Vec<Term<'p>>,
    /// The equalities that the query states.
    stated: Vec<(Term<'p>, Term<'p>)>,
}

/// A condition that belongs to no class or attachment.
#[derive(Clone, Copy)]
pub(super) enum Condition<'p> {
    Equal(Term<'p>, Term<'p>),
    Other(Term<'p>),
}

impl<'p> Condition<'p> {
    pub fn reads(self) -> InputSet {
        match self {
            Condition::Equal(a, b) => a.reads | b.reads,
            Condition::Other(term) => term.reads,
        }
    }

    pub fn to_expr(self) -> Expr {
        match self {
            Condition::Equal(a, b) => a.expr.clone().eq(b.expr.clone()),
            Condition::Other(term) => term.expr.clone(),
        }
    }

    /// Returns the left and the right key, if a join of two sets can hash the condition.
    pub fn as_key(self, left: InputSet, right: InputSet) -> Option<(&'p Expr, &'p Expr)> {
        let Condition::Equal(a, b) = self else { return None };
        let (a, b) =
            [(a, b), (b, a)].into_iter().find(|(a, b)| is_subset(a.reads, left) && is_subset(b.reads, right))?;
        Some((a.expr, b.expr))
    }
}

#[derive(Default)]
pub(super) struct JoinGraph<'p> {
    pub inputs: Vec<Input<'p>>,
    pub classes: Vec<EquivalenceClass<'p>>,
    pub conditions: Vec<Condition<'p>>,
    owners: HashMap<Column, InputSet>,
    joins: u32,
}

impl<'p> JoinGraph<'p> {
    /// Returns the graph of the joins at the top of a plan, if there are any.
    pub fn of(plan: &'p LogicalPlan) -> Option<JoinGraph<'p>> {
        let mut graph = JoinGraph::default();
        match plan {
            _ if starts_with_movable_join(plan) => graph.add_tree(plan)?,
            // With only two inputs, such a join can do no more than swap them.
            LogicalPlan::Join(join) => {
                graph.add_input(&join.left)?;
                graph.attach(join, false)?;
            }
            _ => return None,
        }
        Some(graph)
    }

    pub fn all(&self) -> InputSet {
        InputSet::MAX >> (InputSet::BITS as usize - self.inputs.len())
    }

    /// Returns the attachment of a set that consists of one attached input.
    pub fn attachment(&self, set: InputSet) -> Option<&Attachment<'p>> {
        self.inputs[only_position(set)?].attachment.as_ref()
    }

    /// Returns one equality for each class that spans two sets, within each of which the members are already equal.
    /// Stated equalities are preferred, because fragments are pruned through them.
    pub fn keys(&self, left: InputSet, right: InputSet) -> impl Iterator<Item = (&'p Expr, &'p Expr)> {
        self.classes.iter().filter_map(move |class| {
            let member = |set: InputSet| class.members.iter().find(|member| member.reads & set != 0);
            let implied = (member(left)?.expr, member(right)?.expr);
            Some(class.stated.iter().find_map(|(a, b)| Condition::Equal(*a, *b).as_key(left, right)).unwrap_or(implied))
        })
    }

    /// Returns the conditions that the join of two sets can apply, and that no join below it has applied.
    pub fn conditions(&self, left: InputSet, right: InputSet) -> impl Iterator<Item = Condition<'p>> {
        self.conditions.iter().copied().filter(move |condition| {
            let is_applied_in = |set: InputSet| !set.is_power_of_two() && is_subset(condition.reads(), set);
            is_subset(condition.reads(), left | right) && !is_applied_in(left) && !is_applied_in(right)
        })
    }

    fn add_tree(&mut self, plan: &'p LogicalPlan) -> Option<()> {
        match plan {
            _ if self.joins + 1 == InputSet::BITS || !starts_with_movable_join(plan) => self.add_input(plan),
            LogicalPlan::Projection(projection) => self.add_tree(&projection.input),
            LogicalPlan::Filter(filter) => {
                self.add_tree(&filter.input).and_then(|()| self.add_filter(&filter.predicate))
            }
            LogicalPlan::Join(join) => self.add_join(join),
            _ => None,
        }
    }

    fn add_join(&mut self, join: &'p Join) -> Option<()> {
        self.joins += 1;
        let is_mirrored = matches!(join.join_type, JoinType::Right | JoinType::RightSemi | JoinType::RightAnti);
        self.add_tree(if is_mirrored { &join.right } else { &join.left })?;
        if join.join_type != JoinType::Inner || join.null_equality == NullEquality::NullEqualsNull {
            return self.attach(join, is_mirrored);
        }
        self.add_tree(&join.right)?;
        for (left, right) in &join.on {
            self.add_equality(self.term(left)?, self.term(right)?);
        }
        join.filter.iter().try_for_each(|filter| self.add_filter(filter))
    }

    /// Fails if another input has a column of the same name.
    fn add_input(&mut self, plan: &'p LogicalPlan) -> Option<()> {
        let set = 1 << self.inputs.len();
        self.inputs.push(Input { plan, attachment: None });
        plan.schema().columns().into_iter().all(|column| self.owners.insert(column, set).is_none()).then_some(())
    }

    fn attach(&mut self, join: &'p Join, is_mirrored: bool) -> Option<()> {
        let others = self.all();
        let (plan, kind) =
            if is_mirrored { (&join.left, join.join_type.swap()) } else { (&join.right, join.join_type) };
        self.add_input(plan)?;
        let keys: Vec<_> = join.on.iter().map(|(a, b)| if is_mirrored { (b, a) } else { (a, b) }).collect();
        let mut exprs = keys.iter().map(|(outer, _)| *outer).chain(&join.filter);
        let reads: InputSet = exprs.try_fold(0, |reads, expr| Some(reads | self.term(expr)?.reads))?;
        self.inputs.last_mut()?.attachment = Some(Attachment { kind, keys, join, requires: reads & others });
        Some(())
    }

    fn add_filter(&mut self, filter: &'p Expr) -> Option<()> {
        for expr in split_conjunction(filter) {
            self.conditions.push(Condition::Other(self.term(expr)?));
        }
        Some(())
    }

    fn add_equality(&mut self, a: Term<'p>, b: Term<'p>) {
        let can_be_member = |term: Term<'_>| term.reads.is_power_of_two() && self.attachment(term.reads).is_none();
        if can_be_member(a) && can_be_member(b) {
            let first = self.class_of(a);
            let second = self.class_of(b);
            let kept = first.min(second);
            let merged = first.max(second);
            if self.classes[kept].inputs & self.classes[merged].inputs == 0 {
                let EquivalenceClass { inputs, members, stated } = self.classes.remove(merged);
                self.classes[kept].inputs |= inputs;
                self.classes[kept].members.extend(members);
                self.classes[kept].stated.extend(stated);
            }
            if [a, b].iter().all(|term| self.classes[kept].members.contains(term)) {
                return self.classes[kept].stated.push((a, b));
            }
        }
        self.conditions.push(Condition::Equal(a, b));
    }

    /// Returns the position of a term's class, after creating one if it has none.
    fn class_of(&mut self, term: Term<'p>) -> usize {
        self.classes.iter().position(|class| class.members.contains(&term)).unwrap_or_else(|| {
            self.classes.push(EquivalenceClass { inputs: term.reads, members: vec![term], stated: Vec::new() });
            self.classes.len() - 1
        })
    }

    fn term(&self, expr: &'p Expr) -> Option<Term<'p>> {
        let mut reads = 0;
        for column in expr.column_refs() {
            reads |= *self.owners.get(column)?;
        }
        Some(Term { reads, expr })
    }
}

/// Returns true for a join that can be reordered, below operators that only remove rows or columns.
fn starts_with_movable_join(plan: &LogicalPlan) -> bool {
    match plan {
        LogicalPlan::Projection(projection) => {
            projection.expr.iter().all(|expr| matches!(expr, Expr::Column(_)))
                && starts_with_movable_join(&projection.input)
        }
        LogicalPlan::Filter(filter) => starts_with_movable_join(&filter.input) && !filter.predicate.is_volatile(),
        LogicalPlan::Join(join) => {
            !matches!(join.join_type, JoinType::Full | JoinType::LeftMark | JoinType::RightMark)
                && !has_volatile_call(plan)
        }
        _ => false,
    }
}
