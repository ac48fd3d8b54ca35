//! Finds the program for one run of a statement: in its cache, or by calling the planner.
//!
//! Invariant: planning never waits.

use super::statistics::PlanStatistics;
use crate::row::bound::choices::Choices;
use crate::row::bound::plan::RowPlan;
use crate::row::bound::program::{Generation, Program, Request};
use crate::row::state::context::RunContext;
use crate::row::state::environment::StatementEnvironment;
use crate::schema::{Source, is_embedded};
use atoll_model::{EntryTable, IndexId, Table, effort};
use atoll_ports::cluster::Cluster;
use atoll_sql::algebra::{self, Estimate, IndexKind, NeededColumns};
use atoll_sql::planner::{self, Executors, Inputs, Location, Placement, Placements, Switches, Target};
use atoll_sql::types::Datum;
use std::sync::Arc;

impl RowPlan {
    /// Returns the complete entry table of an index, and the number of the index's keys that a scan needs to use it.
    pub(crate) fn global_keys(&self, table: &Arc<Table>, index: &algebra::Index) -> Option<(EntryTable, usize)> {
        let id = (index.kind != IndexKind::Rows).then_some(IndexId(index.id));
        let entries = self.catalog.global_indexes().complete_entry_table(table, id)?;
        let keys = entries.located_positions().len().saturating_sub(usize::from(index.member.is_some()));
        table.is_placed_by_values().then_some((entries, keys))
    }

    /// Returns the program for an attempt to run the statement on this node.
    pub(crate) fn program(&self, cx: &RunContext, parameters: &[Datum], target: impl Into<Target>) -> Arc<Program> {
        let target = target.into();
        let program = self.find_program(cx, parameters, target, false);
        if target.executors == Executors::Cheapest && program.is_suspended() {
            let substitute = self.substitute(cx, parameters, target.max_rows);
            if program.yields_to(&substitute) {
                return substitute;
            }
        }
        program
    }

    /// Returns the program that replaces one for the row executor whose estimate has proved wrong.
    pub(crate) fn substitute(&self, cx: &RunContext, parameters: &[Datum], max_rows: Option<usize>) -> Arc<Program> {
        self.find_program(cx, parameters, Target { executors: Executors::Batches, max_rows }, false)
    }

    /// Returns the program for the node that has all tables of the statement.
    pub(crate) fn hosted_program(&self, cx: &RunContext, parameters: &[Datum], target: Target) -> Arc<Program> {
        self.find_program(cx, parameters, target, true)
    }

    fn find_program(&self, cx: &RunContext, parameters: &[Datum], target: Target, is_hosted: bool) -> Arc<Program> {
        let switches = if self.is_point() { Switches::default() } else { cx.switches };
        let has_one_program = self.planning.choices < Choices::Several
            && target.executors == Executors::Rows
            && switches == Switches::default()
            && cx.observer_of(self).is_none();
        if has_one_program {
            return self.planning.programs.only.get_or_init(|| self.only_program(cx, parameters)).clone();
        }
        // A shipped call needs only the fragments on its host, even if its tables have others.
        let is_remote = !is_hosted && !cx.interrupt.is_shipped() && self.reads_remote_site(&*cx.cluster);
        let proofs = if self.planning.needs_proofs { planner::proofs(&self.algebra.root, parameters) } else { 0 };
        let request = Request { target, switches, is_remote, proofs };
        self.cached_program(cx, parameters, request).unwrap_or_else(|| self.add_program(cx, parameters, request))
    }

    fn only_program(&self, cx: &RunContext, parameters: &[Datum]) -> Arc<Program> {
        let target = Executors::Rows.into();
        if self.planning.choices == Choices::None {
            return Program::new(self.algebra.clone(), Estimate::default(), target, false);
        }
        let request = Request { target, switches: Switches::default(), is_remote: false, proofs: 0 };
        let physical = self.run_planner(cx, parameters, request, &PlanStatistics::new(self, &*cx.cluster, &*cx.txn));
        Program::new(Arc::new(physical.algebra), physical.estimate, target, false)
    }

    fn cached_program(&self, cx: &RunContext, parameters: &[Datum], request: Request) -> Option<Arc<Program>> {
        let current = self.planning.programs.current.read();
        let generation = current.as_ref().filter(|generation| is_current(generation, cx))?;
        generation.find(request, self.bucket(generation, cx, parameters))
    }

    fn add_program(&self, cx: &RunContext, parameters: &[Datum], request: Request) -> Arc<Program> {
        let statistics = PlanStatistics::new(self, &*cx.cluster, &*cx.txn);
        let physical = self.run_planner(cx, parameters, request, &statistics);
        let program =
            Program::new(Arc::new(physical.algebra), physical.estimate, request.target, physical.uses_batches);
        // An interrupt leaves the estimates incomplete, and later runs must not inherit them.
        if cx.interrupt.check().is_err() {
            return program;
        }
        let mut current = self.planning.programs.current.write();
        current.take_if(|generation| !is_current(generation, cx));
        let generation = current
            .get_or_insert_with(|| Generation::new(&self.algebra, statistics.into_stamp(), physical.sensitivity));
        let bucket = self.bucket(generation, cx, parameters);
        generation.insert(request, bucket, program.clone());
        program
    }

    fn bucket(&self, generation: &Generation, cx: &RunContext, parameters: &[Datum]) -> u64 {
        if generation.sensitivity.is_empty() {
            return 0;
        }
        generation.sensitivity.bucket(parameters, &StatementEnvironment::new(self, cx))
    }

    fn run_planner(
        &self,
        cx: &RunContext,
        parameters: &[Datum],
        request: Request,
        statistics: &PlanStatistics<'_>,
    ) -> planner::PhysicalPlan {
        effort::add_steps(effort::PLANNING);
        let inputs = Inputs {
            statistics,
            placements: &Sites { plan: self, cluster: request.is_remote.then_some(&*cx.cluster) },
            switches: request.switches,
            parameters,
            environment: &StatementEnvironment::new(self, cx),
        };
        let mut physical = planner::plan_for(request.target, &self.algebra, inputs);
        // The planner can add uses of a column.
        if self.large_values.may_exist {
            let root = &mut physical.algebra.root;
            NeededColumns::of(root, |modify| self.summary.triggered_columns(modify)).mark_scans(root);
        }
        physical
    }
}

fn is_current(generation: &Generation, cx: &RunContext) -> bool {
    generation.stamp.is_current(&*cx.cluster, &*cx.txn)
}

/// The places of a statement's tables.
struct Sites<'a> {
    plan: &'a RowPlan,
    /// `None` if all tables are on the node that runs the plan.
    cluster: Option<&'a dyn Cluster>,
}

impl Placements for Sites<'_> {
    fn placement(&self, table: &algebra::Table) -> Placement {
        let (table, fragments) = match self.plan.source(table) {
            Ok(Source::Table(table)) => (table, table.fragments.len()),
            Ok(Source::Fragment(table, position)) => (table, table.fragments.subtree(*position).len()),
            _ => return Placement { location: Location::Generated, fragments: 1 },
        };
        let is_remote = self.cluster.is_some_and(|cluster| {
            let mut sites = table.fragments.iter().flat_map(|fragment| &fragment.replicas);
            sites.any(|site| cluster.sites().supports_query_pushdown(*site))
        });
        let location = match (is_embedded(&self.plan.catalog, table), is_remote) {
            (false, _) => Location::External,
            (true, true) => Location::Remote,
            (true, false) => Location::Local,
        };
        Placement { location, fragments: fragments.max(1) }
    }

    fn global_keys(&self, table: &algebra::Table, index: &algebra::Index) -> Option<usize> {
        let (Source::Table(table) | Source::Fragment(table, _)) = self.plan.source(table).ok()? else { return None };
        self.plan.global_keys(table, index).map(|(_, keys)| keys)
    }

    fn supports_skip_scan(&self, table: &algebra::Table) -> bool {
        let Ok(Source::Table(table) | Source::Fragment(table, _)) = self.plan.source(table) else { return false };
        table.leaderless().is_none() && is_embedded(&self.plan.catalog, table)
    }
}
