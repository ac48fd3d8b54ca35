//! The signatures and properties of functions and operators.

use super::TypeId;
use atoll_model::Volatility;
use std::fmt;

/// An entry of `pg_proc`.
pub struct Function {
    /// The object ID.
    pub oid: u32,
    /// The schema. It is empty for a function of an extension.
    pub schema: &'static str,
    /// The name in SQL.
    pub name: &'static str,
    /// The declared types of the input parameters.
    pub arguments: Vec<TypeId>,
    /// The declared result type.
    pub result: TypeId,
    /// The key of the function's code. `scripts/generate-sql-catalog` describes its forms.
    pub implementation: &'static str,
    /// The kind of function.
    pub kind: FunctionKind,
    /// True if the result is NULL whenever an argument is NULL.
    pub strict: bool,
    /// When the result can change for the same arguments.
    pub volatility: Volatility,
    /// True for a set-returning function.
    pub returns_set: bool,
    /// The element type of the last parameter, if that is variadic.
    pub variadic: Option<TypeId>,
    /// The names of the input parameters, or none.
    pub argument_names: Vec<&'static str>,
    /// The names and types of the output parameters.
    pub outputs: Vec<(&'static str, TypeId)>,
    /// The default values of the last parameters, in text format.
    pub defaults: Vec<&'static str>,
}

impl Function {
    /// Returns true for a function that release 0.3.0 does not declare, such as those of PostgreSQL 16 to 18.
    pub fn is_newer(&self) -> bool {
        (13_800..14_000).contains(&self.oid)
    }

    /// Returns true if the result can depend on `default_text_search_config` or on a parameter of an extension.
    pub fn reads_search_settings(&self) -> bool {
        let is_search = self.name.starts_with("ts_") || matches!(self.result, TypeId::TSVECTOR | TypeId::TSQUERY);
        self.volatility == Volatility::Stable && (is_search || super::extension_of(self.oid).is_some())
    }
}

impl PartialEq for Function {
    fn eq(&self, other: &Self) -> bool {
        self.oid == other.oid
    }
}

/// Writes the signature, as in `lpad(text, int4)`.
impl fmt::Debug for Function {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let arguments: Vec<&str> = self.arguments.iter().map(|ty| ty.info().name).collect();
        write!(f, "{}({})", self.name, arguments.join(", "))
    }
}

/// The kind of a function.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FunctionKind {
    /// A scalar or set-returning function.
    Plain,
    /// An ordinary aggregate.
    Aggregate,
    /// An aggregate with WITHIN GROUP, such as `percentile_cont`.
    OrderedSet {
        /// The number of arguments before WITHIN GROUP.
        direct_arguments: usize,
    },
    /// An aggregate such as `rank(…) WITHIN GROUP`, which has one direct argument for each sort key.
    Hypothetical,
    /// A function that requires OVER.
    Window,
}

/// An entry of `pg_operator`.
#[derive(Debug)]
pub struct Operator {
    /// The object ID.
    pub oid: u32,
    /// The symbol.
    pub name: &'static str,
    /// The declared operand types: one for a prefix operator, and otherwise two.
    pub operands: Vec<TypeId>,
    /// The function that computes the result.
    pub function: &'static Function,
}
