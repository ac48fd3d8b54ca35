//! Asks the sites of a table for the samples and the sizes of its fragments.

use atoll_model::{Error, ErrorKind, Result, Table};
use atoll_ports::site::{Replica, Site};
use atoll_ports::statistics::{ReplicaSample, SampleEffort, TableStatistics};
use atoll_ports::task::TaskScope;
use futures::{FutureExt as _, StreamExt as _, stream};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

const MAX_SAMPLED_FRAGMENTS: usize = 64;
const CONCURRENT_SAMPLES: usize = 2;
const SIZE_TIMEOUT: Duration = Duration::from_secs(1);

/// The reachable sites of each fragment of a table, by position.
pub(crate) type FragmentSites = Vec<Vec<Arc<dyn Site>>>;

/// Samples the fragments of a table, or evenly spaced ones if there are many.
pub(super) async fn collect(table: Arc<Table>, sites: FragmentSites, effort: SampleEffort) -> Result<TableStatistics> {
    let has_rows = |position: &usize| {
        let fragment = table.fragments[*position].id;
        sites[*position].iter().any(|site| site.statistics(table.stored_id(fragment, site.id())).rows > 0)
    };
    let mut candidates: Vec<usize> = (0..sites.len()).collect();
    // Most partitions of a table can be empty.
    if candidates.len() > MAX_SAMPLED_FRAGMENTS && candidates.iter().any(has_rows) {
        candidates.retain(has_rows);
    }
    let step = candidates.len().div_ceil(MAX_SAMPLED_FRAGMENTS);
    let mut requests = vec![];
    for (position, sites) in sites.into_iter().enumerate() {
        for (rank, site) in sites.into_iter().enumerate() {
            let is_used = rank == 0 && candidates.binary_search(&position).is_ok_and(|nth| nth.is_multiple_of(step));
            if is_used || effort == SampleEffort::Thorough {
                let replica = Replica::new(site.id(), table.fragments[position].id, table.clone());
                requests.push(async move { (is_used, site.sample(&replica, effort).await) }.boxed());
            }
        }
    }
    let mut responses = stream::iter(requests).buffered(CONCURRENT_SAMPLES).boxed();
    let mut samples: Vec<ReplicaSample> = vec![];
    let mut failure = None;
    while let Some((is_used, sample)) = responses.next().await {
        match sample {
            Ok(sample) => samples.extend(is_used.then_some(sample)),
            Err(error) => failure = Some(error),
        }
    }
    // A query can use the samples of some fragments.
    if let Some(error) = failure.take_if(|_| effort == SampleEffort::Thorough || samples.is_empty()) {
        return Err(error);
    }
    if samples.is_empty() && step > 0 {
        return Err(Error::new(ErrorKind::SiteUnavailable, format!("table \"{}\" is unavailable", table.name)));
    }
    let mut statistics = TableStatistics::combine(samples, candidates.len(), table.columns.len());
    statistics.is_partial = effort == SampleEffort::Quick && (statistics.is_partial || failure.is_some());
    Ok(statistics)
}

/// Updates the cached sizes of the fragments on other nodes, in the background.
pub(super) fn refresh_sizes(tasks: &TaskScope, table: &Table, sites: FragmentSites) {
    let is_on_other_node =
        |site: &Arc<dyn Site>| site.round_trip() != Some(Duration::ZERO) && site.external_database().is_none();
    let first_sites = sites.into_iter().map(|sites| sites.into_iter().next().filter(is_on_other_node));
    let replicas = first_sites.zip(table.fragments.iter()).filter_map(|(site, fragment)| Some((site?, fragment.id)));
    let replicas: Vec<_> = replicas.map(|(site, fragment)| (table.stored_id(fragment, site.id()), site)).collect();
    if !replicas.is_empty() {
        tasks.spawn(async move {
            for (fragment, site) in replicas {
                // The next refresh tries again.
                if timeout(SIZE_TIMEOUT, site.refresh_size(fragment)).await.is_err() {
                    break;
                }
            }
        });
    }
}
