//! The part of a session that its running statements can read and change.
//!
//! Invariant: only declared cursors hold result streams. A stream refers to the state, so the session closes its
//! cursors when it ends.

use super::advisory::AdvisoryLocks;
use super::assumed_roles::AssumedRoles;
use super::audit_state::SessionAudit;
use super::changed_rows::ChangedRows;
use super::cursors::{Cursor, OpenCursors};
use super::ddl_events::RunningDdl;
use super::extension_script::ExtensionScript;
use super::named::NamedStatements;
use super::new_graphs::NewGraphs;
use super::pending::PendingSettings;
use super::routines::RoutineCache;
use super::slots::SessionSlots;
use crate::settings::Settings;
use crate::shared::EngineShared;
use crate::shared::forecast::SharedForecast;
use crate::shared::temporary::TemporarySchema;
use crate::stats::LockWaits;
use atoll_model::{Error, ErrorKind, RelationId, Result};
use atoll_ports::calls::{SequenceDraws, SequenceValues};
use atoll_ports::cluster::Transaction;
use atoll_ports::connection::Addresses;
use atoll_ports::leaderless::SessionClock;
use atoll_ports::mailbox::Mailbox;
use atoll_ports::progress::RunningCommands;
use atoll_ports::rare_mutex::RareMutex;
use atoll_ports::scheduler::{RoleAccount, Slot};
use atoll_ports::session::{Canceller, Notice};
use atoll_ports::site::BranchOptions;
use atoll_ports::waits::Waits;
use atoll_query::access::{RandomGenerator, ShortAddresses};
use atoll_query::interrupt::Interrupt;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

/// The maximum number of allocations that a shipped call reports. Further ones leave a gap if it is declined.
const MAX_DRAWS: usize = 1 << 16;

/// The state that a session shares with its statements.
pub(crate) struct SessionState {
    pub(crate) shared: Arc<EngineShared>,
    /// Negative for an internal session.
    pub(crate) process_id: i32,
    /// The account of the role that has logged in. The guest of a shipped call has neither this nor `waits`.
    pub(crate) account: Option<Arc<RoleAccount>>,
    pub(crate) waits: Option<Arc<Waits>>,
    /// The role's slot that the session's bulk statements hold or wait for.
    pub(super) slot: Mutex<Weak<Slot>>,
    /// The ID of the latest transaction.
    pub(super) transaction_id: AtomicU64,
    /// Present for a wire protocol client.
    pub(crate) addresses: Mutex<Option<Addresses>>,
    pub(crate) audit: SessionAudit,
    pub(crate) canceller: Arc<Canceller>,
    /// Stops the computations of whichever statement is running.
    pub(crate) interrupt: Interrupt,
    pub(crate) mailbox: Arc<Mailbox>,
    pub(crate) commands: Arc<RunningCommands>,
    pub(crate) new_graphs: NewGraphs,
    pub(crate) clock: Arc<SessionClock>,
    pub(crate) advisory: AdvisoryLocks,
    pub(crate) slots: SessionSlots,
    pub(crate) roles: AssumedRoles,
    pub(crate) lock_waits: LockWaits,
    pub(crate) nesting: Arc<atoll_query::row::Nesting>,
    pub(crate) temporary: std::sync::OnceLock<TemporarySchema>,
    pub(crate) statements: Mutex<NamedStatements>,
    pub(crate) pending_settings: RareMutex<PendingSettings>,
    pub(crate) routine_cache: Arc<Mutex<RoutineCache>>,
    pub(crate) cursors: RareMutex<OpenCursors>,
    pub(crate) running_ddl: Mutex<Vec<RunningDdl>>,
    pub(crate) extension_script: ExtensionScript,
    /// The tables and IDs of the preparations that the transaction has begun, and must discard unless it commits them.
    pub(crate) preparations: RareMutex<Vec<(RelationId, u64)>>,
    /// The latest transaction that was warned of a large change after its DDL.
    pub(super) warned_transaction: RareMutex<Option<u64>>,
    pub(crate) changed_rows: ChangedRows,
    /// The size of the messages that routines have raised since the client last received notices.
    pub(crate) raised_bytes: AtomicUsize,
    /// The sum of the self times that `track_functions` has measured.
    pub(crate) tracked_micros: AtomicU64,
    /// The notices that have not been sent to the client yet.
    pub(crate) notices: RareMutex<Vec<Notice>>,
    pub(crate) sequences: Mutex<SequenceValues>,
    /// The values that a shipped call has drawn. If it is declined, the session's own attempt reuses them.
    pub(crate) draws: RareMutex<SequenceDraws>,
    /// The forecast for the running statement, which learns from its dynamic SQL.
    pub(crate) forecast: RareMutex<Option<Arc<SharedForecast>>>,
    pub(crate) random: Arc<RandomGenerator>,
    pub(crate) short_addresses: std::sync::OnceLock<Box<ShortAddresses>>,
}

impl SessionState {
    pub(crate) fn new(shared: &Arc<EngineShared>, process_id: i32, notices: Vec<Notice>) -> Self {
        let unsent = RareMutex::<Vec<Notice>>::default();
        if !notices.is_empty() {
            *unsent.lock() = notices;
        }
        let canceller = Arc::new(Canceller::default());
        SessionState {
            shared: shared.clone(),
            process_id,
            account: None,
            waits: None,
            slot: Mutex::default(),
            transaction_id: AtomicU64::new(0),
            addresses: Mutex::default(),
            audit: SessionAudit::default(),
            interrupt: Interrupt::new(canceller.clone()),
            canceller,
            mailbox: Arc::default(),
            commands: Arc::default(),
            new_graphs: NewGraphs::default(),
            clock: Arc::default(),
            nesting: Arc::default(),
            temporary: std::sync::OnceLock::new(),
            advisory: AdvisoryLocks::new(shared.cluster.clone()),
            slots: SessionSlots::new(shared.cluster.clone(), process_id),
            roles: AssumedRoles::default(),
            lock_waits: LockWaits::default(),
            statements: Mutex::default(),
            pending_settings: RareMutex::default(),
            routine_cache: Arc::default(),
            cursors: RareMutex::default(),
            running_ddl: Mutex::default(),
            extension_script: ExtensionScript::default(),
            preparations: RareMutex::default(),
            warned_transaction: RareMutex::default(),
            changed_rows: ChangedRows::default(),
            raised_bytes: AtomicUsize::new(0),
            tracked_micros: AtomicU64::new(0),
            notices: unsent,
            sequences: Mutex::default(),
            draws: RareMutex::default(),
            forecast: RareMutex::default(),
            random: Arc::default(),
            short_addresses: std::sync::OnceLock::new(),
        }
    }

    /// Sends a notice to the client, if the settings under which it was raised ask for its severity.
    pub(crate) fn notice(&self, settings: &Settings, notice: Notice) {
        if settings.sends(notice.severity) {
            self.notices.lock().push(notice);
        }
    }

    /// Removes and returns the notices that the client has not received.
    pub(crate) fn take_notices(&self) -> Vec<Notice> {
        let mut notices = self.mailbox.take_notices();
        self.notices.if_used(|later| notices.append(later));
        notices
    }

    /// Lets the client have the notices so far, without waiting for the end of the statement.
    pub(crate) fn flush_notices(&self) {
        let notices = std::mem::take(&mut *self.notices.lock());
        self.mailbox.send_notices(notices);
    }

    /// Sends a NOTICE that the client has requested with another setting, regardless of `client_min_messages`.
    pub(crate) fn requested_notice(&self, sqlstate: &'static str, message: String) {
        self.notices.lock().push(Notice::new("NOTICE", sqlstate, message));
    }

    /// Returns true if `set_config` or a routine has made changes that the session has not applied yet.
    pub(crate) fn has_pending_settings(&self) -> bool {
        self.pending_settings.is_used_and(|pending| pending.has_changes_since(0))
    }

    /// Returns the number of preparations that the transaction has begun.
    pub(crate) fn preparation_count(&self) -> usize {
        self.preparations.if_used(|preparations| preparations.len()).unwrap_or(0)
    }

    /// Adds the session's temporary schema to settings that predate it.
    pub(crate) fn add_temporary_schema(&self, settings: &mut Arc<Settings>) {
        if let Some(schema) = self.temporary.get().filter(|_| settings.identity().temporary_schema.is_none()) {
            Arc::make_mut(settings).set_temporary_schema(schema.name.clone());
        }
    }

    /// Returns the latest committed catalog, with the session's private objects.
    pub(crate) fn committed_catalog(&self) -> Arc<atoll_model::Catalog> {
        let catalog = self.shared.cluster.catalog();
        if let Some(schema) = self.temporary.get() { schema.objects.add_to(catalog) } else { catalog }
    }

    /// Ends the session if it has lost its private objects. Call it between loading a catalog and using it.
    pub(crate) fn check_private(&self) -> Result<()> {
        if !self.temporary.get().is_some_and(|schema| schema.objects.are_lost()) {
            return Ok(());
        }
        let error =
            Error::new(ErrorKind::AdminShutdown, "terminating connection because its temporary objects were lost")
                .detail("Their owner, schema or site no longer exists, or a commit of their changes has failed.");
        self.mailbox.close(error.clone());
        Err(error)
    }

    /// Begins a transaction that can use the session's private objects.
    pub(crate) fn begin(&self, options: BranchOptions) -> Arc<dyn Transaction> {
        let txn = self.shared.cluster.begin(options);
        self.transaction_id.store(txn.id(), Ordering::Relaxed);
        if let Some(schema) = self.temporary.get() {
            txn.attach_private(&schema.objects);
        }
        txn
    }

    /// Allocates consecutive values of a sequence, and returns the first.
    pub(super) async fn draw_values(&self, sequence: RelationId, count: u32) -> Result<i64> {
        let is_shipped = self.interrupt.is_shipped();
        if !is_shipped && self.draws.is_used_and(|draws| !draws.is_empty()) {
            let mut draws = self.draws.lock();
            match draws.pop_front() {
                Some((own, own_count, first)) if (own, own_count) == (sequence, count) => return Ok(first),
                _ => draws.clear(),
            }
        }
        let first = self.shared.cluster.sequences().next_values(sequence, count).await?;
        if is_shipped {
            let mut draws = self.draws.lock();
            if draws.len() < MAX_DRAWS {
                draws.push_back((sequence, count, first));
            }
        }
        Ok(first)
    }

    /// Forgets the values of `currval` and `lastval`.
    pub(crate) fn discard_sequences(&self) {
        *self.sequences.lock() = SequenceValues::default();
    }

    /// Lends an open cursor, without keeping the others locked.
    pub(crate) fn cursor(&self, name: &str) -> Result<tokio::sync::OwnedMutexGuard<Cursor>> {
        self.cursors.lock().get(name)
    }
}
