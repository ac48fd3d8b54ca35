//! Finds the index, the fragments and the estimates of each scan of the row executor.
//!
//! Invariant: the code that chooses the index of a running scan also chooses it here. The estimates are those of the
//! batch executor's optimizer.

use crate::lower::{self, FilteredScan};
use crate::node_address::address;
use crate::read::ScanSize;
use crate::row::access_plan::{self, AccessPlan};
use crate::row::batch;
use crate::row::context::RunContext;
use crate::row::environment::StatementEnvironment;
use crate::row::plan::RowPlan;
use crate::row::scan;
use crate::row::stored_table::StoredTable;
use crate::schema::Source;
use atoll_model::{ColumnId as StoredColumnId, HiddenValue, Result, Table};
use atoll_sql::algebra::{self, Bound, BoundKind, ColumnId, Expr, ROW_ADDRESS, Scan};
use atoll_sql::catalog::Function;
use atoll_sql::eval::{self, ScanPreview};
use atoll_sql::types::Datum;
use futures::FutureExt;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

/// The assumed size of a table without statistics, such as a system view.
const ASSUMED_ROWS: f64 = 1000.0;

/// How the row executor runs a scan.
pub(super) struct ScanPlan<'a> {
    pub scan: &'a Scan,
    /// The conjuncts of the filters and of the join directly above the scan.
    pub conditions: Vec<&'a Expr>,
    /// `None` unless the table is stored on sites.
    pub access: Option<Access<'a>>,
    /// The positions of the conditions that the following estimates include.
    pub estimated: BTreeSet<usize>,
    /// The rows within the index conditions.
    pub read_rows: f64,
    /// The rows that satisfy all conditions.
    pub rows: f64,
    /// The number of distinct values in the columns that have statistics.
    pub distinct: Vec<(ColumnId, f64)>,
}

/// How a scan finds the rows of a stored table.
pub(super) struct Access<'a> {
    pub table: Arc<Table>,
    /// The names of the indexes, of which an OR can use several, and false for a plain scan of the primary key.
    pub index: Option<(Vec<String>, bool)>,
    pub is_backward: bool,
    /// The number of leading sort keys that the index provides.
    pub sorted_keys: usize,
    /// The greatest number of rows that a unique key allows.
    pub max_rows: Option<usize>,
    /// The positions of the conditions that restrict the index.
    pub index_conditions: BTreeSet<usize>,
    /// The positions of the conditions that compare a column with constants.
    pub pruning_conditions: BTreeSet<usize>,
    /// The column and the value that a join looks up through a view or a subquery.
    pub join_key: Option<(ColumnId, &'a Expr)>,
    /// The positions of the fragments that remain after reduction.
    pub kept: Vec<usize>,
    /// The number of fragments before reduction.
    pub fragments: usize,
}

/// Returns the plan of each scan, by the scan's address.
pub(super) async fn plan_scans<'a>(
    plan: &'a RowPlan,
    cx: &RunContext,
    parameters: &[Datum],
    environment: &StatementEnvironment,
) -> Result<HashMap<usize, ScanPlan<'a>>> {
    let previews = eval::preview_scans(&plan.algebra.root, parameters, environment);
    let lowered = lower_scans(plan, cx, parameters, &previews);
    let mut plans = HashMap::new();
    for (preview, lowered) in previews.into_iter().zip(lowered) {
        cx.interrupt.check()?;
        let mut own = plan_scan(plan, cx, preview)?;
        if let Some(lowered) = lowered {
            estimate(&mut own, &lowered, plan, cx).boxed().await;
        }
        plans.insert(address(own.scan), own);
    }
    Ok(plans)
}

fn lower_scans(
    plan: &RowPlan,
    cx: &RunContext,
    parameters: &[Datum],
    previews: &[ScanPreview<'_>],
) -> Vec<Option<FilteredScan>> {
    let without_session = |_: &Function, _: &[Datum]| None::<Datum>;
    let inputs = lower::Inputs {
        definitions: &plan.definitions,
        computed_tables: Default::default(),
        repeated_scans: Default::default(),
        parameters: parameters.into(),
        environment: Arc::new(StatementEnvironment::new(plan, cx)),
        session: &without_session,
        reads_remote_site: false,
    };
    lower::filtered_scans(&plan.algebra, inputs, previews)
}

/// Plans a scan, with estimates that include none of its conditions.
fn plan_scan<'a>(plan: &RowPlan, cx: &RunContext, preview: ScanPreview<'a>) -> Result<ScanPlan<'a>> {
    let table = &*preview.scan.table;
    let mut access = None;
    let mut rows = ASSUMED_ROWS;
    if matches!(plan.source(table)?, Source::Table(_) | Source::Fragment(..)) {
        let reader = cx.reader_of(plan, table)?;
        let stored = plan.table(table)?;
        access = Some(choose_access(reader, stored, &preview));
        rows = Some(scan::size(reader, &stored.table).rows).filter(|rows| *rows > 0).map_or(rows, |rows| rows as f64);
    }
    let ScanPreview { scan, conditions, .. } = preview;
    Ok(ScanPlan { scan, conditions, access, estimated: BTreeSet::new(), read_rows: rows, rows, distinct: Vec::new() })
}

async fn estimate(own: &mut ScanPlan<'_>, lowered: &FilteredScan, plan: &RowPlan, cx: &RunContext) {
    let mut all = lowered.scan.clone();
    let mut within_index = lowered.scan.clone();
    for (position, condition) in lowered.conditions.iter().enumerate() {
        let Some(condition) = condition else { continue };
        own.estimated.insert(position);
        all.filters.push(condition.clone());
        if own.access.as_ref().is_some_and(|access| access.index_conditions.contains(&position)) {
            within_index.filters.push(condition.clone());
        }
    }
    let ScanSize { rows, distinct } = cx.engine.estimate_scan(within_index, batch::sample_use(plan)).await;
    let filtered = cx.engine.estimate_scan(all, batch::sample_use(plan)).await;
    (own.read_rows, own.rows) = (rows, filtered.rows);
    for (id, column) in own.scan.columns.iter().zip(&own.scan.table.columns) {
        own.distinct.extend(distinct.get(column.name.as_str()).map(|count| (*id, *count)));
    }
}

fn choose_access<'a>(cx: &RunContext, stored: &StoredTable, preview: &ScanPreview<'a>) -> Access<'a> {
    let table = &*stored.table;
    let request = &preview.request;
    let mut domains = scan::domains(stored, &request.restrictions);
    let kept = stored.reduce(&domains);
    for bound in &preview.deferred {
        access_plan::assume_bound(stored, bound.column, &bound.kind, &mut domains);
    }
    let plan = scan::choose_access(cx, stored, request, &mut domains);
    let union = describe_union(cx, stored, preview, &plan);
    let AccessPlan { mut path, order, covers, .. } = plan;
    let column_of =
        |bound: &Bound<'_>| (bound.column != ROW_ADDRESS).then(|| stored.restricted_column(bound.column).id);

    // The terms of a deferred bound are unknown, but they too are looked up.
    let mut searches = preview.deferred.iter().filter(|bound| matches!(bound.kind, BoundKind::Matches(..)));
    let inverted = covers.first().and_then(|cover| table.index(cover.index)).or_else(|| {
        let column = searches.find_map(column_of).filter(|_| !path.unique)?;
        table.indexes.iter().find(|index| index.hidden_column(HiddenValue::Terms) == Some(column))
    });
    let mut searched: Vec<StoredColumnId> = path.bounded_columns(table).to_vec();
    if let Some(index) = inverted {
        (path.index, searched) = (Some(index.id), index.hidden_column(HiddenValue::Terms).into_iter().collect());
    }

    let finder = ConditionFinder::new(preview);
    let mut join_key = None;
    let mut index_conditions = BTreeSet::new();
    for bound in preview.known.iter().chain(&preview.deferred) {
        if !column_of(bound).is_some_and(|column| searched.contains(&column)) {
            continue;
        }
        match (finder.position(bound), bound.kind.values()) {
            (Some(position), _) => _ = index_conditions.insert(position),
            (None, [value]) => join_key = preview.scan.columns.get(bound.column).map(|column| (*column, *value)),
            (None, _) => {}
        }
    }

    let has_one_value = |bound: &Bound<'_>| matches!(&bound.kind, BoundKind::OneOf(values) if values.len() == 1);
    let max_rows = (path.unique && preview.deferred.iter().all(has_one_value)).then_some(path.ranges.len());
    let is_lookup =
        max_rows == Some(1) && path.index.is_none() && !request.identifies_rows && stored.is_placed_by_key();
    let parts = if preview.deferred.is_empty() {
        scan::count_parts(table, &path, &kept)
    } else {
        path.ranges.len() * kept.len()
    };
    let order = &order[..if parts <= scan::MAX_MERGED_PARTS && inverted.is_none() { order.len() } else { 0 }];
    let uses_index = path.index.is_some() || path.is_bounded() || !order.is_empty();
    let mut index = uses_index.then(|| (vec![path.index_name(table).to_owned()], path.index.is_some()));
    if let Some((position, names)) = union {
        index_conditions.insert(position);
        index = Some((names, true));
    }
    Access {
        table: stored.table.clone(),
        index,
        is_backward: order.first().is_some_and(|first| first.descending),
        sorted_keys: if is_lookup { request.order.len() } else { order.len() },
        max_rows,
        index_conditions,
        pruning_conditions: preview.known.iter().filter_map(|bound| finder.position(bound)).collect(),
        join_key,
        kept,
        fragments: stored.reduce(&[]).len(),
    }
}

/// Returns the position of the OR by which a scan finds its rows, and the names of the indexes that it reads.
fn describe_union(
    cx: &RunContext,
    stored: &StoredTable,
    preview: &ScanPreview<'_>,
    plan: &AccessPlan,
) -> Option<(usize, Vec<String>)> {
    let or = preview.disjunction.as_ref()?;
    let mut alternatives = vec![access_plan::Domains::new(); or.alternatives.len()];
    for (bounds, domains) in or.alternatives.iter().zip(&mut alternatives) {
        for bound in bounds {
            access_plan::assume_bound(stored, bound.column, &bound.kind, domains);
        }
    }
    let paths = plan.union_paths(cx, &stored.table, &alternatives);
    let names: BTreeSet<String> = paths.iter().map(|path| path.index_name(&stored.table).to_owned()).collect();
    let position = preview.conditions.iter().position(|own| std::ptr::eq(*own, or.condition))?;
    (!names.is_empty()).then(|| (position, names.into_iter().collect()))
}

/// Finds the condition from which a bound was derived.
struct ConditionFinder {
    /// The position of the condition that contains an expression, by the expression's address.
    by_operand: HashMap<usize, usize>,
    /// The position of the condition that tests a Boolean column, by the column's index.
    by_column: HashMap<usize, usize>,
}

impl ConditionFinder {
    fn new(preview: &ScanPreview<'_>) -> Self {
        let mut by_operand = HashMap::new();
        let mut by_column = HashMap::new();
        for (position, condition) in preview.conditions.iter().copied().enumerate() {
            condition.walk(&mut |operand| _ = by_operand.insert(address(operand), position));
            for bound in algebra::bounds(preview.scan, &[condition], &mut |_| true) {
                by_column.extend(matches!(bound.kind, BoundKind::Is(_)).then_some((bound.column, position)));
            }
        }
        ConditionFinder { by_operand, by_column }
    }

    fn position(&self, bound: &Bound<'_>) -> Option<usize> {
        let operand: &Expr = match &bound.kind {
            BoundKind::Is(_) => return self.by_column.get(&bound.column).copied(),
            BoundKind::InSubquery(_, value) => value,
            kind => kind.values().first()?,
        };
        self.by_operand.get(&address(operand)).copied()
    }
}
