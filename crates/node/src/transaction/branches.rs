//! The transaction's parts at participants: opened at the first use, chosen for reading.

use super::{Route, Txn};
use crate::sites::OpenSite;
use atoll_model::{Error, ErrorKind, ReadBalance, RelationId, Result, SiteEngine, SiteId, Table, Value};
use atoll_ports::cluster::FragmentRef;
use atoll_ports::query::SiteQuery;
use atoll_ports::session::BatchStream;
use atoll_ports::site::{Branch, LockMode, LockWait, LockedRow, ParticipantId, Replica, ScanRequest};
use futures::{StreamExt, TryStreamExt, stream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

impl Txn {
    /// The branch that serves a site, which shows everything that clients were told to be committed.
    pub(crate) async fn branch_at(&self, site: SiteId) -> Result<Arc<dyn Branch>> {
        let participant = self.node.participant(site)?;
        if let Some(branch) = self.open_branch(participant)? {
            return Ok(branch);
        }
        let coordinator = &self.node.coordinator;
        if !coordinator.is_alone() {
            // First, so that who is lost meanwhile is known to be.
            self.state.lock().view.begin(|| coordinator.moment());
            self.noting_loss(site, coordinator.clear(participant).await)?;
        }
        self.branch_as_it_is(site).await
    }

    /// The branch that serves a site, whatever is yet to be applied there.
    pub(super) async fn branch_as_it_is(&self, site: SiteId) -> Result<Arc<dyn Branch>> {
        let opened = self.open_branch_at(site).await;
        self.noting_loss(site, opened)
    }

    async fn open_branch_at(&self, site: SiteId) -> Result<Arc<dyn Branch>> {
        let open = self.node.sites.get(site)?;
        let participant = open.site.participant();
        if let Some(branch) = self.open_branch(participant)? {
            return Ok(branch);
        }
        if let Some(capacity) = open.site.capacity()
            && !self.reads_there_alone()
        {
            self.admit(capacity.patience, false).await?;
        }
        let branch = open.site.begin(self.options_at(&*open.site)).await?;
        let mut state = self.state.lock();
        if state.finished {
            return Err(ended());
        }
        // Another task may have been faster; then this one is dropped, which rolls it back.
        if let Some((_, first)) = state.branches.iter().find(|(p, _)| *p == participant) {
            return Ok(first.clone());
        }
        if !state.savepoints.is_empty() {
            let mark = branch.savepoint();
            for savepoint in &mut state.savepoints {
                savepoint.branches.push((participant, mark));
            }
        }
        state.branches.push((participant, branch.clone()));
        Ok(branch)
    }

    /// Has a place among the transactions that use databases from now on. `hurries`: others may wait for this one, whatever it has.
    pub(super) async fn admit(&self, patience: Duration, hurries: bool) -> Result<()> {
        let mut admitted = self.admitted.lock().await;
        if admitted.is_none() {
            let hurries = hurries || !self.held.lock().is_empty() || !self.state.lock().branches.is_empty();
            *admitted = Some(self.node.admission.enter(patience, hurries).await?);
        }
        Ok(())
    }

    /// The same, before a lock on a table that lies at a database is taken.
    pub(super) async fn admit_for(&self, table: RelationId) -> Result<()> {
        if !self.node.admission.is_needed() {
            return Ok(());
        }
        let definitions = self.definitions();
        let fragments = definitions.tables.get(&table).into_iter().flat_map(|table| &table.fragments);
        let capacity = |site: &SiteId| self.node.sites.get(*site).ok()?.site.capacity();
        match fragments.flat_map(|fragment| &fragment.replicas).find_map(capacity) {
            Some(capacity) => self.admit(capacity.patience, false).await,
            None => Ok(()),
        }
    }

    /// Whether the transaction is one statement that reads at one participant, and waits for nothing while it does.
    fn reads_there_alone(&self) -> bool {
        let nothing_before = || {
            let state = self.state.lock();
            state.branches.is_empty() && state.view.is_of_one()
        };
        self.reads_once.load(Ordering::Relaxed) && self.node.coordinator.guards_reads(&self.options) && nothing_before()
    }

    pub(super) fn open_branch(&self, participant: ParticipantId) -> Result<Option<Arc<dyn Branch>>> {
        let state = self.state.lock();
        if state.finished {
            return Err(ended());
        }
        Ok(state.branches.iter().find(|(p, _)| *p == participant).map(|(_, b)| b.clone()))
    }

    /// The copy of a fragment to read, the same one throughout a statement.
    pub(super) fn choose(&self, table: &Table, at: usize) -> Option<SiteId> {
        if table.leaderless().is_some() {
            return self.working_copy(table, at);
        }
        let (fragment, reads) = (table.fragments.get(at)?, Route::of(table, at)?.reads);
        if let [only] = reads {
            return Some(*only);
        }
        let mut state = self.state.lock();
        if let Some((_, site)) = state.choices.iter().find(|(f, _)| *f == fragment.id) {
            return Some(*site);
        }
        let serving = self.node.sites.reachable(reads);
        // Where the statement reads copies already, it can be joined.
        let beside = serving.iter().find(|site| state.choices.iter().any(|(_, chosen)| chosen == *site)).copied();
        // Of different copies, the same states have different numbers.
        let notes = self.notes.load(Ordering::Relaxed);
        let same = || serving.get(fragment.id.0 as usize % serving.len().max(1)).copied().filter(|_| notes);
        let site = beside.or_else(same).or_else(|| self.balanced(table, &serving))?;
        state.choices.push((fragment.id, site));
        Some(site)
    }

    /// The one of some copies whose turn it is.
    pub(super) fn balanced(&self, table: &Table, copies: &[SiteId]) -> Option<SiteId> {
        match table.read_balance {
            ReadBalance::RoundRobin => {
                let turn = self.node.turn.fetch_add(1, Ordering::Relaxed);
                copies.get(turn % copies.len().max(1)).copied()
            }
            ReadBalance::LeastLoaded => self.node.sites.least_loaded(copies),
            ReadBalance::Nearest => self.node.sites.nearest(copies),
        }
    }

    pub(super) fn replica_for_read(&self, fragment: &FragmentRef) -> Result<Replica> {
        let site =
            self.choose(&fragment.table, fragment.at).ok_or_else(|| no_fragment(&fragment.table, fragment.at))?;
        Self::replica(&fragment.table, fragment.at, site)
    }

    pub(crate) fn replica(table: &Arc<Table>, at: usize, site: SiteId) -> Result<Replica> {
        let fragment = table.fragments.get(at).ok_or_else(|| no_fragment(table, at))?;
        table.check_not_lost(fragment)?;
        Ok(Replica { site, fragment: fragment.id, table: table.clone() })
    }

    pub(super) fn route(table: &Table, at: usize) -> Result<Route<'_>> {
        Route::of(table, at).ok_or_else(|| no_fragment(table, at))
    }

    /// The copy whose locks and unique entries stand for all copies.
    pub(crate) fn first_replica(table: &Arc<Table>, at: usize) -> Result<Replica> {
        let site = Self::route(table, at)?.locks.first().ok_or_else(|| no_fragment(table, at))?;
        Self::replica(table, at, *site)
    }

    /// The same, of the copies at which this transaction works.
    pub(super) async fn working_replica(&self, table: &Arc<Table>, at: usize) -> Result<Replica> {
        let site = self.working_route(table, at).await?.locks.first().ok_or_else(|| no_fragment(table, at))?;
        Self::replica(table, at, *site)
    }

    pub(super) fn scan_copy(&self, fragment: &FragmentRef, request: ScanRequest) -> Result<(SiteId, BatchStream)> {
        let replica = self.replica_for_read(fragment)?;
        let site = replica.site;
        let open = self.node.sites.get(site)?;
        let (table, at) = (fragment.table.clone(), fragment.at);
        let serves = move |txn: &Txn| txn.check_serves(&table, at, site);
        let batches = self.read_at(&open, serves, move |branch| branch.scan(&replica, request))?;
        if fragment.table.fragments[fragment.at].replicas.len() == 1 && open.site.engine() != SiteEngine::Quorum {
            return Ok((site, batches));
        }
        Ok((site, self.followed(&open, batches)))
    }

    /// A query that a site answers.
    pub(super) fn query_copies(&self, site: SiteId, query: SiteQuery) -> Result<BatchStream> {
        let open = self.node.sites.get(site)?;
        let read: Vec<(Arc<Table>, usize)> = query
            .sources
            .iter()
            .flat_map(|source| source.fragments().map(|id| (&source.replica.table, id)))
            .filter_map(|(table, id)| Some((table.clone(), table.fragments.iter().position(|f| f.id == id)?)))
            .collect();
        for (table, at) in &read {
            table.check_not_lost(&table.fragments[*at])?;
            self.note(&FragmentRef { table: table.clone(), at: *at });
            self.node.splits.meters.count_scan(table, *at, None);
        }
        let serves = move |txn: &Txn| read.iter().try_for_each(|(table, at)| txn.check_serves(table, *at, site));
        let batches = self.read_at(&open, serves, move |branch| branch.query(query))?;
        Ok(self.followed(&open, batches))
    }

    /// What a site reads where others may have copies too: counted while it is under way, and told of like any other outcome if the site is lost meanwhile.
    fn followed(&self, open: &OpenSite, batches: BatchStream) -> BatchStream {
        let (this, site, reading) = (self.this.clone(), open.site.id(), Reading::start(open.scans.clone()));
        let told = move |batch: Result<_>| {
            let _ = &reading;
            if batch.is_err()
                && let Some(txn) = this.upgrade()
            {
                txn.noting_loss(site, batch)
            } else {
                batch
            }
        };
        batches.map(told).boxed()
    }

    /// Reads in the branch of a site, which is begun for it where this is the first touch of the participant.
    fn read_at(
        &self,
        open: &OpenSite,
        serves: impl FnOnce(&Txn) -> Result<()> + Send + 'static,
        read: impl FnOnce(&dyn Branch) -> Result<BatchStream> + Send + 'static,
    ) -> Result<BatchStream> {
        let may_read = self.leaderless.lock().may_read();
        if let Some(branch) = self.ready_branch(open.site.participant())?.filter(|_| may_read) {
            serves(self)?;
            return read(&*branch);
        }
        let (this, site) = (self.this.upgrade().ok_or_else(ended)?, open.site.id());
        let opened = async move {
            let branch = this.branch_for_read(site).await?;
            serves(&this)?;
            read(&*branch)
        };
        Ok(stream::once(opened).try_flatten().boxed())
    }

    /// Locks rows at every participant that holds a copy; at each, the locks stand for all copies there.
    pub(super) async fn lock_rows(
        &self,
        table: &Arc<Table>,
        at: usize,
        keys: &[Vec<Value>],
        mode: LockMode,
        wait: LockWait,
    ) -> Result<Vec<LockedRow>> {
        let replicas = self.working_route(table, at).await?.locks;
        let first = Self::replica(table, at, *replicas.first().ok_or_else(|| no_fragment(table, at))?)?;
        let locked = self.branch_at(first.site).await?.lock(&first, keys, mode, wait).await;
        let mut locked = self.noting_loss(first.site, locked)?;
        if replicas.len() > 1 {
            let mut asked = vec![self.node.participant(first.site)?];
            for site in &replicas[1..] {
                let participant = self.node.participant(*site)?;
                if !asked.contains(&participant) {
                    asked.push(participant);
                    let replica = Self::replica(table, at, *site)?;
                    let here = self.branch_at(*site).await?.lock(&replica, keys, mode, wait).await;
                    // Which of them the statement has read is not known here, and each knows only what changed since its own snapshot.
                    for (row, here) in locked.iter_mut().zip(self.noting_loss(*site, here)?) {
                        row.locked &= here.locked;
                        row.changed |= here.changed;
                    }
                }
            }
        }
        Ok(locked)
    }
}

/// Counts a scan as under way until its stream is dropped.
struct Reading(Arc<AtomicUsize>);

impl Reading {
    fn start(scans: Arc<AtomicUsize>) -> Self {
        scans.fetch_add(1, Ordering::Relaxed);
        Reading(scans)
    }
}

impl Drop for Reading {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

fn ended() -> Error {
    Error::new(ErrorKind::NoActiveTransaction, "the transaction has ended")
}

fn no_fragment(table: &Table, at: usize) -> Error {
    Error::new(ErrorKind::SerializationFailure, format!("table \"{}\" has no fragment {at} any more", table.name))
        .hint("Its definition has changed: run the transaction again.")
}
