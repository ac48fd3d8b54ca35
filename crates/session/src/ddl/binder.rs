//! The context in which a DDL statement, and the queries and expressions within it, are bound.
//!
//! Invariant: literals are read with the settings and the transaction time of the session.

use atoll_model::{Catalog, Error, ErrorKind, RelationId, RelationName, Result, SqlType, Value, clock};
use atoll_query::access::{Identity, SessionAccess};
use atoll_query::interrupt::Interrupt;
use atoll_query::row;
use atoll_query::schema::{CatalogSchema, Definitions, Source};
use atoll_query::user_types::ColumnType;
use atoll_sql::algebra::{self, Plan, TableAccess};
use atoll_sql::bind::Context;
use atoll_sql::syntax::tree::{Dml, Expr};
use atoll_sql::types::{Settings, TimestampTz};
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
    /// Stops the evaluation of constants.
    pub(crate) interrupt: &'a Interrupt,
    /// The extension whose script runs the statement. It may drop its own members.
    pub(crate) script_of: Option<RelationId>,
    /// True if new columns get exact types, which a table adopted from MySQL cannot have.
    pub(crate) exact_types: bool,
    /// True if all nodes are known to run this release, so that the statement may use its formats.
    pub(crate) is_upgraded: bool,
    /// True if the table of ATTACH PARTITION has no rows, so that its partition needs only one fragment.
    pub(crate) attaches_empty_table: bool,
    /// The integer columns that ALTER TABLE converts, although it could widen them in place.
    pub(crate) converted_columns: &'a [String],
}

impl<'a> Binder<'a> {
    /// Creates a binder without a session.
    pub(crate) fn new(
        definitions: &'a Arc<Definitions>,
        identity: &'a Identity,
        text: &'a str,
        interrupt: &'a Interrupt,
    ) -> Self {
        Binder {
            catalog: definitions.catalog(),
            definitions,
            identity,
            text,
            session: None,
            interrupt,
            script_of: None,
            exact_types: false,
            is_upgraded: false,
            attaches_empty_table: false,
            converted_columns: &[],
        }
    }

    /// Binds a query or a change with the session's settings.
    pub(crate) fn statement(&self, statement: &Dml) -> Result<Plan> {
        self.plan(|context| context.statement(statement, &[]))
    }

    /// Runs `bind` with the session's settings.
    pub(super) fn plan(&self, bind: impl FnOnce(Context<'_>) -> Result<Plan>) -> Result<Plan> {
        let schema = CatalogSchema::new(self.definitions, self.identity);
        bind(Context { schema: &schema, settings: &self.settings()?, text: self.text })
    }

    /// Returns the settings with which literals are read.
    pub(super) fn settings(&self) -> Result<Settings> {
        let now = self.session.map_or_else(clock::now, |session| session.transaction_start());
        Ok(Settings { now: TimestampTz::from_unix_micros(now), ..Settings::with_zone(&self.identity.zone) })
    }

    /// Evaluates an expression without column references, and converts it as for an assignment to `ty`.
    pub(crate) fn constant(&self, expr: &Expr, ty: &SqlType) -> Result<Value> {
        self.column_constant(expr, &ColumnType::plain(ty)?)
    }

    /// Like [`Binder::constant`], for a column that may have a declared type.
    pub(crate) fn column_constant(&self, expr: &Expr, ty: &ColumnType) -> Result<Value> {
        let value = row::evaluate_for_column(expr, ty, self.definitions, self.identity, self.session, self.interrupt);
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
        matches!(self.definitions.find_source(table), Some(Source::Input)).then(|| RelationName::public(&table.name))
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
