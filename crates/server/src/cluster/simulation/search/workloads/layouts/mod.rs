//! An operator who moves, splits, merges and rebuilds fragments, changes layouts, rewrites tables and starts elections.
//!
//! Invariant under test: none of this changes what the other workloads see, and each change that has begun ends without
//! further help. The other workloads and [`placement::check_settled`] check that.

pub(super) mod fragments;

use atoll_front::Process as _;
use atoll_macros::dyn_async;
use atoll_model::{Catalog, ErrorKind, Fragmentation, RelationName, Site, Table, probes};
use atoll_sim::Rng;

use crate::cluster::simulation::search::draw::{one_of, subset};
use crate::cluster::simulation::search::placement::{self, Replication};
use crate::cluster::simulation::search::workload::{Context, Failure, Shape, SharedTable, Verdict, Workload};
use fragments::FragmentChange;

const POLICIES: [&str; 3] = ["raft", "bully", "seer"];

#[derive(Clone, Copy, Debug)]
enum Action {
    Fragments(FragmentChange),
    Replicate,
    Partition,
    Rewrite,
    Cancel,
    SplitByLoad,
    ElectLeader,
    ElectCoordinator,
}

const ACTIONS: [Action; 12] = [
    Action::Fragments(FragmentChange::Move),
    Action::Fragments(FragmentChange::Split),
    Action::Fragments(FragmentChange::Merge),
    Action::Fragments(FragmentChange::Salt),
    Action::Fragments(FragmentChange::Rebuild),
    Action::Replicate,
    Action::Partition,
    Action::Rewrite,
    Action::Cancel,
    Action::SplitByLoad,
    Action::ElectLeader,
    Action::ElectCoordinator,
];

struct Layouts {
    shape: Shape,
    actions: Vec<Action>,
}

pub fn draw(shape: Shape, rng: &mut Rng) -> Option<Box<dyn Workload>> {
    Some(Box::new(Layouts { shape, actions: subset(rng, &ACTIONS) }))
}

#[dyn_async]
impl Workload for Layouts {
    fn clients(&self) -> usize {
        2
    }

    fn tables(&self) -> Vec<SharedTable> {
        vec![]
    }

    async fn set_up(&self, _: &mut Context) -> Verdict {
        Ok(())
    }

    async fn step(&self, cx: &mut Context) -> Verdict {
        let catalog = placement::catalog(cx).await?;
        // Many actions apply only to some layouts.
        for _ in 0..self.actions.len() {
            let action = one_of(&mut cx.rng, &self.actions);
            match action {
                Action::ElectLeader if self.shape.nodes > 1 => return elect_leader(cx, &catalog).await,
                Action::ElectCoordinator if self.shape.nodes > 1 => return elect_coordinator(cx).await,
                _ => {}
            }
            let Some(shared) = cx.rng.pick(&cx.tables) else { continue };
            if let Some(statement) = self.draw_statement(action, shared, &catalog, &mut cx.rng) {
                let name = shared.name.clone();
                rearrange(cx, &catalog, &statement).await?;
                mark_success(action);
                return self.cancel_sometimes(cx, &name).await;
            }
        }
        Err(Failure::Pending("no action applies".into()))
    }

    async fn check(&self, _: &mut Context) -> Verdict {
        Ok(())
    }
}

impl Layouts {
    /// Cancels a change that was started without waiting. It ends too soon for an independent step to meet it.
    async fn cancel_sometimes(&self, cx: &mut Context, name: &str) -> Verdict {
        if !self.actions.iter().any(|action| matches!(action, Action::Cancel)) || cx.rng.chance(500) {
            return Ok(());
        }
        let catalog = placement::catalog(cx).await?;
        let root = catalog.table(RelationName::public(name)).map(|table| catalog.tables().root_of(table));
        if let Some(statement) = root.and_then(|root| draw_cancellation(root)) {
            rearrange(cx, &catalog, &statement).await?;
            mark_success(Action::Cancel);
        }
        Ok(())
    }

    fn draw_statement(&self, action: Action, shared: &SharedTable, catalog: &Catalog, rng: &mut Rng) -> Option<String> {
        let table = catalog.table(RelationName::public(&shared.name))?;
        let name = &shared.name;
        let wait = rng.chance(600);
        match action {
            Action::Fragments(change) => {
                let entries = rng.pick(&table.global_indexes).and_then(|global| catalog.tables().get(&global.entries));
                let changed = entries.filter(|_| rng.chance(400)).unwrap_or(catalog.tables().root_of(table));
                change.draw_statement(self.shape, catalog, changed, rng)
            }
            _ if matches!(table.fragmentation, Fragmentation::Derived { .. }) => None,
            Action::Replicate if self.shape.nodes > 1 || self.shape.is_standalone => {
                placement::draw_global(catalog, table, rng)
                    .or_else(|| Some(format!("ALTER TABLE {name} SET ({}, wait = {wait})", self.draw_replication(rng))))
            }
            Action::Partition => {
                let column = one_of(rng, &[[shared.key].as_slice(), shared.indexable.as_slice()].concat());
                let fragments = rng.between(1, 4);
                Some(match rng.below(6) {
                    0 => format!("ALTER TABLE {name} PARTITION BY NONE WITH (wait = {wait})"),
                    1 | 2 => {
                        format!("ALTER TABLE {name} {} WITH (wait = {wait})", placement::draw_partitions(shared, rng))
                    }
                    _ => format!(
                        "ALTER TABLE {name} PARTITION BY HASH ({column}) WITH (fragments = {fragments}, wait = {wait})"
                    ),
                })
            }
            Action::Rewrite => {
                let key = shared.key;
                can_change_key(catalog, table)
                    .then(|| format!("ALTER TABLE {name} ALTER {key} TYPE int USING {key} + 0"))
            }
            Action::Cancel => draw_cancellation(table),
            Action::SplitByLoad if matches!(table.fragmentation, Fragmentation::Hash(_) | Fragmentation::Range(_)) => {
                Some(format!("ALTER TABLE {name} SET (auto_split = {})", !table.repartitioning.auto))
            }
            Action::Replicate | Action::SplitByLoad | Action::ElectLeader | Action::ElectCoordinator => None,
        }
    }

    fn draw_replication(&self, rng: &mut Rng) -> String {
        loop {
            let replication = Replication::draw(self.shape, rng);
            // A standalone server has no default groups.
            if !self.shape.is_standalone || replication != Replication::Default {
                return replication.options();
            }
        }
    }
}

/// Returns false if declared partitions, buckets or the rows of another table may depend on the values of the key.
fn can_change_key(catalog: &Catalog, table: &Table) -> bool {
    let id = table.id;
    let is_child = |other: &Table| matches!(other.fragmentation, Fragmentation::Derived { parent, .. } if parent == id);
    matches!(table.fragmentation, Fragmentation::None | Fragmentation::Hash(_))
        && !table.fragments.are_salted()
        && !catalog.tables().values().any(|other| is_child(other))
}

fn draw_cancellation(table: &Table) -> Option<String> {
    if table.target_layout().is_some() {
        return Some(format!("CANCEL LAYOUT CHANGE OF TABLE {}", table.name));
    }
    let is_moving = |position: &usize| {
        let mut joining = table.fragments[*position].joining.values();
        table.repartition_of(*position).is_some() || joining.any(|replica| replica.replaces.is_some())
    };
    let position = (0..table.fragments.len()).find(is_moving)?;
    Some(format!("CANCEL MOVE OF FRAGMENT {}", fragments::qualified_name(table, &table.fragments[position])))
}

/// Runs a statement that is valid in the catalog `planned`. A concurrent change may have made it invalid since.
pub(super) async fn rearrange(cx: &mut Context, planned: &Catalog, statement: &str) -> Verdict {
    use ErrorKind::*;
    let Err(error) = cx.client.query(statement).await else { return Ok(()) };
    let is_excused = match error.kind() {
        // Another change is running or has cancelled this one, or a replica is stale or not purged yet.
        NotInPrerequisiteState | ObjectInUse => true,
        UndefinedTable | UndefinedObject | InvalidParameterValue | InvalidTableDefinition | NotSupported => {
            placement::catalog(cx).await?.version() != planned.version()
        }
        // As in PostgreSQL, a rewrite also builds the invalid indexes, whose columns may have duplicates.
        UniqueViolation if statement.contains(" TYPE ") => {
            let current = placement::catalog(cx).await?;
            // An index that is valid only now may have been invalid during the rewrite.
            error
                .constraint_name()
                .is_some_and(|name| !has_valid_index(planned, name) || !has_valid_index(&current, name))
        }
        _ => false,
    };
    Err(if is_excused { Failure::Pending(format!("{statement}: {error}")) } else { error.into() })
}

/// Returns true if a primary key or a valid index has this name.
fn has_valid_index(catalog: &Catalog, name: &str) -> bool {
    catalog.tables().values().any(|table| {
        table.primary_key.as_deref() == Some(name) || table.valid_indexes().any(|index| index.name == name)
    })
}

fn mark_success(action: Action) {
    match action {
        Action::Fragments(FragmentChange::Move) => probes::rare("workload layouts: a move"),
        Action::Fragments(FragmentChange::Split) => probes::rare("workload layouts: a split"),
        Action::Fragments(FragmentChange::Merge) => probes::rare("workload layouts: a merge"),
        Action::Fragments(FragmentChange::Salt) => probes::rare("workload layouts: a salted key"),
        Action::Fragments(FragmentChange::Rebuild) => probes::rare("workload layouts: a rebuild"),
        Action::Replicate => probes::rare("workload layouts: a change of replication"),
        Action::Partition => probes::rare("workload layouts: a change of fragmentation"),
        Action::Rewrite => probes::rare("workload layouts: a rewrite"),
        Action::Cancel => probes::rare("workload layouts: a cancellation"),
        Action::SplitByLoad => probes::rare("workload layouts: a change of auto_split"),
        Action::ElectLeader => probes::rare("workload layouts: the election of a leader"),
        Action::ElectCoordinator => probes::rare("workload layouts: the election of a coordinator"),
    }
}

async fn elect_leader(cx: &mut Context, catalog: &Catalog) -> Verdict {
    let groups: Vec<&Site> = catalog.sites().groups().collect();
    let group = one_of(&mut cx.rng, &groups);
    let member = one_of(&mut cx.rng, &catalog.sites().storage_sites(group.id));
    let policy = if cx.rng.chance(600) {
        format!("member:{}", catalog.sites().name_of(member))
    } else {
        one_of(&mut cx.rng, &POLICIES).to_owned()
    };
    let process = cx.process.upgrade().ok_or_else(node_stopped)?;
    if let Err(error) = process.elect_leader(&group.name, Some(&policy)).await {
        // The member may lag, or it or its group may be gone.
        let is_excused = error.kind() == ErrorKind::NotInPrerequisiteState
            || placement::catalog(cx).await?.sites() != catalog.sites();
        return Err(if is_excused { Failure::Pending(error.to_string()) } else { error.into() });
    }
    mark_success(Action::ElectLeader);
    Ok(())
}

async fn elect_coordinator(cx: &mut Context) -> Verdict {
    let policy = one_of(&mut cx.rng, &POLICIES);
    cx.process.upgrade().ok_or_else(node_stopped)?.elect(Some(policy)).await?;
    mark_success(Action::ElectCoordinator);
    Ok(())
}

fn node_stopped() -> Failure {
    Failure::Pending("the node has stopped".into())
}
