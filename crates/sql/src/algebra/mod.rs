//! The typed relational algebra that the binder produces.
//!
//! Invariants, which [`verify`] checks:
//! - Names are resolved. An expression refers to a [`ColumnId`] that its operator's input or an enclosing query
//!   defines.
//! - Conversions are explicit. The arguments of a call have the types that its function declares.
//! - Aggregates, window functions and set-returning functions appear only in their operators, never in expressions.
//!
//! An operator preserves the order of its input, unless it sorts, groups or joins. A lateral join preserves the order
//! of its left input.

mod bound_path;
mod bounds;
mod column_id;
mod computed;
mod disjunction;
mod expr;
mod grouped;
mod implication;
mod implied;
mod index;
mod inlining;
mod joins;
mod leakproof;
mod lists;
mod modify;
mod nearness;
mod needed;
mod optional;
mod path;
mod prune;
mod pushdown;
mod relation;
mod routine;
mod row_ids;
mod subplan;
mod table;
mod term_conditions;
mod verify;
mod visit;
mod window_limits;

pub use bound_path::BoundPath;
pub(crate) use bound_path::is_determined_by;
pub use bounds::{
    Bound, BoundKind, ROW_ADDRESS, Reach, addressed_row, bounds, filtered_scan, index_bounds, indexed_value,
    like_prefix, lookup_key, original_bound, scans, searched_value,
};
pub use column_id::ColumnId;
pub use computed::*;
pub use disjunction::Disjunction;
pub use expr::*;
pub(crate) use implication::Prover;
pub use implication::constraints_imply;
pub use index::{Graph, Index, IndexKey, IndexKind, Search};
pub(crate) use leakproof::is_leakproof;
pub use modify::*;
pub use nearness::{Nearness, VectorNearness};
pub use needed::NeededColumns;
pub use path::{Access, IndexRead, Path, ScanOrder, Searching};
pub(crate) use prune::remove_unused_columns;
pub use prune::remove_unused_deleted_values;
pub use relation::*;
pub use routine::*;
pub use row_ids::{ReturnedId, RowIds};
pub use subplan::{Cost, Estimate, Executor, Subplan};
pub use table::*;
pub use verify::verify;

use crate::syntax::tree::Name;
use crate::types::Type;
use std::collections::BTreeSet;
use std::sync::Arc;

/// A bound statement.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The kind of statement.
    pub command: Command,
    /// The operator that produces the result. For a change, it has one row for each affected row.
    pub root: Relation,
    /// The result columns, in the order of the root's columns. `None` for a change without RETURNING.
    pub output: Option<Vec<OutputColumn>>,
    /// The type of each column in the plan.
    pub column_types: Vec<Type>,
    /// The type of each parameter.
    pub parameters: Vec<Type>,
    /// Each use of a table or view, for privilege checks and dependencies.
    pub accesses: Vec<TableAccess>,
    /// For a statement of a routine, the variable that each parameter stands for.
    pub variables: Vec<VariableUse>,
    /// For CALL, the procedure. The plan then computes its arguments.
    pub procedure: Option<Arc<RoutineCall>>,
    /// The AS OF SYSTEM TIME clauses. One that covers the statement comes first.
    pub system_times: Vec<SystemTime>,
}

/// An AS OF SYSTEM TIME clause.
#[derive(Clone, Debug)]
pub struct SystemTime {
    /// The time, which reads no column. It is not among the expressions of the plan's operators.
    pub time: Expr,
    /// The tables of the scans that read at this time. No other scan shares one of these allocations.
    pub tables: Vec<Arc<Table>>,
    /// True if the statement is a query, and the clause is that of its outermost SELECT.
    pub covers_statement: bool,
}

impl Plan {
    /// Returns true if an executor may evaluate the plan's conditions in any order.
    pub fn can_reorder_conditions(&self) -> bool {
        !self.has_barrier() || leakproof::can_reorder(&self.root)
    }

    /// Returns the index of the AS OF SYSTEM TIME clause that applies to the table of a scan.
    pub fn system_time_of(&self, table: &Table) -> Option<usize> {
        self.system_times.iter().position(|clause| clause.tables.iter().any(|own| std::ptr::eq(&**own, table)))
    }

    /// Returns true if policies or a `security_barrier` view hide rows from the statement.
    pub fn has_barrier(&self) -> bool {
        self.accesses.iter().any(|access| access.is_barrier)
    }

    /// Applies the rewrites that need no statistics: above all, filters move towards their scans.
    pub fn optimize(&mut self) {
        let has_barrier = self.has_barrier();
        if inlining::inline_common_tables(&mut self.root, &self.column_types) {
            remove_unused_columns(&mut self.root);
        }
        lists::build_lists(&mut self.root);
        pushdown::push_down_filters(&mut self.root, has_barrier);
        move_subqueries_to_input(&mut self.root, &mut self.column_types);
        self.root.walk_exprs_mut(&mut Expr::mark_waiting);
        window_limits::limit_windows(&mut self.root);
    }
}

/// The kind of a statement.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Command {
    /// A query.
    Select,
    /// INSERT
    Insert,
    /// UPDATE
    Update,
    /// DELETE
    Delete,
    /// MERGE
    Merge,
}

/// A column of a statement's result.
#[derive(Clone, Debug)]
pub struct OutputColumn {
    /// The name, which need not be unique.
    pub name: Name,
    /// The type.
    pub ty: Type,
    /// The table and the index of the column, if the result column is a plain reference to one.
    pub origin: Option<(Arc<Table>, usize)>,
    /// The collation, unless it is the default.
    pub collation: Option<crate::types::Collation>,
}

/// What one reference to a table or view does with it. Columns are given by their index in the table.
#[derive(Clone, Debug)]
pub struct TableAccess {
    /// The table or view.
    pub table: Arc<Table>,
    /// The view whose definition contains the reference. Its owner's privileges apply.
    pub view: Option<Arc<Table>>,
    /// The columns that are read. An empty set still requires the SELECT privilege on some column.
    pub select: Option<BTreeSet<usize>>,
    /// The columns that are given values by an insert.
    pub insert: Option<BTreeSet<usize>>,
    /// The columns that are updated. A locking clause yields an empty set.
    pub update: Option<BTreeSet<usize>>,
    /// True if rows are deleted.
    pub delete: bool,
    /// True if policies or a `security_barrier` view hide rows, which the rest of the statement must not reveal.
    pub is_barrier: bool,
}
