//! Functions, procedures and triggers.
//!
//! Invariant: a body in a string stays a string. Only RETURN and BEGIN ATOMIC bodies are parsed.

use crate::syntax::tree::{
    ConstraintAttributes, Dml, Expr, Name, Object, OptionValue, QualifiedName, Query, Select, SettingChange,
    StorageOption, Target, TypeName,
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

/// In the old syntax, the signature has no parameters and the option `basetype` replaces them.
#[derive(Clone, PartialEq, Debug)]
pub struct CreateAggregate {
    pub or_replace: bool,
    pub signature: FunctionSignature,
    pub options: Vec<StorageOption>,
}

#[derive(Clone, PartialEq, Debug)]
pub struct CreateCast {
    /// The source and the target.
    pub types: [TypeName; 2],
    pub method: CastImplementation,
    /// Present for [`CastImplementation::Function`].
    pub function: Option<FunctionSignature>,
    pub context: Option<AutomaticCast>,
}

phrases! {
    CastImplementation {
        Function = "WITH FUNCTION",
        Text = "WITH INOUT",
        Binary = "WITHOUT FUNCTION",
    }
}

phrases! {
    AutomaticCast {
        Implicit = "AS IMPLICIT",
        Assignment = "AS ASSIGNMENT",
    }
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

impl FunctionBody {
    /// Returns the statements, with SELECT in place of RETURN.
    pub fn statements(&self) -> Vec<Dml> {
        let select = |value: &Expr| {
            let targets = vec![Target { expr: value.clone(), alias: None }];
            Dml::Query(Box::new(Query::from(Select { targets, ..Select::default() })))
        };
        let statement = |statement: &BodyStatement| match statement {
            BodyStatement::Return(value) => select(value),
            BodyStatement::Dml(dml) => dml.clone(),
        };
        match self {
            FunctionBody::Return(value) => vec![select(value)],
            FunctionBody::Atomic(statements) => statements.iter().map(statement).collect(),
        }
    }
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
