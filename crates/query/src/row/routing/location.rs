//! Chooses where a query reads the tables of replica groups: at their leaders, or at this node's own members.
//!
//! The members need one round trip after the timestamp, however many steps the plan has. They have no column segments,
//! so only the row executor reads them. The choice compares its cost with that of the best plan for the leaders.
//!
//! Invariant: the choice changes no result, because both places have the same snapshot.

use crate::row::bound::choices::Choices;
use crate::row::bound::plan::RowPlan;
use crate::row::bound::program::Program;
use crate::row::scan;
use crate::row::state::context::RunContext;
use crate::row::state::environment::StatementEnvironment;
use crate::schema::Source;
use atoll_model::SiteId;
use atoll_ports::cluster::LocalReplicas;
use atoll_sql::planner::{Executors, Target, cost};
use atoll_sql::types::Datum;
use atoll_sql::{algebra, eval};
use std::sync::Arc;

/// Returns true if all tables of a statement are in groups of embedded members, and another node hosts one of them.
fn reads_remote_groups(plan: &RowPlan, cx: &RunContext) -> bool {
    let sites = plan.catalog.sites();
    plan.reads_remote_site(&*cx.cluster)
        && plan.sources.sites.iter().all(|site| sites.is_group(*site) && sites.is_stored_embedded(*site))
        && plan.algebra.system_times.is_empty()
        && plan.can_use_all_indexes(&*cx.txn)
}

/// Predicts the sites that a program reads with these parameters, in ascending order. If it needs another one, a shipped
/// run is declined, and a local one asks that site's leader.
pub(crate) fn sites_of_run(plan: &RowPlan, cx: &RunContext, program: &Program, parameters: &[Datum]) -> Vec<SiteId> {
    if plan.sources.sites.len() == 1 {
        return plan.sources.sites.iter().copied().collect();
    }
    let environment = StatementEnvironment::new(plan, cx);
    let mut sites = Vec::new();
    let scans = algebra::scans(&program.algebra.root);
    for (operator, conditions) in &scans {
        let Ok(Source::Table(_) | Source::Fragment(..)) = plan.source(&operator.table) else { continue };
        let Some(stored) = plan.find_table(&operator.table) else {
            return plan.sources.sites.iter().copied().collect();
        };
        // It has a copy in the groups of the other tables, and usually one on this node.
        if stored.table.is_global() {
            continue;
        }
        let mut restrictions = Vec::new();
        let implied = operator.implied.iter().map(algebra::ImpliedBound::bound);
        for bound in algebra::bounds(operator, conditions, &mut |_| true).into_iter().chain(implied) {
            let kind = algebra::original_bound(&scans, bound.kind);
            let restriction = eval::constant_restriction(&kind, parameters, &environment);
            restrictions.extend(restriction.map(|restriction| (bound.column, restriction)));
        }
        for position in stored.reduce(&scan::domains(stored, &restrictions)) {
            sites.extend_from_slice(&stored.table.fragments[position].replicas);
        }
        sites.sort_unstable();
        sites.dedup();
        if sites.len() == plan.sources.sites.len() {
            break;
        }
    }
    sites
}

/// A program that counts on reading only this node's rows.
pub(crate) struct LocalProgram {
    pub(crate) program: Arc<Program>,
    /// The groups whose members must serve it. Empty if this node already serves all the groups that it reads.
    pub(crate) groups: Vec<SiteId>,
}

/// Returns `None` if a query that neither writes nor locks should read from the other nodes. Unless it
/// `may_follow`, it counts on this node's rows only if their groups are served here already.
pub(crate) fn choose(
    plan: &RowPlan,
    cx: &RunContext,
    parameters: &[Datum],
    target: Target,
    may_follow: bool,
) -> Option<LocalProgram> {
    // A lookup by a unique key needs only the node of its row, and perhaps that of its index.
    if plan.planning.choices != Choices::Several
        || target.executors == Executors::Batches
        || !reads_remote_groups(plan, cx)
    {
        return None;
    }
    let mut program = plan.hosted_program(cx, parameters, target);
    if program.uses_batches {
        program = plan.hosted_program(cx, parameters, Target { executors: Executors::Rows, ..target });
    }
    // This node serves all groups once an enclosing query has chosen that.
    let is_any_remote = plan.sources.sites.iter().any(|site| cx.txn.is_remote(*site));
    let groups = if is_any_remote { sites_of_run(plan, cx, &program, parameters) } else { Vec::new() };
    let cost_of =
        |program: &Program| program.estimate.cost_of_first(target.max_rows.map_or(f64::INFINITY, |rows| rows as f64));
    let local_cost = cost_of(&program);
    let is_short = local_cost < cost::BATCH_STARTUP && !program.is_suspended();
    if !groups.iter().any(|group| cx.txn.is_remote(*group)) {
        return is_short.then_some(LocalProgram { program, groups: Vec::new() });
    }
    if !may_follow {
        return None;
    }
    let preparation = match cx.txn.local_replicas(&groups) {
        LocalReplicas::Unavailable => return None,
        _ if cx.prefers_followers => return Some(LocalProgram { program, groups }),
        LocalReplicas::Idle => cost::ROUND_TRIP,
        LocalReplicas::Behind => cost::ROUND_TRIP + cost::CATCH_UP,
    };
    // The leader of a single group needs no timestamp.
    let timestamp = if groups.len() == 1 { cost::ROUND_TRIP } else { 0.0 };
    let is_cheaper = local_cost + preparation + timestamp < cost_of(&plan.program(cx, parameters, target));
    let has_overrun = || {
        target.executors == Executors::Cheapest
            && program.is_suspended()
            && program.yields_to(&plan.substitute(cx, parameters, target.max_rows))
    };
    (is_cheaper && !has_overrun()).then_some(LocalProgram { program, groups })
}
