//! The binder, which translates a syntax tree into typed algebra.
//!
//! Invariants:
//! - Names, overloads, conversions and parameter types are resolved by PostgreSQL's rules.
//! - A statement that binds can be evaluated: functions and types without an implementation are rejected here.
//! - The work for a statement is bounded, also where views or shorthands multiply its size.

mod annotations;
mod binder;
mod calls;
mod changes;
mod clause;
mod expressions;
mod installed;
mod lenient;
mod policies;
pub mod procedural;
mod queries;
mod row_expression;
mod rules;
mod scope;
mod typing;

pub(crate) use annotations::{Annotations, ColumnReference, FIRST_LABEL};
pub use calls::extension::{ExtensionCall, Extensions};
pub use calls::user_operators::{UserCast, UserOperator, UserOperators};
pub use expressions::system_column::TableOid;
pub use expressions::variables::{Variables, variable_field};
pub use lenient::converts_integer_parameter;
pub use row_expression::{RowUsage, row_expression, row_value};
pub use rules::Rules;
pub use typing::literal::LiteralDependency;

use crate::algebra::{self, Command, OutputColumn, Plan, Relation, Table};
use crate::catalog::{Function, TypeId};
use crate::syntax::tree::{self, Name, Position};
use crate::types::{Settings, Type};
use atoll_model::{Error, ErrorKind, PolicyCommand, Result};
use binder::Binder;
use clause::Clause;
use queries::query::Output;
use std::sync::Arc;

/// The objects that a statement can name.
pub trait Schema {
    /// Returns the name of the current database.
    fn database(&self) -> &str;
    /// Returns the schemas in which unqualified table names are looked up, in order.
    fn search_path(&self) -> &[Name];
    /// Switches between the search path of stored definitions and that of the statement. Returns the previous choice.
    fn use_stored_path(&self, _is_used: bool) -> bool {
        false
    }
    /// Within a stored definition, returns the OID that a literal of a type such as `regclass` names. Other literals
    /// are resolved at execution, with the session's search path.
    fn stored_object(&self, _ty: TypeId, _name: &str) -> Option<u32> {
        None
    }
    /// Returns true if the schema exists.
    fn has_schema(&self, name: &str) -> bool;
    /// Returns a table or view.
    ///
    /// # Errors
    /// The error of a stored definition that cannot be read.
    fn table(&self, schema: &str, name: &str) -> Result<Option<Arc<Table>>>;
    /// Returns an enum type, a domain, a composite type, a range type or a multirange type.
    ///
    /// # Errors
    /// As for [`Schema::table`].
    fn user_type(&self, _schema: &str, _name: &str) -> Result<Option<Type>> {
        Ok(None)
    }

    /// Returns the table whose rows the caller supplies. In FROM, except within views, it hides a table of its name.
    fn input(&self) -> Option<&Arc<Table>> {
        None
    }
    /// Returns the triggers, policies and view options, if relations can have any.
    fn rules(&self) -> Option<&dyn Rules> {
        None
    }
    /// Returns the overloads of a user-defined routine.
    ///
    /// # Errors
    /// The error of a stored definition that cannot be read.
    fn routines(&self, _schema: &str, _name: &str) -> Result<Vec<Arc<algebra::Routine>>> {
        Ok(Vec::new())
    }
    /// Returns the user-defined operators and casts.
    fn user_operators(&self) -> Option<&UserOperators> {
        None
    }
    /// Returns the variables of the routine that contains the statement.
    fn variables(&self) -> Option<&dyn Variables> {
        None
    }
    /// Returns true if the statement is only checked, and its plan never runs.
    fn is_check_only(&self) -> bool {
        false
    }
    /// Returns the `tableoid` of a table's rows.
    fn table_oid(&self, table: &Table) -> TableOid {
        TableOid::Fixed(table.oid)
    }
    /// Returns the `xmin` of the rows of a system catalog, or `None` for any other table.
    fn catalog_row_version(&self, _table: &Table) -> Option<u32> {
        None
    }
    /// Returns the schema in which an extension is installed.
    fn extension_schema(&self, _extension: &str) -> Option<&str> {
        None
    }
    /// Returns the default collation of the database, unless it compares bytewise.
    fn default_collation(&self) -> Option<crate::types::Collation> {
        None
    }
    /// Returns true if a column of any table may have an ICU collation.
    fn has_collated_columns(&self) -> bool {
        false
    }
    /// Returns the declared collation of a field in the row type of a table.
    fn field_collation(&self, _table: u32, _index: usize) -> Option<crate::types::Collation> {
        None
    }
    /// Returns a user-defined collation.
    ///
    /// # Errors
    /// 42501 if the schema may not be used.
    fn collation(&self, _schema: &str, _name: &str) -> Result<Option<crate::types::Collation>> {
        Ok(None)
    }
    /// Returns true if the database has its own text search configurations or dictionaries.
    fn has_search_objects(&self) -> bool {
        false
    }
    /// In such a database, returns the value of `regconfig` or `regdictionary` that has this name.
    fn search_object(&self, _ty: TypeId, _name: &str) -> Option<crate::types::Datum> {
        None
    }
    /// Returns the definition of a user-defined text search configuration or dictionary.
    fn search_definition(&self, _oid: u32) -> Option<String> {
        None
    }
    /// Returns true if the evaluator's backend implements the function.
    fn has_session_function(&self, function: &Function) -> bool;

    /// Returns true if such a function runs statements, so that it must be called as a routine.
    fn is_routine(&self, _function: &Function) -> bool {
        false
    }

    /// Returns the settings with which the literals of views, defaults and constraints are read, unless they are those
    /// of the statement.
    fn definition_settings(&self) -> Option<&Settings>;

    /// Returns the setting `quote_all_identifiers`.
    fn quotes_all_identifiers(&self) -> bool {
        false
    }

    /// Reports what a literal in the statement's own text depends on. Returns true if the caller keeps the plan only
    /// for executions to which the value still applies.
    fn fix_literal(&self, _dependency: LiteralDependency) -> bool {
        false
    }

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
    pub fn statement(self, statement: &tree::Dml, parameters: &[Option<Type>]) -> Result<Plan> {
        let command = match statement {
            tree::Dml::Query(_) => Command::Select,
            tree::Dml::Insert(_) => Command::Insert,
            tree::Dml::Update(_) => Command::Update,
            tree::Dml::Delete(_) => Command::Delete,
            tree::Dml::Merge(_) => Command::Merge,
        };
        self.plan(command, parameters, |b| {
            b.with_row_versions(parameters, |b| changes::dml::statement(b, statement)).map_err(|error| match command {
                Command::Insert => expressions::suggestion::with_string_quotes(error, self.text),
                _ => error,
            })
        })
    }

    /// Binds the INSERT that COPY FROM stands for. `filter` sees each new row with its defaults, before any trigger.
    /// `defaulted` has indexes into the column list. The source ends with a Boolean column for each of them, which
    /// replaces the value with the column's default.
    ///
    /// # Errors
    /// As for [`Context::statement`].
    pub fn copy_from(self, insert: &tree::Insert, filter: Option<&tree::Expr>, defaulted: &[usize]) -> Result<Plan> {
        let plan = self.plan(Command::Insert, &[], |b| changes::dml::copy_from(b, insert, filter, defaulted))?;
        match plan.parameters.len() {
            0 => Ok(plan),
            number => Err(Error::new(ErrorKind::UndefinedParameter, format!("there is no parameter ${number}"))),
        }
    }

    /// Binds an expression without column references as a query with one row. The value is converted as for an
    /// assignment to `ty`.
    ///
    /// # Errors
    /// As for [`Context::statement`].
    pub fn value(self, expr: &tree::Expr, ty: &Type) -> Result<Plan> {
        self.plan(Command::Select, &[], |b| {
            let value = b.in_query(|b| clause::bind_in(b, Clause::Default, expr))?;
            let value = changes::assign::to_column(b, value, "value", ty)?;
            Ok(Output::new(Relation::Unit, vec![queries::query::Target { name: "value".into(), expr: value }]))
        })
    }

    /// Binds the arguments of EXECUTE as a query with one row, whose columns have the given `types`.
    ///
    /// # Errors
    /// As for [`Context::statement`].
    pub fn arguments(self, exprs: &[tree::Expr], types: &[Type], parameters: &[Option<Type>]) -> Result<Plan> {
        self.plan(Command::Select, parameters, |b| {
            let mut targets = Vec::new();
            for (expr, ty) in exprs.iter().zip(types) {
                let value = b.in_query(|b| clause::bind_in(b, Clause::Execute, expr))?;
                let expr = changes::assign::to_parameter(b, value, targets.len() + 1, ty)?;
                targets.push(queries::query::Target { name: "argument".into(), expr });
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
        self.row_condition(table, Clause::Check, expr)
    }

    /// Like [`Context::check`], for a condition on the USING expression of ALTER COLUMN … TYPE.
    ///
    /// # Errors
    /// As for [`Context::statement`].
    pub fn transform(self, table: &Arc<Table>, expr: &tree::Expr) -> Result<Plan> {
        self.row_condition(table, Clause::Transform, expr)
    }

    fn row_condition(self, table: &Arc<Table>, place: Clause, expr: &tree::Expr) -> Result<Plan> {
        self.plan(Command::Select, &[], |b| {
            b.in_query(|b| {
                let access = b.new_access(table);
                b.accesses[access].select = Some(Default::default());
                let (scan, item) = queries::from::scan(b, table, access);
                b.scopes.current().items.push(item);
                let condition = clause::condition(b, place, Some(expr))?;
                let targets = condition.into_iter().map(|expr| queries::query::Target { name: "check".into(), expr });
                Ok(Output::new(Relation::Scan(Box::new(scan)), targets.collect()))
            })
        })
    }

    /// Binds the WHEN condition of a trigger. The plan's accesses have the columns that it reads of OLD and of NEW.
    ///
    /// # Errors
    /// As for [`Context::statement`].
    pub fn trigger_condition(self, table: &Arc<Table>, expr: &tree::Expr) -> Result<Plan> {
        self.plan(Command::Select, &[], |b| rules::condition(b, table, &["old", "new"], Clause::TriggerCondition, expr))
    }

    /// Binds a condition of a policy.
    ///
    /// # Errors
    /// As for [`Context::statement`].
    pub fn policy_condition(self, table: &Arc<Table>, expr: &tree::Expr) -> Result<Plan> {
        self.plan(Command::Select, &[], |b| rules::condition(b, table, &[table.name.as_str()], Clause::Policy, expr))
    }

    /// Binds a query that tells whether a row passes the role's policies for all of `uses`. Each is a command, and
    /// true for its conditions on new rows. The parameters are the row's values.
    ///
    /// # Errors
    /// As for [`Context::statement`].
    pub fn policy_test(self, table: &Arc<Table>, uses: &[(PolicyCommand, bool)]) -> Result<Plan> {
        let types: Vec<_> = table.columns.iter().map(|column| Some(column.ty.clone())).collect();
        let mut plan = self.plan(Command::Select, &types, |b| b.in_query(|b| policies::test(b, table, uses)))?;
        // Only a scan gives the columns their collations.
        policies::supply_row(&mut plan.root);
        Ok(plan)
    }

    /// Returns whether each column of a view can be assigned, or `None` if the view is not automatically updatable.
    pub fn updatable_columns(self, view: &Arc<Table>) -> Option<Vec<bool>> {
        changes::updatable::columns(&mut Binder::new(self.schema, self.settings, &[]), view).ok()
    }

    /// Checks that a view's own query allows updates, whatever relation it reads.
    ///
    /// # Errors
    /// 55000, with the reason as its detail.
    pub fn check_updatable(self, view: &Arc<Table>) -> Result<()> {
        let mut b = Binder::new(self.schema, self.settings, &[]);
        changes::updatable::open_alone(&mut b, view, atoll_model::TriggerEvent::Update).map(drop)
    }

    /// Resolves the name of a type.
    ///
    /// # Errors
    /// 42704 if the type does not exist, 0A000 if it is not supported, and the errors of an invalid modifier.
    pub fn type_name(self, name: &tree::TypeName) -> Result<Type> {
        typing::type_name::resolve(self.schema, name).map_err(|error| self.locate(error))
    }

    /// Resolves the name of a table or view.
    ///
    /// # Errors
    /// 42P01 if it does not exist.
    pub fn table(self, name: &tree::QualifiedName) -> Result<Arc<Table>> {
        typing::type_name::table(self.schema, name).map_err(|error| self.locate(error))
    }

    fn plan(
        self,
        command: Command,
        parameters: &[Option<Type>],
        bind: impl FnOnce(&mut Binder<'_>) -> Result<Output>,
    ) -> Result<Plan> {
        let mut b = Binder::new(self.schema, self.settings, parameters);
        let output = bind(&mut b).map_err(|error| self.locate(error))?;
        self.finish_plan(command, b, output)
    }

    fn finish_plan(self, command: Command, mut b: Binder<'_>, output: Output) -> Result<Plan> {
        let mut result = output.project(&mut b).map_err(|error| self.locate(error))?;
        let mut collations = typing::collation::apply(&mut b, &mut result.relation)?.into_iter();
        algebra::remove_unused_columns(&mut result.relation);
        result.relation.walk_exprs_mut(&mut algebra::Expr::mark_waiting);
        let output = result.columns.iter().map(|(name, column)| OutputColumn {
            name: name.clone(),
            ty: b.columns.info(*column).ty.clone(),
            origin: b.columns.info(*column).origin.clone(),
            collation: collations.next().flatten(),
        });
        let plan = Plan {
            command,
            output: (command == Command::Select || !result.columns.is_empty()).then(|| output.collect()),
            root: result.relation,
            parameters: b.parameters.finish(self.schema.extensions().map(|_| TypeId::TEXT))?,
            column_types: b.columns.into_types(),
            accesses: b.accesses,
            variables: b.variables,
            procedure: None,
            system_times: b.system_times.clauses,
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

/// Returns true if a value of type `source` can be assigned to a column of type `target`.
pub fn is_assignable(source: &Type, target: &Type) -> bool {
    typing::coerce::converts(source, target, crate::catalog::CastContext::Assignment)
}
