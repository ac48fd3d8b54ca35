//! The binder, which translates a syntax tree into typed algebra.
//!
//! Invariants:
//! - Names, overloads, conversions and parameter types are resolved by PostgreSQL's rules.
//! - A statement that binds can be evaluated: functions and types without an implementation are rejected here.
//! - The work for a statement is bounded, also where views or shorthands multiply its size.

mod aggregate;
mod assign;
mod binder;
mod call;
mod clause;
mod coerce;
mod column_name;
mod comparison;
mod constructor;
mod dml;
mod expr;
mod extension;
mod from;
mod from_functions;
mod grouping;
mod indirection;
mod insert;
mod join;
mod lenient;
mod locking;
mod operator;
mod ordering;
mod overload;
mod polymorphic;
mod query;
mod recursion;
mod reference;
mod scope;
mod search_cycle;
mod select;
mod set_calls;
mod subquery;
mod suggestion;
mod target_table;
mod type_name;
mod window;
mod with;

pub use extension::{ExtensionCall, Extensions};
pub use lenient::converts_integer_parameter;

use crate::algebra::{self, Command, OutputColumn, Plan, Relation, Table};
use crate::catalog::{Function, TypeId};
use crate::syntax::tree::{self, Name, Position};
use crate::types::{Settings, Type};
use atoll_model::{Error, Result};
use binder::Binder;
use clause::Clause;
use query::Output;
use std::sync::Arc;

/// The objects that a statement can name.
pub trait Schema {
    /// Returns the name of the current database.
    fn database(&self) -> &str;
    /// Returns the schemas in which unqualified table names are looked up, in order.
    fn search_path(&self) -> &[Name];
    /// Returns true if the schema exists.
    fn has_schema(&self, name: &str) -> bool;
    /// Returns a table or view.
    ///
    /// # Errors
    /// The error of a stored definition that cannot be read.
    fn table(&self, schema: &str, name: &str) -> Result<Option<Arc<Table>>>;
    /// Returns the table whose rows the caller supplies. In FROM, except within views, it hides a table of its name.
    fn input(&self) -> Option<&Arc<Table>> {
        None
    }
    /// Returns true if the evaluator's backend implements the function.
    fn has_session_function(&self, function: &Function) -> bool;

    /// Returns the settings with which the literals of views, defaults and constraints are read, unless they are those of
    /// the statement.
    fn definition_settings(&self) -> Option<&Settings>;

    /// Returns the functions beyond PostgreSQL's. With them, the binder also applies its lenient rules for types and
    /// names. With `None`, it accepts only what PostgreSQL accepts.
    fn extensions(&self) -> Option<&dyn Extensions>;
}

/// What a statement is bound against.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    /// The tables and views.
    pub schema: &'a dyn Schema,
    /// The settings with which literals are read.
    pub settings: &'a Settings,
    /// The text that the syntax tree was parsed from, for the positions of errors.
    pub text: &'a str,
}

impl Context<'_> {
    /// Binds a query or a change. `parameters` has the types that the client declared, and the others are inferred.
    ///
    /// # Errors
    /// The error that PostgreSQL's analyzer reports, or 0A000.
    pub fn statement(self, statement: &tree::Dml, parameters: &[Option<TypeId>]) -> Result<Plan> {
        let command = match statement {
            tree::Dml::Query(_) => Command::Select,
            tree::Dml::Insert(_) => Command::Insert,
            tree::Dml::Update(_) => Command::Update,
            tree::Dml::Delete(_) => Command::Delete,
            tree::Dml::Merge(_) => Command::Merge,
        };
        self.plan(command, parameters, |b| {
            dml::statement(b, statement).map_err(|error| match command {
                Command::Insert => suggestion::with_string_quotes(error, self.text),
                _ => error,
            })
        })
    }

    /// Binds an expression without column references as a query with one row. The value is converted as for an
    /// assignment to `ty`.
    ///
    /// # Errors
    /// As for [`Context::statement`].
    pub fn value(self, expr: &tree::Expr, ty: &Type) -> Result<Plan> {
        self.plan(Command::Select, &[], |b| {
            let value = b.in_query(|b| clause::bind_in(b, Clause::Default, expr))?;
            let value = assign::to_column(b, value, "value", ty)?;
            Ok(Output::new(Relation::Unit, vec![query::Target { name: "value".into(), expr: value }]))
        })
    }

    /// Binds the arguments of EXECUTE as a query with one row, whose columns have the given `types`.
    ///
    /// # Errors
    /// As for [`Context::statement`].
    pub fn arguments(self, exprs: &[tree::Expr], types: &[Type], parameters: &[Option<TypeId>]) -> Result<Plan> {
        self.plan(Command::Select, parameters, |b| {
            let mut targets = Vec::new();
            for (expr, ty) in exprs.iter().zip(types) {
                let value = b.in_query(|b| clause::bind_in(b, Clause::Execute, expr))?;
                let expr = assign::to_parameter(b, value, targets.len() + 1, ty)?;
                targets.push(query::Target { name: "argument".into(), expr });
            }
            Ok(Output::new(Relation::Unit, targets))
        })
    }

    /// Binds a CHECK constraint as a query that returns its value for each row of `table`. The plan's only access has
    /// the columns that the constraint reads.
    ///
    /// # Errors
    /// As for [`Context::statement`].
    pub fn check(self, table: &Arc<Table>, expr: &tree::Expr) -> Result<Plan> {
        self.plan(Command::Select, &[], |b| {
            b.in_query(|b| {
                let access = b.new_access(table);
                b.accesses[access].select = Some(Default::default());
                let (scan, item) = from::scan(b, table, access);
                b.scopes.current().items.push(item);
                let condition = clause::condition(b, Clause::Check, Some(expr))?;
                let targets = condition.into_iter().map(|expr| query::Target { name: "check".into(), expr });
                Ok(Output::new(Relation::Scan(Box::new(scan)), targets.collect()))
            })
        })
    }

    /// Resolves the name of a type.
    ///
    /// # Errors
    /// 42704 if the type does not exist, 0A000 if it is not supported, and the errors of an invalid modifier.
    pub fn type_name(self, name: &tree::TypeName) -> Result<Type> {
        type_name::resolve(self.schema, name).map_err(|error| self.locate(error))
    }

    /// Resolves the name of a table or view.
    ///
    /// # Errors
    /// 42P01 if it does not exist.
    pub fn table(self, name: &tree::QualifiedName) -> Result<Arc<Table>> {
        type_name::table(self.schema, name).map_err(|error| self.locate(error))
    }

    fn plan(
        self,
        command: Command,
        parameters: &[Option<TypeId>],
        bind: impl FnOnce(&mut Binder<'_>) -> Result<Output>,
    ) -> Result<Plan> {
        let mut b = Binder::new(self.schema, self.settings, parameters);
        let mut result = bind(&mut b).and_then(|output| output.project(&mut b)).map_err(|error| self.locate(error))?;
        algebra::remove_unused_columns(&mut result.relation);
        result.relation.walk_exprs_mut(&mut algebra::Expr::mark_waiting);
        let output = result.columns.iter().map(|(name, column)| OutputColumn {
            name: name.clone(),
            ty: b.columns.info(*column).ty.clone(),
            origin: b.columns.info(*column).origin.clone(),
        });
        let plan = Plan {
            command,
            output: (command == Command::Select || !result.columns.is_empty()).then(|| output.collect()),
            root: result.relation,
            parameters: b.parameters.finish(self.schema.extensions().map(|_| TypeId::TEXT))?,
            column_types: b.columns.into_types(),
            accesses: b.accesses,
        };
        algebra::verify(&plan)?;
        Ok(plan)
    }

    /// Converts the byte offset of an error to a character position.
    fn locate(self, error: Error) -> Error {
        match error.position_in_statement() {
            Some(offset) => error.position(Position(offset).in_characters(self.text)),
            None => error,
        }
    }
}
