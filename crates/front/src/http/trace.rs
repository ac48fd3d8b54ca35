//! Tracks the sites that a request used, and allocates the timestamp of its writes.
//!
//! Invariant: neither the tracking nor the allocation can cause a request to fail. Resolving the site names needs no
//! remote call unless the request used a replica group.

use super::process::Process;
use crate::statement_metrics::StatementKind;
use atoll_model::{Catalog, SiteId};
use atoll_ports::session::Usage;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum time that a write waits for its timestamp.
const TIMESTAMP_TIMEOUT: Duration = Duration::from_secs(1);

/// How long writes skip timestamp allocation after an allocation has timed out. The backoff is needed because writes
/// hold their locks while they wait.
const TIMESTAMP_BACKOFF: Duration = Duration::from_secs(5);

/// The sites that a request has used so far, and whether it has written.
#[derive(Default)]
pub(super) struct Trace {
    /// Each site, with a flag that is true if a follower may have served the read.
    sites: BTreeSet<(SiteId, bool)>,
    writes: bool,
}

impl Trace {
    pub(super) fn add(&mut self, kind: StatementKind, Usage { replicas, reads_followers }: Usage) {
        let writes = matches!(kind, StatementKind::Insert | StatementKind::Update | StatementKind::Delete)
            || replicas.iter().any(|replica| replica.writes);
        let may_use_followers = reads_followers && !writes;
        self.sites.extend(replicas.iter().map(|replica| (replica.site, may_use_followers || replica.is_at_follower)));
        self.writes |= writes;
    }

    /// Returns true if no site was used.
    pub(super) fn is_empty(&self) -> bool {
        self.sites.is_empty()
    }
}

/// Derives response fields from a [`Trace`].
pub(super) struct Tracer {
    process: Arc<dyn Process>,
    /// When a timestamp request last timed out.
    last_timeout: Mutex<Option<Instant>>,
}

impl Tracer {
    pub(super) fn new(process: Arc<dyn Process>) -> Tracer {
        Tracer { process, last_timeout: Mutex::default() }
    }

    /// Allocates a timestamp if the request has written and one is available.
    pub(super) async fn timestamp(&self, trace: &Trace) -> Option<u64> {
        if !trace.writes
            || self.last_timeout.lock().is_some_and(|timed_out_at| timed_out_at.elapsed() < TIMESTAMP_BACKOFF)
        {
            return None;
        }
        let allocated = tokio::time::timeout(TIMESTAMP_TIMEOUT, self.process.timestamp()).await;
        let allocated = allocated.inspect_err(|_| *self.last_timeout.lock() = Some(Instant::now()));
        allocated.ok().flatten().map(|timestamp| timestamp.0)
    }

    /// Returns the names of the sites used. A replica group is listed as its leader, unless a follower may have served
    /// the read.
    pub(super) async fn sites(&self, trace: &Trace, catalog: &Catalog) -> Vec<String> {
        let has_leaders =
            trace.sites.iter().any(|(site, may_use_follower)| !may_use_follower && catalog.sites().is_group(*site));
        let groups = if has_leaders { self.process.groups().await } else { vec![] };
        let mut names: Vec<String> = vec![];
        for (site, may_use_follower) in &trace.sites {
            let leader =
                groups.iter().find(|group| group.site == *site && !may_use_follower).and_then(|g| g.leader.clone());
            let name = leader.or_else(|| Some(catalog.sites().get(site)?.name.clone()));
            if let Some(name) = name.filter(|name| !names.contains(name)) {
                names.push(name);
            }
        }
        names
    }
}
