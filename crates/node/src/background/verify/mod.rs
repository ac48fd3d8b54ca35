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
mod orphans;

use crate::background::global_indexes::compare;
use crate::rows::Describe;
use crate::rows::misplaced::{ParentReplica, find_misplaced};
use crate::shared::context::NodeContext;
use crate::sites::groups::{is_member_outage, is_uncompared};
use crate::sites::route;
use crate::transaction::Txn;
use atoll_model::{
    Error, ErrorKind, FragmentBounds, Fragmentation, ParticipantId, RelationName, Result, SiteId, Table, Value, excerpt,
};
use atoll_ports::cluster::{CatalogAccess as _, TableLock, TableLocks as _};
use atoll_ports::digest::Digest;
use atoll_ports::join::join_all;
use atoll_ports::site::{BranchOptions, Isolation, KeyRange};
use atoll_ports::task::delay_point;
use atoll_ports::verify::{Finding, FindingKind, Summary, VerifyEvent};
use checked_replica::{CheckedReplica, SnapshotBranch};
use differences::differences;
use differences::{Differences, RowSample};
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
    branches: BTreeMap<ParticipantId, SnapshotBranch>,
    /// Unreachable participants.
    unreachable: BTreeMap<ParticipantId, Error>,
    findings: Vec<Finding>,
    summary: Summary,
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
        let summary =
            Summary { table: table.name.to_string(), fragments: table.fragments.len() as u64, ..Summary::default() };
        Ok(Verifier { txn, table, parent, branches, unreachable, findings: vec![], summary })
    }

    async fn run(mut self) -> Vec<VerifyEvent> {
        for fragment_index in 0..self.table.fragments.len() {
            delay_point("verify: before a fragment is checked").await;
            let mut replicas = vec![];
            for checked_replica in self.reachable_replicas(fragment_index) {
                if self.check_replica(&checked_replica, fragment_index).await {
                    replicas.push(checked_replica);
                }
            }
            self.summary.replicas += replicas.len() as u64;
            for checked_replica in &replicas {
                self.count_members(checked_replica, replicas.len() > 1).await;
            }
            if replicas.len() > 1 {
                self.compare(replicas).await;
            }
        }
        if self.unreachable.is_empty() {
            self.check_global_indexes().await;
        }
        self.summary.findings = self.findings.len() as u64;
        self.findings.into_iter().map(VerifyEvent::Finding).chain([VerifyEvent::Table(self.summary)]).collect()
    }

    /// Compares the complete global indexes with the rows.
    async fn check_global_indexes(&mut self) {
        let catalog = self.txn.catalog();
        let table = self.table.clone();
        for global in &table.global_indexes {
            let Some(entries) = self.txn.global_index(&table, global.index) else { continue };
            let (kind, detail) = match compare::difference(self.txn, &entries).await {
                Ok(None) => continue,
                Ok(Some(_)) if self.txn.global_index(&table, global.index).is_none() => continue,
                Ok(Some(difference)) => (FindingKind::Drift, format!("{difference}; REINDEX builds it again")),
                Err(error) => (kind_of_failure(&error), checked_replica::error_line(&error)),
            };
            let sites = entries.stored.fragments.iter().flat_map(|fragment| &fragment.replicas);
            let sites: BTreeSet<String> = sites.map(|site| catalog.sites().name_of(*site)).collect();
            self.findings.push(Finding {
                table: Some(table.name.to_string()),
                fragment: None,
                site: Vec::from_iter(sites).join(", "),
                kind,
                object: Some(format!("index {}", entries.name())),
                rows: None,
                detail,
            });
        }
    }

    /// Updates the summary for a replica that is stored in a replica group. Each member that
    /// [`Verifier::check_replica`] compared counts as a replica with the leader's row count. `is_compared` is true if
    /// the comparison with the fragment's other replicas already counts the leader's rows.
    async fn count_members(&mut self, checked_replica: &CheckedReplica, is_compared: bool) {
        let catalog = self.txn.catalog();
        let is_about_replica = |finding: &&Finding| {
            finding.site == checked_replica.site && finding.fragment.as_ref() == Some(&checked_replica.fragment)
        };
        let was_read = |member: &SiteId| {
            let name = catalog.sites().name_of(*member);
            !self.findings.iter().filter(is_about_replica).any(|finding| is_uncompared(finding, &name))
        };
        let members =
            catalog.sites().storage_sites(checked_replica.replica.site).into_iter().filter(was_read).count() as u64;
        if members < 2 {
            return;
        }
        self.summary.replicas += members - 1;
        match checked_replica.run_step(checked_replica.branch.digest(&checked_replica.replica, &KeyRange::ALL)).await {
            Ok(digest) => self.summary.compared += digest.rows * (members - u64::from(is_compared)),
            Err(error) => {
                self.report_unreadable(checked_replica, &error);
            }
        }
    }

    /// Returns the reachable replicas of a fragment, and reports the others.
    fn reachable_replicas(&mut self, fragment_index: usize) -> Vec<CheckedReplica> {
        let fragment = self.table.fragments[fragment_index].clone();
        let mut replicas = vec![];
        for site in &fragment.replicas {
            let name = self.txn.catalog().sites().name_of(*site);
            let participant = self.txn.node().sites.participant(*site).ok();
            match (participant.and_then(|p| self.branches.get(&p)), route::replica(&self.table, fragment_index, *site))
            {
                (Some(open), Ok(replica)) => {
                    replicas.push(CheckedReplica::new(replica, name, fragment.name.clone(), open.clone()))
                }
                (_, replica) => {
                    let cause = replica.as_ref().err().or_else(|| participant.and_then(|p| self.unreachable.get(&p)));
                    let reason = cause.map_or_else(String::new, checked_replica::error_line);
                    self.findings.push(Finding {
                        table: Some(self.table.name.to_string()),
                        fragment: Some(fragment.name.clone()),
                        site: name,
                        kind: FindingKind::Unavailable,
                        object: None,
                        rows: None,
                        detail: reason,
                    });
                }
            }
        }
        replicas
    }

    /// Checks a single replica for drift (differences from the catalog's definition) and for rows that belong to
    /// another fragment. Returns false if its rows cannot be read.
    async fn check_replica(&mut self, checked_replica: &CheckedReplica, fragment_index: usize) -> bool {
        let drift = match checked_replica.run_step(checked_replica.branch.drift(&checked_replica.replica)).await {
            Ok(drift) => drift,
            Err(error) => return self.report_unreadable(checked_replica, &error),
        };
        let readable = drift.iter().all(|drift| drift.readable);
        for drift in drift {
            let kind = if is_member_outage(&drift) { FindingKind::Unavailable } else { FindingKind::Drift };
            self.report(checked_replica, kind, Some(drift.object), None, drift.detail);
        }
        if !readable {
            return false;
        }
        let parent = match self.parent_of(checked_replica, fragment_index) {
            Ok(parent) => parent,
            Err(error) => {
                self.report_unreadable(checked_replica, &error);
                return true;
            }
        };
        match checked_replica.run_step(find_misplaced(&checked_replica.replica, &*checked_replica.branch, parent)).await
        {
            Ok(None) => true,
            Ok(Some(misplaced)) => {
                let columns: Vec<_> = self
                    .table
                    .fragmentation_positions()
                    .iter()
                    .map(|position| self.table.columns[*position].id)
                    .collect();
                let placement_values = excerpt(&self.table.describe(&columns, &misplaced.fragmentation_key));
                let key = RowSample { rows: misplaced.rows, keys: vec![misplaced.key] };
                let detail = match misplaced.rows {
                    1 => format!("does not belong to the fragment: {placement_values}"),
                    _ => format!("do not belong to the fragment, for example: {placement_values}"),
                };
                self.report_rows(checked_replica, FindingKind::Misplaced, &key, detail);
                true
            }
            Err(error) => self.report_unreadable(checked_replica, &error),
        }
    }

    /// Returns the replica of the parent fragment that determines which rows belong to a replica. Prefers the one on
    /// the same site.
    fn parent_of(&self, checked_replica: &CheckedReplica, fragment_index: usize) -> Result<Option<ParentReplica>> {
        let (Some(parent), FragmentBounds::Derived(id)) = (&self.parent, &self.table.fragments[fragment_index].bounds)
        else {
            return Ok(None);
        };
        let missing = || Error::internal(format!("table \"{}\" has no fragment {id}", parent.name));
        let parent_index = parent.fragment_position(*id).ok_or_else(missing)?;
        let mut sites = parent.fragments[parent_index].replicas.clone();
        sites.sort_by_key(|site| *site != checked_replica.replica.site);
        for site in sites {
            if let Some(open) = self.branches.get(&self.txn.node().sites.participant(site)?) {
                let replica = route::replica(parent, parent_index, site)?;
                return Ok(Some(ParentReplica { replica, branch: open.branch.clone() }));
            }
        }
        let message = format!("fragment {id} of table \"{}\" cannot be read", parent.name);
        Err(Error::new(ErrorKind::SiteUnavailable, message))
    }

    /// Compares the replicas of a fragment with a reference replica, which has the most common digest.
    async fn compare(&mut self, replicas: Vec<CheckedReplica>) {
        let all = KeyRange::ALL;
        let requests: Vec<_> = replicas
            .iter()
            .map(|checked_replica| {
                checked_replica.run_step(checked_replica.branch.digest(&checked_replica.replica, &all)).boxed()
            })
            .collect();
        let mut digests: Vec<(&CheckedReplica, Digest)> = vec![];
        for (checked_replica, digest) in replicas.iter().zip(join_all(requests).await) {
            match digest {
                Ok(digest) => digests.push((checked_replica, digest)),
                Err(error) => self.discard_unreadable(checked_replica, &error),
            }
        }
        let mut compared_sites: Vec<SiteId> = vec![];
        while let Some((reference, digest, match_count)) = most_common(&digests) {
            let next = digests
                .iter()
                .find(|(checked_replica, d)| *d != digest && !compared_sites.contains(&checked_replica.replica.site));
            let Some((checked_replica, other)) = next.map(|(checked_replica, d)| (*checked_replica, *d)) else { break };
            match differences(reference, checked_replica, [digest, other]).await {
                Ok(row_differences) => {
                    compared_sites.push(checked_replica.replica.site);
                    let votes = match digests.len() {
                        ..=2 => String::new(),
                        count => format!(", which matches {match_count} of {count} replicas"),
                    };
                    self.report_differences(
                        checked_replica,
                        &row_differences,
                        &format!("the replica on site \"{}\"{votes}", reference.site),
                    );
                }
                Err(failure) => {
                    self.discard_unreadable(failure.source, &failure.error);
                    let failed_site = failure.source.replica.site;
                    digests.retain(|(checked_replica, _)| checked_replica.replica.site != failed_site);
                }
            }
        }
        if digests.len() > 1 {
            self.summary.compared += digests.iter().map(|(_, digest)| digest.rows).sum::<u64>();
        }
    }

    /// Reports how a replica differs from another.
    fn report_differences(&mut self, checked_replica: &CheckedReplica, row_differences: &Differences, other: &str) {
        let Differences { missing, extra, different, columns, is_unordered } = row_differences;
        if *is_unordered {
            let detail = format!(
                "its checksum differs from that of {other}; the differing rows were not identified, because sites may sort \
the key differently"
            );
            self.report(checked_replica, FindingKind::Different, None, None, detail);
            return;
        }
        if missing.rows + extra.rows + different.rows == 0 {
            let detail = format!("its checksum differs from that of {other}, although all rows compare equal");
            self.report(checked_replica, FindingKind::Different, None, Some(0), detail);
        }
        if missing.rows > 0 {
            self.report_rows(checked_replica, FindingKind::Missing, missing, format!("in {other}"));
        }
        if extra.rows > 0 {
            self.report_rows(checked_replica, FindingKind::Extra, extra, format!("not in {other}"));
        }
        if different.rows > 0 {
            let columns: Vec<&str> =
                columns.iter().map(|position| self.table.columns[*position].name.as_str()).collect();
            let detail = format!("{} different in {other}", columns.join(", "));
            self.report_rows(checked_replica, FindingKind::Different, different, detail);
        }
    }

    /// Reports rows by their keys.
    fn report_rows(
        &mut self,
        checked_replica: &CheckedReplica,
        kind: FindingKind,
        row_sample: &RowSample,
        detail: String,
    ) {
        let shown = |key: &Vec<Value>| excerpt(&self.table.describe(&self.table.key, key));
        let mut keys: Vec<String> = row_sample.keys.iter().map(shown).collect();
        if row_sample.rows > keys.len() as u64 {
            keys.push("…".into());
        }
        self.report(checked_replica, kind, Some(keys.join(" ")), Some(row_sample.rows), detail);
    }

    /// Reports a replica that could not be read. Returns false, so that its rows are not compared.
    fn report_unreadable(&mut self, checked_replica: &CheckedReplica, error: &Error) -> bool {
        self.report(checked_replica, kind_of_failure(error), None, None, checked_replica::error_line(error));
        false
    }

    /// Reports an unreadable replica that was already counted as checked.
    fn discard_unreadable(&mut self, checked_replica: &CheckedReplica, error: &Error) {
        self.report_unreadable(checked_replica, error);
        self.summary.replicas -= 1;
    }

    fn report(
        &mut self,
        checked_replica: &CheckedReplica,
        kind: FindingKind,
        object: Option<String>,
        rows: Option<u64>,
        detail: String,
    ) {
        self.findings.push(Finding {
            table: Some(self.table.name.to_string()),
            fragment: Some(checked_replica.fragment.clone()),
            site: checked_replica.site.clone(),
            kind,
            object,
            rows,
            detail,
        });
    }
}

fn kind_of_failure(error: &Error) -> FindingKind {
    // The check locks no rows, so a conflict means that its branch has ended, for example with the group's leader.
    let kind = error.kind();
    if kind.is_outage() || kind.is_conflict() { FindingKind::Unavailable } else { FindingKind::Unreadable }
}

/// Returns the first replica with the most common digest, that digest, and the number of replicas that have it.
fn most_common<'c>(digests: &[(&'c CheckedReplica, Digest)]) -> Option<(&'c CheckedReplica, Digest, usize)> {
    let count = |digest: &Digest| digests.iter().filter(|(_, d)| d == digest).count();
    let mut best: Option<(&CheckedReplica, Digest, usize)> = None;
    for (checked_replica, digest) in digests {
        let match_count = count(digest);
        if best.is_none_or(|(_, _, best_count)| match_count > best_count) {
            best = Some((checked_replica, *digest, match_count));
        }
    }
    best
}

/// Checks that a participant is reachable.
async fn check_reachable(node: &NodeContext, participant: ParticipantId, site: SiteId) -> Result<()> {
    if node.coordinator.is_home(participant) {
        return Ok(());
    }
    node.sites.get(site)?.site.in_doubt().await.map(|_| ())
}
