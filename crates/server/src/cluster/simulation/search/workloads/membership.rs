//! An operator who adds, drains and removes nodes, one at a time, and who replaces a node that has died for good.
//!
//! Invariants under test: a statement that a fault has interrupted succeeds when it is repeated, and all nodes then
//! list the same members. The other workloads check that no data is lost.

use std::collections::VecDeque;

use atoll_macros::dyn_async;
use atoll_model::{ErrorKind, NodeId, probes};
use atoll_sim::Rng;
use parking_lot::Mutex;

use super::indexes;
use crate::cluster::simulation::client::number;
use crate::cluster::simulation::search::draw::one_of;
use crate::cluster::simulation::search::placement;
use crate::cluster::simulation::search::roster::MAX_NODES;
use crate::cluster::simulation::search::workload::{Context, Failure, Shape, SharedTable, Verdict, Workload};

/// A part of a change. It is repeated until it succeeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Task {
    AwaitJoin(u16),
    Drain(u16),
    Rebalance,
    Remove(u16),
}

struct Membership {
    shape: Shape,
    state: Mutex<State>,
}

struct State {
    tasks: VecDeque<Task>,
    changes_left: u64,
    /// True until the first change. Later, a group may be too small to lose a member, as while it begins or shrinks.
    may_lose_node: bool,
}

pub fn draw(shape: Shape, rng: &mut Rng) -> Option<Box<dyn Workload>> {
    let may_lose_node = shape.may_lose_node && rng.chance(800);
    let state = State { tasks: VecDeque::new(), changes_left: rng.between(1, 3), may_lose_node };
    (!shape.is_standalone).then(|| Box::new(Membership { shape, state: Mutex::new(state) }) as Box<dyn Workload>)
}

#[dyn_async]
impl Workload for Membership {
    fn clients(&self) -> usize {
        1
    }

    fn tables(&self) -> Vec<SharedTable> {
        vec![]
    }

    async fn set_up(&self, _: &mut Context) -> Verdict {
        Ok(())
    }

    async fn step(&self, cx: &mut Context) -> Verdict {
        // The other workloads should first have some data to lose.
        if cx.rng.chance(400) {
            self.begin_change(cx);
        }
        self.run_tasks(cx).await
    }

    async fn check(&self, cx: &mut Context) -> Verdict {
        let outcome = self.run_tasks(cx).await;
        if matches!(outcome, Err(Failure::Pending(_))) {
            indexes::drop_failed_unique_builds(cx).await?;
        }
        outcome?;
        let rows = cx.client.query("SELECT node::bigint FROM atoll.nodes ORDER BY node").await?;
        let listed: Vec<i64> = rows.iter().filter_map(number).collect();
        let expected = cx.roster.nodes();
        if listed.iter().copied().eq(expected.iter().copied().map(i64::from)) {
            return Ok(());
        }
        Err(Failure::Pending(format!("atoll.nodes lists {listed:?} instead of {expected:?}")))
    }
}

impl Membership {
    /// Plans the next change, unless one is running. The nodes that remain can always take all replicas.
    fn begin_change(&self, cx: &mut Context) {
        let mut state = self.state.lock();
        if !state.tasks.is_empty() || state.changes_left == 0 {
            return;
        }
        state.changes_left -= 1;
        let nodes = cx.roster.nodes();
        let node = one_of(&mut cx.rng, &nodes);
        let has_spare_node = nodes.len() > usize::from(placement::max_replicas(self.shape));
        let may_lose_node = std::mem::take(&mut state.may_lose_node);
        if may_lose_node {
            tracing::info!(node, "a node dies for good");
            probes::rare("workload membership: a node dies for good");
            cx.roster.retire(node);
        }
        let only_grows = !may_lose_node && nodes.len() < usize::from(MAX_NODES) && cx.rng.chance(300);
        if only_grows || !has_spare_node {
            state.tasks.push_back(Task::AwaitJoin(cx.roster.add()));
        }
        if only_grows {
            state.tasks.extend(cx.rng.chance(500).then_some(Task::Rebalance));
        } else if !may_lose_node && cx.rng.chance(300) {
            state.tasks.extend([Task::Drain(node), Task::Rebalance]);
        } else {
            cx.roster.dismiss(node);
            state.tasks.push_back(Task::Remove(node));
        }
    }

    async fn run_tasks(&self, cx: &mut Context) -> Verdict {
        loop {
            let Some(task) = self.state.lock().tasks.front().copied() else { return Ok(()) };
            task.run(cx).await?;
            self.state.lock().tasks.pop_front_if(|first| *first == task);
        }
    }
}

impl Task {
    async fn run(self, cx: &mut Context) -> Verdict {
        match self {
            Task::AwaitJoin(node) => {
                if placement::catalog(cx).await?.sites().default_group_of(NodeId(node)).is_none() {
                    return Err(Failure::Pending(format!("node {node} has no default group yet")));
                }
                probes::rare("workload membership: a node has joined");
            }
            Task::Drain(node) => {
                attempt(cx, &format!("DRAIN NODE {node}")).await?;
                probes::rare("workload membership: a node is drained");
            }
            Task::Rebalance => attempt(cx, "REBALANCE").await?,
            // A removed node could not report the result.
            Task::Remove(node) if node == cx.node => return Err(Failure::Pending("this node is leaving".into())),
            Task::Remove(node) => {
                match attempt(cx, &format!("REMOVE NODE {node}")).await {
                    Err(Failure::Statement(error)) if error.kind() == ErrorKind::UndefinedObject => {
                        probes::rare("workload membership: an interrupted removal has succeeded");
                    }
                    // A concurrent layout change has put a replica on the drained node.
                    Err(Failure::Statement(error)) if error.kind() == ErrorKind::DependentObjects => {
                        return Err(Failure::Pending(format!("REMOVE NODE {node}: {error}")));
                    }
                    verdict => verdict?,
                }
                cx.roster.retire(node);
                probes::rare("workload membership: a node is removed");
            }
        }
        Ok(())
    }
}

/// Runs a statement that needs some nodes to be up, or other changes to have ended.
async fn attempt(cx: &mut Context, statement: &str) -> Verdict {
    match cx.client.query(statement).await {
        Ok(_) => Ok(()),
        Err(error) if matches!(error.kind(), ErrorKind::NotInPrerequisiteState | ErrorKind::ObjectInUse) => {
            Err(Failure::Pending(format!("{statement}: {error}")))
        }
        Err(error) => Err(error.into()),
    }
}
