//! Snapshots that go together, for statements that read at several participants.
//!
//! When a statement is planned, [`Transaction::site_for_read`](atoll_ports::cluster::Transaction::site_for_read) is asked for every fragment
//! that it will scan, so by the first scan it is known at which participants. Their snapshots are then opened together, by the coordinator, so
//! that none shows half of a commit. A participant that comes later (a subquery that is planned while others run; in `RepeatableRead`,
//! the next statement) is added if its snapshot goes with those that are there, and is an error that can be retried if not.
//!
//! What a transaction has locked or written at a PostgreSQL site in `ReadCommitted` it reads with one snapshot per scan
//! (see [`atoll_ports::site`]): of what is promised here, such a transaction gets the part that concerns the other participants.
//!
//! Invariant: a participant is among the opened ones only if its snapshot goes with those of all others that are.

use super::branches::{BranchSet, Branches};
use super::leaderless::LeaderlessAccess;
use crate::context::NodeContext;
use crate::coordinator::{Moment, torn};
use atoll_model::{Result, SiteId};
use atoll_ports::site::{Branch, BranchOptions, Isolation, ParticipantId};
use futures::future::try_join_all;
use parking_lot::Mutex;
use std::sync::Arc;

/// What is known of the snapshots of the running statement, or of the transaction where it has one for all statements.
#[derive(Default)]
pub(super) struct View {
    /// Participants at which the statement will read.
    announced: Vec<ParticipantId>,
    /// Those whose snapshots are taken, and go together.
    opened: Vec<ParticipantId>,
    /// None of them was taken before.
    since: Option<Moment>,
}

/// The snapshots that a transaction has opened or is opening.
#[derive(Default)]
pub(super) struct SnapshotState {
    pub(super) view: Mutex<View>,
    /// Held while snapshots are opened, so that concurrent scans open them only once.
    opening: tokio::sync::Mutex<()>,
}

impl View {
    /// A statement begins, with snapshots of its own.
    pub(super) fn renew(&mut self, now: Moment) {
        self.announced.clear();
        self.opened.clear();
        self.since = Some(now);
    }

    /// Whether the statement reads at one participant, as was said when it was planned.
    pub(super) fn is_of_one(&self) -> bool {
        self.announced.len() == 1
    }

    /// A snapshot is about to be taken.
    pub(super) fn begin(&mut self, now: impl FnOnce() -> Moment) {
        if self.since.is_none() {
            self.since = Some(now());
        }
    }
}

/// Opens mutually consistent snapshots at the participants that a statement reads.
pub(crate) struct Snapshots<'a> {
    pub(super) node: &'a NodeContext,
    pub(super) options: &'a BranchOptions,
    pub(super) branch_set: &'a BranchSet,
    pub(super) snapshot_state: &'a SnapshotState,
    pub(super) branches: Branches<'a>,
    pub(super) leaderless: LeaderlessAccess<'a>,
}

impl Snapshots<'_> {
    /// Notes that the statement is going to read there.
    pub(crate) fn announce(&self, site: SiteId) {
        if self.node.coordinator.guards_reads(self.options)
            && let Ok(participant) = self.node.sites.participant(site)
        {
            let mut view = self.snapshot_state.view.lock();
            if !view.announced.contains(&participant) {
                view.announced.push(participant);
            }
        }
    }

    /// The branch that serves a site's reads, if it can be used as it is.
    pub(super) fn ready_branch(&self, participant: ParticipantId) -> Result<Option<Arc<dyn Branch>>> {
        if self.node.coordinator.guards_reads(self.options)
            && !self.snapshot_state.view.lock().opened.contains(&participant)
        {
            return Ok(None);
        }
        self.branches.open_branch(participant)
    }

    /// The branch that serves a site's reads, with a snapshot that goes with the others.
    pub(crate) async fn branch_for_read(&self, site: SiteId) -> Result<Arc<dyn Branch>> {
        self.leaderless.catch_up(true).await?;
        if !self.node.coordinator.guards_reads(self.options) {
            return self.branches.branch_as_it_is(site).await;
        }
        let participant = self.node.sites.participant(site)?;
        if let Some(branch) = self.ready_branch(participant)? {
            return Ok(branch);
        }
        let _turn = self.snapshot_state.opening.lock().await;
        if let Some(branch) = self.ready_branch(participant)? {
            return Ok(branch);
        }
        let per_statement = self.options.isolation == Isolation::ReadCommitted;
        let fresh = {
            // What a branch that is there has seen cannot be seen anew, unless every statement sees something new.
            self.snapshot_state.view.lock().opened.is_empty() && (per_statement || self.branch_set.is_empty())
        };
        if fresh {
            self.open_together(participant).await?
        } else {
            self.open_later(participant, site).await?
        }
        self.branches.branch_at(site).await
    }

    async fn open_together(&self, participant: ParticipantId) -> Result<()> {
        let coordinator = &self.node.coordinator;
        let mut wanted = self.snapshot_state.view.lock().announced.clone();
        if !wanted.contains(&participant) {
            wanted.push(participant);
        }
        self.snapshot_state.view.lock().begin(|| coordinator.moment());
        for p in &wanted {
            self.branches.clear(*p).await?;
        }
        if wanted.len() > 1 && !coordinator.opens_at_once(&wanted, self.take_snapshots(&wanted, 1)).await? {
            coordinator.open(wanted.clone(), |attempt| self.take_snapshots(&wanted, attempt + 1)).await?;
        }
        self.snapshot_state.view.lock().opened = wanted;
        Ok(())
    }

    async fn take_snapshots(&self, participants: &[ParticipantId], attempt: u32) -> Result<()> {
        if attempt > 1 {
            // Commits may be held up from here on, and not for as long as a follower takes to catch up.
            self.branches.leave_followers();
        }
        try_join_all(participants.iter().map(|p| self.take_snapshot(*p, attempt))).await.map(|_| ())
    }

    async fn take_snapshot(&self, participant: ParticipantId, attempt: u32) -> Result<()> {
        let per_statement = self.options.isolation == Isolation::ReadCommitted;
        if attempt > 1 && !per_statement {
            self.branches.give_up_branch(participant);
        }
        let branch = self.branches.branch_at(self.branches.site_of(participant)?).await?;
        if per_statement {
            branch.begin_statement();
        }
        branch.take_snapshot().await
    }

    /// A participant joins those that were read.
    async fn open_later(&self, participant: ParticipantId, site: SiteId) -> Result<()> {
        self.branches.clear(participant).await?;
        self.branches.branch_at(site).await?.take_snapshot().await?;
        let (others, since) = {
            let view = self.snapshot_state.view.lock();
            let others: Vec<ParticipantId> = match self.options.isolation {
                Isolation::ReadCommitted => view.opened.clone(),
                _ => self.branch_set.all().into_iter().map(|(p, _)| p).collect(),
            };
            (others, view.since)
        };
        let fits = match since {
            Some(since) => self.node.coordinator.fits(&others, participant, since).await,
            None => false,
        };
        if !fits {
            return Err(torn());
        }
        self.snapshot_state.view.lock().opened.push(participant);
        Ok(())
    }
}
