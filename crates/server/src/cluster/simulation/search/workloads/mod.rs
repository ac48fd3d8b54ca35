//! The list of workloads, from which a scenario draws a few.

mod application;
mod capture;
mod cascades;
mod changefeeds;
mod column_changes;
mod coordination;
mod counters;
mod ddl;
mod expiry;
mod foreign_keys;
mod indexes;
mod large_statements;
mod large_values;
mod layouts;
mod leaderless;
mod lists;
mod membership;
mod notifications;
mod partitions;
mod regional_rows;
mod restores;
mod rewrites;
mod row_locks;
mod savepoints;
mod schema_changes;
mod slots;
mod transfers;
mod undo;
mod unique;

use std::fmt;
use std::sync::Arc;

use atoll_sim::Rng;

use super::workload::{Shape, Workload};

type Draw = fn(Shape, &mut Rng) -> Option<Box<dyn Workload>>;

/// What a workload does to the tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// It has tables of its own. Every scenario has such a workload.
    Application,
    /// It rearranges the cluster. Its check completes what a fault has interrupted, and so precedes the other checks.
    Operator,
}

/// The workloads in the order of their setup, with the thousandths of the scenarios that have them.
const WORKLOADS: [(&str, Role, usize, Draw); 27] = [
    ("lists", Role::Application, 500, lists::draw),
    ("counters", Role::Application, 200, counters::draw),
    ("transfers", Role::Application, 400, transfers::draw),
    ("unique", Role::Application, 200, unique::draw),
    ("foreign_keys", Role::Application, 150, foreign_keys::draw),
    ("coordination", Role::Application, 200, coordination::draw),
    ("savepoints", Role::Application, 80, savepoints::draw),
    ("row_locks", Role::Application, 80, row_locks::draw),
    ("large_statements", Role::Application, 120, large_statements::draw),
    ("large_values", Role::Application, 60, large_values::draw),
    ("rewrites", Role::Application, 100, rewrites::draw),
    ("cascades", Role::Application, 80, cascades::draw),
    ("expiry", Role::Application, 80, expiry::draw),
    ("notifications", Role::Application, 100, notifications::draw),
    ("ddl", Role::Application, 150, ddl::draw),
    ("schema_changes", Role::Application, 150, schema_changes::draw),
    ("column_changes", Role::Application, 120, column_changes::draw),
    ("indexes", Role::Application, 500, indexes::draw),
    ("partitions", Role::Application, 150, partitions::draw),
    ("leaderless", Role::Application, 100, leaderless::draw),
    ("regional_rows", Role::Application, 600, regional_rows::draw),
    ("layouts", Role::Operator, 400, layouts::draw),
    ("membership", Role::Operator, 150, membership::draw),
    ("slots", Role::Application, 500, slots::draw),
    ("changefeeds", Role::Application, 200, changefeeds::draw),
    ("restores", Role::Application, 260, restores::draw),
    ("undo", Role::Application, 60, undo::draw),
];

/// The number of seeds after which the workloads form other combinations.
const SEEDS_PER_ROTATION: u64 = 16;

#[derive(Clone)]
pub struct NamedWorkload {
    pub name: &'static str,
    pub role: Role,
    pub workload: Arc<dyn Workload>,
}

impl fmt::Debug for NamedWorkload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

/// Draws the workloads of a scenario, or returns those of `names` that fit its shape. Also returns the shape, which
/// may lose a node only if one of them can cause that.
///
/// Consecutive seeds take turns, so that a short search misses no frequent workload. One that a third of the scenarios
/// have comes with every third seed.
pub fn draw(
    seed: u64,
    shape: Shape,
    names: Option<&[String]>,
    rng: &mut Rng,
) -> Result<(Vec<NamedWorkload>, Shape), String> {
    let known = WORKLOADS.map(|(name, ..)| name);
    if let Some(name) = names.into_iter().flatten().find(|name| !known.contains(&name.as_str())) {
        return Err(format!("unknown workload {name}, expected one of {known:?}"));
    }
    let turn = (seed % SEEDS_PER_ROTATION) as usize;
    let mut phases = Rng::new(seed / SEEDS_PER_ROTATION);
    loop {
        let mut chosen = WORKLOADS.to_vec();
        chosen.retain(|(name, ..)| *name != "regional_rows" || shape.regions > 0);
        chosen.retain(|(name, _, share, _)| {
            let is_drawn = (phases.below(1000) + turn * share) % 1000 < *share;
            names.map_or(is_drawn, |names| names.iter().any(|other| other == name))
        });
        // Only this workload loses nodes. Without it, the tables can have any layout.
        let changes_nodes = chosen.iter().any(|(name, ..)| *name == "membership");
        let may_lose_node = shape.may_lose_node && changes_nodes;
        // A region that has rows cannot lose its last node.
        chosen.retain(|(name, ..)| *name != "regional_rows" || !changes_nodes);
        let shape = Shape { may_lose_node, ..shape };
        let mut drawn = vec![];
        for (name, role, _, draw) in chosen {
            let workload = draw(shape, &mut Rng::new(rng.bits()));
            drawn.extend(workload.map(|workload| NamedWorkload { name, role, workload: workload.into() }));
        }
        match names {
            Some(names) if drawn.is_empty() => return Err(format!("none of the workloads {names:?} fits {shape:?}")),
            None if drawn.iter().all(|workload| workload.role != Role::Application) => {}
            _ => return Ok((drawn, shape)),
        }
    }
}
