//! Checks the replicas of one fragment, and compares them with each other.
//!
//! Invariant: a branch serves one fragment at a time, because a failed step aborts everything that runs in it. Fragments
//! that share no branch are checked concurrently.

use super::checked_replica::{CheckedReplica, Snapshots, error_line, kind_of_failure};
use super::differences::{Differences, RowSample, differences};
use crate::rows::Describe;
use crate::rows::misplaced::{ParentReplica, find_misplaced};
use crate::rows::references::KeyComparison;
use crate::sites::groups::{is_member_outage, is_uncompared};
use crate::sites::route;
use crate::transaction::Txn;
use atoll_model::{Error, ErrorKind, FragmentBounds, ParticipantId, Result, SiteId, Table, Value, excerpt};
use atoll_ports::cluster::CatalogAccess as _;
use atoll_ports::digest::Digest;
use atoll_ports::join::join_all;
use atoll_ports::site::KeyRange;
use atoll_ports::task::delay_point;
use atoll_ports::verify::{Finding, FindingKind};
use futures::FutureExt as _;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The result of a [`FragmentCheck`].
#[derive(Default)]
pub(super) struct FragmentReport {
    pub(super) findings: Vec<Finding>,
    /// The number of replicas that were read.
    pub(super) replicas: u64,
    /// The number of rows that were compared, summed over the replicas.
    pub(super) compared: u64,
}

/// The verification of one fragment.
pub(super) struct FragmentCheck<'v> {
    txn: &'v Txn,
    table: &'v Arc<Table>,
    /// The parent table whose rows determine the placement of this table's rows.
    parent: Option<&'v Arc<Table>>,
    snapshots: &'v Snapshots,
    /// The position of the fragment in the table.
    position: usize,
    report: FragmentReport,
}

impl<'v> FragmentCheck<'v> {
    pub(super) fn new(
        txn: &'v Txn,
        table: &'v Arc<Table>,
        parent: Option<&'v Arc<Table>>,
        snapshots: &'v Snapshots,
        position: usize,
    ) -> Self {
        FragmentCheck { txn, table, parent, snapshots, position, report: FragmentReport::default() }
    }

    pub(super) async fn run(mut self) -> FragmentReport {
        let snapshots = self.snapshots;
        let _reserved = snapshots.reserve(self.participants()).await;
        delay_point("verify: before a fragment is checked").await;
        let mut replicas = vec![];
        for checked_replica in self.reachable_replicas() {
            if self.check_replica(&checked_replica).await {
                replicas.push(checked_replica);
            }
        }
        self.report.replicas += replicas.len() as u64;
        for checked_replica in &replicas {
            self.count_members(checked_replica, replicas.len() > 1).await;
        }
        if replicas.len() > 1 {
            self.compare(replicas).await;
        }
        self.report
    }

    /// Returns the participants that store the fragment or its parent fragment.
    fn participants(&self) -> BTreeSet<ParticipantId> {
        let fragment = &self.table.fragments[self.position];
        let mut sites = fragment.replicas.clone();
        if let (Some(parent), FragmentBounds::Derived(id)) = (self.parent, &fragment.bounds)
            && let Some(position) = parent.fragment_position(*id)
        {
            sites.extend(&parent.fragments[position].replicas);
        }
        sites.into_iter().filter_map(|site| self.txn.node().sites.participant(site).ok()).collect()
    }

    /// Updates the counts for a replica that is stored in a replica group. Each member that
    /// [`FragmentCheck::check_replica`] compared counts as a replica with the leader's row count. `is_compared` is true
    /// if the comparison with the fragment's other replicas already counts the leader's rows.
    async fn count_members(&mut self, checked_replica: &CheckedReplica, is_compared: bool) {
        let catalog = self.txn.catalog();
        let is_about_replica = |finding: &&Finding| finding.site == checked_replica.site;
        let was_read = |member: &SiteId| {
            let name = catalog.sites().name_of(*member);
            !self.report.findings.iter().filter(is_about_replica).any(|finding| is_uncompared(finding, &name))
        };
        let members =
            catalog.sites().storage_sites(checked_replica.replica.site).into_iter().filter(was_read).count() as u64;
        if members < 2 {
            return;
        }
        self.report.replicas += members - 1;
        match checked_replica.run_step(checked_replica.branch.digest(&checked_replica.replica, &KeyRange::ALL)).await {
            Ok(digest) => self.report.compared += digest.rows * (members - u64::from(is_compared)),
            Err(error) => {
                self.report_unreadable(checked_replica, &error);
            }
        }
    }

    /// Returns the reachable replicas of a fragment, and reports the others.
    fn reachable_replicas(&mut self) -> Vec<CheckedReplica> {
        let fragment = self.table.fragments[self.position].clone();
        let mut replicas = vec![];
        for site in &fragment.replicas {
            let name = self.txn.catalog().sites().name_of(*site);
            let participant = self.txn.node().sites.participant(*site).ok();
            match (
                participant.and_then(|p| self.snapshots.branches.get(&p)),
                route::replica(self.table, self.position, *site),
            ) {
                (Some(open), Ok(replica)) => {
                    replicas.push(CheckedReplica::new(replica, name, fragment.name.clone(), open))
                }
                (_, replica) => {
                    let cause =
                        replica.as_ref().err().or_else(|| participant.and_then(|p| self.snapshots.unreachable.get(&p)));
                    let reason = cause.map_or_else(String::new, error_line);
                    self.report.findings.push(Finding {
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
    async fn check_replica(&mut self, checked_replica: &CheckedReplica) -> bool {
        let drift = match checked_replica.run_step(checked_replica.branch.drift(&checked_replica.replica)).await {
            Ok(drift) => drift,
            Err(error) => return self.report_unreadable(checked_replica, &error),
        };
        let readable = drift.iter().all(|drift| drift.readable);
        for drift in drift {
            let kind = if is_member_outage(&drift) { FindingKind::Unavailable } else { FindingKind::Drift };
            self.add_finding(checked_replica, kind, Some(drift.object), None, drift.detail);
        }
        if !readable {
            return false;
        }
        let parent = match self.parent_of(checked_replica) {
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
    fn parent_of(&self, checked_replica: &CheckedReplica) -> Result<Option<ParentReplica>> {
        let (Some(parent), FragmentBounds::Derived(id)) = (self.parent, &self.table.fragments[self.position].bounds)
        else {
            return Ok(None);
        };
        let missing = || Error::internal(format!("table \"{}\" has no fragment {id}", parent.name));
        let parent_index = parent.fragment_position(*id).ok_or_else(missing)?;
        let mut sites = parent.fragments[parent_index].replicas.clone();
        sites.sort_by_key(|site| *site != checked_replica.replica.site);
        for site in sites {
            if let Some(open) = self.snapshots.branches.get(&self.txn.node().sites.participant(site)?) {
                let replica = route::replica(parent, parent_index, site)?;
                let comparison = KeyComparison::of_derivation(&self.txn.catalog(), self.table, parent);
                return Ok(Some(ParentReplica { replica, branch: open.branch.clone(), comparison }));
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
            self.report.compared += digests.iter().map(|(_, digest)| digest.rows).sum::<u64>();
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
            self.add_finding(checked_replica, FindingKind::Different, None, None, detail);
            return;
        }
        if missing.rows + extra.rows + different.rows == 0 {
            let detail = format!("its checksum differs from that of {other}, although all rows compare equal");
            self.add_finding(checked_replica, FindingKind::Different, None, Some(0), detail);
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
        self.add_finding(checked_replica, kind, Some(keys.join(" ")), Some(row_sample.rows), detail);
    }

    /// Reports a replica that could not be read. Returns false, so that its rows are not compared.
    fn report_unreadable(&mut self, checked_replica: &CheckedReplica, error: &Error) -> bool {
        self.add_finding(checked_replica, kind_of_failure(error), None, None, error_line(error));
        false
    }

    /// Reports an unreadable replica that was already counted as checked.
    fn discard_unreadable(&mut self, checked_replica: &CheckedReplica, error: &Error) {
        self.report_unreadable(checked_replica, error);
        self.report.replicas -= 1;
    }

    fn add_finding(
        &mut self,
        checked_replica: &CheckedReplica,
        kind: FindingKind,
        object: Option<String>,
        rows: Option<u64>,
        detail: String,
    ) {
        self.report.findings.push(Finding {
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
