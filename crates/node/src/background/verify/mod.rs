//! VERIFY: checks that the data on the sites matches the catalog, and that replicas agree.
//!
//! Each table is checked in its own read-only transaction with consistent snapshots of all participants, so a
//! concurrent commit is visible on all replicas or on none. The transaction locks the definition of the table, and of
//! the parent that determines its placement, so the tables that Atoll has created on the sites cannot change either.
//!
//! Invariants: anything that cannot be read is reported as a finding and does not stop the other checks. Memory use is
//! bounded by the number of fragments, not of rows.

mod checked_replica;
mod differences;
mod fragment;
mod orphans;

use crate::background::global_indexes::compare;
use crate::shared::context::NodeContext;
use crate::transaction::Txn;
use atoll_model::{Error, ErrorKind, Fragmentation, ParticipantId, RelationName, Result, SiteId, Table};
use atoll_ports::cluster::{CatalogAccess as _, TableLock, TableLocks as _};
use atoll_ports::join::join_all;
use atoll_ports::progress::Progress;
use atoll_ports::site::{BranchOptions, Isolation};
use atoll_ports::verify::{Finding, FindingKind, Summary, VerifyEvent};
use checked_replica::{SnapshotBranch, Snapshots, kind_of_failure};
use fragment::{FragmentCheck, FragmentReport};
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use orphans::OrphanCandidates;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Maximum number of attempts per table, if its definition changes or a site fails while snapshots are opened.
const MAX_ATTEMPTS: u32 = 5;

/// Verifies the given tables, or all tables if `None`.
pub(crate) fn verify(
    node: Arc<NodeContext>,
    tables: Option<Vec<RelationName>>,
) -> BoxStream<'static, Result<VerifyEvent>> {
    stream::once(begin(node, tables)).try_flatten().boxed()
}

async fn begin(
    node: Arc<NodeContext>,
    tables: Option<Vec<RelationName>>,
) -> Result<BoxStream<'static, Result<VerifyEvent>>> {
    let definitions = node.catalog.current.load_full();
    let is_named = tables.is_some();
    let names: BTreeSet<RelationName> = match tables {
        Some(names) => names.into_iter().collect(),
        None => definitions.tables().values().map(|table| table.name.clone()).collect(),
    };
    let mut participants = BTreeSet::new();
    for name in &names {
        let table = definitions.table(name).ok_or_else(|| undefined(name))?;
        for site in table.fragments.iter().flat_map(|f| &f.replicas) {
            participants.insert(node.sites.participant(*site)?);
        }
    }
    let scope = is_named.then(|| participants.into_iter().map(|p| node.coordinator.name_of(p)).collect());
    let orphan_candidates = OrphanCandidates::collect(node.clone(), scope).await;
    let tables = stream::iter(names).then(move |name| verify_table(node.clone(), name, is_named).boxed());
    let events = tables.chain(stream::once(async move { Ok(orphan_candidates.confirm().await) }));
    Ok(events.map_ok(|events| stream::iter(events.into_iter().map(Ok))).try_flatten().boxed())
}

fn undefined(name: &str) -> Error {
    Error::new(ErrorKind::UndefinedTable, format!("table \"{name}\" does not exist"))
}

async fn verify_table(node: Arc<NodeContext>, name: RelationName, is_named: bool) -> Result<Vec<VerifyEvent>> {
    let options = BranchOptions { isolation: Isolation::RepeatableRead, read_only: true, ..BranchOptions::default() };
    let mut attempt = 0;
    loop {
        attempt += 1;
        let txn = Txn::begin(&node, options);
        // Otherwise, a series of DDL statements could outdate the definition of every attempt.
        if let Some(id) = txn.catalog().table(&name).map(|table| table.id) {
            txn.lock_and_refresh(id).await?;
        }
        let Some(table) = txn.catalog().table(&name).cloned() else {
            return if is_named { Err(undefined(&name)) } else { Ok(vec![]) };
        };
        match Verifier::begin(&txn, table).await {
            Ok(verifier) => return Ok(verifier.run().await),
            Err(e)
                if attempt < MAX_ATTEMPTS
                    && matches!(e.kind(), ErrorKind::SerializationFailure | ErrorKind::SiteUnavailable) => {}
            Err(e) => return Err(e),
        }
    }
}

/// The verification of one table.
struct Verifier<'t> {
    txn: &'t Txn,
    table: Arc<Table>,
    /// The parent table whose rows determine the placement of this table's rows.
    parent: Option<Arc<Table>>,
    snapshots: Snapshots,
}

impl<'t> Verifier<'t> {
    /// Locks the table's definition and that of its parent, and opens consistent snapshots on all reachable sites.
    async fn begin(txn: &'t Txn, table: Arc<Table>) -> Result<Self> {
        let parent = match &table.fragmentation {
            Fragmentation::Derived { parent, direct: false, .. } => txn.catalog().tables().get(parent).cloned(),
            _ => None,
        };
        for table_to_lock in [Some(&table), parent.as_ref()].into_iter().flatten() {
            txn.lock_table(table_to_lock, TableLock::Write).await?;
        }
        // Replicas of a leaderless table are equal only when their clocks are.
        txn.replica_sync().converge_replicas(&table, None).await?;
        let mut sites: BTreeMap<ParticipantId, SiteId> = BTreeMap::new();
        for fragment in table.fragments.iter().chain(parent.iter().flat_map(|parent| &parent.fragments)) {
            for site in &fragment.replicas {
                sites.entry(txn.node().sites.participant(*site)?).or_insert(*site);
            }
        }
        let requests: Vec<_> = sites.iter().map(|(p, site)| check_reachable(txn.node(), *p, *site).boxed()).collect();
        let mut unreachable = BTreeMap::new();
        let mut reachable = vec![];
        for (participant, response) in sites.keys().copied().zip(join_all(requests).await) {
            match response {
                Ok(()) => reachable.push(participant),
                Err(error) => {
                    unreachable.insert(participant, error);
                }
            }
        }
        let reachable: Vec<(ParticipantId, SiteId)> = reachable.into_iter().map(|p| (p, sites[&p])).collect();
        reachable.iter().for_each(|(_, site)| txn.snapshots().announce(*site));
        let mut branches = BTreeMap::new();
        for (participant, site) in reachable {
            branches.insert(participant, SnapshotBranch::of(txn.snapshots().branch_for_read(site).await?));
        }
        Ok(Verifier { txn, table, parent, snapshots: Snapshots { branches, unreachable } })
    }

    async fn run(self) -> Vec<VerifyEvent> {
        let fragments = self.table.fragments.len();
        let reports = join_all((0..fragments).map(|position| self.check_fragment(position))).await;
        let mut summary =
            Summary { table: self.table.name.to_string(), fragments: fragments as u64, ..Summary::default() };
        let mut findings = vec![];
        for report in reports {
            summary.replicas += report.replicas;
            summary.compared += report.compared;
            findings.extend(report.findings);
        }
        if self.snapshots.unreachable.is_empty() {
            findings.extend(self.check_global_indexes().await);
        }
        summary.findings = findings.len() as u64;
        findings.into_iter().map(VerifyEvent::Finding).chain([VerifyEvent::Table(summary)]).collect()
    }

    async fn check_fragment(&self, position: usize) -> FragmentReport {
        FragmentCheck::new(self.txn, &self.table, self.parent.as_ref(), &self.snapshots, position).run().await
    }

    /// Compares the complete global indexes with the rows.
    async fn check_global_indexes(&self) -> Vec<Finding> {
        let mut findings = vec![];
        let catalog = self.txn.catalog();
        let table = self.table.clone();
        for global in &table.global_indexes {
            let Some(entries) = self.txn.global_index(&table, global.index) else { continue };
            let (kind, detail) = match compare::difference(self.txn, &entries, &Progress::default()).await {
                Ok(None) => continue,
                Ok(Some(_)) if self.txn.global_index(&table, global.index).is_none() => continue,
                Ok(Some(difference)) => (FindingKind::Drift, format!("{difference}; REINDEX builds it again")),
                Err(error) => (kind_of_failure(&error), checked_replica::error_line(&error)),
            };
            let sites = entries.stored.fragments.iter().flat_map(|fragment| &fragment.replicas);
            let sites: BTreeSet<String> = sites.map(|site| catalog.sites().name_of(*site)).collect();
            findings.push(Finding {
                table: Some(table.name.to_string()),
                fragment: None,
                site: Vec::from_iter(sites).join(", "),
                kind,
                object: Some(format!("index {}", entries.name())),
                rows: None,
                detail,
            });
        }
        findings
    }
}

/// Checks that a participant is reachable.
async fn check_reachable(node: &NodeContext, participant: ParticipantId, site: SiteId) -> Result<()> {
    if node.coordinator.is_home(participant) {
        return Ok(());
    }
    node.sites.get(site)?.site.in_doubt().await.map(|_| ())
}
