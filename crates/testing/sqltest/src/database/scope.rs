//! The snapshot on which one statement works, and its connection to the binder and the evaluator.

use super::catalog::{Catalog, Definition, TEMPORARY_SCHEMA};
use super::configuration::Configuration;
use super::rejection::unsupported;
use super::session::{Session, State, current_time};
use atoll_e2e::rng::Rng;
use atoll_model::{Error, ErrorKind, Result};
use atoll_sql::algebra::{self, Plan, Table};
use atoll_sql::bind::{Context, Extensions, Schema};
use atoll_sql::catalog::{Function, TypeId};
use atoll_sql::functions::Environment;
use atoll_sql::syntax;
use atoll_sql::syntax::tree::{Dml, Name, Statement};
use atoll_sql::types::{Settings, TimestampTz};
use std::sync::Arc;
use std::time::{Duration, Instant};

pub(super) struct Scope<'a> {
    pub catalog: Catalog,
    pub configuration: Configuration,
    pub session_configuration: Configuration,
    pub session: &'a Session,
    /// The text of the client's request.
    pub text: &'a str,
    settings: Settings,
    search_path: Vec<Name>,
    statement_time: TimestampTz,
    deadline: Option<Instant>,
    has_function: fn(&Function) -> bool,
}

impl<'a> Scope<'a> {
    pub fn new(
        state: State,
        session: &'a Session,
        text: &'a str,
        settings: Settings,
        statement_time: TimestampTz,
        has_function: fn(&Function) -> bool,
    ) -> Self {
        let State { catalog, configuration, session_configuration } = state;
        let timeout = u64::from(configuration.timeout_millis);
        let deadline = (timeout > 0).then(|| Instant::now() + Duration::from_millis(timeout));
        let mut search_path = configuration.schemas(&session.user);
        if !search_path.iter().any(|schema| schema.as_str() == TEMPORARY_SCHEMA) {
            search_path.insert(0, TEMPORARY_SCHEMA.into());
        }
        Scope {
            catalog,
            configuration,
            session_configuration,
            session,
            text,
            settings,
            search_path,
            statement_time,
            deadline,
            has_function,
        }
    }

    pub fn into_state(self) -> State {
        State {
            catalog: self.catalog,
            configuration: self.configuration,
            session_configuration: self.session_configuration,
        }
    }

    /// Returns the binder's context for parts of the client's request.
    pub fn context(&self) -> Context<'_> {
        Context { schema: self, settings: &self.settings, text: self.text }
    }

    /// Binds a statement that was parsed from `text`.
    pub fn bind(&self, text: &str, statement: &Dml, parameters: &[Option<TypeId>]) -> Result<Plan> {
        let parameters: Vec<_> = parameters.iter().map(|id| id.map(Into::into)).collect();
        let mut plan = Context { schema: self, settings: &self.settings, text }.statement(statement, &parameters)?;
        // A view is stored as written, so a later table or search path could change what its names refer to.
        for access in &plan.accesses {
            if let Some(view) = &access.view
                && !self.catalog.get(view.oid)?.uses.contains(&access.table.oid)
            {
                return Err(unsupported("a view whose tables are hidden by others"));
            }
        }
        if self.configuration.optimize {
            plan.optimize();
            algebra::verify(&plan)?;
        }
        Ok(plan)
    }

    /// Binds a statement that the database has generated. Its errors have no position.
    pub fn bind_generated(&self, sql: &str, parameters: &[Option<TypeId>]) -> Result<Plan> {
        let statement = syntax::parse(sql).map_err(Error::without_position)?.pop().map(|parsed| parsed.statement);
        let Some(Statement::Dml(statement)) = statement else {
            return Err(Error::internal(format!("generated an invalid statement: {sql}")));
        };
        self.bind(sql, &statement, parameters).map_err(Error::without_position)
    }
}

impl Schema for Scope<'_> {
    fn database(&self) -> &str {
        &self.session.database
    }

    fn search_path(&self) -> &[Name] {
        &self.search_path
    }

    fn has_schema(&self, name: &str) -> bool {
        self.catalog.schemas.contains(name)
    }

    fn table(&self, schema: &str, name: &str) -> Result<Option<Arc<Table>>> {
        Ok(self.catalog.find(schema, name).and_then(|object| match &object.definition {
            Definition::Table(table, _) | Definition::View(table) => Some(Arc::clone(table)),
            Definition::Sequence(_) | Definition::Index { .. } => None,
        }))
    }

    fn has_session_function(&self, function: &Function) -> bool {
        (self.has_function)(function)
    }

    fn definition_settings(&self) -> Option<&Settings> {
        None
    }

    fn extensions(&self) -> Option<&dyn Extensions> {
        None
    }
}

impl Environment for Scope<'_> {
    fn settings(&self) -> &Settings {
        &self.settings
    }

    fn statement_time(&self) -> TimestampTz {
        self.statement_time
    }

    fn clock_time(&self) -> TimestampTz {
        current_time()
    }

    fn random(&self) -> u64 {
        self.session.random.lock().bits()
    }

    fn set_seed(&self, seed: u64) {
        *self.session.random.lock() = Rng::new(seed);
    }

    fn secure_random(&self, bytes: &mut [u8]) {
        rand::fill(bytes);
    }

    fn check_interrupt(&self) -> Result<()> {
        if self.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Err(Error::new(ErrorKind::QueryCanceled, "canceling statement due to statement timeout"));
        }
        Ok(())
    }
}
