//! User-defined functions, procedures and aggregates, and the operators and casts that refer to functions.
//!
//! Invariant: no two routines of a schema have the same name and input types.

use crate::{PersistentMap, RelationId, RelationName, TypeRef};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// A function, procedure or aggregate.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Routine {
    /// The object ID.
    pub id: RelationId,
    /// The name, which overloads share.
    pub name: RelationName,
    /// The kind of routine.
    pub kind: RoutineKind,
    /// The input and output parameters.
    pub parameters: Vec<RoutineParameter>,
    /// The type of the result, or of one row of it. Several output parameters make it `record`.
    pub result: TypeRef,
    /// True for a set-returning function.
    pub returns_set: bool,
    /// The code.
    pub body: RoutineBody,
    /// When the result can change for the same arguments.
    pub volatility: Volatility,
    /// True if the routine is not called when an argument is NULL.
    pub strict: bool,
    /// True if the routine runs with the privileges of its owner.
    pub security_definer: bool,
    /// True if the routine is declared to reveal its arguments only through its result.
    pub leakproof: bool,
    /// The PARALLEL clause. Like the two estimates, it is only recorded.
    pub parallel: ParallelSafety,
    /// The number after COST.
    pub cost: Option<String>,
    /// The number after ROWS.
    pub rows: Option<String>,
    /// The names and values of the settings that apply while the routine runs.
    pub settings: Vec<(String, String)>,
}

/// The kind of a routine.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RoutineKind {
    /// A scalar, set-returning or trigger function.
    Function,
    /// A routine that CALL runs.
    Procedure,
    /// An aggregate.
    Aggregate,
    /// An operator. Its name is its symbol, and its parameters are its operands.
    Operator,
    /// A cast. Its name is empty, and its two parameters have the source and the target type.
    Cast,
}

impl RoutineKind {
    /// Returns false for operators and casts, which `pg_proc` does not list.
    pub fn is_callable(self) -> bool {
        !matches!(self, RoutineKind::Operator | RoutineKind::Cast)
    }

    /// Returns the name of the kind in messages.
    pub fn noun(self) -> &'static str {
        match self {
            RoutineKind::Function => "function",
            RoutineKind::Procedure => "procedure",
            RoutineKind::Aggregate => "aggregate",
            RoutineKind::Operator => "operator",
            RoutineKind::Cast => "cast",
        }
    }
}

/// A parameter of a routine.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RoutineParameter {
    /// The name.
    pub name: Option<String>,
    /// The direction in which it passes a value.
    pub mode: ParameterMode,
    /// The type, without a modifier.
    pub ty: TypeRef,
    /// The SQL text of the value for a call that omits the argument.
    pub default: Option<String>,
}

/// The direction in which a parameter passes a value.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ParameterMode {
    /// To the routine.
    In,
    /// To the caller.
    Out,
    /// In both directions.
    InOut,
    /// To the routine, as an array of the remaining arguments.
    Variadic,
    /// To the caller, as a column of RETURNS TABLE.
    Table,
}

impl ParameterMode {
    /// Returns true if the routine receives a value.
    pub fn is_input(self) -> bool {
        !matches!(self, ParameterMode::Out | ParameterMode::Table)
    }

    /// Returns true if the caller receives a value.
    pub fn is_output(self) -> bool {
        !matches!(self, ParameterMode::In | ParameterMode::Variadic)
    }
}

/// The code of a routine.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RoutineBody {
    /// SQL statements, whose names are resolved in the caller's search path.
    Sql(String),
    /// A PL/pgSQL block.
    PlPgSql(String),
    /// `RETURN …` or `BEGIN ATOMIC … END`. It is a stored definition, like the query of a view.
    Standard(String),
    /// The functions of an aggregate.
    Aggregate(AggregateDefinition),
    /// The function of an operator.
    Operator(SupportFunction),
    /// The function of a cast, unless it converts through text, and where the cast applies.
    Cast(Option<SupportFunction>, CastContext),
}

/// Where a cast is applied without being written. Each context includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum CastContext {
    /// In any expression.
    Implicit,
    /// With CAST, and when a value is stored in a column.
    Assignment,
    /// Only with CAST.
    Explicit,
}

/// The functions of which an aggregate consists.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AggregateDefinition {
    /// Computes the next state from the state and the arguments.
    pub transition: SupportFunction,
    /// Computes the result from the state.
    pub finish: Option<SupportFunction>,
    /// True if `finish` also receives a NULL for each argument.
    pub finish_extra: bool,
    /// The type of the state.
    pub state: TypeRef,
    /// The first state, in text format.
    pub initial: Option<String>,
    /// Removes a row from the state. Only a `moving` definition has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inverse: Option<SupportFunction>,
    /// The definition for window frames whose start moves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving: Option<Box<AggregateDefinition>>,
    /// The options that only the catalogs show.
    #[serde(default, skip_serializing_if = "AggregateTuning::is_default")]
    pub tuning: AggregateTuning,
}

/// The options of an aggregate that PostgreSQL's planner uses. They are recorded for dumps, and have no effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AggregateTuning {
    /// Merges two states.
    pub combine: Option<SupportFunction>,
    /// The estimated size of the state in bytes, or 0.
    pub state_bytes: i32,
    /// What the final function does to the state.
    pub finish_modify: FinishModify,
}

impl AggregateTuning {
    fn is_default(&self) -> bool {
        *self == AggregateTuning::default()
    }
}

/// The option FINALFUNC_MODIFY of an aggregate.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum FinishModify {
    /// READ_ONLY
    #[default]
    ReadOnly,
    /// SHAREABLE
    Shareable,
    /// READ_WRITE
    ReadWrite,
}

/// A function that an aggregate, an operator or a cast calls.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SupportFunction {
    /// The built-in function with this object ID.
    BuiltIn(u32),
    /// A user-defined function.
    Defined(RelationId),
}

/// When the result of a function can change for the same arguments, from never to always.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Volatility {
    /// Never.
    Immutable,
    /// Between statements.
    Stable,
    /// With each call.
    Volatile,
}

/// The PARALLEL clause of a routine.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ParallelSafety {
    /// UNSAFE
    Unsafe,
    /// RESTRICTED
    Restricted,
    /// SAFE
    Safe,
}

impl Routine {
    /// Creates a routine without parameters and with the default options. It gets its ID when it is defined.
    pub fn new(name: RelationName, kind: RoutineKind, result: TypeRef, body: RoutineBody) -> Self {
        Routine {
            id: RelationId(0),
            name,
            kind,
            parameters: Vec::new(),
            result,
            returns_set: false,
            body,
            volatility: Volatility::Volatile,
            strict: false,
            security_definer: false,
            leakproof: false,
            parallel: ParallelSafety::Unsafe,
            cost: None,
            rows: None,
            settings: Vec::new(),
        }
    }

    /// Returns the input parameters.
    pub fn inputs(&self) -> impl Iterator<Item = &RoutineParameter> + Clone {
        self.parameters.iter().filter(|parameter| parameter.mode.is_input())
    }

    /// Returns true if both routines have the same name and input types.
    pub fn has_signature_of(&self, other: &Routine) -> bool {
        self.name == other.name && self.inputs().map(|input| input.ty).eq(other.inputs().map(|input| input.ty))
    }

    fn aggregate(&self) -> Option<&AggregateDefinition> {
        if let RoutineBody::Aggregate(definition) = &self.body { Some(definition) } else { None }
    }

    /// Returns the types of the parameters, the result and an aggregate's state.
    pub fn types(&self) -> impl Iterator<Item = &TypeRef> {
        let state = self.aggregate_modes().map(|definition| &definition.state);
        self.parameters.iter().map(|parameter| &parameter.ty).chain([&self.result]).chain(state)
    }

    /// Returns the plain definition of an aggregate, and then the moving one.
    pub fn aggregate_modes(&self) -> impl Iterator<Item = &AggregateDefinition> {
        self.aggregate().into_iter().flat_map(|plain| std::iter::once(plain).chain(plain.moving.as_deref()))
    }

    /// Returns the function of an operator or a cast.
    pub fn implementation(&self) -> Option<SupportFunction> {
        match self.body {
            RoutineBody::Operator(function) | RoutineBody::Cast(Some(function), _) => Some(function),
            _ => None,
        }
    }

    /// Returns the user-defined functions of an aggregate, an operator or a cast.
    pub fn support_functions(&self) -> impl Iterator<Item = RelationId> {
        let all =
            self.aggregate_modes().flat_map(|own| [Some(own.transition), own.finish, own.inverse, own.tuning.combine]);
        all.chain([self.implementation()])
            .filter_map(|function| if let Some(SupportFunction::Defined(id)) = function { Some(id) } else { None })
    }
}

collection! {
    /// The routines of all schemas.
    Routines(PersistentMap<RelationId, Arc<Routine>>)
}

impl Routines {
    /// Returns the overloads of a routine.
    pub fn named<'a>(&'a self, name: &RelationName) -> impl Iterator<Item = &'a Arc<Routine>> + use<'a> {
        let name = name.clone();
        self.values().filter(move |routine| routine.name == name && routine.kind.is_callable())
    }
}
