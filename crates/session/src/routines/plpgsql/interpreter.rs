//! The state of a running program, with the evaluation of expressions and the assignment of variables.
//!
//! Invariant: an error gets one line of context for each routine that it leaves or is caught in.

use crate::routines::convert::{self, Typed};
use crate::routines::frame::Frame;
use crate::routines::statements::{self, Names, Output, Source};
use crate::statement::routines::PlanSlot;
use atoll_model::{Error, ErrorKind, Result};
use atoll_query::row::ValueSpool;
use atoll_sql::algebra::{Routine, RowIds};
use atoll_sql::bind::variable_field;
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::plpgsql::{Program, Scope, Sql, Target};
use atoll_sql::types::{Collation, Datum, NO_MODIFIER, Settings, Type};

static BOOLEAN: Type = Type::with_modifier(TypeId::BOOL, NO_MODIFIER);

#[derive(Clone, Copy)]
pub(in crate::routines) struct Body<'a> {
    pub program: &'a Program,
    /// The declared type of each variable.
    pub types: &'a [Type],
    pub collations: &'a [Option<Collation>],
    pub plans: &'a [PlanSlot],
}

/// How execution continues after a statement.
pub(super) enum Flow {
    Next,
    Exit(Scope),
    Continue(Scope),
    Return(Option<Typed>),
}

/// What the program is doing, for the context of an error.
#[derive(Clone, Copy)]
pub(super) enum Place {
    Statement(u32, &'static str),
    Declaration(u32),
    End,
    /// An error that already has its context is raised again.
    Reported,
}

pub(super) struct Interpreter<'a> {
    pub frame: Frame<'a>,
    pub routine: &'a Routine,
    pub body: Body<'a>,
    pub variables: Vec<Typed>,
    /// The rows of a set-returning function so far, and their size.
    pub results: ValueSpool,
    /// The number of rows that the last SQL statement processed.
    pub row_count: u64,
    /// The error that the innermost running handler has caught.
    pub caught: Option<Error>,
    pub place: Place,
}

pub(super) fn null_error(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::NullValueNotAllowed, message.into())
}

impl<'a> Interpreter<'a> {
    pub fn new(
        frame: Frame<'a>,
        routine: &'a Routine,
        body: Body<'a>,
        arguments: Vec<Datum>,
        event: Vec<Typed>,
    ) -> Self {
        let mut arguments = arguments.into_iter();
        let mut variables = Vec::with_capacity(body.types.len());
        for parameter in &routine.parameters {
            let argument = if routine.takes(parameter) { arguments.next() } else { None };
            variables.push(Typed::new(argument.filter(|_| parameter.mode.is_input()), parameter.ty.clone()));
        }
        variables.push(Typed::new(false, TypeId::BOOL));
        variables.extend(event);
        variables.extend(body.types[variables.len()..].iter().map(|ty| Typed::new(Datum::Null, ty.clone())));
        let results = ValueSpool::default();
        let place = Place::End;
        Interpreter { frame, routine, body, variables, results, row_count: 0, caught: None, place }
    }

    pub fn set_found(&mut self, found: bool) {
        self.variables[self.routine.parameters.len()].value = found.into();
    }

    /// Describes the current place as a line of CONTEXT.
    pub fn context(&self) -> String {
        // A DO block has no object ID, and is named without parentheses.
        let name = if self.routine.oid == 0 { self.routine.name.to_string() } else { self.routine.to_string() };
        match self.place {
            Place::Statement(line, kind) => format!("PL/pgSQL function {name} line {line} at {kind}"),
            Place::Declaration(line) => {
                format!("PL/pgSQL function {name} line {line} during statement block local variable initialization")
            }
            Place::End | Place::Reported => format!("PL/pgSQL function {name}"),
        }
    }

    pub fn locate(&self, error: Error) -> Error {
        if matches!(self.place, Place::Reported) { error } else { error.within(self.context()) }
    }

    /// Runs a statement or an expression of the program.
    pub async fn run(&mut self, sql: &Sql, max_rows: Option<usize>) -> Result<Output> {
        self.run_tracked(sql, max_rows, RowIds::None).await
    }

    /// Like [`Interpreter::run`], and tracks the table rows behind the result.
    pub async fn run_tracked(&mut self, sql: &Sql, max_rows: Option<usize>, row_ids: RowIds) -> Result<Output> {
        let source = source_of(&self.body, sql, &self.variables, row_ids);
        let result = statements::run(&mut self.frame, &source, max_rows).await;
        result.map_err(|error| if sql.is_expression { error } else { within_statement(error, &sql.text) })
    }

    /// Runs a statement if it inserts one row whose write can wait. Returns true if it has run.
    pub async fn try_postpone(&mut self, sql: &Sql) -> Result<bool> {
        self.frame.apply_pending_settings();
        self.frame.note_wait();
        let this = &*self;
        let source = source_of(&this.body, sql, &this.variables, RowIds::None);
        let context = || statement_context(&sql.text).into_iter().chain([this.context()]).collect::<Vec<String>>();
        let result = statements::try_postpone(&this.frame, &source, &context).await;
        result.map_err(|error| within_statement(error, &sql.text))
    }

    pub async fn evaluate(&mut self, sql: &Sql) -> Result<Typed> {
        if sql.is_expression {
            let source = source_of(&self.body, sql, &self.variables, RowIds::None);
            if let Some(value) = statements::try_evaluate(&mut self.frame, sql.id, &source)? {
                return Ok(value);
            }
        }
        // Boxing keeps this future small for the expressions that do not wait.
        let Output { columns, rows, .. } = Box::pin(self.run(sql, Some(2))).await?;
        match columns.as_ref().map_or(&[][..], |columns| columns.fields.as_slice()) {
            [_] if rows.len() > 1 => Err(Error::new(ErrorKind::Cardinality, "query returned more than one row")),
            [column] => {
                let row = rows.into_iter().next().transpose()?;
                Ok(Typed::new(row.and_then(|mut row| row.pop()), column.ty.clone()))
            }
            columns => Err(Error::new(ErrorKind::Syntax, format!("query returned {} columns", columns.len()))),
        }
    }

    async fn evaluate_as(&mut self, sql: &Sql, ty: TypeId) -> Result<Datum> {
        let value = self.evaluate(sql).await?;
        convert::to(&mut self.frame, value, &ty.into()).await
    }

    /// Evaluates a condition, unless it has not run before, may wait, or needs a conversion.
    #[inline]
    pub fn try_holds(&mut self, condition: &Sql) -> Result<Option<bool>> {
        let value = statements::try_evaluate_as(&mut self.frame, condition.id, &self.variables, &BOOLEAN);
        Ok(value.transpose()?.map(|value| matches!(value, Datum::Bool(true))))
    }

    /// Like [`Interpreter::try_holds`], for an assignment. Returns true if it has run.
    #[inline]
    pub fn try_assign(&mut self, target: &Target, value: &Sql) -> Result<bool> {
        let declared = &self.body.types[target.variable];
        let is_required = self.body.program.variables[target.variable].not_null;
        if target.field.is_some() || declared.id == TypeId::RECORD || is_required {
            return Ok(false);
        }
        if matches!(self.variables[target.variable].value, Datum::Array(_)) {
            let change =
                statements::try_assignment(&mut self.frame, value.id, &self.variables, declared, target.variable);
            let Some(change) = change else { return Ok(false) };
            return change?.apply(&mut self.variables[target.variable].value).map(|()| true);
        }
        let result = statements::try_evaluate_as(&mut self.frame, value.id, &self.variables, declared);
        let Some(result) = result else { return Ok(false) };
        self.variables[target.variable].value = result?;
        Ok(true)
    }

    /// Returns true if the condition is absent or true.
    pub async fn holds(&mut self, condition: Option<&Sql>) -> Result<bool> {
        let Some(condition) = condition else { return Ok(true) };
        if let Some(holds) = self.try_holds(condition)? {
            return Ok(holds);
        }
        Ok(self.evaluate_as(condition, TypeId::BOOL).await? == Datum::Bool(true))
    }

    /// Evaluates an integer. `if_null` is the message for NULL.
    pub async fn integer(&mut self, sql: &Sql, if_null: &str) -> Result<i32> {
        self.evaluate_as(sql, TypeId::INT4).await?.get::<Option<i32>>()?.ok_or_else(|| null_error(if_null))
    }

    /// Returns the text format of an expression's value, or `None` for NULL.
    pub async fn text(&mut self, sql: &Sql) -> Result<Option<String>> {
        let value = self.evaluate(sql).await?.value;
        (!value.is_null()).then(|| value.try_to_text(&Settings::with_zone(&self.frame.cx.identity().zone))).transpose()
    }

    pub async fn assign(&mut self, target: &Target, mut value: Typed) -> Result<()> {
        let variable = &self.body.program.variables[target.variable];
        let declared = &self.body.types[target.variable];
        if let Some(field) = &target.field {
            let current = &self.variables[target.variable];
            let (index, ty) = variable_field(&variable.name, &current.ty, field)?;
            let row = current.ty.row.clone().unwrap_or_default();
            let mut values = match &current.value {
                Datum::Record(record) => record.values().to_vec(),
                _ => vec![Datum::Null; row.fields.len()],
            };
            values[index] = convert::to(&mut self.frame, value, ty).await?;
            value = Typed { value: Typed::row(&row, values)?.value, ty: current.ty.base().clone() };
        }
        if declared.id != TypeId::RECORD || declared.row.is_some() {
            value = Typed { value: convert::to(&mut self.frame, value, declared).await?, ty: declared.clone() };
        } else if value.ty.id != TypeId::RECORD {
            value = Typed::new(convert::to(&mut self.frame, value, declared).await?, declared.clone());
        }
        if variable.not_null && value.value.is_null() {
            let name = &variable.name;
            return Err(null_error(format!("null value cannot be assigned to variable \"{name}\" declared NOT NULL")));
        }
        self.variables[target.variable] = value;
        Ok(())
    }

    /// Assigns a row to one composite variable, or its fields to several variables.
    pub async fn assign_row(&mut self, targets: &[Target], row: Typed) -> Result<()> {
        if let [only @ Target { variable, field: None }] = targets
            && self.body.types[*variable].id == TypeId::RECORD
        {
            return self.assign(only, row).await;
        }
        for (index, target) in targets.iter().enumerate() {
            self.assign(target, row.field(index)).await?;
        }
        Ok(())
    }
}

/// Describes a statement as a line of CONTEXT, unless it may contain a password.
fn statement_context(text: &str) -> Option<String> {
    (!atoll_sql::syntax::may_contain_password(text)).then(|| format!("SQL statement \"{text}\""))
}

pub(super) fn within_statement(error: Error, text: &str) -> Error {
    statement_context(text).into_iter().fold(error, Error::within)
}

fn source_of<'s>(body: &'s Body<'_>, sql: &'s Sql, values: &'s [Typed], row_ids: RowIds) -> Source<'s> {
    Source {
        statement: &sql.statement,
        text: &sql.text,
        part: sql.part.as_deref(),
        slot: &body.plans[sql.id],
        names: Names::Program(body.program, sql.scope),
        values,
        collations: body.collations,
        row_ids,
    }
}
