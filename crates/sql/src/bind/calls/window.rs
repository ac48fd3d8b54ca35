//! Window definitions and calls with OVER.
//!
//! Invariant: calls with the same partitioning and order share one operator, so they see ties in the same order.

use super::routine;
use crate::algebra::{
    Expr, Frame, FrameBound, FrameExclusion, FrameOffset, FrameUnit, FunctionCall, Relation, SortKey, Window,
    WindowCall,
};
use crate::bind::binder::{Binder, Role, error_at};
use crate::bind::clause::{self, Clause};
use crate::bind::queries::ordering;
use crate::bind::typing::coerce;
use crate::catalog::{self, Function, FunctionKind, TypeId};
use crate::syntax::tree::{self, Identifier, Name, Over, Position};
use crate::types::Type;
use atoll_model::{ErrorKind, Result};

/// Each window adds a level to the plan.
const MAX_WINDOWS: usize = 200;

#[derive(Clone, Default)]
struct Definition {
    partition_by: Vec<Expr>,
    order_by: Vec<SortKey>,
    frame: Option<Frame<FrameOffset>>,
}

/// The windows of one query.
#[derive(Default)]
pub(crate) struct Windows {
    named: Vec<(Name, Definition)>,
    used: Vec<Window>,
}

impl Windows {
    pub fn is_empty(&self) -> bool {
        self.used.is_empty()
    }

    /// Returns one operator for each window. The caller sets their inputs.
    pub fn into_operators(self) -> Vec<Relation> {
        self.used.into_iter().map(|window| Relation::Window(Relation::Unit.into(), Box::new(window))).collect()
    }

    fn named(&self, name: &str, position: Position) -> Result<Definition> {
        let found = self.named.iter().find(|(candidate, _)| candidate == name).map(|(_, window)| window.clone());
        found.ok_or_else(|| error_at(position, ErrorKind::UndefinedObject, format!("window \"{name}\" does not exist")))
    }
}

/// Binds the WINDOW clause.
pub(crate) fn declare(b: &mut Binder<'_>, windows: &[(Identifier, tree::Window)]) -> Result<()> {
    for (Identifier { name, position }, window) in windows {
        if b.scopes.current().windows.named(name, *position).is_ok() {
            return Err(error_at(
                window.position,
                ErrorKind::Windowing,
                format!("window \"{name}\" is already defined"),
            ));
        }
        let definition = define(b, window)?;
        b.scopes.current().windows.named.push((name.clone(), definition));
    }
    Ok(())
}

fn define(b: &mut Binder<'_>, window: &tree::Window) -> Result<Definition> {
    let mut definition = Definition::default();
    if let Some(name) = &window.base {
        definition = b.scopes.current().windows.named(name, window.position)?;
        let conflicts = [
            (!window.partition_by.is_empty(), format!("cannot override PARTITION BY clause of window \"{name}\"")),
            (
                !window.order_by.is_empty() && !definition.order_by.is_empty(),
                format!("cannot override ORDER BY clause of window \"{name}\""),
            ),
            (definition.frame.is_some(), format!("cannot copy window \"{name}\" because it has a frame clause")),
        ];
        if let Some((_, message)) = conflicts.into_iter().find(|(conflict, _)| *conflict) {
            return Err(error_at(window.position, ErrorKind::Windowing, message));
        }
    }
    for key in &window.order_by {
        let mut expr = clause::bind_in(b, Clause::WindowKey, &key.expr)?;
        let order = ordering::order(b, key, &mut expr)?;
        definition.order_by.push(order.sort_key(b, expr)?);
    }
    for key in &window.partition_by {
        let mut expr = clause::bind_in(b, Clause::WindowKey, key)?;
        coerce::resolve_unknown(b, &mut expr)?;
        coerce::check_comparable(&expr.ty, "an equality", key.position)?;
        definition.partition_by.push(expr);
    }
    if let Some(frame) = &window.frame {
        definition.frame = Some(bind_frame(b, frame, &definition.order_by, window.position)?);
    }
    Ok(definition)
}

fn bind_frame(
    b: &mut Binder<'_>,
    frame: &Frame<tree::Expr>,
    order_by: &[SortKey],
    position: Position,
) -> Result<Frame<FrameOffset>> {
    if frame.unit == FrameUnit::Groups && order_by.is_empty() {
        return Err(error_at(position, ErrorKind::Windowing, "GROUPS mode requires an ORDER BY clause"));
    }
    let mut offset = |syntax: &tree::Expr| match (frame.unit, order_by) {
        (FrameUnit::Range, [key]) => range_offset(b, syntax, key.expr.ty.id),
        (FrameUnit::Range, _) => {
            let message = "RANGE with offset PRECEDING/FOLLOWING requires exactly one ORDER BY column";
            Err(error_at(position, ErrorKind::Windowing, message))
        }
        (unit, _) => {
            let construct = if unit == FrameUnit::Rows { "ROWS" } else { "GROUPS" };
            let distance = ordering::without_variables(b, Clause::WindowFrame, syntax, construct)?;
            Ok(FrameOffset { distance: coerce::to_required(b, distance, TypeId::INT8, construct)?, in_range: None })
        }
    };
    let mut bound = |bound: &FrameBound<tree::Expr>| -> Result<_> {
        Ok(match bound {
            FrameBound::UnboundedPreceding => FrameBound::UnboundedPreceding,
            FrameBound::Preceding(distance) => FrameBound::Preceding(offset(distance)?),
            FrameBound::CurrentRow => FrameBound::CurrentRow,
            FrameBound::Following(distance) => FrameBound::Following(offset(distance)?),
            FrameBound::UnboundedFollowing => FrameBound::UnboundedFollowing,
        })
    };
    Ok(Frame { unit: frame.unit, start: bound(&frame.start)?, end: bound(&frame.end)?, exclusion: frame.exclusion })
}

/// Binds the offset of a RANGE frame over a sort key of type `key`.
fn range_offset(b: &mut Binder<'_>, syntax: &tree::Expr, key: TypeId) -> Result<FrameOffset> {
    let distance = ordering::without_variables(b, Clause::WindowFrame, syntax, "RANGE")?;
    let given = distance.ty.id;
    let distance_type = |function: &Function| function.arguments[2];
    let overloads = catalog::functions_named("in_range").iter().copied();
    let usable: Vec<&Function> = overloads
        .filter(|function| function.arguments[0] == key && coerce::is_implicit(given, distance_type(function)))
        .collect();
    let preferred = if given == TypeId::UNKNOWN { key } else { given };
    let function = match usable.as_slice() {
        [only] => Some(only),
        several => several.iter().find(|function| distance_type(function) == preferred),
    };
    let function = *function.ok_or_else(|| {
        let message = format!(
            "RANGE with offset PRECEDING/FOLLOWING is not supported for column type {key} and offset type {given}"
        );
        error_at(syntax.position, ErrorKind::NotSupported, message)
    })?;
    let distance = coerce::to_required(b, distance, distance_type(function), "RANGE")?;
    Ok(FrameOffset { distance, in_range: Some(function) })
}

/// Binds the window of a resolved call, and returns a reference to its result.
pub(super) fn bind_call(
    b: &mut Binder<'_>,
    syntax: &tree::FunctionCall,
    mut call: FunctionCall,
    ty: Type,
) -> Result<Expr> {
    let position = syntax.name.position;
    let level = b.scopes.level();
    check_call(b, syntax, &call)?;
    let filter = clause::condition(b, Clause::Filter, syntax.filter.as_ref())?;
    let Definition { partition_by, order_by, frame } = match &syntax.over {
        Some(Over::Named(Identifier { name, position })) => b.scopes.current().windows.named(name, *position)?,
        Some(Over::Window(window)) => define(b, window)?,
        None => Definition::default(),
    };
    let frame = frame.unwrap_or(Frame {
        unit: FrameUnit::Range,
        start: FrameBound::UnboundedPreceding,
        end: FrameBound::CurrentRow,
        exclusion: FrameExclusion::NoOthers,
    });
    if frame.start != FrameBound::UnboundedPreceding && !call.arguments.iter().chain(&filter).any(Expr::is_volatile) {
        routine::use_moving_steps(b, &mut call)?;
    }
    let used = &mut b.scopes.current().windows.used;
    let index = used.iter().position(|window| window.partition_by == partition_by && window.order_by == order_by);
    let index = index.unwrap_or_else(|| {
        used.push(Window { partition_by, order_by, calls: Vec::new() });
        used.len() - 1
    });
    if index >= MAX_WINDOWS {
        let message = format!("a query can have at most {MAX_WINDOWS} different windows");
        return Err(error_at(position, ErrorKind::StatementTooComplex, message));
    }
    let is_volatile = call.arguments.iter().any(Expr::is_volatile);
    let call = WindowCall { call, ty, filter, frame };
    let calls = &mut used[index].calls;
    let existing = calls.iter().find(|(_, other)| !is_volatile && *other == call).map(|(column, _)| *column);
    let column = existing.unwrap_or_else(|| {
        let column = b.columns.add(call.ty.clone(), level, Role::Window);
        calls.push((column, call));
        column
    });
    Ok(b.columns.reference(column, position))
}

fn check_call(b: &mut Binder<'_>, syntax: &tree::FunctionCall, call: &FunctionCall) -> Result<()> {
    let clause = b.scopes.current().clause;
    let reads = |role| call.arguments.iter().any(|argument| b.columns.is_read_by(argument, b.scopes.level(), role));
    let (kind, message) = if syntax.distinct {
        (ErrorKind::NotSupported, "DISTINCT is not implemented for window functions".into())
    } else if !syntax.order_by.is_empty() {
        (ErrorKind::NotSupported, "aggregate ORDER BY is not implemented for window functions".into())
    } else if syntax.filter.is_some() && call.function.kind == FunctionKind::Window {
        (ErrorKind::NotSupported, "FILTER is not implemented for non-aggregate window functions".into())
    } else if reads(Role::Set) {
        (ErrorKind::NotSupported, "window function calls cannot contain set-returning function calls".into())
    } else if reads(Role::Window) {
        (ErrorKind::Windowing, "window function calls cannot be nested".into())
    } else if !clause.allows_window_functions() {
        (ErrorKind::Windowing, format!("window functions are not allowed in {}", clause.name()))
    } else {
        return Ok(());
    };
    Err(error_at(syntax.name.position, kind, message))
}
