//! The coordinator's part of the slots: it changes the registry, and tells all nodes where the stream ends.
//!
//! Invariant: the registry is written under the coordinator's epoch, so a deposed coordinator changes nothing.

use super::registry::{Registry, has_ended};
use super::table::{Head, StreamTable};
use crate::cluster::term::wire::{SlotAction, SlotHolder, SlotRequest, term_ended};
use crate::shared::context::NodeContext;
use atoll_model::{Error, ErrorKind, Result, costly_invariant, runs_costly_checks};
use atoll_ports::slots::{Invalidation, SlotDefinition, SlotTotals};
use atoll_ports::task::{self, delay_point};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Mutex, Notify, OwnedMutexGuard, watch};
use tokio::time::{Instant, timeout_at};

/// The longest time that a reader's request waits for new changes.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// The longest wait for the merger. It is shorter than the timeout of a request to the coordinator.
const MERGE_TIMEOUT: Duration = Duration::from_secs(25);

/// The state of one epoch.
pub(super) struct SlotCoordinator {
    pub(super) node: Arc<NodeContext>,
    pub(super) epoch: u64,
    /// The stored registry, unless it has yet to be read or the last write has failed.
    registry: Arc<Mutex<Option<Registry>>>,
    /// The head, once the merger has taken over. It is also sent when a slot is invalidated.
    head: watch::Sender<Option<Head>>,
    /// Ends the merger's pause when a statement waits for the head.
    pub(super) head_awaited: Arc<Notify>,
    /// Wakes the retention job when a slot may have ended.
    pub(super) slot_ended: Arc<Notify>,
    /// The number of times that the merger has written chunks beyond the head.
    pub(super) partial_writes: AtomicU64,
}

impl SlotCoordinator {
    pub(super) fn new(node: Arc<NodeContext>, epoch: u64) -> Arc<SlotCoordinator> {
        let head = watch::Sender::new(None);
        Arc::new(SlotCoordinator {
            node,
            epoch,
            registry: Arc::default(),
            head,
            head_awaited: Arc::default(),
            slot_ended: Arc::default(),
            partial_writes: AtomicU64::new(0),
        })
    }

    /// Returns the head of the stream that the catalog has, if it is known.
    pub(super) fn head(&self) -> Option<Head> {
        let table = StreamTable::current(&self.node)?;
        let head = *self.head.borrow();
        head.filter(|head| head.table == table.id)
    }

    /// Announces a head that is durable, or the end of the stream.
    pub(super) fn publish(&self, head: Option<Head>) {
        self.head.send_if_modified(|known| std::mem::replace(known, head) != head);
    }

    /// Reads the registry, and stores it if `change` has succeeded in changing it.
    pub(super) async fn update<T>(&self, change: impl FnOnce(&mut Registry) -> Result<T>) -> Result<T> {
        let mut cached = self.registry.clone().lock_owned().await;
        let mut registry = self.load(&mut cached).await?;
        let earlier = runs_costly_checks().then(|| registry.clone());
        let result = change(&mut registry)?;
        if let Some(earlier) = earlier {
            registry.check_follows(&earlier);
        }
        self.store(cached, registry).await?;
        Ok(result)
    }

    async fn load(&self, cached: &mut Option<Registry>) -> Result<Registry> {
        if cached.is_none() {
            let branch = self.node.home.coordinator_branch(self.epoch).await?;
            *cached = Some(Registry::read(&*branch)?);
        }
        let mut registry = cached.clone().unwrap_or_default();
        registry.forget_departed(&self.node);
        Ok(registry)
    }

    async fn store(&self, mut cached: OwnedMutexGuard<Option<Registry>>, registry: Registry) -> Result<()> {
        if cached.as_ref() == Some(&registry) {
            return Ok(());
        }
        let branch = self.node.home.coordinator_branch(self.epoch).await?;
        registry.write(&*branch)?;
        // The lock outlasts a cancelled caller. The next one could otherwise miss this commit, and overwrite it.
        let commit = async move {
            let result = branch.commit().await.map(drop);
            *cached = result.is_ok().then_some(registry);
            result
        };
        task::spawn(commit).result().await
    }

    /// Durably invalidates the slots whose definition and position satisfy a condition.
    pub(super) async fn invalidate(
        &self,
        cause: Invalidation,
        applies: impl Fn(&SlotDefinition, u64) -> bool + Send,
    ) -> Result<()> {
        for slot in self.update(move |registry| Ok(registry.invalidate(cause, applies))).await? {
            tracing::warn!(%slot, ?cause, "invalidated a replication slot");
            self.head.send_modify(|_| {});
            self.slot_ended.notify_one();
        }
        Ok(())
    }

    /// Serves a request. See [`SlotRequest`] for the results.
    pub(super) async fn serve(&self, request: &SlotRequest) -> Result<u64> {
        match request {
            SlotRequest::End { is_current } => self.end(*is_current).await,
            SlotRequest::Slot { name, holder, action } => {
                // A node that has left the term has lost its slots, but may not know that yet.
                let explain = |error| if has_ended(&self.node, *holder) { term_ended() } else { error };
                self.act(name, *holder, action).await.map_err(explain)
            }
        }
    }

    async fn act(&self, name: &str, holder: SlotHolder, action: &SlotAction) -> Result<u64> {
        match action {
            SlotAction::Create(definition) => self.update(|slots| slots.create(definition, holder)).await?,
            SlotAction::Acquire => self.update(|slots| slots.acquire(name, holder)).await?,
            SlotAction::Pin => return self.pin(name, holder).await,
            SlotAction::Confirm(lsn, totals) => return self.confirm(name, holder, *lsn, *totals).await,
            SlotAction::Check => return self.update(|slots| slots.position(name, holder)).await,
            SlotAction::Await(after) => return self.await_changes(name, holder, *after).await,
            SlotAction::Release => {
                let release = |slots: &mut Registry| {
                    slots.release(name, holder);
                    Ok(())
                };
                self.update(release).await?;
                self.slot_ended.notify_one();
            }
            SlotAction::Remove => {
                self.update(|slots| slots.remove(name, holder)).await?;
                self.slot_ended.notify_one();
            }
        }
        Ok(0)
    }

    async fn pin(&self, name: &str, holder: SlotHolder) -> Result<u64> {
        self.end(true).await?;
        delay_point("slots: before a slot is pinned").await;
        // The head is read under the registry's lock, so that no trim has passed it.
        self.update(|slots| {
            let head = self.head().ok_or_else(not_merged_error)?;
            costly_invariant!(head.lsn <= slots.reserved, "the stream stays within the reserved positions");
            slots.pin(name, holder, head.lsn)?;
            slots.position(name, holder)
        })
        .await
    }

    async fn confirm(&self, name: &str, holder: SlotHolder, lsn: u64, totals: SlotTotals) -> Result<u64> {
        self.update(|slots| slots.position(name, holder)).await?;
        let end = self.end(false).await?;
        self.update(|slots| {
            slots.raise_totals(name, holder, totals)?;
            slots.confirm(name, holder, lsn.min(end))
        })
        .await
    }

    async fn await_changes(&self, name: &str, holder: SlotHolder, after: u64) -> Result<u64> {
        let deadline = Instant::now() + POLL_TIMEOUT;
        let mut heads = self.head.subscribe();
        loop {
            let end = self.head().map_or(after, |head| head.lsn);
            // The slot is checked second, because it is invalidated before the head passes a gap.
            self.update(|slots| slots.position(name, holder)).await?;
            if end > after || timeout_at(deadline, heads.changed()).await.is_err() {
                return Ok(end.max(after));
            }
        }
    }

    /// Returns the end of the stream. With `is_current`, waits until it has every commit that has obtained a stamp.
    ///
    /// # Errors
    /// `LockTimeout` if the merger is still copying a large transaction. The request can then be repeated.
    async fn end(&self, is_current: bool) -> Result<u64> {
        let deadline = Instant::now() + MERGE_TIMEOUT;
        let mut heads = self.head.subscribe();
        let mut last_commit = None;
        let partial_writes = self.partial_writes.load(Ordering::Relaxed);
        loop {
            if let Some(start) = self.next_stream_start().await? {
                return Ok(start);
            }
            // The merger takes a commit's stamp before its first head, which covers those of earlier coordinators.
            if let Some(head) = self.head()
                && (!is_current || head.stamp >= *last_commit.get_or_insert_with(|| self.node.commits.last_commit()))
            {
                return Ok(head.lsn);
            }
            self.node.commits.activity.notify_one();
            self.head_awaited.notify_one();
            tokio::select! {
                _ = heads.changed() => {}
                () = tokio::time::sleep(POLL_TIMEOUT / 10) => self.node.role.confirm_coordinator(self.epoch).await?,
            }
            if Instant::now() < deadline {
                continue;
            }
            if self.partial_writes.load(Ordering::Relaxed) == partial_writes {
                return Err(not_merged_error());
            }
            return Err(Error::new(ErrorKind::LockTimeout, "the change stream is still receiving a large transaction"));
        }
    }

    /// Returns the position at which the next stream will start, unless there is a stream.
    async fn next_stream_start(&self) -> Result<Option<u64>> {
        let has_stream = || StreamTable::current(&self.node).is_some();
        if has_stream() {
            return Ok(None);
        }
        // A stream that has begun in the meantime has reserved positions far beyond its end.
        self.update(|slots| Ok((!has_stream()).then_some(slots.reserved))).await
    }
}

fn not_merged_error() -> Error {
    Error::new(ErrorKind::SiteUnavailable, "could not bring the change stream up to date")
        .hint("The job \"change stream\" in atoll.jobs shows the cause.")
}
