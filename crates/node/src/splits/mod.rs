//! Fragments that are split, merged and salted while their tables are used, by order or by their load.
//!
//! The catalog says which *heirs* are to take the place of which *sources* (`Table::splitting`); all writers write the heirs as well (`transaction/heirs.rs`).
//! [`orders`] begins such a succession; at the node that leads, a task for each brings the heirs the rows that were there before, and switches ([`build`]).
//! Every node counts what its transactions ask of each fragment ([`meter`], [`sketch`]); [`load`] adds that up, [`policy`] says what follows from it, without
//! I/O, and [`hot`] does that.
//!
//! Invariants: whatever is begun is in the catalog, so it goes on after a crash; heirs that writers have kept up serve only after their digests were seen to add
//! up to those of the sources; what cannot be brought to an end is given up, and leaves the table as it was.

mod build;
mod hot;
mod load;
mod meter;
mod orders;
mod policy;
mod sketch;

pub(crate) use meter::Meters;

use crate::node::Node;
use crate::term::Question;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, FragmentId, Reshape, Result};
use atoll_ports::cluster::MoveInfo;
use atoll_ports::splits::{FragmentLoad, HotFragment, Splitter};
use futures::future::{join_all, try_join_all};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use tokio::sync::Notify;

/// Ended successions that are remembered.
const REMEMBERED: usize = 100;

/// One succession among all that there ever were: the id of its first heir, in the table that the others are derived from.
type Attempt = FragmentId;

/// What a node knows of load and successions.
#[derive(Default)]
pub(crate) struct Splits {
    pub(crate) meters: Meters,
    /// Those that have a task here.
    building: Mutex<BTreeMap<Attempt, MoveInfo>>,
    /// The last ones that have ended, with what they were given up for.
    ended: Mutex<VecDeque<(Attempt, MoveInfo, Option<Error>)>>,
    /// The catalog has changed.
    changed: Arc<Notify>,
}

impl Splits {
    /// Rows of `atoll.moves`.
    pub(crate) fn moves(&self) -> Vec<MoveInfo> {
        let mut all: Vec<MoveInfo> = self.ended.lock().iter().map(|(_, info, _)| info.clone()).collect();
        all.extend(self.building.lock().values().cloned());
        all
    }

    /// Why this node has given a succession up, or is about to.
    pub(crate) fn given_up(&self, attempt: Attempt) -> Option<Error> {
        self.ended.lock().iter().find(|(ended, ..)| *ended == attempt)?.2.clone()
    }

    fn end(&self, attempt: Attempt, state: &'static str, error: Option<Error>) {
        let Some(info) = self.building.lock().get(&attempt).cloned() else { return };
        let last_error = error.as_ref().map(|error| error.message().to_owned());
        let mut ended = self.ended.lock();
        ended.retain(|(known, ..)| *known != attempt);
        ended.push_back((attempt, MoveInfo { state: state.into(), last_error, ..info }, error));
        if ended.len() > REMEMBERED {
            ended.pop_front();
        }
    }
}

/// Begins the background work, which lasts until the node is gone.
pub(crate) fn start(node: &Arc<Node>) {
    node.follow_splits();
    tokio::spawn(meter::run(Arc::downgrade(node)));
    if node.leads() && node.island.is_none() {
        tokio::spawn(hot::run(Arc::downgrade(node)));
    }
}

impl Node {
    /// Another catalog is in force: its fragments have meters, and its successions have tasks.
    pub(crate) fn follow_splits(&self) {
        let definitions = self.definitions.load();
        self.splits.meters.follow(&definitions);
        if self.leads() && self.island.is_none() {
            let this: Weak<Node> = Arc::downgrade(&self.handle());
            build::start_tasks(&this, &self.splits, &definitions);
        }
        self.splits.changed.notify_waiters();
    }

    /// Makes sure that no node takes part that would write rows without their heirs.
    pub(crate) async fn check_all_know_heirs(&self) -> Result<()> {
        let Some(term) = &self.term else { return Ok(()) };
        let (others, question) = (term.others(), Question::Loads(Some(vec![])));
        let answers = join_all(others.iter().map(|who| term.ask::<Vec<meter::Reading>>(who.node, &question))).await;
        let is_old = |answer: &Result<_>| answer.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotSupported);
        match others.iter().zip(&answers).find(|(_, answer)| is_old(answer)) {
            Some((who, _)) => Err(Error::unsupported(format!("node {} cannot split and merge fragments", who.node))
                .hint("Upgrade all nodes first.")),
            None => Ok(()),
        }
    }
}

#[dyn_async]
impl Splitter for Node {
    async fn reshape(&self, table: &str, reshape: Reshape) -> Result<()> {
        orders::reshape(self, table, reshape).await
    }

    async fn split_hot(&self, table: Option<&str>) -> Result<Vec<HotFragment>> {
        hot::split_now(self, table).await
    }

    async fn loads(&self) -> Vec<FragmentLoad> {
        let shown = |(fragment, load): (FragmentId, load::Load)| FragmentLoad {
            fragment,
            operations: load.operations,
            per_second: load.per_second,
            hot_keys: load.heavy,
        };
        load::gather(self, None).await.into_iter().map(shown).collect()
    }

    async fn reset_loads(&self) -> Result<()> {
        self.splits.meters.reset();
        let Some(term) = &self.term else { return Ok(()) };
        try_join_all(term.others().into_iter().map(|who| term.ask::<()>(who.node, &Question::ResetLoads)))
            .await
            .map(drop)
    }
}
