//! Read and write quorums, session guarantees and convergence for leaderless tables.
//!
//! All of them reduce to one operation: making a replica catch up to a given vector clock. The replica then immediately
//! pulls the changes that background replication would have fetched a little later.
//!
//! - After a write, the other replicas are told to reach the writer's position, which costs two round trips.
//! - Before a read takes its snapshot, its replica catches up to the maximum of the clocks of a quorum.
//! - A session has a clock for each fragment that it has used. With one clock for all, an idle fragment could not be
//!   read while a site is down.
//!
//! Invariant: only serving replicas count towards a quorum. If the table allows a sloppy quorum, *stand-ins* also
//! count: sites that store writes for an unavailable replica (hinted handoff).

use super::Replicator;
use super::layout::{Layout, LeaderlessFragment, LeaderlessReplicaId, unavailable};
use super::transfer::incomplete_replica_error;
use super::wire::{CatchUp, LeaderlessRequest};
use atoll_model::leaderless::{Clock, ReplicaProgress, ReplicaRole, TransferRequest};
use atoll_model::{Cause, Error, ErrorKind, Fragment, FragmentId, Result, SiteId, costly_invariant, invariant, probes};
use atoll_ports::leaderless::AckCount;
use atoll_ports::task::{self, delay_point};
use atoll_ports::work::{fork, try_join_all};
use atoll_protocol::leaderless::{Acks, AllocationStatus, SyncAction};
use futures::stream::{FuturesUnordered, StreamExt as _};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// Time that a replica has to catch up to a required clock.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// Time within which a replica reports whether it has caught up.
const CATCH_UP_RESPONSE_TIMEOUT: Duration = CATCH_UP_TIMEOUT.saturating_add(Duration::from_secs(1));

/// Delay before a replica retries a pull.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Maximum number of synchronization rounds before convergence fails. Several may be needed because a merge can itself
/// write, for example to record a lost update or undo an increment.
const MAX_CONVERGENCE_ROUNDS: usize = 8;

impl Replicator {
    /// Returns true if the fragment is in the current catalog. A fragment created by an uncommitted transaction has no
    /// replication state.
    pub(crate) fn has_fragment(&self, fragment: FragmentId) -> bool {
        self.layout.load().fragments.contains_key(&fragment)
    }

    /// Returns the replicas of a fragment that are believed to be usable. If any is local, returns only the first local
    /// one, so that this process's writes never conflict with each other.
    ///
    /// A replica that is not intact is returned only if there is no other.
    pub(crate) fn usable_replicas(&self, fragment: &Fragment, is_intact: impl Fn(SiteId) -> bool) -> Vec<SiteId> {
        let intact = self.usable_among(fragment, is_intact);
        if intact.is_empty() { self.usable_among(fragment, |_| true) } else { intact }
    }

    fn usable_among(&self, fragment: &Fragment, is_allowed: impl Fn(SiteId) -> bool) -> Vec<SiteId> {
        let layout = self.layout.load();
        let is_usable = |site: &SiteId| self.is_usable(&layout, (fragment.id, *site)) && is_allowed(*site);
        let local_sites =
            fragment.replicas.iter().copied().filter(|site| layout.has_site(*site) && layout.node_of(*site).is_none());
        let local_sites: Vec<SiteId> = local_sites.filter(is_usable).take(1).collect();
        if local_sites.is_empty() { fragment.replicas.iter().copied().filter(is_usable).collect() } else { local_sites }
    }

    /// Returns true unless a replica is known to be down, stale, or stalled by damage.
    fn is_usable(&self, layout: &Layout, replica: LeaderlessReplicaId) -> bool {
        let is_intact = |progress: ReplicaProgress| {
            progress.role != ReplicaRole::Invalid && !self.damaged.is_stalled(replica, &progress.clock)
        };
        layout.is_up(replica.1) && self.cached_progress(layout, replica).is_none_or(is_intact)
    }

    /// Returns the last known progress of a replica, without contacting other nodes.
    pub(crate) fn last_known_progress(&self, replica: LeaderlessReplicaId) -> Option<ReplicaProgress> {
        self.cached_progress(&self.layout.load(), replica)
    }

    /// Checks that a replica is not known to be stale.
    ///
    /// # Errors
    /// `SiteUnavailable` if it is.
    pub(crate) fn check_not_stale(&self, replica: LeaderlessReplicaId) -> Result<()> {
        let layout = self.layout.load();
        let is_stale =
            self.cached_progress(&layout, replica).is_some_and(|progress| progress.role == ReplicaRole::Invalid);
        layout
            .fragments
            .get(&replica.0)
            .filter(|_| is_stale)
            .map_or(Ok(()), |fragment_info| Err(incomplete_replica_error(&layout, fragment_info, replica.1)))
    }

    /// Returns true if all replicas of a fragment are known to cover `clock`. Also true for a fragment that was dropped
    /// or split, because its replicas had converged by then.
    pub(crate) fn is_fully_replicated(&self, fragment: FragmentId, clock: &Clock) -> bool {
        let layout = self.layout.load();
        let covers_clock =
            |site: &SiteId| self.cached_progress(&layout, (fragment, *site)).is_some_and(|s| s.clock.covers(clock));
        clock.is_empty()
            || layout
                .fragments
                .get(&fragment)
                .is_none_or(|fragment_info| fragment_info.fragment().replicas.iter().all(covers_clock))
    }

    /// Signals that a transaction has written to a local replica.
    pub(crate) fn notify_local_write(&self) {
        self.changed.send_replace(());
    }

    /// Returns the current progress of a replica, contacting its node if necessary.
    ///
    /// # Errors
    /// `SiteUnavailable` if the replica is unreachable or incomplete.
    pub(crate) async fn fetch_progress(&self, replica: LeaderlessReplicaId) -> Result<ReplicaProgress> {
        let layout = self.layout.load_full();
        if let Some(node) = layout.node_of(replica.1) {
            return self.call(node, &LeaderlessRequest::GetProgress(replica), CATCH_UP_TIMEOUT).await;
        }
        let (fragment_info, local) = layout.local(replica)?;
        if self.may_have_base_rows(fragment_info, local)
            && let Ok(_guard) = timeout(Duration::from_secs(1), local.maintenance.lock()).await
        {
            self.register_base_rows(fragment_info, local).await?;
        }
        let progress = self.local_progress(fragment_info, local)?;
        if fragment_info.allocation_status(replica.1).is_complete(progress.role) {
            Ok(progress)
        } else {
            Err(incomplete_replica_error(&layout, fragment_info, replica.1))
        }
    }

    /// Makes a replica catch up with a read quorum and with `session_clock`. Returns `None` if there was no clock to
    /// catch up to.
    ///
    /// # Errors
    /// `SiteUnavailable` if there is no read quorum or the replica cannot catch up.
    pub(crate) async fn catch_up(
        &self,
        replica: LeaderlessReplicaId,
        session_clock: Clock,
    ) -> Result<Option<ReplicaProgress>> {
        let layout = self.layout.load_full();
        let Some(fragment_info) = layout.fragments.get(&replica.0) else { return Ok(None) };
        self.check_not_stale(replica)?;
        let mut required = session_clock;
        let mut sources = vec![];
        let quorum = fragment_info.options.read_quorum as usize;
        let others = fragment_info.fragment().replicas.iter().copied().filter(|site| *site != replica.1 && quorum > 1);
        let send_request = |site| fork(async move { (site, self.fetch_progress((replica.0, site)).await) });
        let mut pending: FuturesUnordered<_> =
            others.clone().filter(|site| layout.is_up(*site)).map(send_request).collect();
        while sources.len() + 1 < quorum {
            let Some((site, response)) = pending.next().await else {
                let unresponsive = layout.site_names(others.filter(|site| !sources.contains(site)));
                return Err(no_quorum_error(fragment_info, "read_quorum", quorum)
                    .detail(format!("No response from {unresponsive}.")));
            };
            if let Ok(progress) = response {
                required.join(&progress.clock);
                sources.push(site);
            }
        }
        if required.is_empty() {
            return Ok(None);
        }
        delay_point("leaderless: between a read quorum and the catch-up").await;
        self.advance_replica(CatchUp { replica, required, sources, is_stand_in: false }).await.map(Some)
    }

    /// Checks that enough replicas are reachable for a write on `replica` to reach its quorum.
    ///
    /// # Errors
    /// `SiteUnavailable` if too few are reachable.
    pub(crate) fn check_write_quorum(&self, replica: LeaderlessReplicaId) -> Result<()> {
        let layout = self.layout.load();
        let Some(fragment_info) =
            layout.fragments.get(&replica.0).filter(|fragment_info| fragment_info.options.write_quorum > 1)
        else {
            return Ok(());
        };
        let acks = self.ack_tracker(&layout, fragment_info, replica.1);
        if acks.can_be_met() {
            return Ok(());
        }
        let down = layout.site_names(acks.missing().filter(|site| !acks.pending().contains(&(*site, false))));
        let error = no_quorum_error(fragment_info, "write_quorum", fragment_info.options.write_quorum as usize);
        Err(error.detail(format!("Nothing was written. Unavailable sites: {down}.")))
    }

    fn ack_tracker(&self, layout: &Layout, fragment_info: &LeaderlessFragment, origin: SiteId) -> Acks {
        let replicas = fragment_info.fragment().replicas.iter().filter(|site| **site != origin);
        let replicas: Vec<_> =
            replicas.map(|site| (*site, self.is_usable(layout, (fragment_info.id(), *site)))).collect();
        let is_stand_in_candidate = |site: &SiteId| {
            // A site on the same node as a replica would fail together with it, so it is not eligible as a stand-in.
            let shares_node = |replica: SiteId| {
                replica == *site || (self.peers.is_some() && layout.node_of(replica) == layout.node_of(*site))
            };
            fragment_info.options.sloppy_quorum
                && layout.is_up(*site)
                && !fragment_info.fragment().all_replicas().any(shares_node)
        };
        let mut stand_ins: Vec<SiteId> = layout.sites().filter(is_stand_in_candidate).collect();
        // Choose the same stand-in for a fragment every time, but spread different fragments over the sites.
        let offset = fragment_info.id().0 as usize % stand_ins.len().max(1);
        stand_ins.rotate_left(offset);
        Acks::new(fragment_info.options.write_quorum as usize, origin, &replicas, stand_ins)
    }

    /// Waits until a write quorum has the changes of the origin replica up to the clock `required`.
    ///
    /// # Errors
    /// `StatementCompletionUnknown` if the missing replicas stop receiving these changes.
    pub(crate) async fn wait_for_write_quorum(
        &self,
        (fragment, origin): LeaderlessReplicaId,
        required: Clock,
    ) -> Result<AckCount> {
        let layout = self.layout.load_full();
        let Some(fragment_info) =
            layout.fragments.get(&fragment).filter(|fragment_info| fragment_info.options.write_quorum > 1)
        else {
            return Ok(AckCount { natural: 1, hinted: 0 });
        };
        let mut acks = self.ack_tracker(&layout, fragment_info, origin);
        let required = &required;
        let send_request = |(site, is_stand_in): (SiteId, bool)| {
            let request =
                CatchUp { replica: (fragment, site), required: required.clone(), sources: vec![origin], is_stand_in };
            fork(async move {
                delay_point("leaderless: between a write and its replication").await;
                let response = self.advance_replica(request).await;
                costly_invariant!(
                    response.iter().all(|progress| progress.clock.covers(required)),
                    "a replica acknowledges only the writes that it has"
                );
                let record = |error: &Error| self.damaged.record_merge_error((fragment, site), required, error);
                (site, is_stand_in, response.inspect_err(record).err().map(|error| error.cause()))
            })
        };
        let mut pending: FuturesUnordered<_> = acks.pending().iter().copied().map(send_request).collect();
        let mut deadline = Instant::now() + CATCH_UP_RESPONSE_TIMEOUT;
        while !acks.is_met()
            && acks.can_be_met()
            && let Ok(Some((site, is_stand_in, failure))) = timeout_at(deadline, pending.next()).await
        {
            if failure == Some(Cause::CatchingUp) {
                deadline = Instant::now() + CATCH_UP_RESPONSE_TIMEOUT;
                pending.push(send_request((site, is_stand_in)));
            } else {
                pending.extend(acks.record_response(site, failure.is_none()).map(|site| send_request((site, true))));
            }
        }
        let (natural, hinted) = acks.acknowledged();
        if acks.is_met() {
            invariant!(
                natural.len() + hinted.len() >= fragment_info.options.write_quorum as usize,
                "a write is acknowledged only by its quorum"
            );
            if !hinted.is_empty() {
                probes::rare("leaderless: a stand-in completes a write quorum");
            }
            return Ok(AckCount { natural: natural.len() as u32, hinted: hinted.len() as u32 });
        }
        probes::rare("leaderless: a committed write misses its quorum");
        let stored_on = layout.site_names(natural.iter().chain(hinted).copied());
        let unresponsive = layout.site_names(acks.missing());
        let message =
            format!("a write to table \"{}\" is committed, but has not reached its quorum", fragment_info.table.name);
        Err(Error::new(ErrorKind::StatementCompletionUnknown, message)
            .detail(format!(
                "The write is stored on {stored_on}. There was no response from {unresponsive}, which will catch up later."
            ))
            .hint("The write is not rolled back. With atoll.request_id, it can be retried without being applied twice.")
            .indeterminate())
    }

    /// Synchronizes the given replicas of a fragment until they are equal. The caller must block writers.
    ///
    /// # Errors
    /// `SiteUnavailable` if a replica is unreachable or the replicas do not converge.
    pub async fn converge(&self, fragment: FragmentId, sites: &[SiteId]) -> Result<()> {
        for _ in 0..MAX_CONVERGENCE_ROUNDS {
            if !self.synchronize(fragment, sites).await? {
                return Ok(());
            }
        }
        Err(unavailable("the replicas of a leaderless table did not converge"))
    }

    /// Makes the replicas of a fragment independent of the hints on the sites `stand_ins`, which need not respond. A
    /// hint is a copy of a write that some replica has accepted, so the replicas can get it from each other.
    ///
    /// # Errors
    /// `SiteUnavailable` if a replica is unreachable or stale, or if it lacks a hint that a stand-in has reported.
    pub(crate) async fn replace_hints(&self, fragment: &Fragment, stand_ins: &[SiteId]) -> Result<()> {
        let reports = stand_ins.iter().filter_map(|site| self.last_known_progress((fragment.id, *site)));
        let mut hinted = Clock::default();
        reports.filter(|report| report.role == ReplicaRole::StandIn).for_each(|report| hinted.join(&report.clock));
        self.synchronize(fragment.id, &fragment.replicas).await?;
        for site in &fragment.replicas {
            if !self.fetch_progress((fragment.id, *site)).await?.clock.covers(&hinted) {
                return Err(unavailable("a stand-in has writes that the replicas lack"));
            }
        }
        Ok(())
    }

    /// Gives each replica the writes that the others have now. Returns true if any was behind.
    async fn synchronize(&self, fragment: FragmentId, sites: &[SiteId]) -> Result<bool> {
        let progress_by_site = try_join_all(sites.iter().map(|site| self.fetch_progress((fragment, *site)))).await?;
        let required: Clock = progress_by_site.iter().flat_map(|progress| progress.clock.iter()).collect();
        let lagging = sites.iter().zip(&progress_by_site).filter(|(_, progress)| !progress.clock.covers(&required));
        let request = |(site, own): (&SiteId, &ReplicaProgress)| {
            let ahead = sites.iter().zip(&progress_by_site).filter(|(_, other)| !own.clock.covers(&other.clock));
            let sources = ahead.map(|(site, _)| *site).collect();
            self.advance_replica(CatchUp {
                replica: (fragment, *site),
                required: required.clone(),
                sources,
                is_stand_in: false,
            })
        };
        let advanced = try_join_all(lagging.map(request)).await?;
        Ok(!advanced.is_empty())
    }

    /// Waits until a replica covers the requested clock.
    pub(super) async fn advance_replica(&self, request: CatchUp) -> Result<ReplicaProgress> {
        let layout = self.layout.load_full();
        if let Some((node, link)) = layout.node_of(request.replica.1).zip(layout.link_to(request.replica.1)) {
            let site = request.replica.1;
            let message = LeaderlessRequest::CatchUp(request);
            return tokio::select! {
                response = self.call(node, &message, CATCH_UP_RESPONSE_TIMEOUT) => response,
                () = link.wait_for_failure() => Err(Error::site_outage(&layout.name_of(site), "cannot be reached")),
            };
        }
        if let Some(progress) = self.has_reached(&layout, &request)? {
            return Ok(progress);
        }
        let (fragment_info, local) = layout.local(request.replica)?;
        let merged_chunks = local.merged_chunks.load(Ordering::Relaxed);
        let this = self.to_arc();
        let pulled = request.clone();
        // Use a separate task, so that the transfer continues if the caller stops waiting.
        let task = task::spawn(async move { this.pull_until_caught_up(pulled).await });
        let cause = match timeout(CATCH_UP_TIMEOUT, task).await {
            Ok(Ok(Ok(progress))) => return Ok(progress),
            Ok(Ok(Err(error))) if error.kind() == ErrorKind::StoreDamaged => return Err(error),
            Ok(Ok(Err(error))) => error.message().to_owned(),
            Ok(Err(error)) => return Err(error.into_error()),
            Err(_) => "timed out".to_owned(),
        };
        // Background maintenance may have pulled the changes, and kept its lock to truncate a long log.
        if let Some(progress) = self.has_reached(&layout, &request)? {
            return Ok(progress);
        }
        let is_advancing = local.merged_chunks.load(Ordering::Relaxed) > merged_chunks;
        let error = if is_advancing { Error::catching_up() } else { unavailable(cause) };
        let fragment = &fragment_info.fragment().name;
        let site = layout.name_of(local.site);
        let context = format!("the replica of fragment \"{fragment}\" on site \"{site}\" could not catch up");
        Err(error.context(context).hint(
            "atoll.leaderless_copies shows the progress of each replica. Use RESET atoll.session_clock to read without \
the session guarantees.",
        ))
    }

    fn has_reached(&self, layout: &Layout, request: &CatchUp) -> Result<Option<ReplicaProgress>> {
        let (fragment_info, local) = layout.local(request.replica)?;
        let progress = self.local_progress(fragment_info, local)?;
        let status = fragment_info.allocation_status(local.site);
        let is_eligible =
            if request.is_stand_in { progress.role == ReplicaRole::StandIn } else { status.is_complete(progress.role) };
        Ok((is_eligible && progress.clock.covers(&request.required)).then_some(progress))
    }

    /// Pulls from each requested source in turn, and then from any replica known to be ahead.
    async fn pull_until_caught_up(&self, request: CatchUp) -> Result<ReplicaProgress> {
        let deadline = Instant::now() + CATCH_UP_TIMEOUT - Duration::from_millis(100);
        let mut failure = unavailable("no reachable replica has the missing changes");
        for attempt in 0.. {
            let layout = self.layout.load_full();
            let (fragment_info, local) = layout.local(request.replica)?;
            let Ok(guard) = timeout_at(deadline, local.maintenance.lock()).await else { break };
            self.register_base_rows(fragment_info, local).await?;
            if let Some(progress) = self.has_reached(&layout, &request)? {
                return Ok(progress);
            }
            let source = request.sources.get(attempt % (request.sources.len() + 1)).copied();
            if let Some(action) = self.next_catch_up_action(&layout, fragment_info, &request, source)? {
                failure = self.perform_action(&layout, fragment_info, local, action).await.err().unwrap_or(failure);
            }
            drop(guard);
            // Check now, rather than queue for the lock behind callers that have arrived in the meantime.
            if let Some(progress) = self.has_reached(&layout, &request)? {
                return Ok(progress);
            }
            // No other source would help a replica that cannot read its own files.
            if Instant::now() >= deadline || failure.kind() == ErrorKind::StoreDamaged {
                break;
            }
            if source.is_none() {
                sleep(RETRY_DELAY).await;
            }
        }
        Err(failure)
    }

    /// Returns the next action by which a replica catches up, preferring `source` if it is given.
    fn next_catch_up_action(
        &self,
        layout: &Layout,
        fragment_info: &LeaderlessFragment,
        request: &CatchUp,
        source: Option<SiteId>,
    ) -> Result<Option<SyncAction>> {
        let site = request.replica.1;
        let own = self.local_progress(fragment_info, layout.local(request.replica)?.1)?;
        let pull_changes = |source| SyncAction::Pull(source, TransferRequest::Since(own.clock.clone()));
        match (fragment_info.allocation_status(site), own.role) {
            (AllocationStatus::Unallocated, ReplicaRole::StandIn) if request.is_stand_in => {
                Ok(source.map(pull_changes))
            }
            (AllocationStatus::Unallocated, ReplicaRole::Initial | ReplicaRole::Invalid) if request.is_stand_in => {
                Ok(source.map(|s| SyncAction::Pull(s, TransferRequest::Log)))
            }
            (status, role) if !request.is_stand_in && status.is_complete(role) => {
                let mut others = self.other_replicas(layout, fragment_info, site);
                others.iter_mut().for_each(|other| other.can_pull_from = layout.is_up(other.site));
                let own = self.local_progress(fragment_info, layout.local(request.replica)?.1)?;
                Ok(source
                    .map(pull_changes)
                    .or_else(|| atoll_protocol::leaderless::next_sync_action(site, status, &own, &others)))
            }
            _ => Err(incomplete_replica_error(layout, fragment_info, site)),
        }
    }
}

fn no_quorum_error(fragment_info: &LeaderlessFragment, option: &str, quorum: usize) -> Error {
    let fragment = &fragment_info.fragment().name;
    let table = &fragment_info.table.name;
    unavailable(format!("too few replicas of fragment \"{fragment}\" are reachable for {option} = {quorum}"))
        .hint(format!("To lower the quorum, run ALTER TABLE … SET ({option} = …) on a node that reaches a majority."))
        .table(table)
}
