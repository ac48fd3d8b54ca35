//! Atoll's tables as the leaves of a logical plan.
//!
//! Invariant: a plan holds *unbound* tables ([`AtollTable::bound`] is `None`), so it can be cached and reused by other
//! transactions. Localization replaces them with bound tables, which have a transaction and the fragments that remain
//! after reduction. An unbound table cannot be scanned.

use super::access::AccessPath;
use super::error::external;
use super::predicate;
use super::scan::{FragmentScanExec, ScanPart, ScanReader};
use arrow::datatypes::{Schema, SchemaRef};
use atoll_model::{Error, IndexId, SiteId, Table};
use atoll_ports::cluster::{Cluster, FragmentRef, Transaction};
use atoll_ports::site::Replica;
use datafusion_common::Result;
use datafusion_expr::{Expr, TableProviderFilterPushDown, TableScan, TableSource};
use datafusion_physical_plan::ExecutionPlan;
use datafusion_physical_plan::empty::EmptyExec;
use std::fmt;
use std::sync::Arc;

/// The execution state that localization adds to a table.
#[derive(Clone)]
pub(crate) struct Binding {
    /// The transaction that reads the table.
    pub(crate) txn: Arc<dyn Transaction>,
    /// The source of fragment statistics.
    pub(crate) cluster: Arc<dyn Cluster>,
    /// Positions of the fragments to read.
    pub(crate) fragments: Vec<usize>,
    /// The site at which all fragments are read, if it accepts queries.
    pub(crate) site: Option<SiteId>,
}

/// A table, or one of its declared fragments.
#[derive(Clone)]
pub(crate) struct AtollTable {
    /// The table definition.
    pub(crate) table: Arc<Table>,
    /// If the query names a fragment instead of the table, the positions of that fragment and of the salted-key buckets
    /// within its bounds.
    pub(crate) fragments: Option<Vec<usize>>,
    /// If the conditions on other tables rule out some fragments, the positions of the others.
    pub(crate) implied: Option<Vec<usize>>,
    /// The secondary index that the planner has chosen.
    pub(crate) index: Option<IndexId>,
    /// The binding set by localization.
    pub(crate) bound: Option<Binding>,
    schema: SchemaRef,
}

impl fmt::Debug for AtollTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AtollTable")
            .field("table", &self.table.name)
            .field("fragments", &self.fragments)
            .finish_non_exhaustive()
    }
}

impl AtollTable {
    /// Creates an unbound table.
    pub(crate) fn new(table: Arc<Table>, fragment: Option<usize>, index: Option<IndexId>) -> Self {
        let fields = table.columns.iter().map(|column| column.ty.field(&column.name, !column.not_null));
        let schema = Arc::new(Schema::new(fields.collect::<Vec<_>>()));
        let fragments = fragment.map(|position| table.fragments.with_buckets(position));
        AtollTable { table, fragments, implied: None, index, bound: None, schema }
    }

    /// Returns a bound copy of this table.
    pub(crate) fn bind(&self, binding: Binding) -> Self {
        AtollTable { bound: Some(binding), ..self.clone() }
    }

    /// Returns the positions of the fragments to read (at least one) and the site that can run queries over them.
    pub(crate) fn site_fragments(&self) -> Option<(&[usize], SiteId)> {
        let binding = self.bound.as_ref()?;
        Some((binding.fragments.as_slice(), binding.site?)).filter(|(fragments, _)| !fragments.is_empty())
    }

    /// Returns the positions of all fragments that the name refers to.
    pub(crate) fn all_fragments(&self) -> Vec<usize> {
        self.fragments.clone().unwrap_or_else(|| (0..self.table.fragments.len()).collect())
    }

    /// Returns the key ranges that a scan with these predicates reads.
    pub(super) fn access(&self, filters: &[Expr]) -> AccessPath {
        AccessPath::new(&self.table, self.index, &predicate::domains(&self.table, filters))
    }

    /// Returns the fragments that can contain rows satisfying the predicates.
    pub(crate) fn reduce(&self, filters: &[Expr]) -> Vec<usize> {
        let mut kept = predicate::reduce(&self.table, filters);
        if let Some(selected) = &self.fragments {
            kept.retain(|index| selected.contains(index));
        }
        kept
    }

    /// Returns the operator for a scan of this table.
    pub(super) fn operator(&self, scan: &TableScan, batch_size: usize) -> Result<Arc<dyn ExecutionPlan>> {
        let Some(Binding { txn, cluster, fragments, .. }) = &self.bound else {
            return Err(external(Error::internal(format!("table \"{}\" was not localized", self.table.name))));
        };
        let (columns, schema) = match &scan.projection {
            Some(p) => (p.clone(), Arc::new(self.schema.project(p)?)),
            None => ((0..self.table.columns.len()).collect(), self.schema.clone()),
        };
        let statistics: Vec<_> = fragments
            .iter()
            .map(|index| cluster.sites().statistics(&self.table, self.table.fragments[*index].id))
            .collect();
        let domains = predicate::domains(&self.table, &scan.filters);
        let access = AccessPath::new(&self.table, self.index, &domains);
        if fragments.is_empty() || access.ranges.is_empty() {
            return Ok(Arc::new(EmptyExec::new(schema)));
        }
        let parts = fragments
            .iter()
            .zip(statistics)
            .map(|(index, statistics)| {
                let fragment = FragmentRef { table: self.table.clone(), position: *index };
                let site = txn.site_for_read(&fragment);
                let replica = Replica::new(site, self.table.fragments[*index].id, self.table.clone());
                ScanPart { fragment, site, statistics, advisor: cluster.sites().scan_advisor(&replica) }
            })
            .collect();
        let reader = ScanReader::Transaction(txn.clone());
        let operator = FragmentScanExec::new(reader, parts, columns, schema, access, scan.fetch, batch_size);
        Ok(Arc::new(operator.with_domains(domains)))
    }
}

impl TableSource for AtollTable {
    fn schema(&self) -> SchemaRef {
        self.schema.clone()
    }

    fn supports_filters_pushdown(&self, filters: &[&Expr]) -> Result<Vec<TableProviderFilterPushDown>> {
        Ok(vec![TableProviderFilterPushDown::Inexact; filters.len()])
    }
}

/// Returns the Atoll table that a scan reads, if any.
pub(crate) fn table_of(scan: &TableScan) -> Option<&AtollTable> {
    scan.source.downcast_ref()
}
