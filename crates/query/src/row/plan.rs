//! A statement that is bound for the row executor.
//!
//! Invariant: a plan is valid for one catalog, one role and one time zone.

use super::history::History;
use super::schema::{CatalogSchema, Definitions};
use super::suitability;
use crate::datums;
use crate::privileges::Identity;
use crate::read::FilterColumns;
use atoll_model::{Catalog, Error, ErrorKind, RelationId, Result, SiteId, SqlType, Table, Value};
use atoll_ports::cluster::Cluster;
use atoll_ports::session::ResultColumn;
use atoll_sql::algebra::{self, Conversion, Expr, ExprKind, Relation, TableAccess};
use atoll_sql::bind::Context;
use atoll_sql::catalog::{TypeId, Volatility};
use atoll_sql::syntax::{self, tree};
use atoll_sql::types::{Datum, Settings};
use std::collections::BTreeSet;
use std::sync::Arc;

/// A bound and optimized statement.
pub(crate) struct RowPlan {
    pub(super) algebra: algebra::Plan,
    pub(super) catalog: Arc<Catalog>,
    pub(super) identity: Identity,
    pub(super) settings: Settings,
    /// The tables that the statement changes.
    pub(super) targets: Vec<Arc<Table>>,
    pub(crate) locks_rows: bool,
    pub(crate) columns: Vec<ResultColumn>,
    /// The types in which clients send the parameters.
    pub(crate) parameter_types: Vec<SqlType>,
    /// The parameter types that the client declared.
    pub(crate) declared_types: Vec<Option<SqlType>>,
    /// True if the statement calls a function that changes something or waits, so that it must run only once.
    pub(crate) has_effects: bool,
    /// True for a statement that may read enough rows to need the batch executor.
    pub(crate) may_be_large: bool,
    /// The sites of the tables that the statement reads.
    sites: BTreeSet<SiteId>,
    pub(crate) history: History,
}

/// The reason why a statement could not be bound.
pub(crate) struct Rejection {
    pub(crate) error: Error,
    /// False if the statement may be valid, because it uses something that only the planner can read.
    pub(crate) is_conclusive: bool,
}

impl RowPlan {
    /// Parses and binds the text of one query or change.
    ///
    /// # Errors
    /// The binder's error, with a position in `sql`.
    pub(crate) fn bind(
        sql: &str,
        definitions: &Definitions,
        identity: &Identity,
        declared_types: &[Option<SqlType>],
    ) -> Result<RowPlan, Rejection> {
        let schema = CatalogSchema::new(definitions);
        RowPlan::bind_in(&schema, sql, identity, declared_types).map_err(|error| {
            let is_conclusive = !schema.has_omitted_relations() && error.kind() != ErrorKind::NotSupported;
            Rejection { error, is_conclusive }
        })
    }

    fn bind_in(
        schema: &CatalogSchema<'_>,
        text: &str,
        identity: &Identity,
        declared_types: &[Option<SqlType>],
    ) -> Result<RowPlan> {
        let parsed = syntax::parse(text)?;
        let [syntax::Parsed { statement: tree::Statement::Dml(statement), .. }] = parsed.as_slice() else {
            return Err(Error::unsupported("the statement is not a query or a change"));
        };
        let settings = Settings::with_zone(&identity.zone)?;
        let declared: Vec<Option<TypeId>> =
            declared_types.iter().map(|ty| Some(datums::type_of(ty.as_ref()?).ok()?.id)).collect();
        let mut algebra = Context { schema, settings: &settings, text }.statement(statement, &declared)?;
        algebra.optimize();
        let catalog = schema.catalog().clone();
        let (mut targets, mut locks_rows) = (Vec::<Arc<Table>>::new(), false);
        for operator in algebra.root.operators() {
            match operator {
                Relation::Modify(_, modify) if targets.iter().all(|table| table.id.0 != modify.table.oid) => {
                    targets.push(writable_table(&catalog, &modify.table)?.clone());
                }
                Relation::Lock(_, locks) => {
                    locks.iter().try_for_each(|lock| lockable_table(&catalog, &lock.table).map(drop))?;
                    locks_rows |= !locks.is_empty();
                }
                _ => {}
            }
        }
        let parameter_type = |(index, ty): (usize, _)| match declared_types.get(index) {
            Some(Some(declared)) => declared.without_second_digits(),
            _ => datums::parameter_type(ty),
        };
        let tables = algebra.accesses.iter().filter_map(|access| catalog.tables.get(&RelationId(access.table.oid)));
        let sites =
            tables.flat_map(|table| &table.fragments).flat_map(|fragment| &fragment.replicas).copied().collect();
        let mut plan = RowPlan {
            columns: algebra.output.iter().flatten().map(datums::result_column).collect(),
            parameter_types: algebra.parameters.iter().enumerate().map(parameter_type).collect(),
            declared_types: declared_types.to_vec(),
            identity: identity.clone(),
            has_effects: false,
            may_be_large: false,
            sites,
            history: History::default(),
            algebra,
            catalog,
            settings,
            targets,
            locks_rows,
        };
        // The planner's `random()` would not follow the seed.
        if plan.any_call(|call| call.function.name == "setseed") {
            return Err(Error::unsupported("function setseed(double precision) is not supported"));
        }
        plan.has_effects =
            plan.any_call(|call| call.code.is_none() && call.function.volatility == Volatility::Volatile);
        plan.may_be_large = suitability::may_be_large(&plan);
        Ok(plan)
    }

    /// Returns true if the plan is valid for this catalog and session.
    pub(crate) fn is_valid_for(&self, catalog: &Arc<Catalog>, identity: &Identity) -> bool {
        Arc::ptr_eq(catalog, &self.catalog) && self.identity == *identity
    }

    /// Returns true if the row executor runs the statement even though the planner could.
    pub(crate) fn is_preferred(&self) -> bool {
        suitability::is_preferred(self)
    }

    pub(crate) fn writes(&self) -> bool {
        !self.targets.is_empty()
    }

    pub(crate) fn writes_or_locks(&self) -> bool {
        self.writes() || self.locks_rows
    }

    pub(crate) fn returns_rows(&self) -> bool {
        self.algebra.output.is_some()
    }

    /// Returns true if a cursor has read all rows before it locks the first. Later statements then do not affect it.
    pub(crate) fn reads_before_locking(&self) -> bool {
        self.locks_rows && algebra::scans(&self.algebra.root).len() == 1 && {
            let operators = self.algebra.root.operators();
            let is_simple = |operator: &&Relation| {
                use Relation::{Filter, Limit, Lock, Map, Project, Scan, Sort};
                matches!(operator, Scan(_) | Filter(..) | Map(..) | Sort(..) | Lock(..) | Limit(..) | Project(..))
            };
            operators.iter().all(is_simple)
        }
    }

    /// Returns each use of a table or view.
    pub(crate) fn accesses(&self) -> &[TableAccess] {
        &self.algebra.accesses
    }

    /// Returns the tables that a query reads, or `None` if its result can also depend on something else.
    pub(crate) fn dependencies(&self) -> Option<BTreeSet<RelationId>> {
        let varies = self.any_expr(varies);
        let scans = algebra::scans(&self.algebra.root);
        let is_repeatable = !varies && !self.writes_or_locks() && scans.iter().all(|(scan, _)| scan.sample.is_none());
        is_repeatable.then(|| scans.iter().map(|(scan, _)| RelationId(scan.table.oid)).collect())
    }

    /// Returns true if the statement has a `numeric` value, for which the planner has only 38 digits.
    pub(crate) fn computes_numerics(&self) -> bool {
        self.algebra.column_types.iter().any(|ty| ty.id == TypeId::NUMERIC)
            || self.any_expr(|expr| expr.ty.id == TypeId::NUMERIC)
    }

    /// Returns true if the statement calls a volatile function.
    pub(crate) fn is_volatile(&self) -> bool {
        self.algebra.root.is_volatile()
    }

    /// Returns true if clients send a parameter in its own type.
    pub(crate) fn is_sent_as_itself(&self, index: usize) -> bool {
        self.parameter_types[index].pg_oid() == self.algebra.parameters[index].id.oid()
    }

    /// Converts parameter values, which have the given types, to those of the plan.
    ///
    /// # Errors
    /// The input errors of the plan's types.
    pub(crate) fn parameters(&self, values: &[Value], types: &[SqlType], now: i64) -> Result<Vec<Datum>> {
        if values.len() < self.algebra.parameters.len() {
            return Err(crate::dml::params::undefined(values.len()));
        }
        let settings = self.settings_at(now);
        let parameters = values.iter().zip(types).zip(&self.algebra.parameters);
        parameters.map(|((value, from), to)| datums::parameter(value.clone(), from, to, &settings)).collect()
    }

    /// Returns the settings for a transaction that began at `now`, in microseconds since the Unix epoch.
    pub(super) fn settings_at(&self, now: i64) -> Settings {
        Settings { now: atoll_sql::types::TimestampTz::from_unix_micros(now), ..self.settings.clone() }
    }

    /// Returns true if work can be pushed down to the site of one of the statement's tables.
    pub(crate) fn reads_remote_site(&self, cluster: &dyn Cluster) -> bool {
        self.sites.iter().any(|site| cluster.sites().supports_query_pushdown(*site))
    }

    pub(crate) fn filter_columns(&self) -> Vec<FilterColumns> {
        FilterColumns::collect(&self.algebra.root, &self.catalog)
    }

    pub(super) fn any_call(&self, test: impl Fn(&algebra::FunctionCall) -> bool) -> bool {
        self.any_expr(|expr| matches!(&expr.kind, ExprKind::Call(call) if test(call)))
    }

    pub(super) fn table(&self, table: &algebra::Table) -> Result<&Arc<Table>> {
        stored_table(&self.catalog, table)
    }

    /// Returns true if `test` holds for an expression anywhere in the statement.
    pub(super) fn any_expr(&self, mut test: impl FnMut(&Expr) -> bool) -> bool {
        let mut found = false;
        for operator in self.algebra.root.operators() {
            operator.for_each_expr(&mut |expr| found = found || expr.any(&mut test));
        }
        found
    }
}

/// Returns true if an operation can have another result in a later statement with the same time zone and date style.
fn varies(expr: &Expr) -> bool {
    let is_time = |ty: TypeId| ty.element().unwrap_or(ty).info().category == TypeId::DATE.info().category;
    match &expr.kind {
        ExprKind::Call(call) if call.function.volatility == Volatility::Stable => {
            // These read the clock, or may parse a word such as `today`.
            let reads_clock = call.arguments.is_empty()
                || call.function.name == "age"
                || expr.ty.id == TypeId::TIMETZ
                || expr.ty.id == TypeId::RECORD;
            call.code.is_none() || reads_clock
        }
        ExprKind::Call(call) => call.function.volatility == Volatility::Volatile,
        ExprKind::Convert(Conversion::ViaText, _) => is_time(expr.ty.id) || expr.ty.row.is_some(),
        _ => false,
    }
}

fn stored_table<'c>(catalog: &'c Catalog, table: &algebra::Table) -> Result<&'c Arc<Table>> {
    let missing = || Error::internal(format!("table \"{}\" is not in the catalog of its plan", table.name));
    catalog.tables.get(&RelationId(table.oid)).ok_or_else(missing)
}

fn lockable_table<'c>(catalog: &'c Catalog, table: &algebra::Table) -> Result<&'c Arc<Table>> {
    let table = stored_table(catalog, table)?;
    if table.leaderless().is_some() {
        return Err(Error::unsupported(format!(
            "this statement is not supported on leaderless table \"{}\"",
            table.name
        )));
    }
    Ok(table)
}

fn writable_table<'c>(catalog: &'c Catalog, table: &algebra::Table) -> Result<&'c Arc<Table>> {
    let table = lockable_table(catalog, table)?;
    if catalog.materialized(&table.name).is_some() {
        let message = format!("cannot change materialized view \"{}\"", table.name);
        return Err(Error::new(ErrorKind::WrongObjectType, message)
            .hint("Use REFRESH MATERIALIZED VIEW to update its contents."));
    }
    Ok(table)
}
