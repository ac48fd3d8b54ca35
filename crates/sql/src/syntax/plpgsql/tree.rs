//! The syntax tree of a PL/pgSQL program.
//!
//! Invariant: a [`VariableId`] is an index into [`Program::variables`], and a variable's type refers only to earlier
//! variables.

#![allow(missing_docs, reason = "most fields and variants are named after the syntax that they represent")]

use super::namespace::VariableId;
use super::{Condition, Namespace, Scope};
use crate::syntax::tree::{self, FetchDirection, Name, QualifiedName, TypeName};

#[derive(Debug)]
pub struct Program {
    pub variables: Vec<Variable>,
    pub namespace: Namespace,
    /// The number of [`Sql`] nodes.
    pub sql_count: usize,
    pub conflict: VariableConflict,
    /// True if a statement has WHERE CURRENT OF, so that cursors must remember where their rows are stored.
    pub uses_current_rows: bool,
    pub body: Statement,
}

/// What a name means if it matches both a variable and a column.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VariableConflict {
    Error,
    UseVariable,
    UseColumn,
}

#[derive(Debug, Default)]
pub struct Variable {
    pub name: Name,
    pub ty: VariableType,
    pub collation: Option<QualifiedName>,
    pub constant: bool,
    pub not_null: bool,
    pub default: Option<Sql>,
    pub cursor: Option<BoundCursor>,
    pub line: u32,
}

#[derive(Debug, Default)]
pub enum VariableType {
    /// The caller or the statement that sets the variable also sets its type.
    #[default]
    Supplied,
    Named(TypeName),
    /// `variable%TYPE`
    Like(VariableId),
    /// `table.column%TYPE`
    Column(QualifiedName),
    /// `table%ROWTYPE`
    Row(QualifiedName),
}

#[derive(Debug)]
pub struct BoundCursor {
    pub parameters: Vec<VariableId>,
    pub query: Sql,
    pub no_scroll: bool,
}

/// An SQL statement within a program. An expression is stored as the query that selects it.
#[derive(Debug)]
pub struct Sql {
    /// A number below [`Program::sql_count`] that is unique within the program.
    pub id: usize,
    pub statement: Box<tree::Statement>,
    /// The text as it was written.
    pub text: Box<str>,
    pub is_expression: bool,
    pub scope: Scope,
    /// For an assignment with subscripts, the part of the variable that the expression replaces.
    pub part: Option<Box<tree::Expr>>,
}

/// A variable or one of its fields, as the receiver of a value.
#[derive(Debug)]
pub struct Target {
    pub variable: VariableId,
    pub field: Option<Name>,
}

impl From<VariableId> for Target {
    fn from(variable: VariableId) -> Self {
        Target { variable, field: None }
    }
}

#[derive(Debug)]
pub struct IntoClause {
    pub targets: Vec<Target>,
    pub strict: bool,
    /// The number of rows after which a query stops although its own LIMIT may be higher.
    pub max_rows: Option<usize>,
}

/// A statement that the program runs.
#[derive(Debug)]
pub enum Command {
    Static(Sql),
    /// `EXECUTE text USING parameters`
    Dynamic {
        text: Sql,
        parameters: Vec<Sql>,
    },
}

#[derive(Debug)]
pub struct Statement {
    pub kind: StatementKind,
    pub line: u32,
}

#[derive(Debug)]
pub enum StatementKind {
    Block(Block),
    Assign(Target, Sql),
    If(Vec<Branch>, Vec<Statement>),
    /// The conditions of a CASE with an operand refer to the variable that holds its value.
    Case {
        operand: Option<(VariableId, Sql)>,
        branches: Vec<Branch>,
        otherwise: Option<Vec<Statement>>,
    },
    Loop(Box<Loop>),
    /// EXIT or CONTINUE.
    Exit {
        label: Scope,
        continues: bool,
        condition: Option<Sql>,
    },
    Return(Option<Sql>),
    ReturnNext(Option<Sql>),
    ReturnQuery(Command),
    Raise(Raise),
    /// RAISE without arguments.
    RaiseAgain,
    Assert(Sql, Option<Sql>),
    Run(Command, Option<IntoClause>),
    RunAtCursor(Box<CurrentOf>, Command, Option<IntoClause>),
    Perform(Sql),
    GetDiagnostics(Vec<(Target, DiagnosticsItem)>),
    Open(OpenCursor),
    Fetch(Fetch),
    Close(VariableId),
    EndTransaction {
        commit: bool,
        chain: bool,
    },
}

impl StatementKind {
    /// Returns the name of the statement in the context of an error.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Block(_) => "statement block",
            Self::Assign(..) => "assignment",
            Self::If(..) => "IF",
            Self::Case { .. } => "CASE",
            Self::Loop(repeated) => match repeated.kind {
                LoopKind::While(None) => "LOOP",
                LoopKind::While(Some(_)) => "WHILE",
                LoopKind::Range(_) => "FOR with integer loop variable",
                LoopKind::Rows(_, Command::Static(_)) => "FOR over SELECT rows",
                LoopKind::Rows(..) => "FOR over EXECUTE statement",
                LoopKind::Cursor(..) => "FOR over cursor",
                LoopKind::Array { .. } => "FOREACH over array",
            },
            Self::Exit { continues: true, .. } => "CONTINUE",
            Self::Exit { .. } => "EXIT",
            Self::Return(_) => "RETURN",
            Self::ReturnNext(_) => "RETURN NEXT",
            Self::ReturnQuery(_) => "RETURN QUERY",
            Self::Raise(_) | Self::RaiseAgain => "RAISE",
            Self::Assert(..) => "ASSERT",
            Self::Run(Command::Static(sql), _) if matches!(*sql.statement, tree::Statement::Call(_)) => "CALL",
            Self::Run(Command::Static(_), _) | Self::RunAtCursor(..) => "SQL statement",
            Self::Run(..) => "EXECUTE",
            Self::Perform(_) => "PERFORM",
            Self::GetDiagnostics(_) => "GET DIAGNOSTICS",
            Self::Open(_) => "OPEN",
            Self::Fetch(fetch) if fetch.targets.is_empty() => "MOVE",
            Self::Fetch(_) => "FETCH",
            Self::Close(_) => "CLOSE",
            Self::EndTransaction { commit: true, .. } => "COMMIT",
            Self::EndTransaction { .. } => "ROLLBACK",
        }
    }
}

#[derive(Debug)]
pub struct Block {
    pub label: Scope,
    pub variables: Vec<VariableId>,
    pub body: Vec<Statement>,
    pub exceptions: Option<Exceptions>,
}

#[derive(Debug)]
pub struct Exceptions {
    pub sqlstate: VariableId,
    pub sqlerrm: VariableId,
    pub handlers: Vec<(Vec<Condition>, Vec<Statement>)>,
}

#[derive(Debug)]
pub struct Branch {
    pub condition: Sql,
    pub body: Vec<Statement>,
}

#[derive(Debug)]
pub struct Loop {
    pub label: Scope,
    pub kind: LoopKind,
    pub body: Vec<Statement>,
}

#[derive(Debug)]
pub enum LoopKind {
    /// WHILE, or LOOP if there is no condition.
    While(Option<Sql>),
    Range(IntegerRange),
    Rows(Vec<Target>, Command),
    Cursor(Target, OpenCursor),
    Array {
        targets: Vec<Target>,
        slice: usize,
        array: Sql,
    },
}

#[derive(Debug)]
pub struct IntegerRange {
    pub variable: VariableId,
    pub reverse: bool,
    pub first: Sql,
    pub last: Sql,
    pub step: Option<Sql>,
}

#[derive(Debug)]
pub struct OpenCursor {
    pub variable: VariableId,
    /// The values for the parameters of a bound cursor.
    pub arguments: Vec<(VariableId, Sql)>,
    /// The query of an unbound cursor.
    pub query: Option<Command>,
    pub no_scroll: bool,
}

/// WHERE CURRENT OF, which the parser has replaced with a comparison of `ctid` and the variable `address`.
#[derive(Debug)]
pub struct CurrentOf {
    pub cursor: VariableId,
    pub table: QualifiedName,
    pub address: VariableId,
}

/// FETCH, or MOVE if there are no targets.
#[derive(Debug)]
pub struct Fetch {
    pub variable: VariableId,
    pub direction: Direction,
    pub targets: Vec<Target>,
}

#[derive(Debug)]
pub enum Direction {
    Fixed(FetchDirection),
    /// The function receives the value of the expression.
    Counted(fn(i32) -> FetchDirection, Sql),
}

#[derive(Debug)]
pub struct Raise {
    /// The severity of a message, or `None` for an error.
    pub severity: Option<&'static str>,
    /// The name of a condition, or an SQLSTATE.
    pub condition: Option<Name>,
    /// The texts before, between and after the arguments. It is empty if there is no format string.
    pub format: Vec<String>,
    pub arguments: Vec<Sql>,
    pub options: Vec<(ErrorField, Sql)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ErrorField {
    Errcode,
    Message,
    Detail,
    Hint,
    Column,
    Constraint,
    Datatype,
    Table,
    Schema,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiagnosticsItem {
    RowCount,
    Context,
    ExceptionContext,
    Exception(ErrorField),
}
