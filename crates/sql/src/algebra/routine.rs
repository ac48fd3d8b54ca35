//! User-defined functions, procedures and aggregates, as far as their callers see them.
//!
//! Invariant: a call of a routine is an ordinary [`FunctionCall`](super::FunctionCall) without code. Its function is a
//! stand-in with the routine's properties, so rewrites treat it like any function that needs the session.

use super::Expr;
use crate::catalog::{Function, FunctionKind, TypeId, Volatility};
use crate::syntax::tree::{self, Name};
use crate::types::{Collation, Datum, Field, RowType, Type};
use atoll_model::{ParameterMode, RelationId, RoutineKind, SupportFunction};
use std::fmt;
use std::sync::{Arc, OnceLock};

/// The signature and the properties of a routine.
#[derive(Clone, Debug)]
pub struct Routine {
    /// The object ID.
    pub oid: u32,
    /// The name without its schema.
    pub name: Name,
    /// The kind of routine.
    pub kind: RoutineKind,
    /// The input and output parameters.
    pub parameters: Vec<RoutineParameter>,
    /// The type of the result, or of one row of it.
    pub result: Type,
    /// True for a set-returning function.
    pub returns_set: bool,
    /// True if the routine is not called when an argument is NULL.
    pub strict: bool,
    /// When the result can change for the same arguments.
    pub volatility: Volatility,
    /// The definition of an aggregate.
    pub aggregate: Option<AggregateSupport>,
    /// In a call, the collation of the arguments, unless it is the default.
    pub collation: Option<Collation>,
}

/// A parameter of a routine.
#[derive(Clone, Debug)]
pub struct RoutineParameter {
    /// The name, or an empty string.
    pub name: Name,
    /// The direction in which it passes a value.
    pub mode: ParameterMode,
    /// The type.
    pub ty: Type,
    /// The value for a call that omits the argument.
    pub default: Option<tree::Expr>,
}

/// A built-in or user-defined function.
#[derive(Clone, Debug)]
pub enum Callee {
    /// A function of the catalog or of an extension.
    BuiltIn(&'static Function),
    /// A user-defined routine.
    Defined(Arc<Routine>),
}

/// The functions of which an aggregate consists.
#[derive(Clone, Debug)]
pub struct AggregateSupport {
    /// Computes the next state from the state and the arguments.
    pub transition: Callee,
    /// Computes the result from the state.
    pub finish: Option<Callee>,
    /// True if `finish` also receives a NULL for each argument.
    pub finish_extra: bool,
    /// The type of the state.
    pub state: Type,
    /// The first state, in text format.
    pub initial: Option<String>,
    /// Removes a row from the state.
    pub inverse: Option<Callee>,
    /// The functions for window frames whose start moves.
    pub moving: Option<Box<AggregateSupport>>,
}

/// What one call knows about its routine.
#[derive(Clone, Debug)]
pub struct RoutineCall {
    /// The routine, with actual types in place of polymorphic ones.
    pub routine: Arc<Routine>,
    /// For each argument as it was written, its index among [`Routine::arguments`].
    pub written: Vec<usize>,
    /// The steps of an aggregate.
    pub steps: Option<AggregateSteps>,
}

/// The bound functions of an aggregate. The parameters of each expression are the state and then the arguments.
#[derive(Clone, Debug)]
pub struct AggregateSteps {
    /// The first state.
    pub initial: Datum,
    /// The next state.
    pub transition: Expr,
    /// The state without its oldest row, or NULL if that cannot be computed.
    pub inverse: Option<Expr>,
    /// True if rows with a NULL are skipped, and the first argument replaces a missing first state.
    pub strict: bool,
    /// The result.
    pub finish: Expr,
}

/// A variable of a routine that a plan reads through one of its parameters.
#[derive(Clone, PartialEq, Debug)]
pub struct VariableUse {
    /// The variable's index in its routine.
    pub index: usize,
    /// The type that the whole variable had when the plan was bound.
    pub ty: Type,
    /// The index of the field, if only that is read.
    pub field: Option<usize>,
}

impl Routine {
    /// Returns true if a call supplies a value for the parameter. CALL also does for output parameters.
    pub fn takes(&self, parameter: &RoutineParameter) -> bool {
        parameter.mode.is_input() || self.kind == RoutineKind::Procedure
    }

    /// Returns the parameters for which a call supplies values.
    pub fn arguments(&self) -> impl Iterator<Item = &RoutineParameter> {
        self.parameters.iter().filter(|parameter| self.takes(parameter))
    }

    /// Returns the output parameters.
    pub fn outputs(&self) -> impl Iterator<Item = &RoutineParameter> {
        self.parameters.iter().filter(|parameter| parameter.mode.is_output())
    }

    /// Returns true if the result is a row with one field for each output parameter.
    pub fn returns_outputs_as_row(&self) -> bool {
        self.outputs().count() > usize::from(self.kind != RoutineKind::Procedure)
    }

    /// Returns true if a parameter has a type such as `anyelement`.
    pub fn is_polymorphic(&self) -> bool {
        self.parameters.iter().any(|parameter| parameter.ty.id.is_polymorphic())
    }

    /// Derives the fields of the result from the output parameters, if it is a row of them.
    #[must_use]
    pub fn with_output_row(self) -> Routine {
        let field = |(index, RoutineParameter { name, ty, .. }): (usize, &RoutineParameter)| Field {
            name: if name.is_empty() { format!("column{}", index + 1).into() } else { name.clone() },
            ty: ty.clone(),
        };
        let row = RowType::new(self.outputs().enumerate().map(field).collect());
        if self.returns_outputs_as_row() { Routine { result: Type::record(Arc::new(row)), ..self } } else { self }
    }

    /// Returns a function that accepts any arguments and has this routine's properties.
    pub(crate) fn stand_in(&self) -> &'static Function {
        static BY_PROPERTIES: [OnceLock<Function>; 24] = [const { OnceLock::new() }; 24];
        let is_aggregate = self.kind == RoutineKind::Aggregate;
        let flags = [is_aggregate, self.strict, self.returns_set].map(usize::from);
        let index = flags.iter().fold(self.volatility as usize, |index, flag| 2 * index + flag);
        BY_PROPERTIES[index].get_or_init(|| Function {
            oid: 0,
            schema: "",
            name: "routine",
            arguments: vec![TypeId::ANY],
            result: TypeId::ANY,
            implementation: "routine",
            kind: if is_aggregate { FunctionKind::Aggregate } else { FunctionKind::Plain },
            strict: self.strict,
            volatility: self.volatility,
            returns_set: self.returns_set,
            variadic: Some(TypeId::ANY),
            argument_names: Vec::new(),
            outputs: Vec::new(),
            defaults: Vec::new(),
        })
    }
}

/// Writes the name and the input types, as in `f(integer,text)`.
impl fmt::Display for Routine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let (RoutineKind::Cast, [source, target]) = (self.kind, self.parameters.as_slice()) {
            return write!(f, "from {} to {}", source.ty.name(), target.ty.name());
        }
        let inputs = self.parameters.iter().filter(|parameter| parameter.mode.is_input());
        write!(f, "{}({})", self.name, inputs.map(|parameter| parameter.ty.name()).collect::<Vec<_>>().join(","))
    }
}

impl RoutineCall {
    /// Makes the routine's parameters and variables follow a collation.
    pub(crate) fn set_collation(&mut self, collation: &Collation) {
        Arc::make_mut(&mut self.routine).collation = Some(collation.clone());
    }
}

impl PartialEq for RoutineCall {
    fn eq(&self, other: &Self) -> bool {
        self.routine.oid == other.routine.oid && self.routine.collation == other.routine.collation
    }
}

impl Callee {
    /// Returns the form in which the catalog refers to the function.
    pub fn reference(&self) -> SupportFunction {
        match self {
            Callee::BuiltIn(function) => SupportFunction::BuiltIn(function.oid),
            Callee::Defined(routine) => SupportFunction::Defined(RelationId(routine.oid)),
        }
    }

    /// Returns the built-in function, or a stand-in with the properties of the routine.
    pub fn function(&self) -> &'static Function {
        match self {
            Callee::BuiltIn(function) => function,
            Callee::Defined(routine) => routine.stand_in(),
        }
    }
}
