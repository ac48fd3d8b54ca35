//! Finds orphaned prepared transactions, which no coordinator will resolve.
//!
//! Invariant: a transaction is reported as orphaned only if it appears without a known commit decision in two listings
//! of the prepared transactions, taken some time apart. A transaction that a live coordinator is finishing, even one of
//! another cluster that shares the database, is gone by the second listing.

use crate::metadata::prepared_registry;
use crate::shared::context::NodeContext;
use atoll_ports::cluster::InDoubt;
use atoll_ports::verify::{Finding, FindingKind, VerifyEvent};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Minimum time between the two listings.
const RECHECK_DELAY: Duration = Duration::from_secs(1);

/// The candidates from the first listing.
pub(super) struct OrphanCandidates {
    node: Arc<NodeContext>,
    /// The sites to check, or `None` for all.
    scope: Option<BTreeSet<String>>,
    first_listed_at: Instant,
    names: BTreeSet<(String, String)>,
}

impl OrphanCandidates {
    pub(super) async fn collect(node: Arc<NodeContext>, scope: Option<BTreeSet<String>>) -> Self {
        let mut candidates = OrphanCandidates { node, scope, first_listed_at: Instant::now(), names: BTreeSet::new() };
        candidates.names = candidates.list_in_doubt().await.iter().filter_map(orphan_key).collect();
        candidates.first_listed_at = Instant::now();
        candidates
    }

    async fn list_in_doubt(&self) -> Vec<InDoubt> {
        let mut branches = self.node.coordinator.in_doubt().await;
        branches.retain(|branch| self.scope.as_ref().is_none_or(|scope| scope.contains(&branch.site)));
        // A dropped site stays open for a while, but its server may be gone for good.
        let catalog = self.node.catalog.latest();
        let dropped = self.node.sites.participants().into_iter().filter(|participant| {
            catalog.sites().keys().all(|site| self.node.sites.participant(*site).ok() != Some(*participant))
        });
        let dropped: Vec<String> = dropped.map(|participant| self.node.coordinator.name_of(participant)).collect();
        let is_dropped = |site: &String| dropped.contains(site) && catalog.sites().named(site).is_none();
        branches.retain(|branch| branch.problem.is_none() || !is_dropped(&branch.site));
        branches
    }

    /// Takes the second listing and reports the candidates that remain.
    pub(super) async fn confirm(self) -> Vec<VerifyEvent> {
        if !self.names.is_empty() {
            tokio::time::sleep_until(self.first_listed_at + RECHECK_DELAY).await;
        }
        let mut findings = vec![];
        for branch in self.list_in_doubt().await {
            if let Some(problem) = &branch.problem {
                findings.push(listing_failed(branch.site.clone(), problem));
            } else if let Some(name) = orphan_key(&branch)
                && self.names.contains(&name)
            {
                findings.push(orphaned(name, &branch));
            }
        }
        findings.into_iter().map(VerifyEvent::Finding).collect()
    }
}

/// Returns the site and name of a prepared branch that has no known decision.
fn orphan_key(branch: &InDoubt) -> Option<(String, String)> {
    let prepared = branch.branch.as_ref().filter(|_| branch.decision.is_none())?;
    if prepared_registry::lock_of(&prepared.name).is_some() {
        return None;
    }
    Some((branch.site.clone(), prepared.name.to_string()))
}

fn orphaned((site, gid): (String, String), branch: &InDoubt) -> Finding {
    let owner = branch.owner.unwrap_or("unknown");
    let detail = match &branch.transaction {
        Some(transaction) => format!(
            "prepared by {owner}, and its decision is unknown; use atoll.resolve_transaction('{transaction}', …) to \
resolve it"
        ),
        None => "prepared under a name that Atoll does not generate; resolve it on the site".to_owned(),
    };
    let kind = FindingKind::Orphaned;
    let object = Some(gid);
    Finding { table: None, fragment: None, site, kind, object, rows: None, detail }
}

fn listing_failed(site: String, problem: &str) -> Finding {
    let detail = format!("could not list its prepared transactions: {problem}");
    Finding { table: None, fragment: None, site, kind: FindingKind::Unavailable, object: None, rows: None, detail }
}
