//! The state of the estimator, and the tables from which the columns of a plan come.

use super::formula::Formula;
use super::sensitivity::{Bindings, Sensitivity};
use crate::algebra::{
    AggregateCall, ColumnId, CommonTableId, Conversion, Expr, ExprKind, Graph, JoinKind, Plan, Relation, Scan, Table,
};
use crate::catalog::TypeId;
use crate::functions::Environment;
use crate::functions::index_terms::Metric;
use crate::planner::statistics::{CorrelatedColumns, Distribution, Matches, Statistics, TableSample};
use crate::stack;
use crate::types::{Datum, Type};
use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::Arc;

/// The assumed size of a table that seems empty. It may be on another node, or about to be filled.
pub(super) const ASSUMED_ROWS: f64 = 1000.0;
/// The assumed number of distinct values without statistics, as in PostgreSQL.
const ASSUMED_DISTINCT: f64 = 200.0;
/// The assumed number of rows for each value of an indexed column without statistics.
const ASSUMED_ROWS_PER_KEY: f64 = 4.0;
/// The assumed size of a value whose type has no fixed size.
const ASSUMED_WIDTH: f64 = 32.0;
/// The share of distinct values above which their number is assumed to grow with the table.
const GROWING_DISTINCT_SHARE: f64 = 0.1;
/// The number of operations beyond which an expression is not traced to a table.
const MAX_TRACED_OPERATIONS: usize = 128;
/// The number of common tables and set operations through which a column is traced.
const MAX_COPIES: usize = 16;

/// Estimates for one statement. Selectivities are between 0 and 1, and numbers of rows are at least 1.
///
/// Its methods accept rewritten copies of the statement's operators and expressions.
pub struct Estimator<'a> {
    pub(super) bindings: Bindings<'a>,
    pub(super) sources: Vec<Source<'a>>,
    pub(super) common_scans: Vec<CommonScan<'a>>,
    /// The estimated rows of common tables, by address.
    pub(super) common_rows: RefCell<HashMap<*const Relation, f64>>,
    /// The conditions that have been tested on samples.
    pub(super) tests: RefCell<Vec<(Operand, Option<Matches>)>>,
    column_types: &'a [Type],
    origins: Vec<Origin<'a>>,
    hides_rows: bool,
    sensitivity: RefCell<Sensitivity>,
}

/// The table of one scan.
pub(super) struct Source<'a> {
    pub scan: &'a Scan,
    pub table: &'a Table,
    pub rows: f64,
    /// True if an outer join can replace a row with NULLs.
    pub is_padded: bool,
    pub correlated: Vec<CorrelatedColumns>,
    sample: Option<Arc<TableSample>>,
}

/// A scan of a common table.
pub(super) struct CommonScan<'a> {
    pub id: CommonTableId,
    pub columns: &'a [ColumnId],
    /// The common table, or the initial rows of the recursion in whose step the scan is.
    pub relation: &'a Relation,
}

/// Where the values of a column come from.
#[derive(Clone, Copy)]
enum Origin<'a> {
    Unknown,
    Stored {
        source: usize,
        index: usize,
    },
    RowId {
        source: usize,
    },
    Computed(&'a Expr),
    /// A column of a common table, or of the first input of a set operation.
    Copy(ColumnId),
    /// The least or the greatest value of an expression in a group.
    Extreme(&'a Expr),
}

/// The columns that differ between the rows which a condition tests. Others are values that are not known yet.
#[derive(Clone, Copy)]
pub(super) enum Scope<'s> {
    All,
    Columns(&'s [ColumnId]),
    /// The columns of a scan of this source.
    Scan(usize, &'s [ColumnId]),
    /// The columns of this source, numbered as in the expressions of its table.
    Table(usize),
}

impl Scope<'_> {
    fn has(self, column: ColumnId) -> bool {
        match self {
            Scope::All | Scope::Table(_) => true,
            Scope::Columns(columns) | Scope::Scan(_, columns) => columns.contains(&column),
        }
    }

    pub(super) fn is_read_by(self, expr: &Expr) -> bool {
        expr.reads(|column| self.has(column))
    }
}

/// An expression that can be evaluated on the sample of a source.
#[derive(Clone, PartialEq)]
pub(super) struct Operand {
    pub source: usize,
    pub expr: Expr,
}

/// The variety of an expression's values before any filter.
#[derive(Clone, Copy)]
pub(super) struct Spread {
    pub distinct: f64,
    /// False if `distinct` is only assumed.
    pub is_known: bool,
    pub null_share: f64,
    pub source: Option<usize>,
}

impl Spread {
    pub(super) const ASSUMED: Spread =
        Spread { distinct: ASSUMED_DISTINCT, is_known: false, null_share: 0.0, source: None };

    /// Returns the selectivity of an equality with an unknown value.
    pub(super) fn average_share(self) -> f64 {
        (1.0 - self.null_share) / self.distinct
    }

    /// Returns the number of values among which two expressions meet. The fewer values all occur on the other side.
    pub(super) fn domain(self, other: Spread) -> f64 {
        match (self.is_known, other.is_known) {
            (true, false) => self.distinct,
            (false, true) => other.distinct,
            _ => self.distinct.max(other.distinct),
        }
    }
}

/// The progress of turning an expression into an [`Operand`].
#[derive(Default)]
struct Trace {
    source: Option<usize>,
    operations: usize,
    columns: usize,
    has_copy: bool,
}

impl<'a> Estimator<'a> {
    /// Prepares the estimates of a bound statement. `parameters` is empty if their values are unknown.
    pub fn new(
        plan: &'a Plan,
        statistics: &dyn Statistics,
        parameters: &'a [Datum],
        environment: &'a dyn Environment,
    ) -> Self {
        let mut estimator = Estimator {
            bindings: Bindings { parameters, environment },
            sources: Vec::new(),
            common_scans: Vec::new(),
            common_rows: RefCell::default(),
            tests: RefCell::default(),
            column_types: &plan.column_types,
            origins: vec![Origin::Unknown; plan.column_types.len()],
            hides_rows: plan.accesses.iter().any(|access| access.is_barrier),
            sensitivity: RefCell::default(),
        };
        estimator.collect(&plan.root, statistics, &mut Vec::new());
        estimator
    }

    /// Records the origins of the columns that a relation defines. `visible` has the common tables that it can read.
    fn collect(
        &mut self,
        relation: &'a Relation,
        statistics: &dyn Statistics,
        visible: &mut Vec<(CommonTableId, &'a Relation)>,
    ) {
        let outer_tables = visible.len();
        match relation {
            Relation::Scan(scan) => self.add_source(scan, statistics),
            Relation::Map(_, columns) => self.define_computed(columns),
            Relation::Aggregate(_, aggregate) => {
                self.define_computed(&aggregate.keys);
                self.define_extremes(&aggregate.calls);
            }
            Relation::SetOperation(operation) => self.define_copies(&operation.columns, &operation.left),
            Relation::With(_, tables) => visible.extend(tables.iter().map(|table| (table.id, &*table.relation))),
            Relation::Recursion(recursion) => {
                self.define_copies(&recursion.columns, &recursion.initial);
                visible.push((recursion.id, &*recursion.initial));
            }
            Relation::CommonTableScan { id, columns, .. } => {
                if let Some(&(id, relation)) = visible.iter().rfind(|(own, _)| own == id) {
                    self.define_copies(columns, relation);
                    self.common_scans.push(CommonScan { id, columns, relation });
                }
            }
            _ => {}
        }
        let mut is_first = true;
        relation.for_each_input(&mut |input| {
            let first_source = self.sources.len();
            stack::grow(|| self.collect(input, statistics, visible));
            let preserved = if std::mem::take(&mut is_first) { JoinKind::Left } else { JoinKind::Right };
            if matches!(relation, Relation::Join(join) if join.kind != JoinKind::Inner && join.kind != preserved) {
                self.sources[first_source..].iter_mut().for_each(|source| source.is_padded = true);
            }
        });
        relation.for_each_subquery(&mut |subquery| {
            stack::grow(|| self.collect(&subquery.relation, statistics, visible));
        });
        visible.truncate(outer_tables);
    }

    fn add_source(&mut self, scan: &'a Scan, statistics: &dyn Statistics) {
        let source = self.sources.len();
        let known = statistics.table(&scan.table);
        let rows = if known.rows >= 1.0 { known.rows } else { ASSUMED_ROWS };
        self.sources.push(Source {
            scan,
            table: &scan.table,
            rows,
            is_padded: false,
            correlated: known.correlated,
            sample: known.sample,
        });
        for (index, column) in scan.columns.iter().enumerate() {
            self.define(*column, Origin::Stored { source, index });
        }
        self.define(scan.row_id, Origin::RowId { source });
    }

    fn define_computed(&mut self, columns: &'a [(ColumnId, Expr)]) {
        for (column, expr) in columns {
            self.define(*column, Origin::Computed(expr));
        }
    }

    fn define_extremes(&mut self, calls: &'a [(ColumnId, AggregateCall)]) {
        for (column, AggregateCall { call, .. }) in calls {
            if let ("min" | "max", [argument]) = (call.function.name, call.arguments.as_slice()) {
                self.define(*column, Origin::Extreme(argument));
            }
        }
    }

    fn define_copies(&mut self, columns: &[ColumnId], input: &Relation) {
        for (column, original) in columns.iter().zip(input.columns()) {
            self.define(*column, Origin::Copy(original));
        }
    }

    /// Declares a column that the plan lacks. If `original` is a column, the new one has its values.
    pub fn define_copy(&mut self, column: ColumnId, original: &Expr) {
        let Some(original) = original.as_column() else { return };
        self.origins.resize(self.origins.len().max(column.index() + 1), Origin::Unknown);
        self.define(column, Origin::Copy(original));
    }

    fn define(&mut self, column: ColumnId, origin: Origin<'a>) {
        if let Some(own) = self.origins.get_mut(column.index()) {
            *own = origin;
        }
    }

    fn origin(&self, column: ColumnId, scope: Scope<'_>) -> Origin<'a> {
        let stored = |source, index: Option<usize>| index.map(|index| Origin::Stored { source, index });
        let origin = match scope {
            Scope::Table(source) => stored(source, Some(column.index())),
            Scope::Scan(source, columns) => stored(source, columns.iter().position(|own| *own == column)),
            _ => self.origins.get(column.index()).copied().filter(|_| scope.has(column)),
        };
        origin.unwrap_or(Origin::Unknown)
    }

    /// Returns the source of a scan. A scan that the planner has added shares that of the scan which it replaces.
    pub(in crate::planner) fn source_of(&self, scan: &Scan) -> Option<usize> {
        match self.origin(scan.row_id, Scope::All) {
            Origin::RowId { source } => Some(source),
            _ => self.sources.iter().position(|source| std::ptr::eq(source.table, &*scan.table)),
        }
    }

    /// Returns the scan of a source.
    pub(in crate::planner) fn scan_of(&self, source: usize) -> &'a Scan {
        self.sources[source].scan
    }

    /// Returns true if an expression is a column of a table, also through views and grouping.
    pub(in crate::planner) fn is_stored(&self, expr: &Expr) -> bool {
        self.operand(expr, Scope::All).is_some_and(|operand| operand.expr.as_column().is_some())
    }

    pub(super) fn scope_of<'s>(&self, scan: &'s Scan) -> Scope<'s> {
        self.source_of(scan).map_or(Scope::Columns(&scan.columns), |source| Scope::Scan(source, &scan.columns))
    }

    /// Like [`Self::restate`], but removes the outer casts that keep a value's bytes, so that a column keeps its
    /// statistics. The result can have another type, and must not become the argument of a function.
    pub(super) fn operand(&self, expr: &Expr, scope: Scope<'_>) -> Option<Operand> {
        let Operand { source, mut expr } = self.restate(expr, scope)?;
        while let ExprKind::Convert(Conversion::Relabel, operand) = &mut expr.kind {
            expr = std::mem::take(&mut **operand);
        }
        Some(Operand { source, expr })
    }

    /// Restates an expression in terms of the one table that it reads, with values for its parameters.
    pub(super) fn restate(&self, expr: &Expr, scope: Scope<'_>) -> Option<Operand> {
        if expr.any(&mut |part| !self.bindings.can_compute(part)) {
            return None;
        }
        let mut expr = expr.clone();
        let mut trace = Trace::default();
        // Two scans of a common table copy the same columns, but of different rows.
        if !self.trace(&mut expr, scope, &mut trace) || (trace.has_copy && trace.columns > 1) {
            return None;
        }
        Some(Operand { source: trace.source?, expr })
    }

    fn trace(&self, expr: &mut Expr, scope: Scope<'_>, trace: &mut Trace) -> bool {
        trace.operations += usize::from(!matches!(expr.kind, ExprKind::Constant(_) | ExprKind::Parameter(_)));
        if trace.operations > MAX_TRACED_OPERATIONS || !self.bindings.can_compute(expr) {
            return false;
        }
        if let ExprKind::Parameter(index) = expr.kind {
            expr.kind = ExprKind::Constant(self.bindings.parameters[index].clone());
        }
        let Some(column) = expr.as_column() else {
            let mut is_traced = true;
            expr.for_each_operand_mut(&mut |operand| is_traced = is_traced && self.trace(operand, scope, trace));
            return is_traced;
        };
        match self.origin(column, scope) {
            Origin::Stored { source, index } => {
                let Some(stored) = self.sources[source].table.columns.get(index) else { return false };
                *expr = Expr::column(ColumnId(index as u32), stored.ty.clone());
                trace.columns += 1;
                *trace.source.get_or_insert(source) == source
            }
            Origin::Computed(definition) if !definition.any(&mut |part| !self.bindings.can_compute(part)) => {
                *expr = definition.clone();
                self.trace(expr, Scope::All, trace)
            }
            Origin::Copy(original) => {
                expr.kind = ExprKind::Column(original);
                trace.has_copy = true;
                self.trace(expr, Scope::All, trace)
            }
            _ => false,
        }
    }

    /// Returns the sample of a source, if its values may influence the plan.
    pub(super) fn sample(&self, source: usize) -> Option<&TableSample> {
        self.sources[source].sample.as_deref().filter(|_| !self.hides_rows)
    }

    pub(super) fn distribution(&self, operand: &Operand) -> Option<Arc<Distribution>> {
        self.sample(operand.source)?.distribution(&operand.expr, self.bindings.environment)
    }

    pub(super) fn spread(&self, expr: &Expr, scope: Scope<'_>) -> Spread {
        if let Some(operand) = self.operand(expr, scope) {
            return self.spread_of(&operand);
        }
        if let Some(column) = expr.as_column() {
            return match self.origin(column, scope) {
                Origin::RowId { source } => self.unique(source),
                _ => Spread::ASSUMED,
            };
        }
        // An expression is assumed to have as many values as its most varied column.
        let mut distinct = if expr.is_volatile() { ASSUMED_DISTINCT } else { 1.0 };
        expr.for_each_column(&mut |column| distinct = distinct.max(self.spread(&self.column(column), scope).distinct));
        Spread { distinct, ..Spread::ASSUMED }
    }

    /// Returns the argument of the `min` or `max` whose result an expression is.
    pub(super) fn extreme_argument(&self, expr: &Expr, scope: Scope<'_>) -> Option<&'a Expr> {
        let mut origin = self.origin(expr.as_column()?, scope);
        for _ in 0..MAX_COPIES {
            origin = match origin {
                Origin::Extreme(argument) => return Some(argument),
                Origin::Computed(definition) => self.origin(definition.as_column()?, Scope::All),
                Origin::Copy(original) => self.origin(original, Scope::All),
                _ => return None,
            };
        }
        None
    }

    fn unique(&self, source: usize) -> Spread {
        Spread { distinct: self.sources[source].rows, is_known: true, null_share: 0.0, source: Some(source) }
    }

    pub(super) fn spread_of(&self, operand: &Operand) -> Spread {
        let source = &self.sources[operand.source];
        let index = operand.expr.as_column().map(ColumnId::index);
        let is_nullable = index.is_none_or(|index| !source.table.columns[index].not_null);
        let distribution = || self.distribution(operand);
        let null_share = if is_nullable { distribution().map_or(0.0, |own| own.null_share) } else { 0.0 };
        let unique = Spread { null_share, ..self.unique(operand.source) };
        if index.is_some_and(|index| source.table.unique_keys.iter().any(|key| key.columns == [index])) {
            return Spread { distinct: (source.rows * (1.0 - null_share)).max(1.0), ..unique };
        }
        let sample = source.sample.as_deref();
        let counted = index.and_then(|index| sample?.summary(index)?.distinct);
        let Some((sample, distinct)) = sample.zip(counted.or_else(|| Some(distribution()?.distinct))) else {
            return Spread { distinct: assumed_distinct(source, &operand.expr), is_known: false, ..unique };
        };
        let is_growing = distinct > GROWING_DISTINCT_SHARE * sample.table_rows();
        let growth = if is_growing { source.rows / sample.table_rows().max(1.0) } else { 1.0 };
        Spread { distinct: (distinct * growth).min(source.rows).max(1.0), ..unique }
    }

    pub(super) fn column(&self, column: ColumnId) -> Expr {
        Expr::column(column, self.column_types.get(column.index()).cloned().unwrap_or_else(|| TypeId::UNKNOWN.into()))
    }

    /// Applies a formula to the values of expressions. `rows` is the number of rows for which a result of 1 stands.
    pub(super) fn apply(&self, formula: Formula, arguments: &[&Expr], rows: f64) -> Option<f64> {
        self.sensitivity.borrow_mut().apply(formula, arguments, rows, self.bindings)
    }

    /// Returns the estimates so far that depend on the values of parameters.
    pub fn sensitivity(&self) -> Sensitivity {
        self.sensitivity.borrow().clone()
    }

    /// Returns the value of an expression, if it can be computed before the run.
    pub fn value(&self, expr: &Expr) -> Option<Datum> {
        self.bindings.value(expr)
    }

    /// Returns the number of rows in the table of a scan.
    pub fn table_rows(&self, scan: &Scan) -> f64 {
        self.source_of(scan).map_or(ASSUMED_ROWS, |source| self.sources[source].rows)
    }

    /// Returns the number of distinct values that an expression has before any filter.
    pub fn distinct(&self, expr: &Expr) -> f64 {
        self.spread(expr, Scope::All).distinct
    }

    /// Returns true if an expression, or the column that it names, is a distance that an index could serve.
    pub fn is_distance(&self, expr: &Expr) -> bool {
        let definition = match expr.as_column().map(|column| self.origin(column, Scope::All)) {
            Some(Origin::Computed(definition)) => definition,
            _ => expr,
        };
        let ExprKind::Call(call) = &definition.kind else { return false };
        let implementation = call.function.implementation;
        Metric::exists(implementation) || Graph::distance_of(implementation).is_some()
    }

    /// Returns the size of a row with these columns, in bytes.
    pub fn width(&self, columns: &[ColumnId]) -> f64 {
        columns.iter().map(|column| self.column_width(*column, Scope::All)).sum()
    }

    /// Returns the size of a row in the table of a scan, in bytes.
    pub fn row_width(&self, scan: &Scan) -> f64 {
        let scope = self.scope_of(scan);
        scan.columns.iter().map(|column| self.column_width(*column, scope)).sum()
    }

    fn column_width(&self, column: ColumnId, scope: Scope<'_>) -> f64 {
        let mut origin = self.origin(column, scope);
        for _ in 0..MAX_COPIES {
            origin = match origin {
                Origin::Copy(original) | Origin::Computed(&Expr { kind: ExprKind::Column(original), .. }) => {
                    self.origin(original, Scope::All)
                }
                _ => break,
            };
        }
        if let Origin::Stored { source, index } = origin
            && let Some(summary) = self.sample(source).and_then(|sample| sample.summary(index))
        {
            return summary.width;
        }
        let length = self.column_types.get(column.index()).map_or(0, |ty| ty.id.info().length);
        if length > 0 { f64::from(length) } else { ASSUMED_WIDTH }
    }
}

/// Guesses the number of distinct values in a table without a sample.
fn assumed_distinct(source: &Source<'_>, expr: &Expr) -> f64 {
    let has_own_index = |column: ColumnId| {
        source.table.indexes.iter().any(|index| index.keys.len() == 1 && index.leading_column() == Some(column.index()))
    };
    let distinct = match expr.as_column() {
        _ if expr.ty.id == TypeId::BOOL => 2.0,
        Some(column) if has_own_index(column) => (source.rows / ASSUMED_ROWS_PER_KEY).max(ASSUMED_DISTINCT),
        _ => ASSUMED_DISTINCT,
    };
    distinct.min(source.rows)
}
