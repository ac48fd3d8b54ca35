//! A transaction over tables: it knows fragments, copies and participants, so that the query layer need not.
//!
//! Invariants: a commit is one durable write, catalog included: that of the one participant that has written, or the coordinator's
//! decision; the catalog that the transaction sees is never newer than its snapshot, so an index that it sees has all entries that the
//! snapshot needs.

mod adopt;
mod branches;
mod commit;
mod ddl;
mod deferred;
mod foreign;
mod groups;
mod heirs;
mod joining;
mod leaderless;
mod misplaced;
mod outgoing;
mod placement;
mod reading;
mod route;
mod trial;
mod verify;
mod versions;
mod write;

pub(crate) use ddl::columns_of;
pub(crate) use verify::verify;

use crate::admission::Admitted;
use crate::coordinator;
use crate::definitions::Definitions;
use crate::gates::Held;
use crate::node::Node;
use crate::term::{self, Resource};
use atoll_macros::dyn_async;
use atoll_model::{
    Catalog, CatalogCommand, CatalogVersion, Error, ErrorKind, FragmentId, IndexId, Result, Row, SiteId, Table,
    Timestamp, Value,
};
use atoll_ports::cluster::{FragmentRef, TableLock, Transaction, TransactionInfo, TransactionState, Use, Version};
use atoll_ports::leaderless::SessionClock;
use atoll_ports::query::{SiteExpr, SiteQuery};
use atoll_ports::session::BatchStream;
use atoll_ports::site::{
    Branch, BranchOptions, Isolation, LockMode, LockWait, LockedRow, ParticipantId, RowChange, ScanRequest,
};
use atoll_protocol::locks::Mode;
use ddl::Ddl;
use deferred::Deferred;
use parking_lot::Mutex;
pub(crate) use placement::Describe;
use placement::Known;
use reading::View;
use route::Route;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use tokio::time::Instant;

/// One transaction.
pub(crate) struct Txn {
    this: Weak<Txn>,
    node: Arc<Node>,
    id: u64,
    options: BranchOptions,
    began: Instant,
    state: Mutex<State>,
    /// Locks on tables, given back when the transaction is dropped or ends.
    held: Mutex<Vec<Held>>,
    /// What this node has to have of them, where others write as well.
    shared: Mutex<Vec<term::Guard>>,
    /// What it waits for of that.
    wants: Mutex<Option<term::Lock>>,
    /// Parents' rows that were found and locked.
    known: Mutex<Known>,
    /// Foreign keys that may be violated until it ends.
    deferred: Mutex<Deferred>,
    /// Held while snapshots are opened, so that this is done once.
    opening: tokio::sync::Mutex<()>,
    /// Its place among those that use databases, once it does.
    admitted: tokio::sync::Mutex<Option<Admitted>>,
    /// It is one statement, which reads.
    reads_once: AtomicBool,
    /// It reads at leaders, whatever its options say.
    has_left_followers: AtomicBool,
    /// It has brought events that consumers wait for.
    has_events: AtomicBool,
    /// The copies that the running statement has used, ascending.
    uses: Mutex<Vec<Use>>,
    /// What it reads is noted.
    notes: AtomicBool,
    /// Fragments at databases that it has changed, and of which that is not over.
    changing: Mutex<Vec<FragmentId>>,
    /// The copies of leaderless tables at which it works.
    leaderless: Mutex<leaderless::Leaderless>,
    /// Held while those catch up.
    catching_up: tokio::sync::Mutex<()>,
}

struct State {
    definitions: Arc<Definitions>,
    /// Changes of the catalog that are not committed yet.
    ddl: Option<Ddl>,
    branches: Vec<(ParticipantId, Arc<dyn Branch>)>,
    /// What the running statement has read, where that is noted.
    noted: Vec<FragmentRef>,
    /// When it began, as changes of databases are counted.
    since: u64,
    /// Copies chosen for reading, for the running statement.
    choices: Vec<(FragmentId, SiteId)>,
    savepoints: Vec<Savepoint>,
    outgoing: outgoing::Outgoing,
    view: View,
    /// A site was down whose copies can be set aside.
    lost: Option<SiteId>,
    finished: bool,
}

/// A place to return to.
struct Savepoint {
    deferred: deferred::Mark,
    outgoing: usize,
    branches: Vec<(ParticipantId, u64)>,
    definitions: Arc<Definitions>,
    ddl: Option<Ddl>,
}

impl Txn {
    pub(crate) fn new(node: Arc<Node>, id: u64, options: BranchOptions, definitions: Arc<Definitions>) -> Arc<Self> {
        Arc::new_cyclic(|this| Txn {
            this: this.clone(),
            node,
            id,
            options,
            began: Instant::now(),
            state: Mutex::new(State {
                definitions,
                ddl: None,
                branches: Vec::new(),
                noted: Vec::new(),
                since: 0,
                choices: Vec::new(),
                savepoints: Vec::new(),
                outgoing: outgoing::Outgoing::default(),
                view: View::default(),
                lost: None,
                finished: false,
            }),
            held: Mutex::default(),
            shared: Mutex::default(),
            wants: Mutex::default(),
            known: Mutex::default(),
            deferred: Mutex::default(),
            opening: tokio::sync::Mutex::default(),
            admitted: tokio::sync::Mutex::default(),
            reads_once: AtomicBool::new(false),
            has_left_followers: AtomicBool::new(false),
            has_events: AtomicBool::new(false),
            uses: Mutex::default(),
            notes: AtomicBool::new(false),
            changing: Mutex::default(),
            leaderless: Mutex::default(),
            catching_up: tokio::sync::Mutex::default(),
        })
    }

    pub(crate) fn number(&self) -> u64 {
        self.id
    }

    /// Its parts at the participants.
    pub(crate) fn branches(&self) -> Vec<(ParticipantId, Arc<dyn Branch>)> {
        self.state.lock().branches.clone()
    }

    /// What it has of the locks between nodes, and what it waits for.
    pub(crate) fn shares(&self) -> (Vec<term::Lock>, Option<term::Lock>) {
        let mut has: Vec<_> = self.shared.lock().iter().map(term::Guard::lock).collect();
        if self.state.lock().ddl.is_some() {
            has.push((Resource::Catalog, Mode::Exclusive));
        }
        (has, *self.wants.lock())
    }

    pub(crate) fn info(&self) -> TransactionInfo {
        let age = i64::try_from(self.began.elapsed().as_micros()).unwrap_or(i64::MAX);
        let participants = self.branches().iter().map(|(p, _)| self.node.coordinator.name_of(*p)).collect();
        TransactionInfo {
            id: Some(self.id),
            name: None,
            state: TransactionState::Active,
            participants,
            pending: vec![],
            began: Some(coordinator::wall_clock().saturating_sub(age)),
            isolation: Some(self.options.isolation),
            has_writes: self.has_writes(),
        }
    }

    /// The version of the catalog that it sees.
    pub(crate) fn catalog_version(&self) -> CatalogVersion {
        self.state.lock().definitions.version
    }

    fn definitions(&self) -> Arc<Definitions> {
        self.state.lock().definitions.clone()
    }

    /// Gives everything back that others may wait for.
    fn release(&self, created: Option<Ddl>) {
        if let Some(ddl) = created {
            ddl.forget_created(&self.node);
        }
        for fragment in self.changing.lock().drain(..) {
            self.node.changes.end(fragment);
        }
        self.note_seen();
        self.held.lock().clear();
        self.shared.lock().clear();
        self.known.lock().clear();
        // Whoever is about to take one finds the transaction ended.
        if let Ok(mut admitted) = self.admitted.try_lock() {
            *admitted = None;
        }
        self.node.active.end(self.id);
    }
}

#[dyn_async]
impl Transaction for Txn {
    fn id(&self) -> u64 {
        self.id
    }

    fn options(&self) -> BranchOptions {
        self.options
    }

    fn catalog(&self) -> Arc<Catalog> {
        self.state.lock().definitions.catalog.clone()
    }

    fn reads_once(&self) {
        self.reads_once.store(true, Ordering::Relaxed);
    }

    fn belongs_to(&self, session: &Arc<SessionClock>, request: Option<&str>) {
        self.leaderless.lock().belongs_to(session, request);
    }

    async fn begin_statement(&self) -> Result<()> {
        let coordinator = &self.node.coordinator;
        if self.options.isolation == Isolation::ReadCommitted && !self.state.lock().branches.is_empty() {
            // A query that was to be the only statement is followed by one that may write, and has to see what was committed since.
            self.leave_followers();
        }
        if coordinator.guards_reads(&self.options) {
            for (participant, _) in self.branches() {
                self.clear(participant).await?;
            }
        }
        // The catalog first: it must not be newer than the snapshot.
        let newest = self.node.definitions.load_full();
        self.notes.store(false, Ordering::Relaxed);
        self.uses.lock().clear();
        if self.options.isolation == Isolation::ReadCommitted {
            self.leaderless.lock().renew();
        }
        let mut state = self.state.lock();
        state.since = self.node.changes.now();
        state.choices.clear();
        if coordinator.guards_reads(&self.options) && self.options.isolation == Isolation::ReadCommitted {
            state.view.renew(coordinator.moment());
        }
        if self.options.isolation == Isolation::ReadCommitted {
            if state.ddl.is_none() {
                state.definitions = newest;
            }
            for (_, branch) in &state.branches {
                branch.begin_statement();
            }
        }
        Ok(())
    }

    async fn apply(&self, command: CatalogCommand) -> Result<()> {
        self.change_catalog(command).await
    }

    async fn lock_definitions(&self, tables: &[Arc<Table>]) -> Result<()> {
        self.lock_catalog().await?;
        for table in tables {
            self.hold(table.id, TableLock::Exclusive).await?;
            self.settle(table, None).await?;
        }
        self.begin_statement().await
    }

    async fn lock_table(&self, table: &Arc<Table>, lock: TableLock) -> Result<()> {
        self.hold(table.id, lock).await?;
        self.check_current(table).map_err(Error::before_any_effect)
    }

    async fn get(&self, fragment: &FragmentRef, key: &[Value]) -> Result<Option<Row>> {
        self.note(fragment);
        self.node.splits.meters.count_key(&fragment.table, fragment.at, key);
        let replica = self.replica_for_read(fragment)?;
        let branch = self.branch_for_read(replica.site).await?;
        self.check_serves(&fragment.table, fragment.at, replica.site)?;
        self.noting_loss(replica.site, branch.get(&replica, key).await)
    }

    async fn get_alone(&self, fragment: &FragmentRef, key: &[Value], wanted: &[usize]) -> Result<Option<Row>> {
        self.note(fragment);
        // The version of what is read is told of the transaction's snapshot, but for databases.
        let may_be_outside = !self.notes.load(Ordering::Relaxed) || self.node.term.is_none();
        if may_be_outside && let Some((site, replica)) = self.site_to_read(fragment)? {
            self.node.splits.meters.count_key(&fragment.table, fragment.at, key);
            let row = self.noting_loss(replica.site, self.read_committed(&*site, &replica, key, wanted).await)?;
            self.check_serves(&fragment.table, fragment.at, replica.site)?;
            return Ok(row);
        }
        self.get(fragment, key).await
    }

    fn scan(&self, fragment: &FragmentRef, request: ScanRequest) -> Result<(SiteId, BatchStream)> {
        self.note(fragment);
        self.node.splits.meters.count_scan(&fragment.table, fragment.at, Some(&request));
        self.scan_copy(fragment, request)
    }

    fn query(&self, site: SiteId, query: SiteQuery) -> Result<BatchStream> {
        self.query_copies(site, query)
    }

    fn site_for_read(&self, fragment: &FragmentRef) -> SiteId {
        let site = self.choose(&fragment.table, fragment.at).unwrap_or(SiteId(0));
        self.announce(site);
        site
    }

    fn take_uses(&self) -> Vec<Use> {
        std::mem::take(&mut self.uses.lock())
    }

    fn note_reads(&self) {
        self.begin_noting();
    }

    fn noted_reads(&self) -> Vec<FragmentRef> {
        self.state.lock().noted.clone()
    }

    async fn versions(&self, fragments: &[FragmentRef]) -> Result<Option<Vec<Version>>> {
        self.versions_of(fragments).await
    }

    async fn lock(
        &self,
        fragment: &FragmentRef,
        keys: &[Vec<Value>],
        mode: LockMode,
        wait: LockWait,
    ) -> Result<Vec<LockedRow>> {
        // The locks are good for as long as no other copy takes the place of the one that they are at.
        self.hold(fragment.table.id, TableLock::Write).await?;
        self.check_locks(&fragment.table, fragment.at)?;
        self.node.watched(self.id, self.lock_rows(&fragment.table, fragment.at, keys, mode, wait)).await
    }

    async fn find_unique(
        &self,
        table: &Arc<Table>,
        index: Option<IndexId>,
        values: &[Value],
    ) -> Result<Option<(usize, Row)>> {
        for at in self.fragments_of_unique(table, index, values).await? {
            let replica = self.working_replica(table, at).await?;
            let branch = self.branch_at(replica.site).await?;
            let finding = branch.find_unique(&replica, index, values, LockMode::Exclusive);
            if let Some(row) = self.node.watched(self.id, finding).await? {
                return Ok(Some((at, row)));
            }
        }
        Ok(None)
    }

    async fn place(&self, table: &Arc<Table>, row: &[Value]) -> Result<usize> {
        self.place_seen(table, row).await
    }

    async fn write(&self, table: &Arc<Table>, changes: Vec<RowChange>) -> Result<()> {
        self.node.watched(self.id, self.write_rows(table, changes)).await
    }

    fn lost_copy(&self) -> Option<SiteId> {
        self.state.lock().lost
    }

    async fn update_row(
        &self,
        fragment: &FragmentRef,
        key: &[Value],
        set: &[(usize, SiteExpr)],
    ) -> Result<Option<bool>> {
        self.node.watched(self.id, self.update_at_site(fragment, key, set)).await
    }

    fn savepoint(&self) -> u64 {
        let mut state = self.state.lock();
        let branches = state.branches.iter().map(|(id, branch)| (*id, branch.savepoint())).collect();
        let deferred = self.deferred.lock().mark();
        let savepoint = Savepoint {
            deferred,
            outgoing: state.outgoing.mark(),
            branches,
            definitions: state.definitions.clone(),
            ddl: state.ddl.clone(),
        };
        state.savepoints.push(savepoint);
        state.savepoints.len() as u64 - 1
    }

    fn rollback_to(&self, savepoint: u64) {
        self.known.lock().clear();
        self.forget_due();
        let mut state = self.state.lock();
        let at = savepoint as usize;
        state.savepoints.truncate(at + 1);
        let Some(Savepoint { deferred, outgoing, branches, definitions, ddl }) = state.savepoints.get(at) else {
            return;
        };
        self.deferred.lock().return_to(deferred.clone());
        let (outgoing, branches, definitions, ddl) = (*outgoing, branches.clone(), definitions.clone(), ddl.clone());
        state.outgoing.return_to(outgoing);
        for (id, branch) in &state.branches {
            // A branch that was opened later has a savepoint of its beginning.
            if let Some((_, mark)) = branches.iter().find(|(b, _)| b == id) {
                branch.rollback_to(*mark);
            }
        }
        if let Some(undone) = &state.ddl {
            undone.forget_created_since(ddl.as_ref(), &self.node);
            state.definitions = definitions;
        }
        // The DDL lock stays, as every lock does, once it was taken.
        state.ddl = match (ddl, state.ddl.take()) {
            (Some(before), _) => Some(before),
            (None, Some(undone)) => Some(undone.emptied(&state.definitions)),
            (None, None) => None,
        };
    }

    fn has_writes(&self) -> bool {
        let state = self.state.lock();
        state.ddl.as_ref().is_some_and(Ddl::has_changes) || state.branches.iter().any(|(_, b)| b.has_writes())
    }

    fn take_outgoing(&self) -> Option<(Arc<Table>, Vec<Row>)> {
        self.state.lock().outgoing.take()
    }

    fn has_events(&self) -> bool {
        self.has_events.load(Ordering::Relaxed)
    }

    async fn set_constraints(&self, names: Option<&[String]>, deferred: bool) -> Result<()> {
        self.node.watched(self.id, self.set_deferred(names, deferred)).await
    }

    async fn commit(&self) -> Result<Timestamp> {
        if self.take_outgoing().is_some() {
            self.rollback();
            return Err(Error::internal("events for a broker were not sent"));
        }
        if let Err(error) = self.node.watched(self.id, self.check_all_deferred()).await.and(self.check_write_quorums())
        {
            self.rollback();
            return Err(error);
        }
        let (branches, ddl) = {
            let mut state = self.state.lock();
            if state.finished {
                return Err(Error::new(ErrorKind::NoActiveTransaction, "the transaction has ended"));
            }
            state.finished = true;
            state.savepoints.clear();
            (std::mem::take(&mut state.branches), state.ddl.take())
        };
        let wrote = ddl.as_ref().is_some_and(Ddl::has_changes) || branches.iter().any(|(_, b)| b.has_writes());
        let timestamp = self.commit_branches(branches, ddl).await?;
        self.acknowledge(wrote).await.map(|()| timestamp)
    }

    fn rollback(&self) {
        let (branches, ddl) = {
            let mut state = self.state.lock();
            if state.finished {
                return;
            }
            state.finished = true;
            state.savepoints.clear();
            (std::mem::take(&mut state.branches), state.ddl.take())
        };
        for (_, branch) in branches {
            branch.rollback();
        }
        self.release(ddl);
    }
}

impl Drop for Txn {
    fn drop(&mut self) {
        self.rollback();
        // Also when `commit` was given up half-way.
        self.node.active.end(self.id);
    }
}
