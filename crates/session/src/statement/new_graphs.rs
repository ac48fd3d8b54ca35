//! Lets a session wait for the vector indexes that it has created, and reports the progress of their builds.
//!
//! The replicas build graphs only for committed indexes. The wait therefore follows the commit, and holds no lock.

use atoll_model::vector_search::{GraphState, GraphStatus};
use atoll_model::{IndexId, RelationId, Result};
use atoll_ports::cluster::Cluster;
use atoll_ports::progress::{Command, IndexCommand, RunningCommands};
use atoll_ports::rare_mutex::RareMutex;
use atoll_query::catalogs::graph_statuses;
use atoll_query::system::index_oids;
use std::time::Duration;

/// The number of indexes for which a session waits after one transaction. Further ones are built all the same.
const MAX_AWAITED_INDEXES: usize = 1024;

/// The bounds on the time between two requests for the state of the graphs.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(2);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The vector indexes that the session's transaction has created.
#[derive(Default)]
pub(crate) struct NewGraphs(RareMutex<Vec<(RelationId, IndexId)>>);

impl NewGraphs {
    pub(crate) fn add(&self, table: RelationId, index: IndexId) {
        let mut indexes = self.0.lock();
        if indexes.len() < MAX_AWAITED_INDEXES {
            indexes.push((table, index));
        }
    }

    pub(crate) fn has_any(&self) -> bool {
        self.0.is_used_and(|indexes| !indexes.is_empty())
    }

    /// Takes the indexes, and waits until no replica that responds is building one. Returns a warning for each index
    /// that lacks a graph.
    pub(crate) async fn wait(&self, cluster: &dyn Cluster, commands: &RunningCommands) -> Result<Vec<String>> {
        let indexes = std::mem::take(&mut *self.0.lock());
        let mut warnings = Vec::new();
        for (table, index) in indexes {
            warnings.extend(wait_for_index(cluster, commands, table, index).await);
        }
        Ok(warnings)
    }
}

async fn wait_for_index(
    cluster: &dyn Cluster,
    commands: &RunningCommands,
    table: RelationId,
    index: IndexId,
) -> Option<String> {
    let progress = commands.start(Command::Index(IndexCommand::Create), table.0);
    let mut interval = MIN_POLL_INTERVAL;
    loop {
        // The transaction may have been rolled back, or the index dropped.
        let catalog = cluster.catalog();
        let table = catalog.tables().get(&table)?;
        let name = &table.index(index)?.name;
        let statuses = graph_statuses(cluster, &catalog, table).await;
        let graphs: Vec<GraphStatus> =
            statuses.into_iter().map(|(_, own)| own).filter(|own| own.index == index).collect();
        if graphs.iter().all(|graph| graph.state != GraphState::Building) {
            let state = graphs.iter().map(|graph| graph.state).find(|state| *state != GraphState::Ready)?.name();
            return Some(format!("searches of index \"{name}\" read all rows of a replica whose graph is \"{state}\""));
        }
        let oids = index_oids(&catalog, table.id, name);
        progress.update(|state| {
            (state.relation, state.index) = oids.unwrap_or((state.relation, state.index));
            state.rows = graphs.iter().map(|graph| graph.linked).sum();
            state.total_rows = graphs.iter().map(|graph| graph.linked + graph.pending).sum();
        });
        tokio::time::sleep(interval).await;
        interval = MAX_POLL_INTERVAL.min(2 * interval);
    }
}
