//! A transaction's access to leaderless tables. The transaction uses one replica of each fragment, which catches up
//! before use. The other replicas receive the changes after the commit.
//!
//! Invariant: a replica is read only if it has all writes that the session has observed, and all writes that a read
//! quorum had when the statement first accessed it. Test: `random_scenarios_keep_all_guarantees`.

use super::branches::Branches;
use super::entrance::WritableTable;
use super::usage::Usage;
use crate::shared::context::NodeContext;
use crate::shared::damaged_sites;
use crate::sites::leaderless::LeaderlessReplicaId;
use crate::sites::route::{self, Route};
use atoll_model::leaderless::{Clock, REQUEST_CONSTRAINT};
use atoll_model::{Error, ErrorKind, FragmentId, Result, SiteId, Table};
use atoll_ports::leaderless::{AckCount, SessionClock};
use atoll_ports::site::{BranchOptions, Isolation, RowChange};
use atoll_ports::work::{join_all, try_join_all};
use futures::TryFutureExt as _;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A transaction's state for leaderless tables.
#[derive(Default)]
pub(super) struct LeaderlessState {
    session: Option<Arc<SessionClock>>,
    request_id: Option<String>,
    used_replicas: BTreeMap<FragmentId, UsedReplica>,
    /// Chosen replicas that have not caught up yet.
    pending_catch_up: Vec<LeaderlessReplicaId>,
    /// True if something was read from the current snapshots, which are per statement or per transaction.
    has_read: bool,
}

#[derive(Clone, Copy)]
struct UsedReplica {
    site: SiteId,
    /// True if the replica has caught up for the current statement, or is queued to.
    is_current: bool,
    /// True if this transaction has locked rows on the replica. The replica then no longer catches up for it, because
    /// merging changes from other replicas could block on those locks.
    is_locked: bool,
    is_written: bool,
}

impl LeaderlessState {
    pub(super) fn attach_session(&mut self, session: &Arc<SessionClock>, request_id: Option<&str>) {
        self.session.get_or_insert_with(|| session.clone());
        if self.request_id.as_deref() != request_id {
            self.request_id = request_id.map(str::to_owned);
        }
    }

    /// Resets the state for a statement that takes its own snapshots.
    pub(super) fn begin_statement(&mut self) {
        self.has_read = false;
        self.used_replicas.values_mut().filter(|used| !used.is_locked).for_each(|used| used.is_current = false);
    }

    pub(super) fn has_request_id(&self) -> bool {
        self.request_id.is_some()
    }

    pub(super) fn has_used_replicas(&self) -> bool {
        !self.used_replicas.is_empty()
    }

    /// Returns true, and records a read, if no replica needs to catch up first.
    pub(super) fn may_read(&mut self) -> bool {
        self.has_read |= self.pending_catch_up.is_empty();
        self.pending_catch_up.is_empty()
    }
}

/// Chooses the replicas of leaderless tables, brings them up to date, and waits for write quorums.
pub(super) struct LeaderlessAccess<'a> {
    pub(super) node: &'a NodeContext,
    pub(super) options: &'a BranchOptions,
    pub(super) leaderless_state: &'a Mutex<LeaderlessState>,
    pub(super) catch_up_lock: &'a tokio::sync::Mutex<()>,
    pub(super) branches: Branches<'a>,
    pub(super) usage: Usage<'a>,
}

impl LeaderlessAccess<'_> {
    /// Returns the replica of a leaderless fragment that the transaction uses, choosing one if necessary.
    pub(super) fn chosen_site(&self, table: &Table, fragment_index: usize) -> Option<SiteId> {
        let fragment = table.leaderless().and(table.fragments.get(fragment_index))?;
        let mut state = self.leaderless_state.lock();
        let LeaderlessState { session, used_replicas, pending_catch_up: pending, .. } = &mut *state;
        let existing = used_replicas
            .get(&fragment.id)
            .copied()
            .filter(|used_replicas| fragment.replicas.contains(&used_replicas.site));
        let mut chosen = match existing {
            Some(used_replicas) => used_replicas,
            None => {
                let catalog = self.node.catalog.current.load();
                let is_intact = |site: SiteId| !damaged_sites::is_damaged(self.node, &catalog, site);
                let usable =
                    self.node.replicator.as_ref().map(|replicator| replicator.usable_replicas(fragment, is_intact));
                let usable = usable.unwrap_or_default();
                let last_site = session.as_ref().and_then(|session| session.observed(fragment.id).covering_site);
                let site = last_site
                    .filter(|site| usable.contains(site))
                    .or_else(|| self.node.sites.balance_read(table, &usable));
                let site = site.or(fragment.replicas.first().copied())?;
                if fragment.replicas.len() > 1 && is_intact(site) {
                    self.branches.branch_set.add_avoidable_site(site);
                }
                UsedReplica { site, is_current: false, is_locked: false, is_written: false }
            }
        };
        if !std::mem::replace(&mut chosen.is_current, true) {
            pending.push((fragment.id, chosen.site));
        }
        used_replicas.insert(fragment.id, chosen);
        Some(chosen.site)
    }

    /// Returns the fragment's route. For a leaderless table, the route is restricted to the one replica in use, after
    /// that replica has caught up.
    pub(super) async fn route_for_locking<'a>(&self, table: &'a Table, fragment_index: usize) -> Result<Route<'a>> {
        let route = route::of_fragment(table, fragment_index)?;
        let Some(site) = self.chosen_site(table, fragment_index) else { return Ok(route) };
        self.catch_up(false).await?;
        if let Some(used) = self.leaderless_state.lock().used_replicas.get_mut(&table.fragments[fragment_index].id) {
            used.is_locked = true;
        }
        Ok(route.restrict_to(site))
    }

    /// Makes the chosen replicas catch up. `is_snapshot_read` is true if the transaction's snapshots must include the
    /// changes merged during the catch-up. Locking reads see the latest rows anyway.
    pub(super) async fn catch_up(&self, is_snapshot_read: bool) -> Result<()> {
        if self.leaderless_state.lock().may_read() {
            return Ok(());
        }
        Box::pin(self.catch_up_pending(is_snapshot_read)).await
    }

    async fn catch_up_pending(&self, is_snapshot_read: bool) -> Result<()> {
        if self.options.isolation == Isolation::Serializable {
            return Err(Error::unsupported("SERIALIZABLE is not supported with leaderless tables")
                .detail("Other replicas accept writes that this transaction cannot detect.")
                .hint("Use REPEATABLE READ, or replication = 'quorum'."));
        }
        let replicator = self.node.replicator()?;
        let _guard = self.catch_up_lock.lock().await;
        loop {
            let (pending, session, has_read) = {
                let mut state = self.leaderless_state.lock();
                if state.may_read() {
                    return Ok(());
                }
                (state.pending_catch_up.clone(), state.session.clone(), state.has_read)
            };
            let catch_up = |replica_id: &LeaderlessReplicaId| {
                let observed = session
                    .as_ref()
                    .map(|session| session.observed(replica_id.0))
                    .filter(|observed| observed.covering_site != Some(replica_id.1));
                let site = replica_id.1;
                let clock = observed.map(|observed| observed.clock).unwrap_or_default();
                replicator.catch_up(*replica_id, clock).map_err(move |error| self.branches.avoid_damage(site, error))
            };
            let progress_by_replica = try_join_all(pending.iter().map(catch_up)).await?;
            for (replica_id, progress) in pending.iter().zip(progress_by_replica) {
                progress.map_or(Ok(()), |progress| {
                    self.ensure_snapshot_includes_merge(replica_id.1, progress.merged_at, has_read, is_snapshot_read)
                })?;
            }
            self.leaderless_state.lock().pending_catch_up.retain(|replica_id| !pending.contains(replica_id));
        }
    }

    /// Ensures that the snapshot on a site includes the changes merged there up to `merged_at`.
    fn ensure_snapshot_includes_merge(
        &self,
        site: SiteId,
        merged_at: u64,
        has_read: bool,
        is_snapshot_read: bool,
    ) -> Result<()> {
        let Some(branch) = self.branches.existing_branch(self.node.sites.participant(site)?)? else { return Ok(()) };
        let per_statement = self.options.isolation == Isolation::ReadCommitted;
        if per_statement && !has_read {
            self.branches.renew_snapshot(&*branch);
        } else if branch.snapshot().0 <= merged_at && (is_snapshot_read || !per_statement) {
            let message = "could not serialize access: a replica of a leaderless table has caught up since the snapshot was taken";
            return Err(
                Error::new(ErrorKind::SerializationFailure, message).hint("The transaction might succeed if retried.")
            );
        }
        Ok(())
    }

    /// Discards pending catch-ups after a rollback to a savepoint, so that the next statement does not wait for
    /// catch-ups that failed.
    pub(super) fn discard_pending_catch_up(&self) {
        let mut state = self.leaderless_state.lock();
        for (fragment, _) in std::mem::take(&mut state.pending_catch_up) {
            if state.used_replicas.get(&fragment).is_some_and(|used| !used.is_locked) {
                state.used_replicas.remove(&fragment);
            }
        }
    }

    /// Applies changes to the replica that the transaction uses.
    pub(super) async fn apply_leaderless(
        &self,
        table: &WritableTable<'_>,
        fragment_index: usize,
        changes: Vec<RowChange>,
    ) -> Result<()> {
        let site = self.route_for_locking(table, fragment_index).await?.writes.first().copied();
        let replica =
            route::replica(table, fragment_index, site.ok_or_else(|| Error::internal("fragment has no replica"))?)?;
        let replicator = self.node.replicator()?;
        let replica_id = (replica.fragment, replica.site);
        let (is_first, request_id) = {
            let state = self.leaderless_state.lock();
            let used = state.used_replicas.get(&replica.fragment);
            (used.is_none_or(|used| !used.is_written), state.request_id.clone())
        };
        if is_first {
            replicator.check_clock(replica.site).await?;
            replicator.check_write_quorum(replica_id)?;
            self.leaderless_state
                .lock()
                .used_replicas
                .entry(replica.fragment)
                .and_modify(|used| used.is_written = true);
        }
        self.usage.record_access(replica.fragment, replica.site, true);
        self.node.sites.write_metrics(replica.site)?.count(&changes);
        let branch = self.branches.branch_at(replica.site).await?;
        let avoid_damage = |error| self.branches.avoid_damage(replica.site, error);
        let Some(request_id) = request_id else { return branch.apply(&replica, changes).await.map_err(avoid_damage) };
        let outcome = branch.apply_once(&replica, changes, &request_id).await.map_err(avoid_damage);
        if outcome.as_ref().is_err_and(|error| error.constraint_name() == Some(REQUEST_CONSTRAINT)) {
            // The client treats the duplicate-request error as the acknowledgement that it missed, so the error must
            // give the same quorum guarantee.
            let clock = replicator.fetch_progress(replica_id).await?.clock;
            let ack_count = replicator.wait_for_write_quorum(replica_id, clock.clone()).await?;
            if let Some(session) = &self.leaderless_state.lock().session {
                session.observe(replica_id.0, &clock, Some(replica_id.1));
                session.set_ack_count(Some(ack_count));
            }
        }
        outcome
    }

    /// Checks before the commit that enough replicas are reachable for each write quorum.
    pub(super) fn check_write_quorums(&self) -> Result<()> {
        let state = self.leaderless_state.lock();
        let mut written = state.used_replicas.iter().filter(|(_, used)| used.is_written);
        written.try_for_each(|(fragment, used)| self.node.replicator()?.check_write_quorum((*fragment, used.site)))
    }

    /// Advances the session's clock to the last known progress of the replicas used. Called on both commit and
    /// rollback.
    pub(super) fn update_session_clock(&self) {
        let state = self.leaderless_state.lock();
        let (Some(replicator), Some(session)) = (&self.node.replicator, &state.session) else { return };
        for (fragment, used) in state
            .used_replicas
            .iter()
            .filter(|(fragment, _)| !state.pending_catch_up.iter().any(|pending| pending.0 == **fragment))
        {
            let horizon = replicator.last_known_progress((*fragment, used.site)).map(|progress| progress.horizon);
            session.observe(*fragment, &horizon.unwrap_or_default(), Some(used.site));
        }
    }

    /// Waits for the write quorums after the commit, and updates the session's clock.
    pub(super) async fn await_write_quorums(&self, has_writes: bool) -> Result<()> {
        let (used_replicas, session) = {
            let mut state = self.leaderless_state.lock();
            let LeaderlessState { used_replicas, pending_catch_up: pending, .. } = &mut *state;
            used_replicas.retain(|fragment, _| !pending.iter().any(|pending| pending.0 == *fragment));
            (std::mem::take(used_replicas), state.session.clone())
        };
        let mut ack_count = Ok(None);
        if !used_replicas.is_empty() {
            let waits = used_replicas.iter().map(|(fragment, used_replicas)| {
                self.await_write_quorum(*fragment, *used_replicas, has_writes, session.as_deref())
            });
            let all = Box::pin(join_all(waits)).await.into_iter().collect::<Result<Vec<_>>>();
            ack_count = all.map(|all| all.into_iter().flatten().min());
        }
        if let Some(session) = session.filter(|_| has_writes) {
            session.set_ack_count(ack_count.clone().unwrap_or_default());
        }
        ack_count.map(drop)
    }

    async fn await_write_quorum(
        &self,
        fragment: FragmentId,
        used: UsedReplica,
        has_writes: bool,
        session: Option<&SessionClock>,
    ) -> Result<Option<AckCount>> {
        let replicator = self.node.replicator()?;
        let replica_id = (fragment, used.site);
        let is_written = used.is_written && has_writes;
        if !replicator.has_fragment(fragment) || (!is_written && session.is_none()) {
            return Ok(None);
        }
        let fetch = async {
            if is_written {
                // The second phase of a two-phase commit may still be in progress.
                self.node.coordinator.wait_for_acknowledged_commits(self.node.sites.participant(used.site)?).await?;
            }
            replicator.fetch_progress(replica_id).await
        };
        let progress =
            fetch.await.map_err(|error| if has_writes { unconfirmed_commit_error(&error) } else { error })?;
        session.inspect(|session| session.observe(fragment, &progress.horizon, Some(used.site)));
        if !is_written {
            return Ok(None);
        }
        replicator.notify_local_write();
        replicator
            .wait_for_write_quorum(replica_id, Clock::from_iter([(used.site, progress.clock.get(used.site))]))
            .await
            .map(Some)
    }
}

fn unconfirmed_commit_error(cause: &Error) -> Error {
    Error::new(
        ErrorKind::StatementCompletionUnknown,
        "the transaction is committed, but a replica that it used has since become unavailable",
    )
    .detail(cause.message().to_owned())
    .indeterminate()
}
