//! The schedule and the findings of the scrub, on the home site.
//!
//! Invariant: there is at most one record for each subject, with at most [`MAX_FINDINGS`] findings.

use crate::background::job_store::HomeJobStore;
use crate::shared::context::NodeContext;
use atoll_model::{Error, NodeId, Result, SiteId};
use atoll_ports::backup::JobStore as _;
use atoll_ports::scrub::{Damage, DamageState, ScrubInfo};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const PREFIX: &str = "scrub/";

const MAX_FINDINGS: usize = 16;

/// The longest interval while damage is unrepaired, so that its finding ends soon after an operator's repair.
const RECHECK_INTERVAL: Duration = Duration::from_secs(3600);

/// A part of the scrub that one node performs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Subject {
    /// The files of a node, or of the standalone server.
    Files(Option<NodeId>),
    /// The members of a replica group.
    Group(SiteId),
    /// The replicas of all tables with `replication = 'all'`.
    Tables,
}

impl Subject {
    /// Returns the subjects of the whole cluster. Files come first, because their damage explains differences.
    pub(super) fn all(node: &NodeContext) -> Vec<Subject> {
        let catalog = node.catalog.latest();
        let mut subjects = match node.role.term {
            Some(_) => node.sites.nodes().iter().map(|member| Subject::Files(Some(member.node))).collect(),
            None => vec![Subject::Files(None)],
        };
        let groups = catalog.sites().groups().map(|group| group.id);
        subjects.extend(groups.filter(|group| catalog.sites().is_stored_embedded(*group)).map(Subject::Group));
        subjects.push(Subject::Tables);
        subjects
    }

    pub(super) fn belongs_to(self, node: &NodeContext) -> bool {
        match self {
            Subject::Files(owner) => owner == node.role.term.as_ref().map(|term| term.me().node),
            Subject::Group(group) => node.sites.hosts.local(group).is_some(),
            Subject::Tables => node.role.is_coordinator(),
        }
    }

    fn key(self) -> String {
        match self {
            Subject::Files(None) => format!("{PREFIX}files"),
            Subject::Files(Some(node)) => format!("{PREFIX}files/{}", node.0),
            Subject::Group(group) => format!("{PREFIX}group/{}", group.0),
            Subject::Tables => format!("{PREFIX}tables"),
        }
    }
}

/// The state of one subject. Times are in microseconds since the Unix epoch.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Record {
    created_at: i64,
    finished_at: Option<i64>,
    /// The findings of the last scrub, and then the repairs of earlier ones.
    findings: Vec<Damage>,
}

impl Record {
    pub(super) fn new(now: i64) -> Record {
        Record { created_at: now, finished_at: None, findings: vec![] }
    }

    pub(super) fn is_due(&self, interval: Duration, now: i64) -> bool {
        let is_intact = self.findings.iter().all(is_repaired);
        let interval = if is_intact { interval } else { interval.min(RECHECK_INTERVAL) };
        // A time far in the future was recorded by a wrong clock, and must not postpone the scrub.
        Duration::from_micros(now.abs_diff(self.finished_at.unwrap_or(self.created_at))) >= interval
    }

    /// Records a complete scrub. Unrepaired damage that it has not found again is gone.
    pub(super) fn finish(&mut self, mut found: Vec<Damage>, now: i64) {
        found.sort_by_key(is_repaired);
        found.extend(self.findings.drain(..).filter(is_repaired));
        found.truncate(MAX_FINDINGS);
        self.findings = found;
        self.finished_at = Some(now);
    }

    pub(super) async fn read(node: &Arc<NodeContext>, subject: Subject) -> Result<Option<Record>> {
        HomeJobStore(node.clone()).get(&subject.key()).await?.as_deref().map(decode).transpose()
    }

    pub(super) async fn write(&self, node: &Arc<NodeContext>, subject: Subject) -> Result<()> {
        let encoded = serde_json::to_vec(self);
        let encoded = encoded.map_err(|error| Error::internal(format!("could not encode a scrub record: {error}")))?;
        HomeJobStore(node.clone()).put(&subject.key(), Some(encoded)).await
    }
}

fn is_repaired(damage: &Damage) -> bool {
    damage.state == DamageState::Repaired
}

fn decode(encoded: &[u8]) -> Result<Record> {
    serde_json::from_slice(encoded).map_err(|error| Error::internal(format!("invalid scrub record: {error}")))
}

async fn read_all(node: &Arc<NodeContext>) -> Result<BTreeMap<String, Record>> {
    let entries = HomeJobStore(node.clone()).list(PREFIX).await?;
    entries.into_iter().map(|(key, encoded)| Ok((key, decode(&encoded)?))).collect()
}

/// Removes the records of nodes and groups that no longer exist.
pub(super) async fn remove_others(node: &Arc<NodeContext>, subjects: &[Subject]) -> Result<()> {
    let mut records = read_all(node).await?;
    for subject in subjects {
        records.remove(&subject.key());
    }
    for key in records.keys() {
        HomeJobStore(node.clone()).put(key, None).await?;
    }
    Ok(())
}

/// Returns the last scrub of each subject.
pub(crate) async fn list_scrubs(node: &Arc<NodeContext>) -> Result<Vec<ScrubInfo>> {
    let records = read_all(node).await?;
    let catalog = node.catalog.latest();
    let describe = |subject: Subject| {
        let finished_at = records.get(&subject.key()).and_then(|record| record.finished_at);
        let tables = ScrubInfo { kind: "tables", node: None, group: None, finished_at };
        match subject {
            Subject::Files(node) => ScrubInfo { kind: "files", node, ..tables },
            Subject::Group(group) => ScrubInfo { kind: "group", group: Some(catalog.sites().name_of(group)), ..tables },
            Subject::Tables => tables,
        }
    };
    Ok(Subject::all(node).into_iter().map(describe).collect())
}

/// Returns the findings of all subjects.
pub(crate) async fn list_damage(node: &Arc<NodeContext>) -> Result<Vec<Damage>> {
    Ok(read_all(node).await?.into_values().flat_map(|record| record.findings).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000_000;
    const WEEK: Duration = Duration::from_secs(7 * 24 * 3600);

    fn finding(state: DamageState) -> Damage {
        Damage::of_files(None, state, String::new())
    }

    #[test]
    fn unrepaired_damage_is_checked_again_soon() {
        let mut record = Record::new(0);
        assert!(!record.is_due(WEEK, 167 * HOUR) && record.is_due(WEEK, 168 * HOUR));
        record.finish(vec![finding(DamageState::Damaged)], 200 * HOUR);
        assert!(!record.is_due(WEEK, 200 * HOUR) && record.is_due(WEEK, 201 * HOUR));
        record.finish(vec![], 201 * HOUR);
        assert!(record.findings.is_empty() && !record.is_due(WEEK, 202 * HOUR));
        assert!(record.is_due(WEEK, 0));
    }

    #[test]
    fn repairs_never_displace_unrepaired_damage() {
        let mut record = Record::new(0);
        let mut found = vec![finding(DamageState::Repaired); MAX_FINDINGS];
        found.push(finding(DamageState::Damaged));
        record.finish(found, 1);
        assert_eq!((record.findings.len(), record.findings[0].state), (MAX_FINDINGS, DamageState::Damaged));
        record.finish(vec![], 2);
        assert_eq!(record.findings.iter().filter(|damage| is_repaired(damage)).count(), MAX_FINDINGS - 1);
    }
}
