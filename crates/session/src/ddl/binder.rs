//! The context in which a DDL statement, and the queries and expressions within it, are bound.
//!
//! Invariant: the literals of a view, default or CHECK constraint are later read in UTC with the default date order.
//! Such a definition is accepted only if its literals mean the same in the session that creates it.

use atoll_model::{Catalog, Error, ErrorKind, RelationName, Result, SqlType, Value, Zone};
use atoll_query::access::{Identity, SessionAccess};
use atoll_query::row;
use atoll_query::schema::{CatalogSchema, DEFINITION_SETTINGS, Definitions, Source};
use atoll_query::user_types::ColumnType;
use atoll_sql::algebra::{self, Plan, TableAccess};
use atoll_sql::bind::Context;
use atoll_sql::syntax::tree::{Dml, Expr};
use atoll_sql::types::{DateStyle, Datum, Settings};
use std::sync::Arc;

/// The context for binding DDL statements.
pub(crate) struct Binder<'a> {
    /// The catalog visible to the transaction.
    pub(crate) catalog: &'a Catalog,
    /// The tables and views of that catalog.
    pub(crate) definitions: &'a Arc<Definitions>,
    /// The session's roles and time zone.
    pub(crate) identity: &'a Identity,
    /// The text that the statement was parsed from, for the positions of errors.
    pub(crate) text: &'a str,
    /// The session, for constants such as `now()` and `current_setting(…)`.
    pub(crate) session: Option<&'a dyn SessionAccess>,
    /// True if new columns get exact types, which every node of the cluster must support.
    pub(crate) exact_types: bool,
}

impl<'a> Binder<'a> {
    /// Creates a binder without a session.
    pub(crate) fn new(definitions: &'a Arc<Definitions>, identity: &'a Identity, text: &'a str) -> Self {
        Binder { catalog: definitions.catalog(), definitions, identity, text, session: None, exact_types: false }
    }

    /// Binds a query or a change with the session's settings.
    pub(crate) fn statement(&self, statement: &Dml) -> Result<Plan> {
        self.plan(|context| context.statement(statement, &[]))
    }

    /// Runs `bind` with the session's settings.
    pub(super) fn plan(&self, bind: impl FnOnce(Context<'_>) -> Result<Plan>) -> Result<Plan> {
        self.plan_with(&Settings::with_zone(&self.identity.zone)?, bind)
    }

    fn plan_with(&self, settings: &Settings, bind: impl FnOnce(Context<'_>) -> Result<Plan>) -> Result<Plan> {
        bind(Context { schema: &CatalogSchema::new(self.definitions, self.identity), settings, text: self.text })
    }

    /// Runs `bind` for a definition that will be stored. Rejects literals that depend on the session's settings.
    pub(super) fn stored_plan(&self, bind: impl Fn(Context<'_>) -> Result<Plan>) -> Result<Plan> {
        let settings = Settings::with_zone(&self.identity.zone)?;
        let plan = self.plan_with(&settings, &bind)?;
        if self.identity.zone == Zone::UTC {
            return Ok(plan);
        }
        let with_default_dates = Settings { date_style: DateStyle::default(), ..settings };
        for (settings, problem) in [
            (&with_default_dates, "a date with the year last"),
            (&*DEFINITION_SETTINGS, "a timestamp without a UTC offset"),
        ] {
            let error = Error::unsupported(format!("cannot use {problem} in a stored definition"));
            let Ok(other) = self.plan_with(settings, &bind) else {
                return Err(error.hint("Use the ISO 8601 format, such as '2024-12-31' or '2024-12-31 23:00:00+01'."));
            };
            if let Some((literal, value)) = first_different_constant(&plan, &other) {
                let hint = format!("Use '{}' instead.", value.try_to_text(&with_default_dates)?);
                return Err(error.hint(hint).position(literal.position.in_characters(self.text)));
            }
        }
        Ok(plan)
    }

    /// Evaluates an expression without column references, and converts it as for an assignment to `ty`.
    pub(crate) fn constant(&self, expr: &Expr, ty: &SqlType) -> Result<Value> {
        self.column_constant(expr, &ColumnType::plain(ty)?)
    }

    /// Like [`Binder::constant`], for a column that may have a declared type.
    pub(crate) fn column_constant(&self, expr: &Expr, ty: &ColumnType) -> Result<Value> {
        let value = row::evaluate_for_column(expr, ty, self.definitions, self.identity, self.session);
        value.map_err(|error| match error.kind() {
            ErrorKind::UndefinedColumn => {
                Error::new(ErrorKind::InvalidTableDefinition, "cannot use column reference in constant expression")
                    .detail(expr.to_string())
            }
            _ => error,
        })
    }

    /// Returns the catalog names of the relations that a statement uses directly, as opposed to through a view.
    pub(crate) fn dependencies(&self, accesses: &[TableAccess]) -> Vec<RelationName> {
        let mut names = vec![];
        for table in accesses.iter().filter(|access| access.view.is_none()).map(|access| &access.table) {
            let name = self.definitions.name_of(table).or_else(|| self.input_name(table));
            names.extend(name.filter(|name| !names.contains(name)));
        }
        names
    }

    /// Returns the topic that a consumer's input table stands for.
    fn input_name(&self, table: &algebra::Table) -> Option<RelationName> {
        matches!(self.definitions.source(table), Ok(Source::Input)).then(|| RelationName::public(&table.name))
    }
}

/// Returns all expressions of a plan, including their operands.
pub(super) fn expressions(plan: &Plan) -> Vec<&algebra::Expr> {
    let mut all = vec![];
    for operator in plan.root.operators() {
        operator.for_each_expr(&mut |root| root.walk(&mut |expr| all.push(expr)));
    }
    all
}

/// Compares two plans of the same statement. Returns the first constant of `plan` that has another value in `other`.
fn first_different_constant<'p>(plan: &'p Plan, other: &Plan) -> Option<(&'p algebra::Expr, &'p Datum)> {
    let mut pairs = expressions(plan).into_iter().zip(expressions(other));
    pairs.find_map(|(own, other)| own.as_constant().filter(|_| own != other).map(|value| (own, value)))
}
