//! The replicas that a statement has used, for statistics, and the fragments that it has read, for the result cache.
//! The cache uses fragment *versions* to detect that a fragment has changed.
//!
//! Invariant: a fragment in an external database has no version while this transaction may still change it.
//! Checked in `external_version`.

use crate::shared::context::NodeContext;
use atoll_model::{Fragment, FragmentId, Outcome, Result, SiteEngine, SiteId, costly_invariant};
use atoll_ports::cluster::{FragmentRef, ReplicaAccess, UsedRegions};
use atoll_ports::rare_mutex::RareMutex;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::{AtomicBool, Ordering};

/// The replicas and fragments that a transaction has read and written.
#[derive(Default)]
pub(super) struct UsageLog {
    /// The replicas that the current statement has used, in ascending order.
    accesses: Mutex<Vec<ReplicaAccess>>,
    /// True if reads are recorded for the result cache.
    is_recording: AtomicBool,
    /// The fragments that the current statement has read while recording.
    reads: Mutex<Vec<FragmentRef>>,
    /// The value of the node's change counter when the statement began.
    change_counter_at_start: AtomicU64,
    /// The fragments in external databases that have uncommitted changes.
    uncommitted_fragments: RareMutex<Vec<FragmentId>>,
}

/// Updates a transaction's [`UsageLog`] and the node's change counters.
pub(super) struct Usage<'a> {
    pub(super) node: &'a NodeContext,
    pub(super) usage_log: &'a UsageLog,
}

impl Usage<'_> {
    pub(super) fn begin_statement(&self) {
        self.usage_log.is_recording.store(false, Ordering::Relaxed);
        self.usage_log.accesses.lock().clear();
        self.usage_log.change_counter_at_start.store(self.node.fragment_versions.now(), Ordering::Release);
    }

    pub(super) fn start_recording(&self) {
        self.usage_log.reads.lock().clear();
        self.usage_log.is_recording.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_recording(&self) -> bool {
        self.usage_log.is_recording.load(Ordering::Relaxed)
    }

    /// Records that the statement reads a fragment, if recording is on.
    pub(super) fn record_fragment(&self, fragment: &FragmentRef) {
        if self.is_recording() {
            let is_same =
                |read: &FragmentRef| Arc::ptr_eq(&read.table, &fragment.table) && read.position == fragment.position;
            let mut reads = self.usage_log.reads.lock();
            if !reads.iter().any(is_same) {
                reads.push(fragment.clone());
            }
        }
    }

    pub(super) fn recorded_fragments(&self) -> Vec<FragmentRef> {
        self.usage_log.reads.lock().clone()
    }

    pub(super) fn take_used_replicas(&self) -> Vec<ReplicaAccess> {
        std::mem::take(&mut self.usage_log.accesses.lock())
    }

    /// See [`TransactionActivity::used_regions`](atoll_ports::cluster::TransactionActivity::used_regions).
    pub(super) fn regions(&self) -> UsedRegions {
        let regions = self.node.role.term.as_ref().map(|_| self.node.sites.regions());
        let Some(regions) = regions.filter(|regions| !regions.is_empty()) else { return UsedRegions::default() };
        let catalog = self.node.catalog.current.load();
        let node_of = |site: &SiteId| catalog.sites().get(site)?.node();
        let accesses = self.usage_log.accesses.lock().clone();
        let mut names = BTreeSet::new();
        for access in accesses {
            if access.writes {
                let nodes = catalog.sites().storage_sites(access.site).into_iter().filter_map(|site| node_of(&site));
                names.extend(nodes.filter_map(|node| regions.of(node)));
            } else if access.is_at_follower {
                names.extend(regions.local());
            } else {
                let node = self.node.sites.hosts.routed_node(access.site).or_else(|| node_of(&access.site));
                names.extend(node.and_then(|node| regions.of(node)));
            }
        }
        let has_distant = names.iter().any(|name| Some(*name) != regions.local());
        UsedRegions { names: names.into_iter().map(str::to_owned).collect(), has_distant }
    }

    /// Returns the version of a fragment in an external database that the statement sees, if it is known.
    pub(super) fn external_version(&self, fragment: FragmentId) -> Option<u64> {
        let start = self.usage_log.change_counter_at_start.load(Ordering::Acquire);
        costly_invariant!(
            !self.usage_log.uncommitted_fragments.is_used_and(|own| own.contains(&fragment))
                || self.node.fragment_versions.version(fragment, start).is_none(),
            "a fragment with uncommitted changes has no version"
        );
        self.node.fragment_versions.version(fragment, start)
    }

    /// Gives the changed fragments new versions. Call it when the transaction ends.
    pub(super) fn end_changes(&self) {
        for fragment in self.usage_log.uncommitted_fragments.if_used(std::mem::take).unwrap_or_default() {
            self.node.fragment_versions.end_write(fragment);
        }
    }

    pub(super) fn record_access(&self, fragment: FragmentId, site: SiteId, writes: bool) {
        self.record(ReplicaAccess { fragment, site, writes, is_at_follower: false });
    }

    pub(super) fn record(&self, new: ReplicaAccess) {
        let mut accesses = self.usage_log.accesses.lock();
        if let Err(position) = accesses.binary_search(&new) {
            accesses.insert(position, new);
        }
    }

    /// Handles an unknown commit outcome. The written fragments are left permanently without a version, so results that
    /// read them are not cached.
    pub(super) fn handle_unknown_outcome<T>(&self, outcome: &Result<T>) {
        if outcome.as_ref().is_err_and(|error| error.outcome() == Outcome::Indeterminate) {
            self.usage_log.uncommitted_fragments.lock().clear();
        }
    }

    /// Records that the transaction is about to write to a fragment. Writes to external databases are tracked for
    /// fragment versions.
    pub(super) fn record_write(&self, fragment: &Fragment) {
        fragment
            .replicas
            .iter()
            .chain(fragment.joining.keys())
            .for_each(|site| self.record_access(fragment.id, *site, true));
        if self.node.coordinator.has_single_participant() || self.node.role.term.is_some() {
            return;
        }
        let is_external_database =
            |site: &SiteId| self.node.sites.get(*site).is_ok_and(|open| open.site.engine() != SiteEngine::Embedded);
        if fragment.replicas.iter().any(is_external_database) {
            let mut uncommitted = self.usage_log.uncommitted_fragments.lock();
            if !uncommitted.contains(&fragment.id) {
                self.node.fragment_versions.begin_write(fragment.id);
                uncommitted.push(fragment.id);
            }
        }
    }
}
