//! Reports the progress of local replicas to another node. The responses show whether that node is reachable, and its
//! clock offset.
//!
//! Invariant: the full state is resent every second, so correctness depends neither on a single message nor on the
//! other node's memory.

use super::layout::Layout;
use super::wire::Question;
use super::{CopyId, Replicator};
use crate::time::wall_clock;
use atoll_model::leaderless::{Role, Standing};
use atoll_model::{Error, ErrorKind, NodeId, Result, SiteId};
use atoll_protocol::leaderless::Place;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// Time for which further changes are batched. The first change is sent immediately.
pub(super) const GATHER: Duration = Duration::from_millis(50);

/// Heartbeat interval when there are no changes.
const QUIET: Duration = Duration::from_millis(200);

/// Interval between reports of the full state.
const AGAIN: Duration = Duration::from_secs(1);

/// Time without a response after which a node is considered down.
const SILENCE: Duration = Duration::from_secs(2);

/// Maximum time by which a node's clock may be ahead of the others, in microseconds.
const MOST_AHEAD: i64 = 24 * 3600 * 1_000_000;

/// The observed state of another node.
#[derive(Default)]
pub(super) struct Link(watch::Sender<Seen>);

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Seen {
    /// `None` before the first request has completed.
    is_up: Option<bool>,
    /// Microseconds by which the node's clock is ahead of this node's.
    ahead: Option<i64>,
}

impl Link {
    pub(super) fn is_up(&self) -> bool {
        self.0.borrow().is_up != Some(false)
    }

    /// Resolves the next time that the node is found to be down.
    pub(super) async fn fails(&self) {
        let mut seen = self.0.subscribe();
        while seen.changed().await.is_ok() && self.is_up() {}
    }
}

/// Sends progress reports to a node until it has no sites left.
pub(super) async fn run(replicator: Weak<Replicator>, node: NodeId, link: Arc<Link>, mut changed: watch::Receiver<()>) {
    let (mut told, mut all_told) = (HashMap::new(), None::<Instant>);
    loop {
        let Some(replicator) = replicator.upgrade() else { return };
        let layout = replicator.layout.load_full();
        if !layout.links.get(&node).is_some_and(|known| Arc::ptr_eq(known, &link)) {
            return;
        }
        changed.mark_unchanged();
        let tells_all = all_told.is_none_or(|at| at.elapsed() > AGAIN);
        let now: HashMap<CopyId, Standing> = replicator.standings(&layout).collect();
        let news = now.iter().filter(|(id, standing)| tells_all || told.get(*id) != Some(*standing));
        let news = Question::Tell(news.map(|(id, standing)| (*id, standing.clone())).collect());
        let answer = replicator.ask::<i64>(node, &news, SILENCE).await;
        all_told = if tells_all { Some(Instant::now()) } else { all_told }.filter(|_| answer.is_ok());
        told = now;
        let ahead = answer.as_ref().ok().map(|theirs| theirs.saturating_sub(wall_clock())).or(link.0.borrow().ahead);
        if link.0.send_replace(Seen { is_up: Some(answer.is_ok()), ahead }).is_up != Some(answer.is_ok()) {
            replicator.news.send_replace(());
        }
        drop(replicator);
        sleep(GATHER).await;
        // Send the next report after either a change or the timeout.
        let _ = timeout(QUIET, changed.changed()).await;
    }
}

impl Replicator {
    /// Returns the progress of each local replica and potential stand-in. Leftovers of a replica that has moved away
    /// are not reported.
    fn standings(&self, layout: &Layout) -> impl Iterator<Item = (CopyId, Standing)> {
        layout.locals.keys().filter_map(|id| {
            let (placed, local) = layout.local(*id).ok()?;
            let standing = self.standing(placed, local).ok()?;
            if placed.place(id.1) != Place::Outside || standing.role == Role::StandIn {
                return Some((*id, standing));
            }
            placed.options.sloppy_quorum.then(|| (*id, Standing::default()))
        })
    }

    /// Records the progress that another node has reported for its replicas.
    pub(super) fn hear(&self, standings: Vec<(CopyId, Standing)>) {
        let (layout, mut heard) = (self.layout.load(), self.heard.write());
        let is_known = |(fragment, site): &CopyId| layout.fragments.contains_key(fragment) && layout.has(*site);
        let mut is_news = false;
        for (id, standing) in standings.into_iter().filter(|(id, _)| is_known(id)) {
            is_news |= heard.get(&id) != Some(&standing);
            heard.insert(id, standing);
        }
        if is_news {
            self.news.send_replace(());
        }
    }

    /// Rejects a write on a site whose clock is far ahead, because its writes would win every conflict until the other
    /// clocks catch up.
    ///
    /// # Errors
    /// `NotInPrerequisiteState` if the clock is too far ahead.
    pub(crate) async fn check_clock(&self, site: SiteId) -> Result<()> {
        let layout = self.layout.load_full();
        let mut clocks = vec![0];
        for link in layout.links.values() {
            if link.0.borrow().is_up.is_none() {
                // The link owns the sender, so this wait ends when the first request completes.
                let _ = timeout(SILENCE, link.0.subscribe().wait_for(|seen| seen.is_up.is_some())).await;
            }
            clocks.extend(link.0.borrow().ahead);
        }
        clocks.sort_unstable();
        let own = layout.link_to(site).and_then(|link| link.0.borrow().ahead).unwrap_or(0);
        let ahead = own.saturating_sub(clocks[(clocks.len() - 1) / 2]);
        if ahead <= MOST_AHEAD {
            return Ok(());
        }
        let (name, hours) = (layout.name_of(site), ahead / 3_600_000_000);
        let message = format!("the clock of site \"{name}\" is {hours} hours ahead of the other nodes");
        Err(Error::new(ErrorKind::NotInPrerequisiteState, message)
            .detail("Its writes to a leaderless table would win all conflicts until the other clocks catch up.")
            .hint("Correct the clock, or write through another node."))
    }

    /// Checks that the reachable nodes among `nodes` support leaderless tables.
    ///
    /// # Errors
    /// `NotSupported` if one of them runs an older release.
    pub(crate) async fn check_versions(&self, nodes: impl Iterator<Item = NodeId>) -> Result<()> {
        for node in nodes {
            let answer = self.ask::<i64>(node, &Question::Tell(vec![]), SILENCE).await;
            if answer.is_err_and(|error| error.kind() == ErrorKind::NotSupported) {
                return Err(Error::unsupported(format!("node {node} does not support leaderless tables"))
                    .hint("Upgrade all nodes first."));
            }
        }
        Ok(())
    }
}
