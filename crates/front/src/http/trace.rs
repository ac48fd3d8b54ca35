//! Where the statements of a request have run, and the timestamp of its writes.
//!
//! Invariant: a request does not fail for either, and one that uses no replica group asks nobody where it has run.

use super::process::Process;
use crate::metrics::Kind;
use atoll_model::{Catalog, SiteId};
use atoll_ports::session::Usage;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a write waits for its timestamp at most.
const PATIENCE: Duration = Duration::from_secs(1);

/// For how long writes do without timestamps when one has waited in vain: they hold their locks meanwhile.
const PAUSE: Duration = Duration::from_secs(5);

/// What the statements of a request have used so far.
#[derive(Default)]
pub(super) struct Trace {
    /// Each with whether a follower may have answered there.
    sites: BTreeSet<(SiteId, bool)>,
    writes: bool,
}

impl Trace {
    pub(super) fn add(&mut self, kind: Kind, Usage { copies, reads_followers }: Usage) {
        let writes = matches!(kind, Kind::Insert | Kind::Update | Kind::Delete) || copies.iter().any(|one| one.writes);
        self.sites.extend(copies.iter().map(|one| (one.site, reads_followers && !writes)));
        self.writes |= writes;
    }

    /// Whether no site was used.
    pub(super) fn is_empty(&self) -> bool {
        self.sites.is_empty()
    }
}

/// Makes fields of an answer of a [`Trace`].
pub(super) struct Tracer {
    process: Arc<dyn Process>,
    /// When a write has last waited in vain.
    missed: Mutex<Option<Instant>>,
}

impl Tracer {
    pub(super) fn new(process: Arc<dyn Process>) -> Tracer {
        Tracer { process, missed: Mutex::default() }
    }

    /// For a request that has written, if there is one to be had.
    pub(super) async fn timestamp(&self, trace: &Trace) -> Option<u64> {
        if !trace.writes || self.missed.lock().is_some_and(|at| at.elapsed() < PAUSE) {
            return None;
        }
        let drawn = tokio::time::timeout(PATIENCE, self.process.timestamp()).await;
        let drawn = drawn.inspect_err(|_| *self.missed.lock() = Some(Instant::now()));
        drawn.ok().flatten().map(|timestamp| timestamp.0)
    }

    /// The names of the sites. For a replica group it is that of its leader, unless another member may have answered.
    pub(super) async fn sites(&self, trace: &Trace, catalog: &Catalog) -> Vec<String> {
        let has_leaders = trace.sites.iter().any(|(site, at_follower)| !at_follower && catalog.is_group(*site));
        let groups = if has_leaders { self.process.groups().await } else { vec![] };
        let mut names: Vec<String> = vec![];
        for (site, at_follower) in &trace.sites {
            let leader = groups.iter().find(|group| group.site == *site && !at_follower).and_then(|g| g.leader.clone());
            let name = leader.or_else(|| Some(catalog.sites.get(site)?.name.clone()));
            if let Some(name) = name.filter(|name| !names.contains(name)) {
                names.push(name);
            }
        }
        names
    }
}
