//! The leaf through which a plan from another node scans this node's replicas.

use crate::read::access::AccessPath;
use crate::read::predicate::{self, Domains};
use crate::read::scan::{FragmentScanExec, ScanPart, ScanReader};
use arrow::datatypes::{Schema, SchemaRef};
use atoll_model::{IndexId, Table};
use atoll_ports::cluster::FragmentRef;
use atoll_ports::exchange::ReplicaView;
use atoll_ports::query::Source;
use atoll_ports::site::{Branch, Replica, Site};
use datafusion_common::Result;
use datafusion_expr::{Expr, TableProviderFilterPushDown, TableScan, TableSource};
use datafusion_physical_plan::ExecutionPlan;
use datafusion_physical_plan::empty::EmptyExec;
use std::sync::Arc;

/// Replicas of one table, as a table.
pub(in crate::read) struct ReplicaTable {
    reader: ScanReader,
    parts: Arc<[ScanPart]>,
    schema: SchemaRef,
    choice: IndexChoice,
}

/// The origin of a scan's index.
#[derive(Clone, Copy)]
enum IndexChoice {
    /// The plan of a task names its secondary index, if it has one.
    Planned(Option<IndexId>),
    /// A site query leaves that to its site, as SQL does.
    Open,
}

impl ReplicaTable {
    pub(in crate::read) fn new(branch: &Arc<dyn Branch>, source: &Source, site: Option<&dyn Site>) -> Self {
        let part = |replica: &Replica| ScanPart {
            fragment: FragmentRef { table: replica.table.clone(), position: 0 },
            site: replica.site,
            statistics: site.map(|site| site.statistics(replica.fragment)).unwrap_or_default(),
            advisor: site.and_then(|site| site.scan_advisor(replica)),
        };
        let replicas: Arc<[Replica]> =
            source.fragments().map(|fragment| Replica { fragment, ..source.replica.clone() }).collect();
        let parts = replicas.iter().map(part).collect();
        Self::of_parts(ScanReader::Branch(branch.clone(), replicas), parts, IndexChoice::Open)
    }

    /// Reads views of the fragments of one table. Returns `None` if there are none.
    pub(in crate::read) fn of_views(views: Vec<Arc<dyn ReplicaView>>, index: Option<IndexId>) -> Option<Self> {
        let part = |view: &Arc<dyn ReplicaView>| {
            let Replica { site, fragment, table, .. } = view.replica().clone();
            let fragment = FragmentRef { position: table.fragment_position(fragment).unwrap_or(0), table };
            ScanPart { fragment, site, statistics: view.statistics(), advisor: view.scan_advisor() }
        };
        let parts = views.iter().map(part).collect();
        (!views.is_empty()).then(|| Self::of_parts(ScanReader::Views(views.into()), parts, IndexChoice::Planned(index)))
    }

    fn of_parts(reader: ScanReader, parts: Arc<[ScanPart]>, choice: IndexChoice) -> Self {
        let fields = parts[0].fragment.table.columns.iter().map(|c| c.ty.field(&c.name, !c.not_null));
        let schema = Arc::new(Schema::new(fields.collect::<Vec<_>>()));
        ReplicaTable { reader, parts, schema, choice }
    }

    pub(super) fn stored_rows(&self) -> u64 {
        self.parts.iter().map(|part| part.statistics.rows).sum()
    }

    pub(super) fn table(&self) -> &Arc<Table> {
        &self.parts[0].fragment.table
    }

    /// Returns the estimated number of rows that a scan reads.
    pub(super) fn rows(&self, scan: &TableScan) -> u64 {
        self.access(&predicate::domains(self.table(), &scan.filters)).estimate_rows(self.stored_rows())
    }

    fn access(&self, domains: &Domains) -> AccessPath {
        let table = self.table();
        match self.choice {
            IndexChoice::Planned(index) => AccessPath::new(table, index, domains),
            IndexChoice::Open => {
                // Each entry of a secondary index costs a lookup of its row.
                let is_narrow = |path: &AccessPath| path.index.is_none() || path.is_closed();
                AccessPath::longest_match(table, domains, is_narrow)
                    .unwrap_or_else(|| AccessPath::new(table, None, domains))
            }
        }
    }

    /// Returns the operator for a scan of these replicas.
    pub(in crate::read) fn operator(&self, scan: &TableScan, batch_size: usize) -> Result<Arc<dyn ExecutionPlan>> {
        let table = self.table();
        let columns = scan.projection.clone().unwrap_or_else(|| (0..table.columns.len()).collect());
        let schema = Arc::new(self.schema.project(&columns)?);
        let domains = predicate::domains(table, &scan.filters);
        let access = self.access(&domains);
        if access.ranges.is_empty() {
            return Ok(Arc::new(EmptyExec::new(schema)));
        }
        let reader = self.reader.clone();
        let parts = self.parts.clone();
        let operator = FragmentScanExec::new(reader, parts, columns, schema, access, scan.fetch, batch_size);
        Ok(Arc::new(operator.with_domains(domains)))
    }
}

impl TableSource for ReplicaTable {
    fn schema(&self) -> SchemaRef {
        self.schema.clone()
    }

    fn supports_filters_pushdown(&self, filters: &[&Expr]) -> Result<Vec<TableProviderFilterPushDown>> {
        Ok(vec![TableProviderFilterPushDown::Inexact; filters.len()])
    }
}
