//! Predicts which relations a statement uses. Those of its routines and triggers follow from the words in their bodies,
//! and from the dynamic SQL that has succeeded in earlier runs on this node.
//!
//! Invariant: a wrong forecast costs only time, because the host declines a call that needs anything else. A word
//! counts only if its routine has a privilege on the object, so that no role can lock a table just by naming it.

use atoll_model::{
    Catalog, CatalogVersion, Deferral, Privileges, ReferentialAction, RelationId, Routine, RoutineBody, SchemaId,
    Securable, SiteId, Table, Tag, TriggerFunction,
};
use atoll_query::access::Identity;
use atoll_query::cache::Cache;
use atoll_query::row::RowPlan;
use atoll_sql::algebra::Command;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

const MAX_FORECASTS: u64 = 1024;

/// The maximum number of relations and routines that a shipped call may reach.
const MAX_OBJECTS: usize = 256;

/// The maximum number of relations and routines that a forecast learns from dynamic SQL. Each call locks all of them.
const MAX_OBSERVED_OBJECTS: usize = 64;

/// The number of executions that stay on the session's node after the host has declined one.
const LOCAL_RUNS: u32 = 16;

/// Prefixes of the common functions that need the session's node.
const SESSION_FUNCTIONS: [&str; 6] =
    ["pg_advisory", "pg_try_advisory", "pg_sleep", "set_config", "setval", "lo_from_bytea"];

/// The common commands that do. They are ignored in routines, where a comment would prevent shipping for good.
const SESSION_COMMANDS: [&str; 7] = ["commit", "rollback", "create", "alter", "drop", "truncate", "grant"];

/// Where a statement can run.
pub(crate) struct Forecast {
    /// The replica group, or `None` if the statement's parameters choose among several.
    pub(crate) group: Option<SiteId>,
    /// The tables and sequences that the statement may write, and the tables whose rows it may lock.
    pub(crate) relations: Vec<RelationId>,
    /// The tables and views that the statement may read.
    pub(crate) reads: Vec<RelationId>,
    remaining_local_runs: AtomicU32,
}

impl Forecast {
    /// Returns the forecast for the code of DO.
    pub(crate) fn of_block(catalog: &Catalog, identity: &Identity, code: &str) -> Option<Arc<Forecast>> {
        if words(code).any(|word| SESSION_COMMANDS.iter().any(|command| word.eq_ignore_ascii_case(command))) {
            return None;
        }
        let mut search = Search::new(catalog, identity, true);
        search.add_text(code, &identity.current_user)?;
        search.run()
    }

    /// Returns the forecast for a change without routines or triggers, whose relations are known.
    pub(crate) fn of_change(catalog: &Catalog, identity: &Identity, plan: &RowPlan) -> Option<Arc<Forecast>> {
        if plan.changes_global_table() {
            return None;
        }
        let command = plan.algebra.command;
        let role = &*identity.current_user;
        let mut search = Search::new(catalog, identity, true);
        search.may_span_groups = plan.changes_one_fragment() || plan.changes_only_found_rows();
        search.runs_actions = !matches!(command, Command::Insert | Command::Update);
        search.uses_sequences = !matches!(command, Command::Update | Command::Delete);
        search.pending.extend(plan.targets.iter().map(|table| (table.id, role)));
        if plan.locks_rows {
            search.pending.extend(plan.objects().into_iter().map(|id| (id, role)));
        }
        let relations = search.visit_pending()?;
        search.may_write = false;
        search.pending.extend(plan.objects().into_iter().map(|id| (id, role)));
        search.visit_pending()?;
        // The checks of foreign keys must stay in the group too.
        for table in &plan.targets {
            for key in table.foreign_keys.iter().filter(|_| command == Command::Insert) {
                search.add_sites(catalog.tables().get(&key.parent)?)?;
            }
            for (child, _) in catalog.tags().references_to(table.id).filter(|_| command == Command::Delete) {
                search.add_sites(child)?;
            }
        }
        // Only a routine in a constraint can read a table that the session has not locked for the statement.
        if !search.visited.iter().any(|id| catalog.routines().contains_key(id)) {
            search.visited.clear();
        }
        search.finish(relations)
    }

    /// Returns the forecast for a query without routines. The session has already locked all that it reads.
    pub(crate) fn of_query(catalog: &Catalog, identity: &Identity, plan: &RowPlan) -> Option<Arc<Forecast>> {
        // `nextval` needs a lock.
        if plan.has_effects || plan.changes_global_table() {
            return None;
        }
        let mut search = Search::new(catalog, identity, false);
        search.may_span_groups = !plan.is_point();
        for id in plan.objects() {
            search.add_table(catalog.tables().get(&id)?)?;
        }
        search.finish(plan.locked_tables().into_iter().collect())
    }

    /// Counts an execution, and returns true if it should be shipped.
    pub(crate) fn begin_run(&self) -> bool {
        self.remaining_local_runs.try_update(Ordering::Relaxed, Ordering::Relaxed, |runs| runs.checked_sub(1)).is_err()
    }

    pub(crate) fn record_declined(&self) {
        self.remaining_local_runs.store(LOCAL_RUNS, Ordering::Relaxed);
    }
}

type ForecastKey = (CatalogVersion, Identity, BTreeSet<RelationId>, bool);

/// The forecasts for recent statements. Those that differ only in their constants share one.
pub(crate) struct Forecasts(Cache<ForecastKey, SharedForecast>);

impl Default for Forecasts {
    fn default() -> Self {
        Forecasts(Cache::new(MAX_FORECASTS))
    }
}

impl Forecasts {
    /// Returns the forecast for a statement that uses `objects` of a committed catalog.
    pub(crate) fn get(
        &self,
        catalog: &Catalog,
        identity: &Identity,
        objects: BTreeSet<RelationId>,
        may_write: bool,
    ) -> Arc<SharedForecast> {
        let key: ForecastKey = (catalog.version(), identity.clone(), objects, may_write);
        self.0.get_or_insert_with(&key, || {
            let roots: Vec<RelationId> = key.2.iter().copied().collect();
            let forecast = search_from(catalog, identity, &roots, may_write);
            let state = SharedState { forecast, roots, observed: BTreeSet::new(), unsearched: Vec::new() };
            SharedForecast { may_write, state: Mutex::new(state) }
        })
    }
}

/// The forecast for the statements that name the same objects. It grows as their routines run dynamic SQL.
pub(crate) struct SharedForecast {
    may_write: bool,
    state: Mutex<SharedState>,
}

struct SharedState {
    forecast: Option<Arc<Forecast>>,
    /// The objects from which the search for `forecast` has started.
    roots: Vec<RelationId>,
    /// The objects that dynamic SQL has used.
    observed: BTreeSet<RelationId>,
    /// Those of them that `forecast` does not consider yet.
    unsearched: Vec<RelationId>,
}

impl SharedForecast {
    /// Records the objects of a dynamic statement.
    pub(crate) fn observe(&self, objects: BTreeSet<RelationId>) {
        let mut state = self.state.lock();
        for id in objects {
            if state.observed.len() < MAX_OBSERVED_OBJECTS && state.observed.insert(id) {
                state.unsearched.push(id);
            }
        }
    }

    /// Returns the forecast. The arguments must be those of [`Forecasts::get`].
    pub(crate) fn current(&self, catalog: &Catalog, identity: &Identity) -> Option<Arc<Forecast>> {
        let mut state = self.state.lock();
        while let Some(id) = state.unsearched.pop() {
            state.roots.push(id);
            // A table in another group must not stop the runs that do without it from being shipped.
            if let Some(forecast) = search_from(catalog, identity, &state.roots, self.may_write) {
                state.forecast = Some(forecast);
            } else {
                state.roots.pop();
            }
        }
        state.forecast.clone()
    }
}

fn search_from(catalog: &Catalog, identity: &Identity, roots: &[RelationId], may_write: bool) -> Option<Arc<Forecast>> {
    let mut search = Search::new(catalog, identity, may_write);
    search.pending.extend(roots.iter().map(|id| (*id, &*identity.current_user)));
    search.run()
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

/// Follows the references from a statement. Its methods return `None` if the statement should not be shipped.
struct Search<'a> {
    catalog: &'a Catalog,
    identity: &'a Identity,
    may_write: bool,
    /// True if a change may run the actions of foreign keys.
    runs_actions: bool,
    uses_sequences: bool,
    /// True if the parameters show which fragments a run needs, so that the tables may be in several groups.
    may_span_groups: bool,
    /// The objects to visit, each with the role that uses it.
    pending: Vec<(RelationId, &'a str)>,
    visited: BTreeSet<RelationId>,
    groups: BTreeSet<SiteId>,
}

impl<'a> Search<'a> {
    fn new(catalog: &'a Catalog, identity: &'a Identity, may_write: bool) -> Self {
        Search {
            catalog,
            identity,
            may_write,
            runs_actions: true,
            uses_sequences: true,
            may_span_groups: false,
            pending: vec![],
            visited: BTreeSet::new(),
            groups: BTreeSet::new(),
        }
    }

    fn run(mut self) -> Option<Arc<Forecast>> {
        let relations = self.visit_pending()?;
        self.finish(relations)
    }

    /// Follows the pending references. Returns the tables and sequences so far, if the statement may write them.
    fn visit_pending(&mut self) -> Option<Vec<RelationId>> {
        let catalog = self.catalog;
        while let Some((id, role)) = self.pending.pop() {
            if self.visited.len() > MAX_OBJECTS {
                return None;
            }
            let is_unused = !self.uses_sequences && catalog.sequences().contains_key(&id);
            if !is_unused && self.visited.insert(id) {
                self.visit(id, role)?;
            }
        }
        let is_written = |id: &RelationId| {
            self.may_write && (catalog.tables().contains_key(id) || catalog.sequences().contains_key(id))
        };
        Some(self.visited.iter().copied().filter(is_written).collect())
    }

    fn finish(self, relations: Vec<RelationId>) -> Option<Arc<Forecast>> {
        let catalog = self.catalog;
        let is_readable = |id: &RelationId| catalog.tables().contains_key(id) || catalog.views().contains_key(id);
        let reads = self.visited.iter().copied().filter(is_readable).collect();
        let group = (self.groups.len() == 1).then_some(*self.groups.first()?);
        Some(Arc::new(Forecast { group, relations, reads, remaining_local_runs: AtomicU32::new(0) }))
    }

    fn visit(&mut self, id: RelationId, role: &'a str) -> Option<()> {
        let catalog = self.catalog;
        if let Some(routine) = catalog.routines().get(&id) {
            return self.add_routine(routine, role);
        }
        if let Some(sequence) = catalog.sequences().get(&id) {
            // Each node has its own range of such a sequence, so the session's values would not ascend.
            let has_ranges = sequence.traits.cache.is_some_and(|cache| cache > 1);
            return (!has_ranges && !catalog.placement().is_regional_sequence(sequence)).then_some(());
        }
        if let Some(table) = catalog.tables().get(&id) {
            self.add_table(table)?;
        }
        for text in catalog.texts().of(id).into_iter().flat_map(|(_, texts)| texts) {
            self.add_text(text, catalog.security().owner_of(id))?;
        }
        if self.may_write {
            for trigger in catalog.triggers().of(id) {
                match &trigger.function {
                    _ if trigger.constraint == Some(Deferral::Deferred) => return None,
                    TriggerFunction::Routine(function) => self.pending.push((*function, role)),
                    TriggerFunction::BuiltIn(_) => {}
                }
            }
        }
        Some(())
    }

    fn add_routine(&mut self, routine: &Routine, caller: &'a str) -> Option<()> {
        let (RoutineBody::Sql(body) | RoutineBody::PlPgSql(body) | RoutineBody::Standard(body)) = &routine.body else {
            return Some(());
        };
        // A SET clause may name further schemas.
        let text = routine.settings.iter().fold(body.clone(), |text, (_, value)| format!("{text} {value}"));
        let catalog = self.catalog;
        self.add_text(&text, if routine.security_definer { catalog.security().owner_of(routine.id) } else { caller })
    }

    /// Checks that the host of the statement's group has all rows of a table.
    fn add_sites(&mut self, table: &Table) -> Option<()> {
        // Every default group has a copy. The host declines a routine that writes to it.
        if table.is_global() {
            return Some(());
        }
        let sites = self.catalog.sites();
        for site in table.fragments.iter().chain(table.target_fragments()).flat_map(|own| own.all_replicas()) {
            self.groups.insert(site);
            let is_reachable = self.groups.len() == 1 || self.may_span_groups;
            if !is_reachable || !sites.is_group(site) || !sites.is_stored_embedded(site) {
                return None;
            }
        }
        Some(())
    }

    fn add_table(&mut self, table: &Table) -> Option<()> {
        let catalog = self.catalog;
        self.add_sites(table)?;
        if self.may_write {
            self.pending.extend(
                catalog.tags().owned_sequences(table.id).map(|own| (own.id, catalog.security().owner_of(own.id))),
            );
            for (child, key) in catalog.tags().references_to(table.id) {
                if self.runs_actions && [key.on_delete, key.on_update] != [ReferentialAction::NoAction; 2] {
                    self.pending.push((child.id, catalog.security().owner_of(child.id)));
                }
            }
        }
        (!catalog.topics().contains_key(&table.id)).then_some(())
    }

    fn add_text(&mut self, text: &str, role: &'a str) -> Option<()> {
        let catalog = self.catalog;
        let identity = self.identity;
        let folded = text.to_lowercase();
        let all: BTreeSet<&str> = words(text).chain(words(&folded)).collect();
        let is_visible = |schema: SchemaId| {
            let name = catalog.schemas().get(&schema).map_or("public", |own| own.name.as_str());
            let is_in_path = name == "public" || name == role || words(&identity.search_path).any(|own| own == name);
            catalog.schemas().database_of(schema) == identity.database && (is_in_path || all.contains(name))
        };
        for word in &all {
            if SESSION_FUNCTIONS.iter().any(|prefix| word.starts_with(*prefix)) {
                return None;
            }
            for id in catalog.tags().ids(Tag::name(word)) {
                let name = catalog.relation_name(id).or_else(|| Some(&catalog.routines().get(&id)?.name));
                if name.is_some_and(|name| name.as_str() == *word && is_visible(name.schema()))
                    && catalog.security().privileges_of(role, Securable::Relation(id)) != Privileges::NONE
                {
                    self.pending.push((id, role));
                }
            }
        }
        Some(())
    }
}
