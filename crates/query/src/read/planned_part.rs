//! Assembles the description of a batch plan from those of its tasks, for EXPLAIN.
//!
//! Invariant: describing a plan reads no rows, and leaves the plan as it is.

use super::FunctionCodec;
use super::describe::{Names, Naming, anchors, operators};
use super::engine::PhysicalPlan;
use super::estimates::Estimates;
use super::exchange::runtime::{QueryTasks, StageProfile};
use super::explain::{collect_site_reads, collect_task_reads};
use crate::explain::{Input, Kind, Node, Property, Reads, Tree};
use atoll_model::Result;
use futures::FutureExt;
use std::sync::Arc;
use std::time::Duration;

/// How a plan is described.
#[derive(Clone, Copy)]
pub(crate) struct DescribeOptions {
    /// True if columns are written with the aliases of their tables.
    pub qualifies: bool,
    /// True if tasks with the same operators are shown once, each as one loop.
    pub combines_tasks: bool,
    pub functions: &'static dyn FunctionCodec,
}

/// A plan that can still be described after it has run.
pub(crate) struct PlannedPart {
    plan: PhysicalPlan,
    tasks: Option<Arc<QueryTasks>>,
}

impl PlannedPart {
    /// Keeps a plan that has not been started.
    pub(crate) fn new(plan: &PhysicalPlan) -> Self {
        PlannedPart { plan: plan.clone(), tasks: plan.execution.as_ref().and_then(|execution| execution.tasks()) }
    }

    /// Returns the top node and the names of its columns. The nodes below it are added to `tree`.
    pub(crate) async fn describe(
        &self,
        options: DescribeOptions,
        tree: &mut Tree,
        reads: &mut Reads,
    ) -> Result<(Node, Vec<String>)> {
        let plan = &self.plan;
        let naming = self.naming(options);
        let stages = match &self.tasks {
            Some(tasks) => tasks.profile(Some(&naming)).boxed().await?,
            None => Vec::new(),
        };
        let estimates = &plan.localized.estimates;
        let names = Names { naming: &naming, functions: options.functions };
        for reduction in &plan.localized.reductions {
            reads.tables.push(reduction.fragments(names.filters(&reduction.scan).into_iter()));
        }
        collect_task_reads(&stages, &mut reads.sites);
        collect_site_reads(&plan.operators, &mut reads.sites);
        let (mut own, columns) = operators(&plan.operators, &plan.localized.plan, names);
        anchors::estimate(&mut own, &plan.localized.plan, estimates);
        let tasks = self.tasks.as_deref();
        let combines_tasks = options.combines_tasks;
        Ok((Assembler { tree, stages, tasks, estimates, combines_tasks }.add(own), columns))
    }

    /// Names the columns of the stages. Each stage reads only earlier ones.
    fn naming(&self, options: DescribeOptions) -> Naming {
        let mut naming = Naming { qualifies: options.qualifies, stages: Vec::new() };
        for ((stage, _), plan) in self.tasks.iter().flat_map(|tasks| &tasks.logical_plans) {
            if *stage == naming.stages.len() {
                let columns = Names { naming: &naming, functions: options.functions }.columns(plan);
                naming.stages.push(columns);
            }
        }
        naming
    }
}

/// Builds one tree from those of all tasks. Each stage appears below the first exchange that reads it.
struct Assembler<'a> {
    tree: &'a mut Tree,
    stages: Vec<StageProfile>,
    tasks: Option<&'a QueryTasks>,
    estimates: &'a Estimates,
    combines_tasks: bool,
}

impl Assembler<'_> {
    /// Adds the nodes of a task other than its root, which it returns.
    fn add(&mut self, task: Tree) -> Node {
        let mut positions = Vec::<usize>::new();
        let mut last = None::<Node>;
        for mut node in task.nodes {
            if let Some(earlier) = last.take() {
                positions.push(self.tree.push(earlier).node);
            }
            let moved = |input: Input| Some(Input { node: *positions.get(input.node)?, ..input });
            node.inputs = std::mem::take(&mut node.inputs).into_iter().filter_map(moved).collect();
            if let Kind::Exchange { stage } = node.kind {
                self.add_stage(&mut node, stage);
            }
            self.include_input_times(&mut node);
            last = Some(node);
        }
        last.unwrap_or_default()
    }

    fn add_stage(&mut self, exchange: &mut Node, stage: usize) {
        let (Some(profile), Some(tasks)) = (self.stages.get_mut(stage), self.tasks) else { return };
        exchange.set(Property::Method, profile.method);
        exchange.set(Property::Stage, (stage + 1).to_string());
        let mut groups: Vec<(Vec<String>, Tree)> = Vec::new();
        for (mut task, _) in std::mem::take(&mut profile.tasks) {
            if let Some(logical) = tasks.logical_plans.get(&(stage, task.node)) {
                anchors::estimate(&mut task.tree, logical, self.estimates);
            }
            match groups.iter_mut().find(|(_, own)| self.combines_tasks && have_same_shape(own, &task.tree)) {
                Some((nodes, tree)) => {
                    add_loop(tree, &task.tree, nodes.len() as f64);
                    nodes.push(task.node.to_string());
                }
                None => groups.push((vec![task.node.to_string()], task.tree)),
            }
        }
        for (nodes, tree) in groups {
            let mut root = self.add(tree);
            root.extend(Property::Nodes, nodes);
            exchange.inputs.push(self.tree.push(root));
        }
    }

    /// An operator measures only its own time. Before a blocking one returns a row, all that time has passed.
    fn include_input_times(&self, node: &mut Node) {
        let mut startup = Duration::ZERO;
        let mut total = Duration::ZERO;
        for actual in self.tree.row_inputs(node).filter_map(|(_, input)| input.actual) {
            (startup, total) = (startup + actual.startup, total + actual.total);
        }
        if let Some(actual) = &mut node.actual {
            actual.total += total;
            actual.startup = if node.kind.is_blocking() { actual.total } else { startup };
        }
    }
}

fn have_same_shape(first: &Tree, second: &Tree) -> bool {
    let is_same =
        |(a, b): (&Node, &Node)| a.kind == b.kind && a.properties == b.properties && a.inputs.len() == b.inputs.len();
    first.nodes.len() == second.nodes.len() && first.nodes.iter().zip(&second.nodes).all(is_same)
}

/// Adds a task to a tree of the same shape, whose estimates are the averages of `tasks` tasks.
fn add_loop(tree: &mut Tree, task: &Tree, tasks: f64) {
    for (node, other) in tree.nodes.iter_mut().zip(&task.nodes) {
        node.rows = (node.rows * tasks + other.rows) / (tasks + 1.0);
        node.read_rows = (node.read_rows * tasks + other.read_rows) / (tasks + 1.0);
        if let (Some(sum), Some(actual)) = (&mut node.actual, other.actual) {
            sum.add_loops(actual);
        }
    }
}
