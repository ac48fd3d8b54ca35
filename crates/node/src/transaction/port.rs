//! The interfaces through which the query layer and the rest of the node use a [`Txn`].
//!
//! Invariant: writes, row locks and constraint checks run under the deadlock detector.

use super::branches::BranchList;
use super::conflicts::ConflictLookup;
use super::lock_set;
use super::outcomes::OutcomeGuard;
use super::pending_catalog::CatalogOverlay;
use super::private::PrivateCommit;
use super::schema::{self, spread};
use super::{Savepoint, Txn, id_order, local_replicas, outcomes, timestamp, views, write};
use crate::cluster::term::wire::Access;
use crate::cluster::term::{self, Resource};
use crate::concurrency::active_transactions::ActiveTransaction;
use crate::concurrency::reader_gates::Ticket;
use crate::concurrency::snapshot_registry::ExportedSnapshot;
use atoll_macros::dyn_async;
use atoll_model::{
    Catalog, CatalogCommand, CatalogVersion, ColumnMask, CommitTime, EntryTable, Error, ErrorKind, IndexId, NodeId,
    Outcome, RelationName, Result, Row, SiteId, Table, TableChange, Tag, Timestamp, Value, clock,
};
use atoll_ports::calls::{CallCommit, CallOutcome, CallStatement};
use atoll_ports::cluster::{
    DeferredTrigger, FoundRow, FragmentKeys, FragmentRef, FragmentVersion, LocalReplicas, OnConflict, ParentChanges,
    ReplicaAccess, RowRules, SharedLock, SnapshotAt, SnapshotId, SnapshotIds, TableLock, Transaction, TransactionInfo,
    TransactionState, UniqueLookup,
};
use atoll_ports::counters::TransactionCounters;
use atoll_ports::exchange::SharedViews;
use atoll_ports::interrupt::uninterruptible;
use atoll_ports::leaderless::SessionClock;
use atoll_ports::mailbox::ChannelCommand;
use atoll_ports::query::{SiteExpr, SiteQuery};
use atoll_ports::session::BatchStream;
use atoll_ports::shipping::{ShippedQuery, ShippedResult, ShippedTable};
use atoll_ports::site::{
    BranchOptions, COMMIT_IN_PROGRESS, LockMode, LockWait, LockedRow, ParticipantId, RangeScan, RowChange, RowStream,
    ScanFilter, ScanRequest,
};
use atoll_ports::task;
use atoll_protocol::locks::Mode;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

#[dyn_async]
impl Transaction for Txn {
    fn id(&self) -> u64 {
        self.branch_set.guest().map_or(self.id, |guest| guest.scope.transaction)
    }

    async fn public_id(&self) -> Result<u64> {
        self.wants_public_id.store(true, Ordering::Relaxed);
        id_order::public_id(self).await
    }

    fn has_public_id(&self) -> bool {
        self.wants_public_id.load(Ordering::Relaxed)
    }

    async fn mark_outcome_unknown(&self) -> Result<()> {
        OutcomeGuard::new(self).before_commit(&Vec::new()).await
    }

    fn counters(&self) -> &TransactionCounters {
        &self.counters
    }

    fn row_version(&self) -> u32 {
        self.row_version.get()
    }

    fn options(&self) -> BranchOptions {
        BranchOptions { lock_timeout: self.lock_set.timeout.get(), read_only: self.is_read_only(), ..self.options }
    }

    fn catalog(&self) -> Arc<Catalog> {
        self.catalog_state.lock().definitions.catalog.clone()
    }

    fn latest_catalog(&self) -> Arc<Catalog> {
        self.catalog_view().with_latest(|latest, _| latest.catalog.clone())
    }

    fn set_single_read(&self) {
        self.branch_set.set_single_read();
    }

    fn set_single_write(&self) {
        self.branch_set.set_single_write();
    }

    fn attach_session(&self, session: &Arc<SessionClock>, request_id: Option<&str>) {
        self.leaderless_state.lock().attach_session(session, request_id);
    }

    async fn begin_statement(&self) -> Result<()> {
        self.statements().begin().await
    }

    async fn fix_snapshot(&self) -> Result<()> {
        timestamp::fix(self).await
    }

    async fn pin_snapshots(&self, sites: &[SiteId]) -> Result<()> {
        timestamp::pin(self, sites).await
    }

    fn has_fixed_snapshot(&self) -> bool {
        self.options.isolation != atoll_ports::site::Isolation::ReadCommitted && timestamp::has_snapshot(self)
    }

    fn has_earlier_snapshot(&self) -> bool {
        self.snapshot_state.current().is_some_and(|snapshot| snapshot.is_adopted())
    }

    async fn set_snapshot(&self, at: SnapshotAt) -> Result<()> {
        timestamp::adopt(self, at).await
    }

    async fn export_snapshot(&self) -> Result<SnapshotId> {
        timestamp::export(self).await
    }

    async fn snapshot_ids(&self, database: atoll_model::DatabaseId) -> Result<Arc<SnapshotIds>> {
        id_order::describe_snapshot(self, database).await
    }

    fn can_use_index(&self, table: atoll_model::RelationId, index: IndexId) -> bool {
        self.options.isolation == atoll_ports::site::Isolation::ReadCommitted
            || self.catalog_view().can_use_index(table, index)
    }

    fn global_index(&self, table: &Arc<Table>, index: Option<IndexId>) -> Option<EntryTable> {
        // A cached result depends on the versions of the table's own fragments.
        if self.usage().is_recording() { None } else { self.catalog_view().readable_entries(table, index) }
    }

    fn earlier_layout(&self, table: &Arc<Table>) -> Option<Arc<Table>> {
        if self.options.read_only { self.catalog_view().earlier_layout(table) } else { None }
    }

    fn set_reads_announced(&self, are_announced: bool) {
        self.snapshots().set_reads_announced(are_announced);
    }

    fn attach_private(&self, objects: &Arc<atoll_ports::cluster::PrivateObjects>) {
        if self.private_objects.set(objects.clone()).is_ok() {
            self.catalog_state.lock().add_private(objects);
        }
    }

    async fn preview(&self, commands: Vec<CatalogCommand>) -> Result<Option<Catalog>> {
        self.schema().preview(&commands).await
    }

    async fn lock_footprint(&self, footprint: &atoll_model::Footprint) -> Result<bool> {
        let has_switched = self.locker().lock_statement(footprint).await?;
        if has_switched {
            self.statements().begin().await?;
        }
        Ok(has_switched)
    }

    async fn apply(&self, command: CatalogCommand) -> Result<()> {
        self.apply_as(command, None).await
    }

    async fn apply_as(&self, command: CatalogCommand, owner: Option<String>) -> Result<()> {
        let spreads_parent = schema::unspread_parent(&self.catalog(), &command).is_some();
        // Pending checks refer to their constraints by name and to fragments, and hold values of the current types.
        if spreads_parent || schema::invalidates_deferred_checks(&command) {
            self.deferred().check_all_deferred().await?;
        }
        if spreads_parent {
            Box::pin(spread::spread_parent(self.schema(), self.target_fill(), &command)).await?;
        }
        if let CatalogCommand::AlterTable { table, change: TableChange::AddRowVersion(_) } = &command {
            if !self.catalog().schemas().is_temporary(table.schema()) {
                Box::pin(id_order::separate(&self.node)).await?;
            }
            Box::pin(outcomes::ensure_id(self)).await?;
        }
        self.schema().change_catalog_as(command, owner.as_deref()).await
    }

    async fn lock_definitions(&self, tables: &[Arc<Table>]) -> Result<()> {
        self.locker().lock_undeclared().await?;
        for table in tables {
            self.locker().acquire_table_lock(table.id, TableLock::Exclusive).await?;
            self.replica_sync().converge_replicas(table, None).await?;
        }
        self.statements().begin().await
    }

    async fn build_external_index(&self, table: &Arc<Table>, index: IndexId) -> Result<()> {
        self.lock_table(table, TableLock::Write).await?;
        self.storage().build_external_index(table, index).await
    }

    async fn lock_sequence(&self, sequence: atoll_model::RelationId) -> Result<()> {
        self.locker().acquire_table_lock(sequence, TableLock::Write).await
    }

    async fn check_sees_all_rows(&self, table: &Arc<Table>) -> Result<()> {
        schema::visibility::check_sees_all_rows(&self.branches(), table).await
    }

    async fn wait_for_writers(&self, table: atoll_model::RelationId) -> Result<()> {
        self.locker().wait_for_writers(table).await
    }

    async fn lock_table(&self, table: &Arc<Table>, lock: TableLock) -> Result<()> {
        self.locker().acquire_table_lock(table.id, lock).await?;
        // The checks of foreign keys would notice this only after the statement can no longer start again.
        if lock == TableLock::Write && self.options.isolation == atoll_ports::site::Isolation::ReadCommitted {
            self.catalog_view().check_parents(table).map_err(Error::before_any_effect)?;
        }
        if lock == TableLock::Write && !table.global_indexes.is_empty() {
            Box::pin(self.writer().lock_entry_tables(table)).await?;
        }
        if lock == TableLock::Write && !self.public_id.initialized() && self.may_write_versions(table) {
            Box::pin(outcomes::ensure_id(self)).await?;
        }
        self.catalog_view().check_current(table).map_err(Error::before_any_effect)
    }

    async fn lock_table_shared(&self, table: &Arc<Table>, lock: SharedLock, no_wait: bool) -> Result<()> {
        self.require_own_node()?;
        self.locker().lock_shared(table.id, lock, no_wait).await?;
        self.catalog_view().check_current(table).map_err(Error::before_any_effect)
    }

    fn try_lock_for_reading(&self, relation: atoll_model::RelationId) -> bool {
        lock_set::try_lock(&self.node, &self.lock_set, Access::Read(relation))
    }

    async fn lock_for_reading(&self, relation: atoll_model::RelationId) -> Result<()> {
        if self.try_lock_for_reading(relation) {
            return Ok(());
        }
        self.require_own_node()?;
        self.locker().pass_gates(Access::Read(relation)).await
    }

    async fn exclude_readers(&self, relation: atoll_model::RelationId, no_wait: bool) -> Result<()> {
        self.require_own_node()?;
        self.locker().exclude_readers(relation, no_wait).await
    }

    async fn get(&self, fragment: &FragmentRef, key: &[Value]) -> Result<Option<Row>> {
        self.reader().get(fragment, key, ColumnMask::ALL, ColumnMask::ALL).await
    }

    async fn get_columns(
        &self,
        fragment: &FragmentRef,
        key: &[Value],
        needed: ColumnMask,
        projection: ColumnMask,
    ) -> Result<Option<Row>> {
        self.reader().get(fragment, key, needed, projection).await
    }

    async fn get_single_row(&self, fragment: &FragmentRef, key: &[Value], columns: &[usize]) -> Result<Option<Row>> {
        self.reader().get_single_row(fragment, key, columns).await
    }

    fn scan(&self, fragment: &FragmentRef, request: ScanRequest) -> Result<(SiteId, BatchStream)> {
        self.reader()
            .scan_replica(fragment, request, ColumnMask::ALL, |branch, replica, request| branch.scan(replica, request))
    }

    fn scan_rows(&self, fragment: &FragmentRef, request: ScanRequest, needed: ColumnMask) -> Result<RowStream> {
        let reader = self.reader();
        Ok(reader
            .scan_replica(fragment, request, needed, |branch, replica, request| branch.scan_rows(replica, request))?
            .1)
    }

    fn scan_ranges(&self, table: &Arc<Table>, site: SiteId, scan: RangeScan, needed: ColumnMask) -> Result<RowStream> {
        self.reader().scan_ranges(table, site, scan, needed)
    }

    fn scan_filtered(&self, fragment: &FragmentRef, request: ScanRequest, filter: ScanFilter) -> Result<BatchStream> {
        let (_, batches) =
            self.reader().scan_replica(fragment, request, ColumnMask::ALL, move |branch, replica, request| {
                branch.scan_filtered(replica, request, filter)
            })?;
        Ok(batches)
    }

    fn query(&self, site: SiteId, query: SiteQuery) -> Result<BatchStream> {
        self.reader().query_replicas(site, query)
    }

    fn site_for_read(&self, fragment: &FragmentRef) -> SiteId {
        let site = self.reader().choose_replica(&fragment.table, fragment.position).unwrap_or(SiteId(0));
        self.snapshots().announce(site);
        site
    }

    fn is_remote(&self, site: SiteId) -> bool {
        local_replicas::is_remote(self, site)
    }

    fn local_replicas(&self, groups: &[SiteId]) -> LocalReplicas {
        local_replicas::state(self, groups)
    }

    async fn use_local_replicas(&self, groups: &[SiteId]) -> Result<bool> {
        local_replicas::open(self, groups).await
    }

    fn view_node(&self, fragment: &FragmentRef) -> Option<NodeId> {
        views::predict_node(&self.reader(), fragment, self.site_for_read(fragment))
    }

    async fn share_views(&self, fragments: &[FragmentRef], plan_format: &str) -> Result<Arc<dyn SharedViews>> {
        views::share(&self.reader(), fragments, plan_format).await
    }

    async fn run_shipped(&self, site: SiteId, tables: &[ShippedTable], query: &ShippedQuery) -> Result<ShippedResult> {
        super::shipping::run(self, site, tables, query).await
    }

    fn can_ship_call(&self, site: SiteId) -> bool {
        super::calls::can_lend(self, site)
    }

    async fn ship_call(
        &self,
        site: SiteId,
        relations: &[atoll_model::RelationId],
        statement: CallStatement,
        commit: Option<CallCommit>,
    ) -> Result<Option<CallOutcome>> {
        super::calls::ship(self, site, relations, statement, commit).await
    }

    fn require_own_node(&self) -> Result<()> {
        self.branch_set.guest().map_or(Ok(()), |guest| Err(guest.decline()))
    }

    fn take_replica_accesses(&self) -> Vec<ReplicaAccess> {
        self.usage().take_used_replicas()
    }

    fn is_waiting_for_lock(&self) -> bool {
        let is_lock_owner = |owner: &u64| *owner != COMMIT_IN_PROGRESS;
        self.lock_set.awaits_cluster_lock()
            || !self.node.table_locks.blockers(self.id).is_empty()
            || self.branch_set.all().iter().any(|(_, branch)| branch.blocked_by().iter().any(is_lock_owner))
    }

    fn start_recording_reads(&self) {
        self.usage().start_recording();
    }

    fn recorded_reads(&self) -> Vec<FragmentRef> {
        self.usage().recorded_fragments()
    }

    async fn versions(&self, fragments: &[FragmentRef]) -> Result<Option<Vec<FragmentVersion>>> {
        self.reader().versions_of(fragments).await
    }

    async fn lock(
        &self,
        fragment: &FragmentRef,
        keys: &[Vec<Value>],
        mode: LockMode,
        wait: LockWait,
    ) -> Result<Vec<LockedRow>> {
        self.lock_columns(fragment, keys, mode, wait, ColumnMask::ALL).await
    }

    async fn lock_columns(
        &self,
        fragment: &FragmentRef,
        keys: &[Vec<Value>],
        mode: LockMode,
        wait: LockWait,
        needed: ColumnMask,
    ) -> Result<Vec<LockedRow>> {
        // Row locks are valid only as long as their replica is not replaced. The table lock prevents that replacement.
        self.locker().acquire_table_lock(fragment.table.id, TableLock::Write).await?;
        self.catalog_view().check_locks(&fragment.table, fragment.position)?;
        let locker = self.row_locks();
        let lock = pin!(locker.lock_rows(&fragment.table, fragment.position, keys, mode, wait, needed));
        self.node.deadlocks().with_deadlock_detection(self.id, lock).await
    }

    async fn lock_single_row(
        &self,
        fragment: &FragmentRef,
        key: &[Value],
        mode: LockMode,
        wait: LockWait,
        needed: ColumnMask,
    ) -> Result<Option<Row>> {
        super::single_row_lock::run(self, fragment, key, mode, wait, needed).await
    }

    async fn lock_in_fragments(
        &self,
        table: &Arc<Table>,
        sets: &[FragmentKeys],
        mode: LockMode,
        needed: ColumnMask,
    ) -> Result<Vec<LockedRow>> {
        self.locker().acquire_table_lock(table.id, TableLock::Write).await?;
        sets.iter().try_for_each(|(position, _)| self.catalog_view().check_locks(table, *position))?;
        self.node
            .deadlocks()
            .with_deadlock_detection(self.id, self.row_locks().lock_in_fragments(table, sets, mode, needed))
            .await
    }

    async fn try_find_unique(
        &self,
        table: &Arc<Table>,
        lookups: &[UniqueLookup],
        action: OnConflict,
        needed: ColumnMask,
    ) -> Result<Option<Vec<FoundRow>>> {
        let locker = self.row_locks();
        self.node
            .deadlocks()
            .with_deadlock_detection(self.id, locker.try_find_unique(table, lookups, action, needed))
            .await
    }

    async fn find_unique(
        &self,
        table: &Arc<Table>,
        index: Option<IndexId>,
        values: &[Value],
    ) -> Result<Option<(usize, Row)>> {
        let locker = self.row_locks();
        let needed = ColumnMask::ALL;
        let lookup = ConflictLookup { table, index, values, row_lock: None, keeps_locks: index.is_none(), needed };
        self.node.deadlocks().with_deadlock_detection(self.id, locker.find_conflict(lookup)).await
    }

    async fn find_conflict(
        &self,
        table: &Arc<Table>,
        index: Option<IndexId>,
        values: &[Value],
        action: OnConflict,
        needed: ColumnMask,
    ) -> Result<FoundRow> {
        let locker = self.row_locks();
        let row_lock = locker.row_lock(action, index.is_some());
        if row_lock.is_some() {
            self.locker().acquire_table_lock(table.id, TableLock::Write).await?;
        }
        let lookup = ConflictLookup { table, index, values, row_lock, keeps_locks: locker.keeps_locks(action), needed };
        self.node.deadlocks().with_deadlock_detection(self.id, locker.find_conflict(lookup)).await
    }

    async fn find_excluding(
        &self,
        table: &Arc<Table>,
        exclusion: &atoll_model::Exclusion<'_>,
        row: &[Value],
    ) -> Result<Option<(usize, Row)>> {
        let search = super::constraints::exclusion::ConflictSearch { row_locks: self.row_locks(), table, exclusion };
        self.node.deadlocks().with_deadlock_detection(self.id, search.find(row)).await
    }

    async fn place(&self, table: &Arc<Table>, row: &[Value]) -> Result<usize> {
        self.placement().place_in_snapshot(table, row).await
    }

    async fn write(&self, table: &Arc<Table>, changes: Vec<RowChange>) -> Result<()> {
        if let Some(position) = table.row_version_position() {
            self.prepare_write(id_order::highest_version(inserted_rows(&changes), position)).await?;
        }
        let writer = self.writer();
        let call = pin!(writer.write_rows(table, changes));
        self.node.deadlocks().with_deadlock_detection(self.id, call).await
    }

    async fn load(&self, fragment: &FragmentRef, rows: Vec<Row>) -> Result<()> {
        if let Some(position) = fragment.table.row_version_position() {
            self.prepare_write(id_order::highest_version(rows.iter(), position)).await?;
        }
        self.node.deadlocks().with_deadlock_detection(self.id, self.writer().load_rows(fragment, rows)).await
    }

    async fn write_index_values(&self, table: &Arc<Table>, changes: Vec<RowChange>) -> Result<()> {
        let mut writer = self.writer();
        writer.capture.is_hidden = true;
        writer.builds_index = true;
        self.node.deadlocks().with_deadlock_detection(self.id, writer.write_images(table, changes)).await
    }

    fn set_copy_targets(&self, tables: Vec<atoll_model::RelationId>) {
        self.capture_state.lock().copy_targets = tables;
    }

    async fn log_truncation(
        &self,
        table: &Arc<Table>,
        partition: usize,
        cascades: bool,
        restarts_identity: bool,
    ) -> Result<()> {
        self.capture().record_truncation(table, partition, cascades, restarts_identity).await
    }

    async fn log_message(&self, message: atoll_ports::slots::LogicalMessage) -> Result<()> {
        self.require_own_node()?;
        let stream = self.latest_catalog().logging().stream().map(|table| table.id);
        if let Some(table) = stream {
            if self.is_read_only() {
                let message = "cannot emit a transactional message in a read-only transaction";
                return Err(Error::new(ErrorKind::ReadOnlyTransaction, message));
            }
            self.locker().acquire_table_lock(table, TableLock::Write).await?;
        }
        self.capture().record_message(stream, message).await
    }

    async fn write_with(
        &self,
        table: &Arc<Table>,
        changes: Vec<RowChange>,
        rules: Option<&dyn RowRules>,
    ) -> Result<()> {
        if let Some(position) = table.row_version_position() {
            self.prepare_write(id_order::highest_version(inserted_rows(&changes), position)).await?;
        }
        let writer = self.writer().with_rules(rules);
        let call = pin!(writer.write_rows(table, changes));
        self.node.deadlocks().with_deadlock_detection(self.id, call).await
    }

    fn postpone_self_references(&self, table: &Table) {
        self.deferred_state.lock().postpone_self_references(table.id);
    }

    fn tolerate_transient_conflicts(&self) {
        self.deferred_state.lock().tolerate_transient_conflicts();
    }

    async fn check_self_references(&self, table: &Table) -> Result<()> {
        self.node.deadlocks().with_deadlock_detection(self.id, self.deferred().check_self_references(table)).await
    }

    async fn complete_writes(&self, postponed: Vec<ParentChanges>, rules: &dyn RowRules) -> Result<()> {
        let writer = self.writer().with_rules(Some(rules));
        self.node.deadlocks().with_deadlock_detection(self.id, writer.complete_writes(postponed)).await
    }

    fn defer_trigger(&self, trigger: DeferredTrigger) -> Result<bool> {
        let is_deferred = self.deferred_state.lock().defers_trigger(&trigger);
        if is_deferred { self.trigger_events.lock().push(trigger).map(|()| true) } else { Ok(false) }
    }

    fn has_deferred_triggers(&self) -> bool {
        self.trigger_events.is_used_and(|events| events.has_pending())
    }

    fn deferred_trigger_tables(&self) -> Vec<atoll_model::RelationId> {
        self.trigger_events.lock().pending_tables()
    }

    fn take_deferred_triggers(&self, all: bool) -> Vec<DeferredTrigger> {
        let deferred = self.deferred_state.lock();
        self.trigger_events.lock().take(|trigger| all || !deferred.defers_trigger(trigger))
    }

    fn failed_replica_site(&self) -> Option<SiteId> {
        self.branch_set.failed_site()
    }

    async fn update_row(
        &self,
        fragment: &FragmentRef,
        key: &[Value],
        set: &[(usize, SiteExpr)],
    ) -> Result<Option<bool>> {
        if !write::can_update_at_site(&self.node, fragment, set)? {
            return Ok(None);
        }
        // Updates of local rows have returned above, and need no room for this future.
        Box::pin(async {
            let writer = self.writer();
            let update = pin!(writer.update_at_site(fragment, key, set));
            self.node.deadlocks().with_deadlock_detection(self.id, update).await
        })
        .await
    }

    fn queue_channel_command(&self, command: ChannelCommand) -> Result<()> {
        self.require_own_node()?;
        if !matches!(command, ChannelCommand::Unlisten(..)) {
            self.node.role.check_majority()?;
        }
        self.channel_commands.lock().push(command)
    }

    fn set_lock_timeout(&self, timeout: std::time::Duration) {
        if self.lock_set.timeout.set(timeout) {
            self.branch_set.all().iter().for_each(|(_, branch)| branch.set_lock_timeout(timeout));
        }
    }

    fn set_read_only(&self, is_read_only: bool) {
        self.is_read_only.store(is_read_only || self.options.read_only, Ordering::Relaxed);
    }

    fn savepoint(&self) -> u64 {
        self.branch_set.savepoint();
        let savepoint = Savepoint {
            deferred: self.deferred_state.lock().savepoint(),
            triggers: self.trigger_events.lock().savepoint(),
            capture: self.capture_state.lock().clone(),
            outgoing: self.outgoing.lock().savepoint(),
            channel_commands: self.channel_commands.lock().savepoint(),
            catalog: self.catalog_state.lock().clone(),
        };
        let mut savepoints = self.savepoints.lock();
        savepoints.push(savepoint);
        savepoints.len() as u64 - 1
    }

    fn release(&self, savepoint: u64) {
        self.branch_set.release(savepoint as usize);
        self.savepoints.lock().truncate(savepoint as usize);
    }

    fn rollback_to(&self, savepoint: u64) {
        self.parent_cache.lock().clear();
        self.leaderless().discard_pending_catch_up();
        let savepoint_index = savepoint as usize;
        self.branch_set.rollback_to(savepoint_index);
        let mut savepoints = self.savepoints.lock();
        savepoints.truncate(savepoint_index + 1);
        let Some(savepoint) = savepoints.get(savepoint_index) else { return };
        self.deferred_state.lock().rollback_to(savepoint.deferred.clone());
        self.trigger_events.lock().rollback_to(savepoint.triggers);
        self.capture_state.lock().clone_from(&savepoint.capture);
        self.outgoing.lock().rollback_to(savepoint.outgoing);
        self.channel_commands.lock().rollback_to(savepoint.channel_commands);
        self.catalog_state.lock().rollback_to(&savepoint.catalog, &self.node);
    }

    fn has_writes(&self) -> bool {
        self.catalog_state.lock().ddl.as_ref().is_some_and(CatalogOverlay::has_run_ddl) || self.branch_set.has_writes()
    }

    fn has_attempted_writes(&self) -> bool {
        self.has_writes() || self.capture_state.lock().has_begun()
    }

    fn written_default_groups(&self) -> Vec<SiteId> {
        let catalog = self.node.catalog.current.load();
        let written = self.branch_set.all().into_iter().filter(|(_, branch)| branch.has_writes());
        written
            .map(|(participant, _)| SiteId(participant.0))
            .filter(|site| catalog.sites().is_default_group(*site))
            .collect()
    }

    fn take_broker_rows(&self) -> Option<(Arc<Table>, Vec<Row>)> {
        self.outgoing.if_used(|events| events.take())?
    }

    fn has_events(&self) -> bool {
        self.has_events.load(Ordering::Relaxed)
    }

    async fn set_constraints(&self, names: Option<&[RelationName]>, deferred: bool) -> Result<()> {
        self.node.deadlocks().with_deadlock_detection(self.id, self.deferred().set_deferred(names, deferred)).await
    }

    fn end_if_read_only(&self) -> bool {
        // An external database may fail the commit of a reader.
        let is_embedded = |participant: ParticipantId| match self.node.role.term {
            Some(_) => self.node.sites.is_timestamped_group(participant),
            None => self.node.coordinator.is_home(participant),
        };
        // Deferred checks, triggers and outgoing events stem from writes, which lock their tables.
        let is_read_only = self.options.isolation != atoll_ports::site::Isolation::Serializable
            && self.lock_set.table_locks.lock().is_empty()
            && !self.has_public_id()
            && self.catalog_state.lock().ddl.is_none()
            && !self.channel_commands.is_used_and(|commands| !commands.is_empty())
            && !self.leaderless_state.lock().has_used_replicas()
            && self.branch_set.has_only_read_at(is_embedded);
        if is_read_only {
            self.rollback();
        }
        is_read_only
    }

    async fn commit(&self) -> Result<Timestamp> {
        if self.has_deferred_triggers() {
            self.rollback();
            return Err(Error::internal("deferred triggers were not fired before commit"));
        }
        if self.take_broker_rows().is_some() {
            self.rollback();
            return Err(Error::internal("outgoing broker events were not sent before commit"));
        }
        if let Err(error) = self
            .node
            .deadlocks()
            .with_deadlock_detection(self.id, self.deferred().check_all_deferred())
            .await
            .and(self.leaderless().check_write_quorums())
        {
            self.rollback();
            return Err(error);
        }
        self.locker().lock_for_commit().await.inspect_err(|_| self.rollback())?;
        let needs_xid = self.capture_state.lock().needs_xid();
        if needs_xid {
            Box::pin(outcomes::ensure_id(self)).await.inspect_err(|_| self.rollback())?;
        }
        uninterruptible(pin!(self.commit_checked())).await.map_err(report_unknown_outcome)
    }

    async fn prepare(&self, gid: &str, owner: &str, database: atoll_model::DatabaseId) -> Result<()> {
        self.node.deadlocks().with_deadlock_detection(self.id, self.deferred().check_all_deferred()).await?;
        super::prepared::prepare(self, gid, owner, database).await.map_err(report_unknown_outcome)
    }

    fn rollback(&self) {
        let Some((branches, ddl)) = self.finish() else { return };
        outcomes::record_rollback(self);
        for (_, branch) in branches {
            branch.rollback();
        }
        self.release(ddl);
    }
}

impl Txn {
    /// Inserts entries of a global index, and deletes locked ones. The caller must have locked the indexed table.
    pub(crate) async fn apply_entries(&self, entries: &EntryTable, changes: Vec<RowChange>) -> Result<()> {
        self.node.deadlocks().with_deadlock_detection(self.id, self.writer().apply_entries(entries, changes)).await
    }

    /// Returns true if a write to a table may store an `xmin`, there or through a foreign key.
    fn may_write_versions(&self, table: &Table) -> bool {
        let catalog = self.node.catalog.current.load();
        table.row_version_position().is_some()
            || (catalog.tags().any(Tag::Versioned) && catalog.tags().references_to(table.id).next().is_some())
    }

    /// Precedes a write to a table with versions. `restored` is the highest version that the rows already have, or 0.
    async fn prepare_write(&self, restored: u64) -> Result<()> {
        if !self.public_id.initialized() {
            Box::pin(outcomes::ensure_id(self)).await?;
        }
        if restored > 0 && restored != u64::from(self.row_version.get()) {
            Box::pin(id_order::pass_version(&self.node, restored)).await?;
        }
        Ok(())
    }

    /// Commits a transaction that has passed its deferred checks.
    async fn commit_checked(&self) -> Result<Timestamp> {
        let (mut branches, ddl) = self.finish().ok_or_else(Error::transaction_ended)?;
        let private =
            PrivateCommit::split_off(&self.catalog_view(), self.options.isolation, &mut branches, ddl.as_ref());
        let has_ddl = ddl.as_ref().is_some_and(CatalogOverlay::has_changes);
        let has_writes = has_ddl || branches.iter().any(|(_, b)| b.has_writes());
        let mut outcome = OutcomeGuard::new(self);
        let pending = outcomes::begin_commit(self);
        if let Err(error) = outcome.before_commit(&branches).await {
            outcomes::record_rollback(self);
            branches.iter().for_each(|(_, branch)| branch.rollback());
            self.release(ddl);
            return outcome.check(Err(error));
        }
        let commands = self.channel_commands.if_used(|commands| commands.take()).unwrap_or_default();
        let result = if commands.is_empty() {
            self.committer().commit_branches(branches, ddl).await
        } else {
            // The task delivers the notifications even if the client stops waiting for the commit.
            let txn = self.this.upgrade().ok_or_else(Error::transaction_ended)?;
            let task = task::spawn_unboxed(async move {
                let cluster = txn.node.role.term.as_deref().map(|term| (term, txn.node.coordinator.me()));
                txn.node.notifications.commit(txn.committer().commit_branches(branches, ddl), commands, cluster).await
            });
            task.write_result().await
        };
        match pending {
            // In a cluster, the commit of the home site returns no timestamp of the service.
            Some(pending) if has_ddl && result.is_ok() && self.node.role.term.is_some() => {
                Box::pin(outcomes::end_by_now(&self.node, pending)).await
            }
            Some(pending) => pending.end(outcomes::ending_of(&self.node, &result, has_writes)),
            None => {}
        }
        let timestamp = outcome.check(result)?;
        if let Some(private) = private {
            Box::pin(private.complete()).await?;
        }
        self.leaderless().await_write_quorums(has_writes).await?;
        outcome.record_commit();
        Ok(timestamp)
    }
}

fn inserted_rows(changes: &[RowChange]) -> impl Iterator<Item = &Row> {
    changes.iter().filter_map(|change| if let RowChange::Insert(row) = change { Some(row) } else { None })
}

/// Gives SQLSTATE 40003 to every error after which the transaction may have committed. Clients retry after the others.
fn report_unknown_outcome(error: Error) -> Error {
    if error.outcome() == Outcome::Determinate || error.kind() == ErrorKind::StatementCompletionUnknown {
        return error;
    }
    atoll_protocol::commit::outcome_unknown().detail(error.message().to_owned())
}

impl ActiveTransaction for Txn {
    fn number(&self) -> u64 {
        self.id
    }

    fn open_branches(&self) -> BranchList {
        self.branch_set.all()
    }

    fn commit_waits(&self) -> Vec<ParticipantId> {
        self.branch_set.commit_waits()
    }

    fn cluster_locks(&self) -> (Vec<term::ClusterLock>, Option<term::ClusterLock>) {
        let (mut held, awaited) = self.lock_set.cluster_locks();
        if self.catalog_view().holds_catalog_lock() {
            held.push((Resource::Catalog, Mode::Exclusive));
        }
        held.extend(self.locker().gate_locks());
        (held, awaited)
    }

    fn precedes(&self, access: Access, ticket: Ticket) -> bool {
        self.lock_set.accesses.lock().precedes(access, ticket)
    }

    fn is_yielding(&self) -> bool {
        self.is_yielding.load(Ordering::Relaxed)
    }

    fn catalog_version(&self) -> CatalogVersion {
        let exported = self.snapshot_state.timestamp.lock().exports.first().map(|first| first.catalog.version());
        let of_snapshot = self.snapshot_state.catalog.get().map(|earlier| earlier.0.version());
        let own = exported.or(of_snapshot).unwrap_or_else(|| self.catalog_state.lock().committed_version());
        self.snapshot_state.timestamp.lock().layout_version.map_or(own, |earlier| earlier.min(own))
    }

    fn oldest_snapshot(&self) -> Option<CommitTime> {
        self.snapshot_state.timestamp.lock().oldest
    }

    fn release_store_snapshot(&self) {
        timestamp::release_store_snapshot(self);
    }

    fn exported_snapshot(&self, number: u32) -> Option<ExportedSnapshot> {
        self.snapshot_state.timestamp.lock().exports.get(number.checked_sub(1)? as usize).cloned()
    }

    fn bypasses_log(&self, log: atoll_model::RelationId) -> bool {
        self.capture_state.lock().bypasses_log(log, &self.node.catalog.latest())
    }

    fn info(&self) -> TransactionInfo {
        let age = i64::try_from(self.started_at.elapsed().as_micros()).unwrap_or(i64::MAX);
        let participants = self.branch_set.all().iter().map(|(p, _)| self.node.coordinator.name_of(*p)).collect();
        TransactionInfo {
            id: Some(self.id),
            name: None,
            state: TransactionState::Active,
            participants,
            pending: vec![],
            started_at: Some(clock::now().saturating_sub(age)),
            isolation: Some(self.options.isolation),
            has_writes: self.has_writes(),
        }
    }
}
