//! Adds the conditions that follow from the equalities of a graph: `a = b AND b = c` implies `a = c`, and with `a = 1`
//! also `b = 1` and `c = 1`.
//!
//! Invariant: only equalities that agree with the comparison keys are combined, because those are transitive.

use super::graph::{Condition, Graph, Purpose, column_of, only};
use crate::algebra::{Expr, ExprKind, FunctionCall, Relation};
use crate::catalog;

/// The number of equal columns beyond which they are not all compared with each other.
const MAX_COMPARED_COLUMNS: usize = 8;

/// Columns of free inputs that are equal in the result.
struct Class {
    /// Each column, with the number of its input.
    members: Vec<(Expr, usize)>,
    /// The indexes of the conditions that connect them.
    conditions: Vec<usize>,
}

/// Finds the classes of a graph's conditions, and adds what they imply.
pub(super) fn complete(graph: &mut Graph<'_>) {
    for (number, class) in classes(graph).into_iter().enumerate() {
        // A part gets a graph of its own, which would take derived conditions for stated ones.
        let derives = graph.purpose != Purpose::Candidate;
        let always_holds = derives && share_value(graph, &class);
        for index in &class.conditions {
            graph.conditions[*index].class = Some(number);
            graph.conditions[*index].always_holds = always_holds;
        }
        if derives && !always_holds && class.members.len() <= MAX_COMPARED_COLUMNS {
            connect_members(graph, &class, number);
        }
    }
}

/// Returns `left = right`, if a function compares their keys. `similar` is an equality whose function is tried first.
pub(super) fn equality(similar: &Expr, left: &Expr, right: &Expr) -> Option<Expr> {
    let ExprKind::Call(known) = &similar.kind else { return None };
    let types = [left.ty.id, right.ty.id];
    let function = if known.argument_types == types {
        known.function
    } else {
        catalog::operators_named("=").iter().find(|operator| operator.operands == types)?.function
    };
    let call = FunctionCall::new(function, vec![left.clone(), right.clone()]);
    let mut equality = Expr::new(ExprKind::Call(call), similar.ty.clone(), similar.position);
    equality.mark_waiting();
    equality.as_equality().is_some().then_some(equality)
}

fn classes(graph: &Graph<'_>) -> Vec<Class> {
    let mut classes = Vec::<Class>::new();
    for (index, condition) in graph.conditions.iter().enumerate() {
        let Some((left, right)) = condition.expr.as_equality() else { continue };
        let (Some(left), Some(right)) = (member(graph, left), member(graph, right)) else { continue };
        let mut merged = Class { members: vec![left, right], conditions: vec![index] };
        let is_connected = |class: &mut Class| merged.members.iter().any(|own| class.members.contains(own));
        let connected: Vec<Class> = classes.extract_if(.., is_connected).collect();
        for mut class in connected {
            class.members.retain(|own| !merged.members.contains(own));
            merged.members.append(&mut class.members);
            merged.conditions.append(&mut class.conditions);
        }
        classes.push(merged);
    }
    classes
}

/// Returns an operand with the number of its input, if it is a column of a free one.
fn member(graph: &Graph<'_>, operand: &Expr) -> Option<(Expr, usize)> {
    let input = graph.owner(column_of(operand)?).filter(|input| graph.inputs[*input].binding.is_none())?;
    Some((operand.clone(), input))
}

/// If a filter equates one member with a value, restricts the others to it. Returns true if all then have that value.
fn share_value(graph: &mut Graph<'_>, class: &Class) -> bool {
    let values: Vec<Option<Expr>> =
        class.members.iter().map(|(column, input)| fixed_value(graph, *input, column).cloned()).collect();
    let Some(value) = values.iter().flatten().next() else { return false };
    let mut is_shared = true;
    for ((column, input), _) in class.members.iter().zip(&values).filter(|(_, own)| own.is_none()) {
        match equality(&graph.conditions[class.conditions[0]].expr, column, value) {
            Some(condition) => {
                let own = &mut graph.inputs[*input];
                own.without_shared_values.get_or_insert_with(|| own.relation.clone());
                graph.restrict(*input, vec![condition]);
            }
            None => is_shared = false,
        }
    }
    is_shared
}

/// Returns the value with which a filter of an input equates a column, if all inputs can compute it.
fn fixed_value<'g>(graph: &'g Graph<'_>, input: usize, column: &Expr) -> Option<&'g Expr> {
    // A part reads the rows for all values of an enclosing query at once.
    let varies = |read| graph.purpose == Purpose::Part || graph.owner(read).is_some();
    let is_known = |value: &Expr| !value.reads(varies) && !value.may_wait() && !value.is_volatile();
    let mut conditions: Vec<&'g Expr> = graph.inputs[input].filters.iter().collect();
    let mut relation: &'g Relation = &graph.inputs[input].relation;
    while let Relation::Filter(below, condition) = relation {
        conditions.extend(condition.conjuncts());
        relation = below;
    }
    let mut operands = conditions.into_iter().filter_map(Expr::as_equality).flat_map(|(a, b)| [(a, b), (b, a)]);
    operands.find(|(own, value)| *own == column && is_known(value)).map(|(_, value)| value)
}

/// Adds an equality between each two inputs of a class that have none.
fn connect_members(graph: &mut Graph<'_>, class: &Class, number: usize) {
    for (index, (left, left_input)) in class.members.iter().enumerate() {
        for (right, right_input) in class.members[index + 1..].iter().filter(|(_, input)| input != left_input) {
            let inputs = only(*left_input) | only(*right_input);
            if !graph.conditions.iter().any(|own| own.class == Some(number) && own.inputs == inputs)
                && let Some(expr) = equality(&graph.conditions[class.conditions[0]].expr, left, right)
            {
                let class = Some(number);
                graph.conditions.push(Condition { expr, inputs, class, is_derived: true, always_holds: false });
            }
        }
    }
}
