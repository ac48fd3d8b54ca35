//! Relational operators.

use super::column_id::ColumnId;
use super::{Expr, FunctionCall, Modify, Path, Subplan, Table};
use crate::catalog::Function;
pub use crate::syntax::tree::{
    Frame, FrameBound, FrameExclusion, FrameUnit, JoinKind, LockStrength, LockWait, SetOperator,
};
use crate::types::Type;
use atoll_model::ColumnMask;
use std::sync::Arc;

/// An operator that produces rows.
#[derive(Clone, Debug, Default)]
pub enum Relation {
    /// One row without columns.
    #[default]
    Unit,
    /// The rows of a table.
    Scan(Box<Scan>),
    /// A list of rows.
    Values {
        /// The output columns.
        columns: Vec<ColumnId>,
        /// The rows, each with one expression for each column.
        rows: Vec<Vec<Expr>>,
    },
    /// The results of functions side by side. Those that end early are padded with NULL.
    Functions {
        /// The functions.
        calls: Vec<TableFunction>,
        /// The column that numbers the rows from 1.
        ordinality: Option<ColumnId>,
    },
    /// The rows of the input for which the condition is true.
    Filter(Subplan, Expr),
    /// The input with additional columns. Each can use those before it.
    Map(Subplan, Vec<(ColumnId, Expr)>),
    /// The given columns of the input.
    Project(Subplan, Vec<ColumnId>),
    /// A join.
    Join(Box<Join>),
    /// Grouping and aggregates.
    Aggregate(Subplan, Box<Aggregate>),
    /// The input with the results of window functions.
    Window(Subplan, Box<Window>),
    /// The first row for each combination of values in the given columns.
    Distinct(Subplan, Vec<ColumnId>),
    /// The input in order.
    Sort(Subplan, Vec<SortKey>),
    /// A range of the input's rows.
    Limit(Subplan, Box<Limit>),
    /// The input. The table rows behind each row are locked when that row is requested.
    Lock(Subplan, Vec<RowLock>),
    /// UNION, INTERSECT or EXCEPT.
    SetOperation(Box<SetOperation>),
    /// The input, which can read the common tables. Each is computed once, however often it is read.
    With(Subplan, Vec<CommonTable>),
    /// The rows of a common table. In the step of a [`Recursion`], these are the rows of the previous iteration.
    CommonTableScan {
        /// The common table.
        id: CommonTableId,
        /// The output columns.
        columns: Vec<ColumnId>,
        /// True if the rows can differ between scans within a statement.
        correlated: bool,
    },
    /// A recursive UNION.
    Recursion(Box<Recursion>),
    /// A change to a table.
    Modify(Subplan, Box<Modify>),
}

/// A scan of a table.
#[derive(Clone, Debug)]
pub struct Scan {
    /// The table.
    pub table: Arc<Table>,
    /// The name that the statement gives the table, for EXPLAIN.
    pub alias: Option<crate::syntax::tree::Name>,
    /// One output column for each column of the table.
    pub columns: Vec<ColumnId>,
    /// The `bytea` output column that identifies the row. It is never NULL.
    pub row_id: ColumnId,
    /// TABLESAMPLE
    pub sample: Option<Sample>,
    /// The indexes of the columns that the plan reads. The others stay NULL.
    pub read: Vec<usize>,
    /// The indexes of the columns whose contents the plan [needs](super::NeededColumns).
    pub needed: ColumnMask,
    /// True if the plan reads `row_id`.
    pub identifies_rows: bool,
    /// The access paths, of which a run takes the first that applies. The last resort is the primary key.
    pub paths: Vec<Path>,
    /// The position in [`Table::indexes`] of the B-tree that the batch executor searches instead of the primary key.
    pub part_index: Option<usize>,
    /// Those of `read` that only the filters directly above the scan need.
    pub filter_only: Vec<usize>,
    /// If the scan runs so often that it is planned to read a temporary index, the expected number of rows in that.
    pub hashed_rows: Option<usize>,
    /// If the scan is planned to run repeatedly, the expected number of rows that its path finds in each run.
    pub rows_per_run: Option<u64>,
    /// The scan may omit the rows outside these bounds, which follow from the conditions on other tables.
    pub implied: Vec<ImpliedBound>,
}

/// The values to which the conditions on other tables limit a column of a scan.
#[derive(Clone, Debug)]
pub struct ImpliedBound {
    /// The index of the column in its table.
    pub column: usize,
    /// The only value, or an array of them. It [is fixed](Expr::is_fixed).
    pub value: Arc<Expr>,
    /// True if the column equals an element of the value.
    pub is_array: bool,
}

/// A random subset of a table's rows.
#[derive(Clone, Debug)]
pub struct Sample {
    /// The probability of each row, as a `real` from 0 to 100.
    pub percent: Expr,
    /// The `double precision` seed that makes the subset repeatable.
    pub seed: Option<Expr>,
}

/// One function of [`Relation::Functions`].
#[derive(Clone, Debug)]
pub struct TableFunction {
    /// A call of a set-returning function, or any other expression, which yields one row.
    pub expr: Expr,
    /// The output columns.
    pub columns: Vec<ColumnId>,
    /// True if the result is a row value whose fields become the columns.
    pub expand: bool,
}

/// A join of two relations.
#[derive(Clone, Debug)]
pub struct Join {
    /// The kind of join.
    pub kind: JoinKind,
    /// The left input.
    pub left: Subplan,
    /// The right input.
    pub right: Subplan,
    /// The condition.
    pub condition: Expr,
    /// True if the right input is evaluated again for each row of the left, whose columns it can read.
    pub lateral: bool,
    /// True if the join is lateral only because the planner has copied equalities of `condition` into the right input.
    pub parameterized: bool,
    /// The planned method: true if the right input runs for each left row to look up its matches, and false if it is
    /// read once into a hash table. Only an inner or left join that is not lateral can have it.
    pub lookup: bool,
    /// Present if the planned method is instead to merge the inputs of an inner or left join. Each is then sorted by its
    /// key: by a sort of its own, or as the left input of further such joins.
    pub merge: Option<MergeKey>,
}

/// An equality by whose operands the inputs of a merge join are sorted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MergeKey {
    /// The column of the left input.
    pub left: ColumnId,
    /// The column of the right input.
    pub right: ColumnId,
    /// The direction of both.
    pub order: Order,
}

/// Grouping and aggregates. The output has only the columns defined here.
#[derive(Clone, Debug)]
pub struct Aggregate {
    /// The expressions to group by.
    pub keys: Vec<(ColumnId, Expr)>,
    /// The grouping sets, as indexes into `keys`. An empty set yields one row even if the input is empty.
    pub sets: Vec<Vec<usize>>,
    /// The aggregates.
    pub calls: Vec<(ColumnId, AggregateCall)>,
    /// The results of GROUPING, with its arguments as indexes into `keys`.
    pub groupings: Vec<(ColumnId, Vec<usize>)>,
}

impl Aggregate {
    /// Returns the input column that a key copies, if all groups have all keys.
    pub(crate) fn grouped_column(&self, key: ColumnId) -> Option<ColumnId> {
        let [set] = self.sets.as_slice() else { return None };
        set.iter().map(|index| &self.keys[*index]).find(|(own, _)| *own == key)?.1.as_column()
    }

    /// Like [`Aggregate::grouped_column`], for a sort key that is such a key, or the same in a deterministic collation.
    pub(crate) fn sorted_column(&self, sort_key: &Expr) -> Option<ColumnId> {
        self.grouped_column(sort_key.as_collation_key().map_or(sort_key, |(string, _)| string).as_column()?)
    }

    /// Returns the result of GROUPING over `keys` in a grouping set.
    pub fn grouping(set: &[usize], keys: &[usize]) -> i32 {
        keys.iter().fold(0, |mask, key| mask << 1 | i32::from(!set.contains(key)))
    }
}

/// A call of an aggregate.
#[derive(Clone, PartialEq, Debug)]
pub struct AggregateCall {
    /// The aggregate with the arguments that are evaluated for each row.
    pub call: FunctionCall,
    /// The arguments before WITHIN GROUP, which are evaluated for each group.
    pub direct_arguments: Vec<Expr>,
    /// The result type.
    pub ty: Type,
    /// True if duplicate arguments are removed.
    pub distinct: bool,
    /// The order in which the aggregate receives its rows.
    pub order_by: Vec<ArgumentOrder>,
    /// Further values to order by, which are numbered after the arguments.
    pub sort_values: Vec<Expr>,
    /// FILTER
    pub filter: Option<Expr>,
}

/// A sort key of an aggregate.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct ArgumentOrder {
    /// The index of an argument or of one of [`AggregateCall::sort_values`].
    pub index: usize,
    /// The direction.
    pub order: Order,
}

/// The direction of a sort key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Order {
    /// True if greater values come first.
    pub descending: bool,
    /// True if NULL comes first.
    pub nulls_first: bool,
}

/// An expression to sort by.
#[derive(Clone, PartialEq, Debug)]
pub struct SortKey {
    /// The expression.
    pub expr: Expr,
    /// The direction.
    pub order: Order,
}

/// Window functions that share a partitioning and an order.
#[derive(Clone, Debug)]
pub struct Window {
    /// PARTITION BY
    pub partition_by: Vec<Expr>,
    /// ORDER BY
    pub order_by: Vec<SortKey>,
    /// The functions.
    pub calls: Vec<(ColumnId, WindowCall)>,
}

/// A call of a window function, or of an aggregate with OVER.
#[derive(Clone, PartialEq, Debug)]
pub struct WindowCall {
    /// The function and its arguments.
    pub call: FunctionCall,
    /// The result type.
    pub ty: Type,
    /// FILTER
    pub filter: Option<Expr>,
    /// The frame.
    pub frame: Frame<FrameOffset>,
}

/// The distance of a frame's bound from the current row.
#[derive(Clone, PartialEq, Debug)]
pub struct FrameOffset {
    /// The distance, which is a `bigint` except with RANGE.
    pub distance: Expr,
    /// With RANGE, the `in_range` function for the types of the sort key and the distance.
    pub in_range: Option<&'static Function>,
}

/// OFFSET and LIMIT. A NULL count means that there is none.
#[derive(Clone, Debug)]
pub struct Limit {
    /// The number of rows to skip.
    pub offset: Option<Expr>,
    /// The number of rows to return.
    pub count: Option<Expr>,
    /// For WITH TIES, the sort columns. Further rows are returned while they equal the last row in these.
    pub ties: Vec<ColumnId>,
}

/// A lock on the rows of one table.
#[derive(Clone, Debug)]
pub struct RowLock {
    /// The table.
    pub table: Arc<Table>,
    /// The column that identifies the row.
    pub row_id: ColumnId,
    /// The strength.
    pub strength: LockStrength,
    /// What happens if another transaction holds a conflicting lock.
    pub wait: LockWait,
}

/// A set operation. The inputs' columns correspond by position and have the types of the output columns.
#[derive(Clone, Debug)]
pub struct SetOperation {
    /// The operator.
    pub operator: SetOperator,
    /// True if duplicates are kept.
    pub all: bool,
    /// The left input.
    pub left: Subplan,
    /// The right input.
    pub right: Subplan,
    /// The output columns.
    pub columns: Vec<ColumnId>,
}

/// Identifies a common table within one statement.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct CommonTableId(pub u32);

/// A query in WITH.
#[derive(Clone, Debug)]
pub struct CommonTable {
    /// The identity.
    pub id: CommonTableId,
    /// The name, for EXPLAIN.
    pub name: crate::syntax::tree::Name,
    /// The names of the columns, for EXPLAIN.
    pub column_names: Vec<crate::syntax::tree::Name>,
    /// The rows.
    pub relation: Subplan,
    /// MATERIALIZED or NOT MATERIALIZED, if one was written.
    pub materialized: Option<bool>,
    /// True if the rows can differ between runs of the enclosing [`Relation::With`].
    pub correlated: bool,
    /// True if the relation changes a table. It then runs to completion even if its rows are not read.
    pub modifies: bool,
}

/// A recursive UNION. The step runs until an iteration yields no rows.
#[derive(Clone, Debug)]
pub struct Recursion {
    /// The identity under which the step reads the rows of the previous iteration.
    pub id: CommonTableId,
    /// The first rows.
    pub initial: Subplan,
    /// The rows of the next iteration.
    pub step: Subplan,
    /// True if a row is dropped when it has been produced before.
    pub distinct: bool,
    /// The output columns.
    pub columns: Vec<ColumnId>,
}

impl Relation {
    /// Returns this relation with additional columns.
    pub fn map(self, columns: Vec<(ColumnId, Expr)>) -> Relation {
        if columns.is_empty() { self } else { Relation::Map(self.into(), columns) }
    }

    /// Returns the rows for which the condition, if there is one, is true.
    pub fn filter(self, condition: Option<Expr>) -> Relation {
        match condition {
            Some(condition) => Relation::Filter(self.into(), condition),
            None => self,
        }
    }

    /// Returns the join of this relation with `right`.
    pub fn join(self, kind: JoinKind, right: Relation, condition: Expr, lateral: bool) -> Relation {
        Relation::Join(Box::new(Join {
            kind,
            left: self.into(),
            right: right.into(),
            condition,
            lateral,
            parameterized: false,
            lookup: false,
            merge: None,
        }))
    }

    /// Returns the output columns in order.
    pub fn columns(&self) -> Vec<ColumnId> {
        let mut columns = Vec::new();
        self.append_columns(&mut columns, false);
        columns
    }

    /// Returns the output columns without those that a scan leaves NULL, for an operator that stores rows.
    pub(crate) fn written_columns(&self) -> Vec<ColumnId> {
        let mut columns = Vec::new();
        self.append_columns(&mut columns, true);
        columns
    }

    fn append_columns(&self, out: &mut Vec<ColumnId>, skips_unread: bool) {
        crate::stack::grow(|| match self {
            Relation::Unit => {}
            Relation::Scan(scan) if skips_unread => {
                out.extend(scan.read.iter().map(|index| scan.columns[*index]));
                out.extend(scan.identifies_rows.then_some(scan.row_id));
            }
            Relation::Scan(scan) => out.extend(scan.columns.iter().chain([&scan.row_id])),
            Relation::Values { columns, .. }
            | Relation::Project(_, columns)
            | Relation::CommonTableScan { columns, .. } => out.extend(columns),
            Relation::SetOperation(operation) => out.extend(&operation.columns),
            Relation::Recursion(recursion) => out.extend(&recursion.columns),
            Relation::Functions { calls, ordinality } => {
                out.extend(calls.iter().flat_map(|call| &call.columns).chain(ordinality));
            }
            Relation::Filter(input, _)
            | Relation::Distinct(input, _)
            | Relation::Sort(input, _)
            | Relation::Limit(input, _)
            | Relation::Lock(input, _)
            | Relation::With(input, _) => input.append_columns(out, skips_unread),
            Relation::Map(input, columns) => {
                input.append_columns(out, skips_unread);
                out.extend(columns.iter().map(|(column, _)| column));
            }
            Relation::Window(input, window) => {
                input.append_columns(out, skips_unread);
                out.extend(window.calls.iter().map(|(column, _)| column));
            }
            Relation::Modify(input, modify) => {
                input.append_columns(out, skips_unread);
                out.extend(modify.new_row.iter().chain(&modify.xmax).chain(&modify.applied));
                out.extend(modify.applied.and(modify.conflicting_row()).unwrap_or_default());
            }
            Relation::Join(join) => {
                join.left.append_columns(out, skips_unread);
                join.right.append_columns(out, skips_unread);
            }
            Relation::Aggregate(_, aggregate) => {
                out.extend(aggregate.keys.iter().map(|(column, _)| column));
                out.extend(aggregate.calls.iter().map(|(column, _)| column));
                out.extend(aggregate.groupings.iter().map(|(column, _)| column));
            }
        });
    }
}
