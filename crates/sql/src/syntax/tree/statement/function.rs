//! Functions, procedures and triggers.
//!
//! Invariant: a body in a string stays a string. Only RETURN and BEGIN ATOMIC bodies are parsed.

use crate::syntax::tree::{
    ConstraintAttributes, Dml, Expr, Name, Object, OptionValue, QualifiedName, SettingChange, TypeName,
};
use smol_str::SmolStr;

#[derive(Clone, PartialEq, Debug)]
pub struct CreateFunction {
    pub procedure: bool,
    pub or_replace: bool,
    pub name: QualifiedName,
    pub parameters: Vec<FunctionParameter>,
    pub returns: Option<FunctionResult>,
    pub options: Vec<FunctionOption>,
    pub body: Option<FunctionBody>,
}

#[derive(Clone, PartialEq, Debug)]
pub struct AlterFunction {
    pub function: Object,
    pub options: Vec<FunctionOption>,
}

/// A function as DROP, ALTER and GRANT name it.
#[derive(Clone, PartialEq, Debug)]
pub struct FunctionSignature {
    pub name: QualifiedName,
    /// `None` without parentheses.
    pub parameters: Option<Vec<FunctionParameter>>,
}

#[derive(Clone, PartialEq, Debug)]
pub struct FunctionParameter {
    pub mode: Option<ParameterMode>,
    pub name: Option<Name>,
    pub ty: ParameterType,
    pub default: Option<Expr>,
}

phrases! {
    ParameterMode {
        In = "IN",
        Out = "OUT",
        InOut = "INOUT",
        Variadic = "VARIADIC",
    }
}

#[derive(Clone, PartialEq, Debug)]
pub enum ParameterType {
    Type(TypeName),
    /// `table.column%TYPE`
    Column {
        column: QualifiedName,
        set_of: bool,
    },
}

#[derive(Clone, PartialEq, Debug)]
pub enum FunctionResult {
    Type(ParameterType),
    Table(Vec<(Name, ParameterType)>),
}

#[derive(Clone, PartialEq, Debug)]
pub enum FunctionOption {
    /// `AS 'definition'`, or `AS 'file', 'symbol'`.
    As(SmolStr, Option<SmolStr>),
    Language(Name),
    Transform(Vec<TypeName>),
    Window,
    Volatility(FunctionVolatility),
    Strict(bool),
    SecurityDefiner(bool),
    Leakproof(bool),
    Cost(OptionValue),
    Rows(OptionValue),
    Support(QualifiedName),
    Parallel(Name),
    Setting(SettingChange),
}

phrases! {
    FunctionVolatility {
        Immutable = "IMMUTABLE",
        Stable = "STABLE",
        Volatile = "VOLATILE",
    }
}

#[derive(Clone, PartialEq, Debug)]
pub enum FunctionBody {
    Return(Expr),
    /// `BEGIN ATOMIC … END`
    Atomic(Vec<BodyStatement>),
}

#[derive(Clone, PartialEq, Debug)]
pub enum BodyStatement {
    Return(Box<Expr>),
    Dml(Dml),
}

#[derive(Clone, PartialEq, Debug)]
pub struct CreateTrigger {
    pub name: Name,
    pub or_replace: bool,
    pub timing: TriggerTiming,
    pub events: Vec<TriggerEvent>,
    /// The columns after UPDATE OF.
    pub columns: Vec<Name>,
    pub table: QualifiedName,
    /// `Some` for CREATE CONSTRAINT TRIGGER.
    pub constraint: Option<ConstraintAttributes>,
    /// The FROM clause of a constraint trigger.
    pub referenced_table: Option<QualifiedName>,
    pub transitions: Vec<(TransitionKind, Name)>,
    pub for_each_row: bool,
    pub condition: Option<Expr>,
    pub function: QualifiedName,
    pub arguments: Vec<SmolStr>,
}

phrases! {
    TriggerTiming {
        Before = "BEFORE",
        After = "AFTER",
        InsteadOf = "INSTEAD OF",
    }
}

phrases! {
    TriggerEvent {
        Insert = "INSERT",
        Update = "UPDATE",
        Delete = "DELETE",
        Truncate = "TRUNCATE",
    }
}

phrases! {
    TransitionKind {
        OldTable = "OLD TABLE",
        NewTable = "NEW TABLE",
        OldRow = "OLD ROW",
        NewRow = "NEW ROW",
    }
}
