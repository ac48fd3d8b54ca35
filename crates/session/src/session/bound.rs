//! The engine's forms of a statement, which the listeners hold as opaque values in `Parsed` and [`Prepared`].
//!
//! Invariant: a bound statement can be shared by sessions, so it holds no session state.

use crate::shared::forecast::Forecast;
use crate::statement::audit;
use crate::stats::StatsSlot;
use atoll_model::{Catalog, Error, Result, SiteId, SqlType, Value};
use atoll_ports::session::Prepared;
use atoll_query::access::Identity;
use atoll_query::row::{LiteralSettings, RowPlan};
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::tree::Statement;
use atoll_sql::types::Type;
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

/// The caching policy that a query's tables imply.
#[derive(Clone, Copy)]
pub(super) struct CachePolicy {
    /// The shortest `cache_ttl` of the tables, or `None` if one of them has none.
    pub(super) table_ttl: Option<Duration>,
    pub(super) reads_external_database: bool,
}

impl CachePolicy {
    pub(super) fn of(plan: &RowPlan, catalog: &Catalog) -> Option<CachePolicy> {
        let ids = plan.dependencies()?;
        let ttl = |id| catalog.cache_ttls().get(id).copied().map(Duration::from_secs);
        let is_external = |site: &SiteId| !catalog.sites().is_stored_embedded(*site);
        let fragments = ids.iter().filter_map(|id| catalog.tables().get(id)).flat_map(|table| &table.fragments);
        let reads_external_database = fragments.flat_map(|fragment| &fragment.replicas).any(is_external);
        let policy = CachePolicy { table_ttl: ids.iter().map(ttl).min().flatten(), reads_external_database };
        // A key lookup at an embedded site is as fast as the cache.
        (reads_external_database || !plan.is_point()).then_some(policy)
    }
}

/// A parsed statement.
pub(super) struct Syntax {
    pub(super) statement: Statement,
    /// The query string to which the positions in the tree refer.
    pub(super) text: Arc<str>,
}

impl Syntax {
    /// Returns true for a query or a change.
    pub(super) fn is_dml(&self) -> bool {
        matches!(self.statement, Statement::Dml(_) | Statement::ShowCreate(_))
    }
}

/// A bound statement.
pub(super) struct Bound {
    pub(super) syntax: Arc<Syntax>,
    /// The plan of a query or a change, or of the one within EXPLAIN, DECLARE, COPY or CREATE TABLE AS.
    pub(super) plan: Option<Arc<RowPlan>>,
    /// The identity that the statement was bound for.
    pub(super) identity: Identity,
    /// True if the statement changes an audit setting, which is recorded even if auditing is off.
    pub(super) changes_auditing: bool,
    pub(super) stats: StatsSlot,
    pub(super) cache_policy: OnceLock<Option<CachePolicy>>,
    /// Where a query or a change without routines can run.
    pub(super) forecast: OnceLock<Option<Arc<Forecast>>>,
    /// True if the parameters can stand for constants.
    pub(super) is_valid_template: OnceLock<bool>,
    /// The result of the last rebinding, as long as the plan cache holds it.
    replacement: Mutex<Weak<Bound>>,
}

/// A statement that runs as its template with these parameters.
pub(super) struct Instance {
    pub(super) of: Arc<Prepared>,
    pub(super) constants: Vec<Value>,
    /// The statement as it was written.
    pub(super) sql: Arc<str>,
    /// The client's query string, up to the end of the statement.
    pub(super) text: Arc<str>,
}

impl Bound {
    pub(super) fn new(syntax: Arc<Syntax>, plan: Option<Arc<RowPlan>>, identity: Identity) -> Bound {
        Bound {
            changes_auditing: audit::changes_auditing(&syntax.statement),
            syntax,
            plan,
            identity,
            stats: StatsSlot::default(),
            cache_policy: OnceLock::new(),
            forecast: OnceLock::new(),
            is_valid_template: OnceLock::new(),
            replacement: Mutex::default(),
        }
    }

    /// Returns the plan if the statement is a query or a change.
    pub(super) fn dml_plan(&self) -> Option<&Arc<RowPlan>> {
        self.plan.as_ref().filter(|_| self.syntax.is_dml())
    }

    /// Returns true for a query that can neither change nor lock anything, and for its EXPLAIN.
    pub(super) fn only_reads(&self) -> bool {
        let statement = match &self.syntax.statement {
            Statement::Explain { statement, .. } => &**statement,
            statement => statement,
        };
        let only_reads =
            |plan: &Arc<RowPlan>| !plan.writes_or_locks() && !plan.has_effects && !plan.may_call_routines();
        matches!(statement, Statement::Dml(_)) && self.plan.as_ref().is_some_and(only_reads)
    }

    /// Returns the settings that the values of the statement's literals depend on.
    pub(super) fn literals(&self) -> Option<&LiteralSettings> {
        self.plan.as_ref()?.literals.as_ref()
    }

    pub(super) fn is_valid_for(&self, catalog: &Arc<Catalog>, identity: &Identity) -> bool {
        self.plan.as_ref().is_none_or(|plan| plan.is_valid_for(catalog, identity))
    }

    /// Returns the result of the last rebinding, if it is valid for this catalog and identity.
    pub(super) fn replacement(&self, catalog: &Arc<Catalog>, identity: &Identity) -> Option<Arc<Bound>> {
        self.replacement.lock().upgrade().filter(|bound| bound.is_valid_for(catalog, identity))
    }

    pub(super) fn set_replacement(&self, bound: &Arc<Bound>) {
        *self.replacement.lock() = Arc::downgrade(bound);
    }
}

/// A prepared statement with the values of its parameters.
#[derive(Clone, Copy)]
pub(super) struct Portal<'a> {
    pub(super) prepared: &'a Prepared,
    pub(super) bound: &'a Bound,
    pub(super) values: &'a [Value],
    /// The types of `values`.
    pub(super) types: &'a [SqlType],
    /// Present if the statement is a template, and `values` are the constants of this instance.
    pub(super) instance: Option<&'a Instance>,
}

impl<'a> Portal<'a> {
    /// Combines a statement with its parameters. An [`Instance`] becomes its template and its constants.
    pub(super) fn new(prepared: &'a Prepared, values: &'a [Value]) -> Result<Self> {
        let instance = prepared.plan.downcast_ref::<Instance>();
        let (prepared, values) = match instance {
            Some(instance) => (&*instance.of, &*instance.constants),
            None => (prepared, values),
        };
        let bound = prepared.plan.downcast_ref().ok_or_else(foreign_statement)?;
        Ok(Portal { prepared, bound, values, types: &prepared.param_types, instance })
    }
}

/// Returns the types of the arguments that EXECUTE passes to a statement. An [`Instance`] takes none.
pub(super) fn parameter_types(prepared: &Prepared) -> Vec<Type> {
    match prepared.plan.downcast_ref::<Bound>().and_then(|bound| bound.plan.as_ref()) {
        Some(plan) => plan.algebra.parameters.clone(),
        None => vec![TypeId::TEXT.into(); prepared.param_types.len()],
    }
}

/// Returns the error for an opaque value of an unknown type.
pub(super) fn foreign_statement() -> Error {
    Error::internal("statement belongs to a different engine")
}
