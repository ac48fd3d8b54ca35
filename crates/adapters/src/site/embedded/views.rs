//! The views of embedded replicas that the tasks of distributed queries read.
//!
//! Invariant: a view is registered exactly as long as the guard of its [`BranchViews`] exists, and its number is never
//! reused.

use super::segments::ReplicaSegments;
use super::storage::SiteStorage;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::exchange::{BranchViews, ReplicaView, ViewRegistry, ViewToken};
use atoll_ports::session::BatchStream;
use atoll_ports::site::{FragmentStatistics, ParticipantId, Replica, ScanAdvisor, ScanFilter, ScanRequest};
use atoll_storage::View;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use metrics::{describe_gauge, gauge};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::mpsc;

/// The maximum number of views on a node. Further queries are not distributed to it.
const MAX_VIEWS: usize = 65_536;

/// A frozen view of one replica.
pub(super) struct EmbeddedView {
    replica: Replica,
    statistics: FragmentStatistics,
    segments: ReplicaSegments,
    rows: View,
    /// Reports damage to the guard, once the view is registered. A task does not know which replica it has read.
    damage: Option<mpsc::Sender<Error>>,
}

impl EmbeddedView {
    pub(super) fn new(storage: &Arc<SiteStorage>, replica: &Replica, rows: View) -> Result<Self> {
        Ok(EmbeddedView {
            replica: replica.clone(),
            statistics: storage.statistics(replica.site, replica.fragment),
            segments: ReplicaSegments::new(storage, replica)?,
            rows,
            damage: None,
        })
    }
}

impl ReplicaView for EmbeddedView {
    fn replica(&self) -> &Replica {
        &self.replica
    }

    fn statistics(&self) -> FragmentStatistics {
        self.statistics
    }

    fn scan_advisor(&self) -> Option<Arc<dyn ScanAdvisor>> {
        self.segments.clone().into_advisor()
    }

    fn scan_filtered(&self, request: ScanRequest, filter: ScanFilter) -> Result<BatchStream> {
        let damage = self.damage.clone();
        let report = move |error: &Error| {
            if let Some(damage) = damage.as_ref().filter(|_| error.kind() == ErrorKind::StoreDamaged) {
                // The guard needs only the first error.
                let _ = damage.try_send(error.clone());
            }
        };
        let batches = self.segments.scan(self.rows.clone(), request, filter).inspect_err(&report)?;
        Ok(batches.inspect_err(report).boxed())
    }
}

/// The views of one engine.
pub(super) struct EmbeddedViewRegistry {
    id: u64,
    participant: ParticipantId,
    state: Mutex<RegistryState>,
}

#[derive(Default)]
struct RegistryState {
    /// `None` if the process runs no tasks.
    plan_format: Option<String>,
    next_number: u64,
    views: HashMap<u64, Arc<EmbeddedView>>,
}

impl RegistryState {
    fn update_gauge(&self) {
        gauge!("atoll_exchange_views").set(self.views.len() as f64);
    }
}

impl EmbeddedViewRegistry {
    pub(super) fn new(participant: ParticipantId) -> Arc<Self> {
        let id = RandomState::new().hash_one(std::process::id());
        Arc::new(EmbeddedViewRegistry { id, participant, state: Mutex::default() })
    }

    /// Issues a token for each view, unless the plan format differs or the registry is full.
    pub(super) fn register(self: &Arc<Self>, views: Vec<EmbeddedView>, plan_format: &str) -> Option<BranchViews> {
        let mut state = self.state.lock();
        if state.plan_format.as_deref() != Some(plan_format) || state.views.len() + views.len() > MAX_VIEWS {
            return None;
        }
        let numbers = state.next_number..state.next_number + views.len() as u64;
        state.next_number = numbers.end;
        let (damage, mut reported_damage) = mpsc::channel(1);
        let views = views.into_iter().map(|view| Arc::new(EmbeddedView { damage: Some(damage.clone()), ..view }));
        state.views.extend(numbers.clone().zip(views));
        state.update_gauge();
        let tokens = numbers.clone().map(|number| ViewToken { registry: self.id, number }).collect();
        let registration = Registration { registry: self.clone(), numbers };
        let guard = async move {
            let _registration = registration;
            match reported_damage.recv().await {
                Some(error) => error,
                None => std::future::pending().await,
            }
        };
        Some(BranchViews { holder: self.participant, tokens, guard: guard.boxed() })
    }
}

impl ViewRegistry for EmbeddedViewRegistry {
    fn set_plan_format(&self, format: &str) {
        describe_gauge!("atoll_exchange_views", "Number of fragment snapshots held for distributed queries");
        let mut state = self.state.lock();
        state.plan_format = Some(format.to_owned());
        state.update_gauge();
    }

    fn resolve(&self, token: ViewToken) -> Result<Arc<dyn ReplicaView>> {
        if token.registry == self.id
            && let Some(view) = self.state.lock().views.get(&token.number).cloned()
        {
            return Ok(view);
        }
        Err(Error::new(ErrorKind::SiteUnavailable, "a node no longer holds the snapshot of the query")
            .detail("The node has restarted or has lost its connection to the transaction.")
            .hint("Retry the transaction."))
    }
}

/// Unregisters views when it is dropped.
struct Registration {
    registry: Arc<EmbeddedViewRegistry>,
    numbers: Range<u64>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut state = self.registry.state.lock();
        let removed: Vec<_> = self.numbers.clone().map(|number| state.views.remove(&number)).collect();
        state.update_gauge();
        // A view can be the last owner of a large write set, so free it outside the lock.
        drop(state);
        drop(removed);
    }
}
