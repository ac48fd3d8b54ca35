//! Reports this node's sessions, resource usage and history to the cluster.
//!
//! Invariant: reports are complete. The node that shows them checks the reader's privileges.

use super::EngineShared;
use atoll_model::{DatabaseId, clock};
use atoll_ports::counters::{self, CounterReport};
use atoll_ports::index_usage;
use atoll_ports::monitor::{
    HistoryPeriod, IndexUsage, LocalMonitor, Resources, SessionDetails, SessionInfo, Signal, StatementHistory,
};

impl LocalMonitor for EngineShared {
    fn sessions(&self, process_id: Option<i32>) -> Vec<SessionInfo> {
        self.sessions.list(process_id)
    }

    fn session_details(&self) -> Vec<SessionDetails> {
        self.sessions.details()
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

    fn counters(&self) -> CounterReport {
        counters::report(|| self.cluster.catalog())
    }

    fn reset_counters(&self, database: DatabaseId) {
        let now = clock::now();
        let tables = counters::reset(&self.cluster.catalog(), database, now);
        index_usage::reset(&tables, now);
    }

    fn index_usage(&self) -> IndexUsage {
        index_usage::report(&*self.cluster, clock::now())
    }
}
