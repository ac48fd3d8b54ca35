//! EXPLAIN (INTERNAL): shows DataFusion's operators, the sites that they read and, with ANALYZE, their statistics.
//!
//! Invariant: without ANALYZE and COSTS the text depends only on the plan, so tests can compare it.

use super::engine::PhysicalPlan;
use super::exchange::runtime::{QueryTasks, StageProfile};
use super::operator_profile::OperatorProfile;
use super::profile;
use super::scan::FragmentScanExec;
use super::sites::SiteQueryExec;
use crate::explain::{ExplainOptions, Reads, SiteReads, work_fields};
use atoll_model::{Catalog, Error, Result, SiteId};
use atoll_ports::work::WorkCounts;
use datafusion_physical_plan::ExecutionPlan;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The node type of the row evaluator's operators in JSON.
const ROW_OPERATOR: &str = "RowOperator";

/// An operator of the row evaluator, or a whole plan of DataFusion.
pub(crate) enum Step {
    Rows(String),
    Batches(PhysicalPlan),
}

/// The contents of an EXPLAIN.
pub(crate) struct Report<'a> {
    options: &'a ExplainOptions,
    catalog: &'a Catalog,
    /// The steps from the top down, each with its depth.
    steps: Vec<(usize, Step)>,
    /// For each step, its tasks if it is distributed.
    tasks: Vec<Option<Arc<QueryTasks>>>,
    planning: Duration,
    /// With ANALYZE, the duration and the number of rows.
    pub(crate) execution: Option<(Duration, usize)>,
    /// Present with ANALYZE.
    pub(crate) work: Option<WorkCounts>,
}

/// The operators and reads of all steps.
#[derive(Default)]
struct Profile {
    operators: Vec<OperatorProfile>,
    reads: Reads,
}

impl<'a> Report<'a> {
    /// Creates the report for steps that have not been started.
    pub(crate) fn new(
        options: &'a ExplainOptions,
        catalog: &'a Catalog,
        steps: Vec<(usize, Step)>,
        planning: Duration,
    ) -> Self {
        let tasks_of = |(_, step): &(usize, Step)| match step {
            Step::Rows(_) => None,
            Step::Batches(plan) => plan.execution.as_ref()?.tasks(),
        };
        let tasks = steps.iter().map(tasks_of).collect();
        Report { options, catalog, tasks, steps, planning, execution: None, work: None }
    }

    /// Returns the rows of the result.
    pub(crate) async fn lines(&self) -> Result<Vec<String>> {
        let profile = self.profile().await?;
        if self.options.json {
            return self.json(profile);
        }
        let mut lines = self.text(profile);
        for plan in self.plans().filter(|_| self.options.verbose) {
            lines.push("Logical plan:".to_owned());
            // The plan of a distributed query has only the part that runs in the session.
            let whole = if plan.execution.is_some() { plan.localized.without_pushdown() } else { &plan.localized.plan };
            lines.extend(whole.display_indent().to_string().lines().map(|line| format!("  {line}")));
        }
        Ok(lines)
    }

    fn plans(&self) -> impl Iterator<Item = &PhysicalPlan> {
        self.steps.iter().filter_map(|(_, step)| if let Step::Batches(plan) = step { Some(plan) } else { None })
    }

    fn has_summary(&self) -> bool {
        self.options.summary.unwrap_or(true)
    }

    fn counts(&self) -> Vec<(&'static str, u64)> {
        self.work.filter(|_| self.has_summary()).map(work_fields).unwrap_or_default()
    }

    fn text(&self, profile: Profile) -> Vec<String> {
        let mut lines = profile.reads.lines(self.catalog, self.options.analyze);
        lines.extend(profile.operators.iter().map(|operator| self.line(operator)));
        lines.extend(self.counts().into_iter().map(|(name, count)| format!("{name}: {count}")));
        if self.has_summary() && (self.options.analyze || self.options.verbose) && self.options.timing {
            lines.push(format!("Planning Time: {:.3} ms", millis(self.planning)));
        }
        if let Some((time, rows)) = self.execution
            && self.has_summary()
        {
            lines.push(if self.options.timing {
                format!("Execution Time: {:.3} ms, {rows} rows", millis(time))
            } else {
                format!("Rows: {rows}")
            });
        }
        lines
    }

    async fn profile(&self) -> Result<Profile> {
        let Profile { mut operators, mut reads } = Profile::default();
        for ((depth, step), tasks) in self.steps.iter().zip(&self.tasks) {
            let stages = if let Some(tasks) = tasks { tasks.profile(None).await? } else { Vec::new() };
            collect_task_reads(&stages, &mut reads.sites);
            let own = match step {
                Step::Rows(line) => {
                    vec![OperatorProfile { name: ROW_OPERATOR.to_owned(), detail: line.clone(), ..Default::default() }]
                }
                Step::Batches(plan) => {
                    for reduction in &plan.localized.reductions {
                        reads.tables.push(reduction.fragments(reduction.scan.filters.iter().map(ToString::to_string)));
                    }
                    collect_site_reads(&plan.operators, &mut reads.sites);
                    profile::operators(&plan.operators, &plan.estimates)
                }
            };
            StageTree { stages, combines_tasks: !self.options.verbose, output: &mut operators }.append(own, *depth);
        }
        Ok(Profile { operators, reads })
    }

    fn line(&self, operator: &OperatorProfile) -> String {
        let mut line = format!("{}{}", arrow(operator.depth), operator.detail);
        if let Some(rows) = operator.estimated_rows.filter(|_| self.options.costs) {
            line.push_str(&format!(" (estimated rows={rows})"));
        }
        let mut actual = vec![];
        if self.options.timing && operator.compute_nanos > 0 {
            actual.push(format!("time={:.3} ms", operator.compute_nanos as f64 / 1e6));
        }
        actual.extend(operator.rows.map(|rows| format!("rows={rows}")));
        if operator.spilled_bytes > 0 {
            actual.push(format!("spilled={} bytes", operator.spilled_bytes));
        }
        if self.options.analyze && !actual.is_empty() {
            line.push_str(&format!(" (actual {})", actual.join(" ")));
        }
        line
    }

    fn json(&self, profile: Profile) -> Result<Vec<String>> {
        let Profile { operators, reads } = profile;
        let fragments = reads.fragments_json();
        let sites = reads.sites_json(self.catalog, self.options.analyze);
        let mut document =
            serde_json::json!({ "Plan": self.json_tree(&operators), "Fragments": fragments, "Sites": sites });
        for (name, count) in self.counts() {
            document[name] = count.into();
        }
        if self.has_summary() {
            document["Planning Time"] = millis(self.planning).into();
            if let Some((time, _)) = self.execution {
                document["Execution Time"] = millis(time).into();
            }
        }
        let text =
            serde_json::to_string_pretty(&serde_json::json!([document])).map_err(|e| Error::internal(e.to_string()))?;
        // One row holds the whole document, as in PostgreSQL.
        Ok(vec![text])
    }

    /// Returns the first operator, with the others below it.
    fn json_tree(&self, operators: &[OperatorProfile]) -> serde_json::Value {
        let [operator, below @ ..] = operators else { return serde_json::Value::Null };
        let mut node = serde_json::json!({ "Node Type": operator.name, "Detail": operator.detail });
        if let Some(rows) = operator.estimated_rows.filter(|_| self.options.costs) {
            node["Plan Rows"] = rows.into();
        }
        if let Some(rows) = operator.rows.filter(|_| self.options.analyze) {
            node["Actual Rows"] = rows.into();
        }
        if !below.is_empty() || operator.name == ROW_OPERATOR {
            let inputs = below.chunk_by(|_, next| next.depth > operator.depth + 1);
            node["Plans"] = inputs.map(|input| self.json_tree(input)).collect();
        }
        node
    }
}

fn arrow(depth: usize) -> String {
    depth.checked_sub(1).map(|levels| format!("{}  ->  ", "      ".repeat(levels))).unwrap_or_default()
}

/// Adds the fragments that tasks read. The output of a task counts as shipped from its first site.
pub(super) fn collect_task_reads(stages: &[StageProfile], sites: &mut BTreeMap<SiteId, SiteReads>) {
    for (task, fragments) in stages.iter().flat_map(|stage| &stage.tasks) {
        for (position, (site, fragment)) in fragments.iter().enumerate() {
            let reads = sites.entry(*site).or_default();
            reads.fragments.push(fragment.clone());
            if position == 0 {
                reads.rows += task.rows;
                reads.bytes += task.bytes;
            }
        }
    }
}

pub(super) fn collect_site_reads(plan: &Arc<dyn ExecutionPlan>, sites: &mut BTreeMap<SiteId, SiteReads>) {
    if let Some(scan) = plan.downcast_ref::<FragmentScanExec>() {
        for (partition, part) in scan.parts().iter().enumerate() {
            let reads = sites.entry(part.site).or_default();
            reads.fragments.push(part.fragment.table.fragments[part.fragment.position].name.clone());
            let (rows, bytes) = scan.shipped(partition);
            reads.rows += rows;
            reads.bytes += bytes;
        }
    }
    if let Some(query) = plan.downcast_ref::<SiteQueryExec>() {
        let reads = sites.entry(query.site()).or_default();
        reads.fragments.extend(query.fragments());
        reads.statements.push(query.statement().to_owned());
        let (rows, bytes) = query.shipped();
        reads.rows += rows;
        reads.bytes += bytes;
    }
    for child in plan.children() {
        collect_site_reads(child, sites);
    }
}

fn millis(time: Duration) -> f64 {
    (time.as_secs_f64() * 1e6).round() / 1e3
}

fn have_same_shape(first: &[OperatorProfile], second: &[OperatorProfile]) -> bool {
    first.iter().map(OperatorProfile::shape).eq(second.iter().map(OperatorProfile::shape))
}

/// Builds one tree from the operators of all stages. Each stage appears below the first exchange that reads it.
struct StageTree<'a> {
    stages: Vec<StageProfile>,
    /// True if tasks with the same operators are shown once, with the sums of their statistics.
    combines_tasks: bool,
    output: &'a mut Vec<OperatorProfile>,
}

impl StageTree<'_> {
    fn append(&mut self, operators: Vec<OperatorProfile>, indent: usize) {
        for operator in operators {
            let depth = operator.depth + indent;
            let Some(stage) = operator.input_stage.filter(|stage| *stage < self.stages.len()) else {
                self.output.push(OperatorProfile { depth, ..operator });
                continue;
            };
            let detail = format!("Exchange: {} from stage {}", self.stages[stage].method, stage + 1);
            self.output.push(OperatorProfile { depth, detail, ..operator });
            self.append_stage(stage, depth + 1);
        }
    }

    fn append_stage(&mut self, stage: usize, depth: usize) {
        let mut groups: Vec<(Vec<String>, Vec<OperatorProfile>)> = Vec::new();
        for (task, _) in std::mem::take(&mut self.stages[stage].tasks) {
            match groups.iter_mut().find(|(_, own)| self.combines_tasks && have_same_shape(own, &task.operators)) {
                Some((nodes, operators)) => {
                    nodes.push(task.node.to_string());
                    operators.iter_mut().zip(&task.operators).for_each(|(sum, operator)| sum.add(operator));
                }
                None => groups.push((vec![task.node.to_string()], task.operators)),
            }
        }
        for (nodes, operators) in groups {
            let noun = if nodes.len() == 1 { "node" } else { "nodes" };
            let detail = format!("Stage {} on {noun} {}", stage + 1, nodes.join(", "));
            self.output.push(OperatorProfile { depth, name: "Stage".to_owned(), detail, ..OperatorProfile::default() });
            self.append(operators, depth + 1);
        }
    }
}
