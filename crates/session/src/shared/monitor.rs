//! Reports this node's sessions, resource usage and history to the cluster.
//!
//! Invariant: reports are complete. The node that shows them checks the reader's privileges.

use super::EngineShared;
use atoll_model::clock;
use atoll_ports::connection::ClientCertificate;
use atoll_ports::counters::{self, CounterReport, ResetTarget, Subject};
use atoll_ports::extensions::ExtensionDirectory;
use atoll_ports::monitor::{
    HistoryPeriod, LocalMonitor, Resources, SessionDetails, SessionInfo, Signal, StatementHistory,
};
use atoll_ports::progress::WorkReport;
use atoll_ports::replication::SenderState;
use atoll_ports::waits::{self, WaitEvent};
use atoll_query::access::LONG_STATEMENT_SECONDS;
use atoll_query::subscriptions;
use std::collections::BTreeMap;

impl LocalMonitor for EngineShared {
    fn sessions(&self, process_id: Option<i32>) -> Vec<SessionInfo> {
        self.sessions.list(self.cluster.catalog().roles(), process_id)
    }

    fn session_details(&self) -> Vec<SessionDetails> {
        self.sessions.details(self.cluster.catalog().roles())
    }

    fn certificates(&self) -> BTreeMap<i32, ClientCertificate> {
        let certificate = |session: SessionDetails| {
            let certificate = session.client?.proofs.certificate?;
            Some((session.process_id, ClientCertificate::clone(&certificate)))
        };
        self.session_details().into_iter().filter_map(certificate).collect()
    }

    fn senders(&self) -> BTreeMap<i32, SenderState> {
        self.sessions.senders()
    }

    fn work(&self) -> BTreeMap<i32, WorkReport> {
        let mut work = self.sessions.work();
        for (process_id, query) in self.queries.list() {
            let started_at = self.sessions.statement_start(process_id, &*query);
            if started_at.is_some_and(|start| clock::seconds_since(start) >= LONG_STATEMENT_SECONDS) {
                // A query precedes those that are nested in it.
                work.entry(process_id).or_insert_with(|| query.report());
            }
        }
        work
    }

    fn waits(&self) -> BTreeMap<i32, WaitEvent> {
        let mut waits = waits::hosted();
        waits.extend(self.sessions.waits());
        waits
    }

    fn signal(&self, process_id: i32, started_at: i64, signal: Signal) -> bool {
        self.sessions.signal(process_id, started_at, signal)
    }

    fn resources(&self) -> Resources {
        (self.options.resources)()
    }

    fn history(&self) -> Vec<HistoryPeriod> {
        self.statement_stats.history.summary(clock::now())
    }

    fn statement_history(&self) -> Option<StatementHistory> {
        let stats = &self.statement_stats;
        (!stats.is_disabled).then(|| stats.statement_history.report(clock::now()))
    }

    fn extension_directory(&self) -> &dyn ExtensionDirectory {
        &self.extension_directory
    }

    fn counters(&self) -> CounterReport {
        counters::report(|| self.cluster.catalog())
    }

    fn reset_counters(&self, target: ResetTarget) {
        let catalog = counters::synchronize(|| self.cluster.catalog());
        match target {
            ResetTarget::Subject(subject) => counters::reset(&catalog, subject),
            ResetTarget::Subscriptions => {
                for (id, _) in subscriptions::list(&catalog) {
                    counters::reset(&catalog, Subject::Subscription(id));
                }
            }
        }
    }
}
