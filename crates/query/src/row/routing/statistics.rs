//! Supplies the planner with the statistics that are known.

use crate::row::bound::plan::RowPlan;
use crate::row::bound::statistics_stamp::{StatisticsStamp, TableState};
use crate::sample::planner_sample;
use crate::schema::Source;
use atoll_model::{Catalog, RelationId, Table};
use atoll_ports::cluster::{Cluster, Transaction};
use atoll_ports::work::join_all;
use atoll_sql::algebra;
use atoll_sql::planner::{CorrelatedColumns, Statistics, TableStatistics};
use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::Arc;

/// The statistics of a statement's tables, as its transaction sees them.
pub(crate) struct PlanStatistics<'a> {
    plan: &'a RowPlan,
    cluster: &'a dyn Cluster,
    txn: &'a dyn Transaction,
    has_samples: bool,
    stamp: RefCell<StatisticsStamp>,
}

impl RowPlan {
    /// Waits a moment for the samples of the statement's tables that are missing or outdated.
    pub(crate) async fn load_statistics(&self, cluster: &dyn Cluster) {
        let sites = cluster.sites();
        let loads: Vec<_> = self.scanned_tables().map(|table| sites.load_statistics(table)).collect();
        join_all(loads).await;
    }
}

impl<'a> PlanStatistics<'a> {
    pub(crate) fn new(plan: &'a RowPlan, cluster: &'a dyn Cluster, txn: &'a dyn Transaction) -> Self {
        PlanStatistics { plan, cluster, txn, has_samples: true, stamp: RefCell::default() }
    }

    /// Leaves only the sizes, which spares the estimator its work on samples.
    pub(crate) fn without_samples(self) -> Self {
        PlanStatistics { has_samples: false, ..self }
    }

    /// Returns the state of the tables that the planner has asked about.
    pub(crate) fn into_stamp(self) -> StatisticsStamp {
        self.stamp.into_inner()
    }

    fn stored(&self, table: &Arc<Table>, fragment: Option<usize>) -> TableStatistics {
        let (state, estimate) = TableState::read(table, fragment, self.cluster, self.txn);
        let sample =
            estimate.statistics.filter(|_| self.has_samples).and_then(|statistics| planner_sample(table, &statistics));
        let declared = self.plan.definitions.correlated_columns.get_or_init(|| correlated_columns(&self.plan.catalog));
        let correlated = declared.get(&table.id).cloned().unwrap_or_default();
        let statistics = TableStatistics { rows: state.rows as f64, sample, correlated };
        self.stamp.borrow_mut().add(state);
        statistics
    }
}

impl Statistics for PlanStatistics<'_> {
    fn table(&self, table: &algebra::Table) -> TableStatistics {
        match self.plan.source(table) {
            Ok(Source::Table(table)) => self.stored(table, None),
            Ok(Source::Fragment(table, position)) => self.stored(table, Some(*position)),
            Ok(Source::System(table)) => {
                TableStatistics { rows: table.estimated_rows(&self.plan.catalog) as f64, ..TableStatistics::default() }
            }
            Ok(Source::Broker(_) | Source::Input) | Err(_) => TableStatistics::default(),
        }
    }
}

/// Returns the statistics objects by table, without their expressions. As in PostgreSQL, a target of 0 disables one.
fn correlated_columns(catalog: &Catalog) -> HashMap<RelationId, Vec<CorrelatedColumns>> {
    let mut by_table: HashMap<RelationId, Vec<CorrelatedColumns>> = HashMap::new();
    for object in catalog.auxiliaries().values().filter_map(|own| own.statistics()).filter(|own| own.target != 0) {
        let Some(table) = catalog.tables().get(&object.table) else { continue };
        let visible = table.columns.iter().filter(|column| !column.hidden).enumerate();
        let listed = visible.filter(|(_, column)| object.columns.contains(&column.id));
        by_table.entry(object.table).or_default().push(CorrelatedColumns {
            columns: listed.map(|(index, _)| index).collect(),
            has_ndistinct: object.kinds.contains('d'),
            has_dependencies: object.kinds.contains('f'),
            has_mcv: object.kinds.contains('m'),
        });
    }
    by_table
}
