//! Invariants that are checked after every step, for every response and at the end of a run.

use super::CommitSimulation;
use super::node::{Node, ReadState};
use super::site::Site;
use atoll_model::{Outcome, ParticipantId, Result};
use atoll_protocol::TransactionId;
use atoll_protocol::commit::Committed;
use atoll_protocol::snapshot::ReaderId;
use std::collections::BTreeSet;

impl CommitSimulation {
    pub(super) fn check_response(&mut self, id: TransactionId, response: Result<Committed>) {
        self.trace(format_args!("RESPONSE {id} {response:?}"));
        match &response {
            Ok(_) => self.counts.committed += 1,
            Err(e) if e.outcome() == Outcome::Indeterminate => self.counts.unknown += 1,
            Err(_) => self.counts.aborted += 1,
        }
        let Some(record) = self.txn_records.get_mut(&id) else { panic!("response for {id}, which was never started") };
        assert!(record.response.is_none(), "{id} got two responses");
        if response.as_ref().is_ok_and(|committed| committed.pending.is_empty()) {
            for p in &record.writers {
                assert!(
                    self.sites[p].committed.contains(&id),
                    "{id} was reported as applied everywhere, but is missing at {p}"
                );
            }
        }
        record.response = Some(response);
    }

    pub(super) fn check_read(&mut self, reader: ReaderId, reading: &ReadState) {
        self.counts.reads += 1;
        for (id, record) in &self.txn_records {
            let written_sites: Vec<_> = record.writers.intersection(&reading.sites).collect();
            let visible_count = written_sites.iter().filter(|p| reading.visible[**p].contains(id)).count();
            assert!(
                visible_count == 0 || visible_count == written_sites.len(),
                "read {} saw only part of transaction {id} (fractured read): {:?}",
                reader.0,
                reading.visible
            );
            let was_acknowledged = reading.acknowledged.contains(id);
            assert!(
                !was_acknowledged || visible_count == written_sites.len(),
                "read {} missed {id}, which was acknowledged before the read started",
                reader.0
            );
        }
    }

    pub(super) fn check(&self) {
        for (id, record) in &self.txn_records {
            let sites_where = |set: fn(&Site) -> &BTreeSet<TransactionId>| -> Vec<ParticipantId> {
                record.writers.iter().copied().filter(|p| set(&self.sites[p]).contains(id)).collect()
            };
            let committed = sites_where(|site| &site.committed);
            let rolled_back = sites_where(|site| &site.rolled_back);
            assert!(
                committed.is_empty() || rolled_back.is_empty(),
                "{id} is committed at {committed:?} and rolled back at {rolled_back:?}"
            );
            if record.writers.len() > 1 && !committed.is_empty() {
                let recorded = self.sites.values().any(|site| site.ever_recorded.contains(id));
                assert!(recorded, "{id} is committed at {committed:?} before its decision was recorded");
            }
            let error = record.response.as_ref().and_then(|response| response.as_ref().err());
            if error.is_some_and(|error| error.outcome() == Outcome::Determinate) {
                assert!(committed.is_empty(), "{id} was reported as rolled back, but is committed at {committed:?}");
            }
        }
        for site in self.sites.values() {
            assert_eq!(site.foreign_finished, 0, "{}: a foreign transaction was resolved", site.id);
        }
    }

    pub(super) fn is_quiescent(&self) -> bool {
        let mut live_sites = self.sites.values().filter(|site| site.up);
        let is_idle = |node: &Node| {
            node.commits.is_empty()
                && node.readers.is_empty()
                && node.recovery.decisions().next().is_none()
                && live_sites.clone().all(|site| node.recovery.is_resolved(site.id))
        };
        self.nodes.iter().flatten().all(is_idle)
            && live_sites.all(|site| site.prepared.is_empty() && site.decisions().next().is_none())
    }

    pub(super) fn check_final_state(&self) {
        for (id, record) in &self.txn_records {
            let committed = record.writers.iter().filter(|p| self.sites[*p].committed.contains(id)).count();
            assert!(committed == 0 || committed == record.writers.len(), "{id} is partially committed");
            if let Some(Ok(_)) = record.response {
                assert_eq!(committed, record.writers.len(), "{id} was acknowledged but is lost");
            }
        }
    }
}
