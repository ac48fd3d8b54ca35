//! The guard of one external database site. It checks and renews the site's ownership marker, a record stored on the
//! site that identifies the server using it, and decides whether the site may be used.
//!
//! Invariants: one check runs at a time, and a check can be cancelled at any point. Once a guard has detected another
//! running owner, it rejects all further use of the site.

use super::context::GuardContext;
use super::marker::{Comparison, MarkerRecord, OwnershipMarker};
use atoll_model::{Error, ErrorKind, Result, Site as Definition};
use atoll_ports::site::{PreparedName, Site, StoredOwnershipMarker};
use atoll_protocol::Gid;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Interval at which the owner renews its marker.
pub(super) const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);

/// The interval between checks while the site cannot be used.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Time for which a marker must stay unchanged before its owner is considered dead. Covers two renewals and the time
/// that an owner needs to reconnect after an outage of the site.
pub(super) const TAKEOVER_DELAY: Duration = Duration::from_secs(8);

/// Timeout for one check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(15);

/// Delay before retrying after the site's database user was denied permission to write the marker.
const DENIED_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Maximum number of attempts per check if the marker changes concurrently.
const MAX_CHECK_ATTEMPTS: usize = 3;

/// The result of the last check.
#[derive(Clone, Debug)]
pub(super) enum GuardStatus {
    /// The site may be used.
    Usable,
    /// No check has finished yet, or the guard is waiting to determine whether the previous owner is still running.
    Pending,
    /// The check failed, usually because the site is down.
    Failed(Error),
    /// The site holds prepared transactions that are newer than the data directory.
    Unresolved(Error),
    /// The site was emptied or restored, and the catalog does not record that yet.
    DataLost,
    /// The site is newer than the data directory, which must have been copied or restored. The replicas in the
    /// directory are not marked stale yet.
    Newer,
    /// Another server uses the site.
    OwnedByOther,
}

/// The reason for a check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CheckPurpose {
    /// Verifies the marker and leaves a current one unchanged. For callers with a short deadline.
    Inspect,
    /// Verifies the marker, and writes it only if this incarnation does not own the site yet.
    Verify,
    /// Like `Verify`, but fails if the marker cannot be read. For callers that overwrite or delete rows.
    Confirm,
    /// Writes the next marker.
    Renew,
    /// Writes a new marker after the site's data loss was recorded in the catalog.
    AcceptLoss,
    /// Takes over a newer site after the replicas in the data directory were marked stale.
    TakeOver,
    /// Writes the final marker of this incarnation.
    Release,
}

/// The last observed marker of a previous owner, and the time since which it has been unchanged.
struct Observation {
    count: u64,
    since: Instant,
    has_advanced: bool,
}

#[derive(Default)]
struct CheckState {
    /// Start time of the last finished check.
    last_check_started_at: Option<Instant>,
    /// The value of [`GuardContext::writer_epoch`] when the check started.
    writer_epoch: Option<u64>,
    /// True once this node has written a marker in that epoch.
    is_owner: bool,
    observation: Option<Observation>,
    denied_at: Option<Instant>,
}

/// Decides whether one site may be used.
pub(super) struct OwnershipGuard {
    pub(super) definition: Definition,
    /// A separate connection pool, so that busy transactions cannot delay a renewal.
    pub(super) probe: Arc<dyn Site>,
    /// Wakes the monitor, the background task that renews the marker.
    pub(super) wake: Notify,
    /// True once a monitor was started.
    pub(super) is_monitored: AtomicBool,
    /// False if the catalog places no replica directly on the site. Replica groups rebuild their own members.
    pub(super) has_replicas: AtomicBool,
    /// True if the catalog has tables that Atoll has created in the site's schema.
    pub(super) has_tables: AtomicBool,
    context: Arc<GuardContext>,
    status: Mutex<GuardStatus>,
    state: tokio::sync::Mutex<CheckState>,
    /// True if the site needs a marker. A site that is only read does not.
    needs_marker: AtomicBool,
    /// The value of `needs_marker` that the last check used. While the two differ, users of the site wait for a check.
    checked_needs_marker: AtomicBool,
    is_retired: AtomicBool,
}

impl OwnershipGuard {
    pub(super) fn new(context: Arc<GuardContext>, definition: Definition, probe: Arc<dyn Site>) -> OwnershipGuard {
        OwnershipGuard {
            definition,
            probe,
            wake: Notify::new(),
            is_monitored: AtomicBool::new(false),
            has_replicas: AtomicBool::new(true),
            has_tables: AtomicBool::new(false),
            context,
            status: Mutex::new(GuardStatus::Pending),
            state: tokio::sync::Mutex::default(),
            needs_marker: AtomicBool::new(false),
            checked_needs_marker: AtomicBool::new(false),
            is_retired: AtomicBool::new(false),
        }
    }

    pub(super) fn status(&self) -> GuardStatus {
        self.status.lock().clone()
    }

    /// Makes the guard create a marker if the site has none.
    pub(super) fn require_marker(&self) {
        if !self.needs_marker.swap(true, Ordering::Relaxed) {
            self.wake.notify_one();
        }
    }

    /// Stops writing markers.
    pub(super) fn retire(&self) {
        self.is_retired.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_retired(&self) -> bool {
        self.is_retired.load(Ordering::Relaxed)
    }

    /// Succeeds if the site may be used. Reuses the result of the last check if it was successful.
    pub(super) async fn admit(&self, site: &dyn Site) -> Result<()> {
        let is_checked = self.checked_needs_marker.load(Ordering::Relaxed) == self.needs_marker.load(Ordering::Relaxed);
        if is_checked && matches!(self.status(), GuardStatus::Usable) {
            return Ok(());
        }
        // Boxed to keep the future of every statement small.
        Box::pin(self.verify(site, CheckPurpose::Verify)).await
    }

    /// Succeeds if a new check finds that the site may be used. Waits while the guard is still determining whether the
    /// previous owner is running.
    pub(super) async fn verify(&self, site: &dyn Site, purpose: CheckPurpose) -> Result<()> {
        let name = &self.definition.name;
        loop {
            return match self.check(site, purpose).await {
                GuardStatus::Usable => Ok(()),
                GuardStatus::Pending | GuardStatus::Newer if self.is_retired() => {
                    Err(Error::site_outage(name, "is being closed"))
                }
                GuardStatus::Pending | GuardStatus::Newer => {
                    tokio::time::sleep(RETRY_INTERVAL).await;
                    continue;
                }
                GuardStatus::Failed(error) | GuardStatus::Unresolved(error) => Err(error),
                GuardStatus::DataLost => Err(Error::site_outage(name, "was emptied or restored from a backup")
                    .hint("Retry shortly. Its replicas are rebuilt from other sites where that is possible.")),
                GuardStatus::OwnedByOther => Err(Error::site_outage(name, "is in use by another server")
                    .detail("That server's data directory and this one are copies of each other.")
                    .hint("Stop the other server and restart this one, or use ALTER SITE to name another database.")),
            };
        }
    }

    /// Reads the marker through `site`, acts on it, and returns the new status.
    pub(super) async fn check(&self, site: &dyn Site, purpose: CheckPurpose) -> GuardStatus {
        let requested_at = Instant::now();
        let mut state = self.state.lock().await;
        let previous = self.status();
        let is_fresh = purpose == CheckPurpose::Verify
            && state.last_check_started_at.is_some_and(|started_at| started_at > requested_at);
        let is_retired = self.is_retired() && purpose != CheckPurpose::Release;
        if is_fresh || is_retired || matches!(previous, GuardStatus::OwnedByOther) {
            return previous;
        }
        let writer_epoch = self.context.writer_epoch();
        if state.writer_epoch != writer_epoch {
            *state = CheckState { writer_epoch, ..CheckState::default() };
        }
        let started_at = Instant::now();
        let needs_marker = self.needs_marker.load(Ordering::Relaxed);
        let outcome = tokio::time::timeout(CHECK_TIMEOUT, self.read_and_handle_marker(&mut state, site, purpose)).await;
        let status = match outcome.unwrap_or_else(|_| Err(self.unconfirmed_error("the check timed out"))) {
            Ok(status) => status,
            Err(error) if purpose == CheckPurpose::Confirm => return GuardStatus::Failed(error),
            // An error such as a full disk or an exhausted connection pool does not affect ownership.
            Err(_) if matches!(previous, GuardStatus::Usable) => GuardStatus::Usable,
            Err(error) => GuardStatus::Failed(error),
        };
        if purpose != CheckPurpose::Inspect {
            state.last_check_started_at = Some(started_at);
            self.checked_needs_marker.store(needs_marker, Ordering::Relaxed);
        }
        self.log_change(&previous, &status);
        if matches!(
            (&previous, &status),
            (GuardStatus::Usable, GuardStatus::DataLost) | (GuardStatus::Pending, GuardStatus::Newer)
        ) {
            self.wake.notify_one();
        }
        *self.status.lock() = status.clone();
        status
    }

    async fn read_and_handle_marker(
        &self,
        state: &mut CheckState,
        site: &dyn Site,
        purpose: CheckPurpose,
    ) -> Result<GuardStatus> {
        let name = self.context.marker_name(self.definition.id);
        let mut failure = self.unconfirmed_error("the coordinator has not claimed it");
        for _ in 0..MAX_CHECK_ATTEMPTS {
            let stored = match site.read_ownership_marker(&name).await {
                Ok(StoredOwnershipMarker::Present(text)) => Some(text),
                Ok(StoredOwnershipMarker::Absent) => None,
                // A standby's marker can lag by any amount. It is checked once the standby is promoted.
                Ok(StoredOwnershipMarker::Inaccessible) => {
                    state.observation = None;
                    return Ok(GuardStatus::Usable);
                }
                Err(error) if error.kind() == ErrorKind::SiteUnavailable => {
                    // The previous owner could not renew its marker during the outage either, so restart the wait for
                    // its marker to expire.
                    state.observation = None;
                    failure = error;
                    continue;
                }
                Err(error) => return Err(error),
            };
            if let Some(status) = self.handle_marker(state, site, purpose, stored.as_deref()).await? {
                return Ok(status);
            }
        }
        Ok(GuardStatus::Failed(failure))
    }

    /// Acts on the site's stored marker. Returns `None` if the marker must be read again.
    async fn handle_marker(
        &self,
        state: &mut CheckState,
        site: &dyn Site,
        purpose: CheckPurpose,
        stored: Option<&str>,
    ) -> Result<Option<GuardStatus>> {
        let GuardContext { holder, directory, is_replicated, .. } = *self.context;
        let name = &self.definition.name;
        // A corrupt marker is treated as missing.
        let site_marker: Option<OwnershipMarker> = stored.and_then(|text| serde_json::from_str(text).ok());
        let record = self.context.load(state.writer_epoch, self.definition.id).await?;
        let is_own = site_marker.is_some_and(|marker| marker.holder == holder);
        let comparison = match record.compare(site_marker) {
            Comparison::Ahead if is_own => Comparison::Current,
            other => other,
        };
        if state.writer_epoch.is_none() {
            return Ok((comparison == Comparison::Current).then_some(GuardStatus::Usable));
        }
        if state.is_owner && comparison == Comparison::Ahead {
            return Ok(Some(GuardStatus::OwnedByOther));
        }
        if !state.is_owner
            && record.owner_may_run(site_marker, directory, is_replicated)
            && let Some(status) = observe_previous_owner(&mut state.observation, site_marker)
        {
            return Ok(Some(status));
        }
        // ALTER SITE may have named the database of another cluster, whose tables a rebuild would overwrite.
        if comparison == Comparison::Behind
            && self.has_tables.load(Ordering::Relaxed)
            && let Err(error) = site.claim_schema().await
            && matches!(error.kind(), ErrorKind::ObjectInUse | ErrorKind::SiteUnavailable)
        {
            return Ok(Some(GuardStatus::Failed(error)));
        }
        match comparison {
            Comparison::Current => {
                let is_needed = site_marker.is_some() || self.needs_marker.load(Ordering::Relaxed);
                let is_due = match purpose {
                    CheckPurpose::Inspect => false,
                    CheckPurpose::Verify | CheckPurpose::Confirm => !state.is_owner,
                    CheckPurpose::Renew | CheckPurpose::AcceptLoss | CheckPurpose::TakeOver => true,
                    CheckPurpose::Release => state.is_owner,
                };
                if !is_needed
                    || !is_due
                    || state.denied_at.is_some_and(|denied_at| denied_at.elapsed() < DENIED_RETRY_DELAY)
                {
                    return Ok(Some(GuardStatus::Usable));
                }
            }
            Comparison::Behind if purpose != CheckPurpose::AcceptLoss && self.has_replicas.load(Ordering::Relaxed) => {
                return Ok(Some(GuardStatus::DataLost));
            }
            Comparison::Behind => self.require_marker(),
            Comparison::Ahead => {
                if let Some(error) = self.unresolved_transactions_error(site).await? {
                    return Ok(Some(GuardStatus::Unresolved(error)));
                }
                if purpose != CheckPurpose::TakeOver && self.has_replicas.load(Ordering::Relaxed) {
                    return Ok(Some(GuardStatus::Newer));
                }
                tracing::warn!(site = name, "the data directory is older than the site; taking the site over");
            }
        }
        let next = record.next(site_marker, holder, directory, purpose == CheckPurpose::Release);
        match self.write(state.writer_epoch, site, &record, (stored, site_marker), next).await {
            Ok(true) => state.is_owner = true,
            Ok(false) => return Ok(None),
            // The site is usable without a marker.
            Err(error) if error.kind() == ErrorKind::InsufficientPrivilege => {
                if state.denied_at.replace(Instant::now()).is_none() {
                    tracing::warn!(site = name, %error, "could not write the ownership marker; the site is not protected");
                }
            }
            Err(error) => tracing::debug!(site = name, %error, "could not write the ownership marker"),
        }
        Ok(Some(GuardStatus::Usable))
    }

    /// Replaces the site's marker. Returns false if the site no longer holds `stored`.
    async fn write(
        &self,
        writer_epoch: Option<u64>,
        site: &dyn Site,
        record: &MarkerRecord,
        (stored, site_marker): (Option<&str>, Option<OwnershipMarker>),
        next: OwnershipMarker,
    ) -> Result<bool> {
        let id = self.definition.id;
        let text = serde_json::to_string(&next)
            .map_err(|e| Error::internal(format!("could not encode ownership marker: {e}")))?;
        self.context.store(writer_epoch, id, &record.with_pending(site_marker, next)).await?;
        if !site.swap_ownership_marker(&self.context.marker_name(id), stored, &text).await? {
            return Ok(false);
        }
        // A regular renewal is recorded as confirmed during the next renewal. Confirm any other write now.
        if site_marker.is_none_or(|marker| next.count - marker.count > 1) {
            self.context.store(writer_epoch, id, &MarkerRecord::with_confirmed(next)).await?;
        }
        Ok(true)
    }

    /// Returns an error if the site holds prepared transactions of this Atoll database. An outdated data directory
    /// lacks their commit decisions, so presuming an abort could undo half of a committed transaction.
    async fn unresolved_transactions_error(&self, site: &dyn Site) -> Result<Option<Error>> {
        let parse = |name: &PreparedName| name.as_str().parse::<Gid>().ok();
        let is_own =
            |gid: &Gid| gid.transaction.cluster == self.context.cluster && gid.participant == site.participant();
        let prepared = site.in_doubt().await?;
        let Some(gid) = prepared.iter().filter_map(parse).find(is_own) else { return Ok(None) };
        let state = "has prepared transactions that are newer than the data directory";
        let error = Error::site_outage(&self.definition.name, state)
            .detail(format!("The outcome of transaction {} is unknown.", gid.transaction))
            .hint("List them in atoll.in_doubt, and end each with atoll.resolve_transaction().");
        Ok(Some(error))
    }

    fn unconfirmed_error(&self, cause: &str) -> Error {
        let message = format!("could not confirm ownership of site \"{}\": {cause}", self.definition.name);
        Error::new(ErrorKind::SiteUnavailable, message)
    }

    fn log_change(&self, previous: &GuardStatus, current: &GuardStatus) {
        let site = &self.definition.name;
        match (previous, current) {
            (GuardStatus::DataLost, GuardStatus::DataLost)
            | (GuardStatus::Unresolved(_), GuardStatus::Unresolved(_)) => {}
            (_, GuardStatus::DataLost) => tracing::error!(site, "the site was emptied or restored from a backup"),
            (_, GuardStatus::Unresolved(error)) => tracing::error!(site, %error, "the site needs an administrator"),
            (_, GuardStatus::OwnedByOther) => tracing::error!(
                site,
                "the site is in use by another server that runs on a copy of this data directory; not using it"
            ),
            _ => {}
        }
    }
}

/// Observes the marker of a previous owner. Returns `None` once that owner is considered dead.
fn observe_previous_owner(
    observation: &mut Option<Observation>,
    site_marker: Option<OwnershipMarker>,
) -> Option<GuardStatus> {
    let count = site_marker.map_or(0, |marker| marker.count);
    let last_observation =
        observation.get_or_insert_with(|| Observation { count, since: Instant::now(), has_advanced: false });
    // A single increment can be the last write of an owner that has since died.
    if count > last_observation.count && last_observation.has_advanced {
        return Some(GuardStatus::OwnedByOther);
    }
    if count != last_observation.count {
        *last_observation = Observation { count, since: Instant::now(), has_advanced: count > last_observation.count };
    }
    (last_observation.since.elapsed() < TAKEOVER_DELAY).then_some(GuardStatus::Pending)
}
