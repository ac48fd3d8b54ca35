//! The catalog's routines as the binder and the interpreter see them: signatures, and parsed bodies.
//!
//! Invariant: the variables of a PL/pgSQL program start with its parameters and FOUND. A trigger function's
//! [`TRIGGER_VARIABLES`] follow, or `tg_event` and `tg_tag` for an event trigger.

use crate::schema::Definitions;
use atoll_model::{Error, ErrorKind, Result, RoutineBody, RoutineKind};
use atoll_sql::algebra::Routine;
use atoll_sql::bind::{Context, procedural};
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::plpgsql::{self, Header, Program, Returns, Variable, VariableType};
use atoll_sql::syntax::tree::{Name, QualifiedName, Statement, TypeName};
use atoll_sql::syntax::{self, parse_function_body};
use atoll_sql::types::{Collation, RowType, Type};
use std::sync::Arc;

/// The names and types of the variables that describe a trigger's event.
pub const TRIGGER_VARIABLES: [(&str, TypeId); 14] = [
    ("new", TypeId::RECORD),
    ("old", TypeId::RECORD),
    ("tg_name", TypeId::NAME),
    ("tg_when", TypeId::TEXT),
    ("tg_level", TypeId::TEXT),
    ("tg_op", TypeId::TEXT),
    ("tg_relid", TypeId::OID),
    ("tg_relname", TypeId::NAME),
    ("tg_table_name", TypeId::NAME),
    ("tg_table_schema", TypeId::NAME),
    ("tg_nargs", TypeId::INT4),
    ("tg_argv", TypeId::TEXT_ARRAY),
    ("new.xmin", TypeId::XID),
    ("old.xmin", TypeId::XID),
];

/// Returns the signature of a routine.
///
/// # Errors
/// Those of a stored type or default that cannot be read.
pub fn signature(definitions: &Definitions, routine: &atoll_model::Routine) -> Result<Arc<Routine>> {
    crate::signatures::translate(definitions.catalog(), routine, &|ty| definitions.type_of(ty))
}

/// The parsed body of a function or procedure.
pub enum Code {
    /// The body of an SQL routine.
    Sql {
        /// The statements.
        statements: Vec<Statement>,
        /// The text that they were parsed from.
        text: String,
        /// True if names are resolved as in a stored definition, and not in the caller's search path.
        is_stored: bool,
    },
    /// A PL/pgSQL program, with the declared type and the collation of each variable.
    PlPgSql(Box<Program>, Vec<Type>, Vec<Option<Collation>>),
}

impl Code {
    /// Parses a body, and resolves the types of its variables.
    ///
    /// # Errors
    /// Syntax errors, and those of the types.
    pub fn new(context: Context<'_>, routine: &Routine, body: &RoutineBody) -> Result<Code> {
        let (statements, text) = match body {
            RoutineBody::PlPgSql(text) => return program(context, routine, text),
            RoutineBody::Sql(text) => (syntax::parse(text)?.into_iter().map(|parsed| parsed.statement).collect(), text),
            RoutineBody::Standard(text) => {
                (parse_function_body(text)?.statements().into_iter().map(Statement::Dml).collect(), text)
            }
            _ => return Err(Error::internal("only functions and procedures have a body")),
        };
        Ok(Code::Sql { statements, text: text.clone(), is_stored: matches!(body, RoutineBody::Standard(_)) })
    }

    /// Returns the number of SQL statements and expressions.
    pub fn sql_count(&self) -> usize {
        match self {
            Code::Sql { statements, .. } => statements.len(),
            Code::PlPgSql(program, ..) => program.sql_count,
        }
    }
}

fn program(context: Context<'_>, routine: &Routine, text: &str) -> Result<Code> {
    let mut supplied: Vec<(Name, Type)> = routine.parameters.iter().map(|p| (p.name.clone(), p.ty.clone())).collect();
    supplied.push(("found".into(), TypeId::BOOL.into()));
    if routine.result.id == TypeId::TRIGGER {
        supplied.extend(TRIGGER_VARIABLES.map(|(name, ty)| (name.into(), ty.into())));
    }
    if routine.result.id == TypeId::EVENT_TRIGGER {
        supplied.extend(["tg_event", "tg_tag"].map(|name| (name.into(), TypeId::TEXT.into())));
    }
    supplied.push(("$0".into(), routine.result.clone()));
    let (names, mut types): (Vec<_>, Vec<_>) = supplied.into_iter().unzip();
    let returns = match routine.kind {
        RoutineKind::Procedure => Returns::Procedure,
        _ if routine.outputs().next().is_some() => Returns::Outputs,
        _ if matches!(routine.result.id, TypeId::VOID | TypeId::EVENT_TRIGGER) => Returns::Void,
        _ => Returns::Value,
    };
    let name = routine.name.as_str();
    let parameters = routine.parameters.len();
    let returns_set = routine.returns_set;
    let program = plpgsql::parse(text, &Header { name, variables: &names, parameters, returns, returns_set })?;
    let mut collations = vec![routine.collation.clone(); names.len()];
    for variable in &program.variables[names.len()..] {
        let place = || format!("compilation of PL/pgSQL function \"{name}\" near line {}", variable.line);
        let ty = variable_type(context, variable, &types).map_err(|error| error.within(place()))?;
        collations.push(match (&variable.collation, &variable.ty) {
            (Some(name), _) => procedural::collation(context, name, &ty).map_err(|error| error.within(place()))?,
            (None, VariableType::Like(other)) => collations[*other].clone(),
            (None, VariableType::Column(name)) => column_collation(context, name),
            (None, _) => routine.collation.clone(),
        });
        types.push(ty);
    }
    Ok(Code::PlPgSql(Box::new(program), types, collations))
}

fn column_collation(context: Context<'_>, column: &QualifiedName) -> Option<Collation> {
    let mut table = column.clone();
    table.name = table.qualifiers.pop()?;
    let table = context.table(&table).ok()?;
    table.columns[table.column_index(&column.name)?].collation.clone()
}

fn variable_type(context: Context<'_>, variable: &Variable, earlier: &[Type]) -> Result<Type> {
    match &variable.ty {
        VariableType::Supplied => Ok(TypeId::TEXT.into()),
        VariableType::Named(name) => context.type_name(name),
        VariableType::Like(other) => Ok(earlier[*other].clone()),
        VariableType::Column(name) if name.qualifiers.is_empty() => named_type(context, name),
        VariableType::Column(name) => column_type(context, name),
        VariableType::Row(name) => row_type(context, name),
    }
}

/// Resolves a type without modifiers.
///
/// # Errors
/// 42704 if it does not exist.
pub fn named_type(context: Context<'_>, name: &QualifiedName) -> Result<Type> {
    context.type_name(&TypeName { name: name.clone(), modifiers: Vec::new(), array_bounds: Vec::new(), set_of: false })
}

fn row_type(context: Context<'_>, name: &QualifiedName) -> Result<Type> {
    let of_table = context.table(name).map(|table| table.row_type());
    of_table.or_else(|error| named_type(context, name).ok().filter(|ty| ty.row.is_some()).ok_or(error))
}

/// Resolves `table.column%TYPE`.
///
/// # Errors
/// 42P01 or 42703.
pub fn column_type(context: Context<'_>, column: &QualifiedName) -> Result<Type> {
    let mut table = column.clone();
    table.name = table.qualifiers.pop().unwrap_or_default();
    let row = row_type(context, &table)?.row.unwrap_or_default();
    row.fields.iter().find(|field| field.name == column.name).map(|field| field.ty.clone()).ok_or_else(|| {
        let message = format!("column \"{}\" of relation \"{}\" does not exist", column.name, table.name);
        Error::new(ErrorKind::UndefinedColumn, message)
    })
}

/// Checks the result `columns` of an SQL function's last statement. Returns true if they are the fields of the
/// function's result, and false if the only column is the result itself.
///
/// # Errors
/// 42P13 if they do not match the result type.
pub fn returns_fields(routine: &Routine, columns: Option<&RowType>) -> Result<bool> {
    let result = &routine.result;
    let mismatch = |detail: &str| {
        let message = format!("return type mismatch in function declared to return {}", result.name());
        Err(Error::new(ErrorKind::InvalidFunctionDefinition, message).detail(detail))
    };
    let Some(RowType { fields: columns, .. }) = columns else {
        return mismatch("Function's final statement must be SELECT or INSERT/UPDATE/DELETE RETURNING.");
    };
    let is_result = |ty: &Type| match result.id {
        TypeId::RECORD if ty.is_partition_of(result) => true,
        TypeId::RECORD => {
            ty.id == TypeId::RECORD && (ty.user.is_none() || result.user.is_none() || ty.row == result.row)
        }
        _ => procedural::is_assignable(ty, result),
    };
    match columns.as_slice() {
        [only] if routine.kind != RoutineKind::Procedure && is_result(&only.ty) => return Ok(false),
        _ if result.id == TypeId::RECORD => {}
        [only] => return mismatch(&format!("Actual return type is {}.", only.ty.name())),
        _ => return mismatch("Final statement must return exactly one column."),
    }
    let fields = result.row.as_ref().map_or(columns, |row| &row.fields);
    for (index, (column, field)) in columns.iter().zip(fields).enumerate() {
        if !procedural::is_assignable(&column.ty, &field.ty) {
            let actual = column.ty.name();
            let expected = field.ty.name();
            let number = index + 1;
            return mismatch(&format!("Final statement returns {actual} instead of {expected} at column {number}."));
        }
    }
    match columns.len().cmp(&fields.len()) {
        std::cmp::Ordering::Less => mismatch("Final statement returns too few columns."),
        std::cmp::Ordering::Equal => Ok(true),
        std::cmp::Ordering::Greater => mismatch("Final statement returns too many columns."),
    }
}

/// Returns the names and types of a plan's result columns, or `None` if it returns no rows.
pub fn result_row(plan: &atoll_sql::algebra::Plan) -> Option<Arc<RowType>> {
    let columns = plan.output.as_ref()?.iter();
    let has_collations = columns.clone().any(|column| column.collation.is_some());
    let collations = columns.clone().filter(|_| has_collations).map(|column| column.collation.clone()).collect();
    let fields = columns.map(|column| atoll_sql::types::Field { name: column.name.clone(), ty: column.ty.clone() });
    Some(Arc::new(RowType { fields: fields.collect(), collations, partition_of: None }))
}
