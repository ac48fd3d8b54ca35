//! Pushdown to sites: each part of a localized plan that one site can compute becomes a single statement for that site.
//!
//! After localization, each scan at a site that accepts queries becomes its own branch in a union with the scans of the
//! other fragments. The operators above are pushed into the union's branches ([`union_pushdown`]). Each maximal subtree
//! over one site then becomes a `SiteQuery` ([`block`]), if the site accepts it. External databases run it in their
//! SQL dialect. Embedded sites on other nodes run it in that node's engine ([`super::site_query`]). This node's embedded sites
//! need no pushdown, because their rows are local.
//!
//! Invariant: the plan returns the same rows. An operation that a site might evaluate differently stays in the engine,
//! and EXPLAIN shows the reason.

mod block;
mod expr;
mod replica;
mod scan;
mod semijoin;
mod union_pushdown;

pub(super) use expr::aggregate_by_name;
pub(super) use replica::ReplicaTable;
pub(crate) use scan::SiteQueryExec;
pub(super) use scan::SiteTable;
pub(super) use semijoin::{MAX_SEMIJOIN_BYTES, MAX_SEMIJOIN_VALUES};
pub(super) use union_pushdown::{combine_partials, final_phase, has_volatile_call, limit_row_count, partial_phase};

use super::rewriting;
use super::table::{AtollTable, table_of};
use atoll_model::{Site, SiteEngine, SiteId};
use atoll_ports::cluster::{Cluster, FragmentRef, Transaction};
use block::QueryBlock;
use datafusion_common::Result;
use datafusion_common::tree_node::Transformed;
use datafusion_expr::utils::split_conjunction;
use datafusion_expr::{Expr, Filter, LogicalPlan, LogicalPlanBuilder, Projection, TableScan, Union};
use expr::Reason;
use std::cell::{Cell, OnceCell};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// In a larger fragment, an equality can select so many rows that its node should scan column segments instead.
const MAX_LOOKUP_FRAGMENT_ROWS: u64 = 1 << 16;

/// Returns the estimated row count of a scan that belongs to a site query, whether this node sends or receives it.
/// Returns `None` for other scans.
pub(super) fn site_query_rows(scan: &TableScan) -> Option<u64> {
    let outgoing_rows = scan.source.downcast_ref::<SiteTable>().map(SiteTable::rows);
    outgoing_rows.or_else(|| scan.source.downcast_ref::<ReplicaTable>().map(|replicas| replicas.rows(scan)))
}

/// Returns the plan that a scan of an outgoing site query replaces, and the limit on its rows.
pub(super) fn pushed_down_plan(scan: &TableScan) -> Option<(&LogicalPlan, Option<usize>)> {
    scan.source.downcast_ref::<SiteTable>().map(SiteTable::replaced_plan)
}

/// Returns the number of rows in the replicas that a scan of an incoming site query reads.
pub(super) fn received_rows(scan: &TableScan) -> Option<u64> {
    scan.source.downcast_ref::<ReplicaTable>().map(ReplicaTable::stored_rows)
}

/// Pushes down the parts of a plan that sites can compute. Returns `None` if the plan reads no site that accepts
/// queries.
///
/// # Errors
/// Fails if the plan cannot be rebuilt.
pub(crate) fn push_down_to_sites(
    plan: &LogicalPlan,
    cluster: &Arc<dyn Cluster>,
    txn: &Arc<dyn Transaction>,
) -> Result<Option<LogicalPlan>> {
    let catalog = txn.catalog();
    // A replica group uses the engine of its members.
    let engine = |site: &Site| {
        let member = site.group().and_then(|group| Some(catalog.sites().named(group.members.first()?)?.engine));
        member.unwrap_or(site.engine)
    };
    let pushdown_sites: HashMap<SiteId, (String, SiteEngine)> = catalog
        .sites()
        .values()
        .filter(|site| cluster.sites().supports_query_pushdown(site.id))
        .map(|site| (site.id, (site.name.clone(), engine(site))))
        .collect();
    if pushdown_sites.is_empty() {
        return Ok(None);
    }
    let pushdown = SitePushdown { cluster, txn, pushdown_sites, scan_count: Cell::new(0) };
    let split = rewriting::plan_up(plan.clone(), &mut |node| pushdown.split_scan(node))?;
    if !split.transformed {
        return Ok(None);
    }
    let pushed_into_unions = union_pushdown::push_into_unions(split.data)?;
    pushdown.convert(pushed_into_unions, None).map(Some)
}

struct SitePushdown<'a> {
    cluster: &'a Arc<dyn Cluster>,
    txn: &'a Arc<dyn Transaction>,
    /// The sites that accept queries, with their names and engines.
    pushdown_sites: HashMap<SiteId, (String, SiteEngine)>,
    /// The number of site scans created so far.
    scan_count: Cell<usize>,
}

impl SitePushdown<'_> {
    /// Splits a scan into a union: one scan for each fragment in an external database, one for each embedded site on
    /// another node, and one for the remaining fragments.
    fn split_scan(&self, node: LogicalPlan) -> Result<Transformed<LogicalPlan>> {
        let LogicalPlan::TableScan(scan) = &node else { return Ok(Transformed::no(node)) };
        let Some((table, binding)) = table_of(scan).and_then(|t| Some((t, t.bound.as_ref()?))) else {
            return Ok(Transformed::no(node));
        };
        let mut inputs = vec![];
        let mut remote: BTreeMap<SiteId, Vec<usize>> = BTreeMap::new();
        let mut local = vec![];
        let is_lookup = OnceCell::new();
        for fragment_index in &binding.fragments {
            let site = self.txn.site_for_read(&FragmentRef { table: table.table.clone(), position: *fragment_index });
            match self.pushdown_sites.get(&site) {
                Some((_, SiteEngine::Embedded)) if !is_lookup.get_or_init(|| self.is_key_lookup(scan, table)) => {
                    remote.entry(site).or_default().push(*fragment_index);
                }
                None | Some((_, SiteEngine::Embedded)) => local.push(*fragment_index),
                Some(_) => inputs.push(Arc::new(scan_of_fragments(scan, table, vec![*fragment_index], Some(site)))),
            }
        }
        let nodes = remote.into_iter().map(|(site, fragments)| scan_of_fragments(scan, table, fragments, Some(site)));
        inputs.extend(nodes.map(Arc::new));
        if inputs.is_empty() {
            return Ok(Transformed::no(node));
        }
        if !local.is_empty() {
            inputs.push(Arc::new(scan_of_fragments(scan, table, local, None)));
        }
        Ok(Transformed::yes(match inputs.len() {
            1 => inputs.remove(0).as_ref().clone(),
            _ => LogicalPlan::Union(Union { schema: scan.projected_schema.clone(), inputs }),
        }))
    }

    /// Returns true if the scan is a key or index lookup. It reads too few rows to justify planning on another node.
    fn is_key_lookup(&self, scan: &TableScan, table: &AtollTable) -> bool {
        let access = table.access(&scan.filters);
        let table = &table.table;
        let rows = table.fragments.iter().map(|f| self.cluster.sites().statistics(table, f.id).rows).max().unwrap_or(0);
        access.unique || (access.equality_columns > 0 && rows <= MAX_LOOKUP_FRAGMENT_ROWS)
    }

    /// Replaces eligible subtrees with site queries. The last argument is the reason why the parent node was not pushed
    /// down.
    fn convert(&self, node: LogicalPlan, parent_reason: Option<Reason>) -> Result<LogicalPlan> {
        let mut blocker = match QueryBlock::from_plan(&node) {
            Ok(block) => match self.scan(block, &node, parent_reason.clone())? {
                Ok(plan) => return Ok(plan),
                Err(reason) => reason,
            },
            Err(reason) => reason,
        };
        match &node {
            LogicalPlan::Sort(sort) => {
                blocker = "sorting".into();
                if let Ok(mut block) = QueryBlock::from_plan(&sort.input)
                    && block.sort(sort.input.schema(), &sort.expr, sort.fetch).is_ok()
                {
                    match self.scan(block, &sort.input, None)? {
                        Ok(input) => return with_input(node, input),
                        Err(reason) => blocker = reason,
                    }
                }
            }
            LogicalPlan::Limit(limit) => {
                if let Ok(mut block) = QueryBlock::from_plan(&limit.input)
                    && let Some(rows) = limit_row_count(limit).and_then(|rows| usize::try_from(rows).ok())
                {
                    block.limit(rows);
                    if let Ok(input) = self.scan(block, &limit.input, None)? {
                        return with_input(node, input);
                    }
                }
            }
            LogicalPlan::Filter(filter) => {
                if let Ok(block) = QueryBlock::from_plan(&filter.input) {
                    let block = self.with_conditions(block, filter);
                    if let Ok(input) = self.scan(block, &filter.input, Some(blocker.clone()))? {
                        return with_input(node, input);
                    }
                }
            }
            LogicalPlan::Union(_) => blocker = parent_reason.unwrap_or_default(),
            _ => {
                if let Some(reason) = reason_above_union(&node) {
                    blocker = reason;
                }
            }
        }
        let blocker = Some(blocker).filter(|blocker| !blocker.is_empty());
        rewriting::inputs(node, &mut |child| self.convert(child, blocker.clone()).map(Transformed::yes)).map(|t| t.data)
    }

    /// Adds to a block the filter conditions that the site can evaluate. The filter node stays above the site query and
    /// still evaluates all conditions.
    fn with_conditions(&self, mut block: QueryBlock, filter: &Filter) -> QueryBlock {
        let schema = filter.input.schema();
        for condition in split_conjunction(&filter.predicate) {
            let mut extended = block.clone();
            let is_accepted = |block: &QueryBlock| {
                block
                    .clone()
                    .finish(schema)
                    .is_ok_and(|query| self.cluster.sites().statement(block.site, &query).is_ok())
            };
            if extended.add_condition(schema, condition).is_ok() && is_accepted(&extended) {
                block = extended;
            }
        }
        block
    }

    /// Returns a plan that reads the block's result, with the column names of the plan that it replaces.
    fn scan(
        &self,
        block: QueryBlock,
        replaced: &LogicalPlan,
        reason_not_pushed: Option<Reason>,
    ) -> Result<Result<LogicalPlan, Reason>> {
        let site = block.site;
        let name = self.pushdown_sites.get(&site).map(|(name, _)| name.clone()).unwrap_or_default();
        let table = match SiteTable::new(block, replaced, name, self.cluster, self.txn, reason_not_pushed) {
            Ok(table) => table,
            Err(reason) => return Ok(Err(reason)),
        };
        // Each scan needs a unique name. The planner treats scans with the same name as identical.
        let scans = self.scan_count.replace(self.scan_count.get() + 1);
        let name = if scans == 0 { "site".to_owned() } else { format!("site_{scans}") };
        let scan = LogicalPlanBuilder::scan(name, Arc::new(table), None)?.build()?;
        let exprs = scan.schema().columns().into_iter().zip(replaced.schema().iter());
        let exprs = exprs
            .map(|(column, (qualifier, field))| Expr::Column(column).alias_qualified(qualifier.cloned(), field.name()));
        Ok(Ok(LogicalPlan::Projection(Projection::try_new_with_schema(
            exprs.collect(),
            Arc::new(scan),
            replaced.schema().clone(),
        )?)))
    }
}

/// Restricts a scan to the given fragments. If `site` is set, all of them are read at that site.
pub(super) fn scan_of_fragments(
    scan: &TableScan,
    table: &AtollTable,
    fragments: Vec<usize>,
    site: Option<SiteId>,
) -> LogicalPlan {
    let mut scan = scan.clone();
    if let Some(binding) = table.bound.clone() {
        scan.source = Arc::new(table.bind(super::table::Binding { fragments, site, ..binding }));
    }
    LogicalPlan::TableScan(scan)
}

/// Returns the reason why a node above a union cannot be pushed into its branches.
fn reason_above_union(node: &LogicalPlan) -> Option<Reason> {
    let [LogicalPlan::Union(union)] = node.inputs()[..] else { return None };
    let branch = union.inputs.first()?.as_ref().clone();
    QueryBlock::from_plan(&with_input(node.clone(), branch).ok()?).err()
}

fn with_input(node: LogicalPlan, input: LogicalPlan) -> Result<LogicalPlan> {
    let mut input = Some(input);
    rewriting::inputs(node, &mut |child| {
        Ok(match input.take() {
            Some(input) => Transformed::yes(input),
            None => Transformed::no(child),
        })
    })
    .map(|t| t.data)
}
