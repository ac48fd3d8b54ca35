//! Encodes the operators of a shipped query around the [expressions](super::expr) that distributed queries use.
//!
//! This is the allow-list of statement shipping. Changes, samples, routines, volatile functions and most functions of
//! the session have no encoding.
//!
//! Invariant: the evaluator cannot tell a decoded relation from the original. A new field or variant of the algebra
//! does not compile until it is listed here.

use super::expr::WireExpr;
use super::types::{self, TypeTable, WireType};
use super::values::{read_item, to_binary, write_item};
use atoll_model::{ColumnMask, VectorDistance};
use atoll_sql::algebra::{
    Access, Aggregate, AggregateCall, ArgumentOrder, CollatedKey, Column, ColumnId, CommonTable, CommonTableId,
    Computed, ComputedIndex, ComputedKey, Estimate, Expr, ExprKind, Frame, FrameBound, FrameExclusion, FrameOffset,
    FrameUnit, FunctionCall, Graph, Index, IndexKey, IndexKind, IndexRead, Join, JoinKind, KeySearch, Limit,
    LockStrength, LockWait, MergeKey, Modify, Order, Path, Plan, Recursion, Relation, RowLock, Sample, Scan, ScanOrder,
    SetOperation, SetOperator, SortKey, Subplan, Subquery, SubqueryKind, Table, TableFunction, UniqueKey, Window,
    WindowCall,
};
use atoll_sql::catalog::{self, Function, TypeId};
use atoll_sql::functions::index_terms::TermKind;
use atoll_sql::stack;
use atoll_sql::syntax::tree::Position;
use atoll_sql::types::{Datum, Settings, Type};
use std::sync::Arc;

/// The size beyond which a relation is not encoded.
const MAX_BYTES: usize = 64 << 10;

/// The functions of the session whose results are sent as parameters. Row policies typically call them.
const SESSION_FUNCTIONS: [&str; 5] =
    ["current_user", "session_user", "current_setting", "current_database", "current_schema"];

/// What an encoded relation refers to by position.
#[derive(Default)]
pub(crate) struct References {
    pub tables: Vec<Arc<Table>>,
    /// The calls whose results must follow the parameters of the plan.
    pub session_calls: Vec<Expr>,
}

/// A relation on the node that has received it.
pub(crate) struct DecodedRelation {
    pub root: Relation,
    /// The object ID of each table is its position here.
    pub tables: Vec<Arc<Table>>,
    pub parameters: Vec<Type>,
    /// The types of the root's columns.
    pub output: Vec<Type>,
    /// The number of columns in the whole plan.
    pub columns: usize,
}

/// Appends a part of a plan, which must read no column of the other parts.
pub(crate) fn write_relation(root: &Relation, plan: &Plan, out: &mut Vec<u8>) -> Option<References> {
    let mut encoder = Encoder { parameters: plan.parameters.clone(), ..Encoder::default() };
    root.put(&mut encoder)?;
    let output: Vec<Type> = root.columns().iter().map(|column| plan.column_types[column.index()].clone()).collect();
    (encoder.parameters.clone(), output).put(&mut encoder)?;
    plan.column_types.len().put(&mut encoder)?;
    write_item(&encoder.types.encoded, out)?;
    out.append(&mut encoder.bytes);
    (out.len() <= MAX_BYTES && encoder.types.is_exact()).then_some(encoder.references)
}

pub(crate) fn read_relation(mut bytes: &[u8]) -> Option<DecodedRelation> {
    let types = types::decode(&read_item::<Vec<WireType>>(&mut bytes)?)?;
    let mut decoder = Decoder { bytes, types, tables: Vec::new() };
    let mut root = Relation::pull(&mut decoder)?;
    root.walk_exprs_mut(&mut Expr::mark_waiting);
    let (parameters, output): (Vec<Type>, Vec<Type>) = Wire::pull(&mut decoder)?;
    let columns = usize::pull(&mut decoder)?;
    Some(DecodedRelation { root, tables: decoder.tables, parameters, output, columns })
}

#[derive(Default)]
struct Encoder {
    bytes: Vec<u8>,
    types: TypeTable,
    parameters: Vec<Type>,
    references: References,
}

struct Decoder<'a> {
    bytes: &'a [u8],
    types: Vec<Type>,
    tables: Vec<Arc<Table>>,
}

trait Wire: Sized {
    fn put(&self, to: &mut Encoder) -> Option<()>;
    fn pull(from: &mut Decoder<'_>) -> Option<Self>;
}

/// Implements [`Wire`] through `serde`.
macro_rules! items {
    ($($ty:ty),+) => {$(
        impl Wire for $ty {
            fn put(&self, to: &mut Encoder) -> Option<()> {
                write_item(self, &mut to.bytes).filter(|()| to.bytes.len() <= MAX_BYTES)
            }

            fn pull(from: &mut Decoder<'_>) -> Option<Self> {
                read_item(&mut from.bytes)
            }
        }
    )+};
}

/// Implements [`Wire`] for structs. The fields after a semicolon are not sent, and get their defaults.
macro_rules! structs {
    ($($ty:ty { $($field:ident),+ $(; $($unsent:ident),+)? })+) => {$(
        impl Wire for $ty {
            fn put(&self, to: &mut Encoder) -> Option<()> {
                $(Wire::put(&self.$field, to)?;)+
                Some(())
            }

            fn pull(from: &mut Decoder<'_>) -> Option<Self> {
                Some(Self { $($field: Wire::pull(from)?,)+ $($($unsent: Default::default(),)+)? })
            }
        }
    )+};
}

/// Implements [`Wire`] for enums, given the tag of each variant.
macro_rules! enums {
    ($($ty:ty { $($tag:literal $variant:ident $(($($item:ident),+))? $({ $($field:ident),+ })?),+ })+) => {$(
        impl Wire for $ty {
            fn put(&self, to: &mut Encoder) -> Option<()> {
                match self {
                    $(Self::$variant $(($($item),+))? $({ $($field),+ })? => {
                        u32::put(&$tag, to)?;
                        $($(Wire::put($item, to)?;)+)?
                        $($(Wire::put($field, to)?;)+)?
                    })+
                }
                Some(())
            }

            fn pull(from: &mut Decoder<'_>) -> Option<Self> {
                match u32::pull(from)? {
                    $($tag => {
                        $($(let $item = Wire::pull(from)?;)+)?
                        Some(Self::$variant $(($($item),+))? $({ $($field: Wire::pull(from)?),+ })?)
                    })+
                    _ => None,
                }
            }
        }
    )+};
}

/// Implements [`Wire`] by conversion to and from another type. A conversion fails by returning `None`.
macro_rules! converted {
    ($($ty:ty as $sent:ty: $encode:expr, $decode:expr;)+) => {$(
        impl Wire for $ty {
            fn put(&self, to: &mut Encoder) -> Option<()> {
                let encode: fn(&Self) -> Option<$sent> = $encode;
                encode(self)?.put(to)
            }

            fn pull(from: &mut Decoder<'_>) -> Option<Self> {
                let decode: fn($sent) -> Option<Self> = $decode;
                decode(<$sent>::pull(from)?)
            }
        }
    )+};
}

items!(bool, u16, f64, u32, usize, String, [u8; 32], ColumnMask, WireExpr);

converted! {
    ColumnId as u32: |id| Some(id.0), |id| Some(ColumnId(id));
    CommonTableId as u32: |id| Some(id.0), |id| Some(CommonTableId(id));
    &'static Function as u32: |function| Some(function.oid), catalog::function;
    FunctionCall as Expr:
        |call| Some(Expr::new(ExprKind::Call(call.clone()), TypeId::BOOL, Position::default())),
        |expr| if let ExprKind::Call(call) = expr.into_kind() { Some(call) } else { None };
    Modify as bool: |_| None, |_| None;
    Sample as bool: |_| None, |_| None;
}

structs! {
    Table {
        columns, unique_keys, indexes, computed;
        oid, row_type_oid, schema, name, column_order, fragment_key, checks, view
    }
    Index { id, kind, keys, member, is_unique, covered, tie_order; name }
    IndexKey { column, sort_column, is_computed, is_ordered, is_exact }
    Graph { distance, lists, column }
    Path { access, order, reads_rows }
    IndexRead { index, equalities, has_range }
    ScanOrder { requested, constants, keys, fixed_keys, is_sequential, is_by_distance }
    Column { ty, not_null; name, default, collation }
    UniqueKey { columns, primary; name }
    CollatedKey { number, column, locale }
    Computed { indexes, collated_keys; generated, partition_keys, error }
    ComputedIndex { keys, predicate, member, is_exclusion, is_deferred; name, has_all_rows }
    ComputedKey { expr, collation_key, search, terms }
    Scan {
        table, columns, row_id, sample, read, needed, identifies_rows, paths, filter_only, hashed_rows;
        alias, part_index
    }
    TableFunction { expr, columns, expand }
    Join { kind, left, right, condition, lateral, parameterized, lookup, merge }
    MergeKey { left, right, order }
    Aggregate { keys, sets, calls, groupings }
    AggregateCall { call, direct_arguments, ty, distinct, order_by, sort_values, filter }
    ArgumentOrder { index, order }
    Order { descending, nulls_first }
    SortKey { expr, order }
    Estimate { rows, sorted_keys; cost, executor }
    Window { partition_by, order_by, calls }
    WindowCall { call, ty, filter, frame }
    Frame<FrameOffset> { unit, start, end, exclusion }
    FrameOffset { distance, in_range }
    Limit { offset, count, ties }
    RowLock { table, row_id, strength, wait }
    SetOperation { operator, all, left, right, columns }
    CommonTable { id, relation, materialized, correlated, modifies; name, column_names }
    Recursion { id, initial, step, distinct, columns }
    Subquery { kind, relation, value, outer_columns, correlated, digest }
}

enums! {
    Relation {
        0 Unit, 1 Scan(scan), 2 Values { columns, rows }, 3 Functions { calls, ordinality }, 4 Filter(input, condition),
        5 Map(input, columns), 6 Project(input, columns), 7 Join(join), 8 Aggregate(input, aggregate),
        9 Window(input, window), 10 Distinct(input, columns), 11 Sort(input, keys), 12 Limit(input, limit),
        13 Lock(input, locks), 14 SetOperation(operation), 15 With(input, tables),
        16 CommonTableScan { id, columns, correlated }, 17 Recursion(recursion), 18 Modify(input, modify)
    }
    KeySearch { 0 None, 1 Ordered(number), 2 Terms(number), 3 Graph(number) }
    TermKind { 0 Items, 1 Cells, 2 SortKey }
    IndexKind { 0 Rows, 1 Entries, 2 Inverted, 3 Graph(graph) }
    VectorDistance { 0 Euclidean, 1 InnerProduct, 2 Cosine, 3 Manhattan, 4 Hamming, 5 Jaccard }
    Access { 0 Table, 1 Address, 2 Index(read), 3 Skip(read), 4 Ranges(reads), 5 Union(reads), 6 Intersection(reads) }
    JoinKind { 0 Inner, 1 Left, 2 Right, 3 Full }
    SetOperator { 0 Union, 1 Intersect, 2 Except }
    SubqueryKind { 0 Exists, 1 Single, 2 Array, 3 Any, 4 All }
    LockStrength { 0 KeyShare, 1 Share, 2 NoKeyUpdate, 3 Update }
    LockWait { 0 Block, 1 SkipLocked, 2 NoWait }
    FrameUnit { 0 Rows, 1 Range, 2 Groups }
    FrameExclusion { 0 NoOthers, 1 CurrentRow, 2 Group, 3 Ties }
    FrameBound<FrameOffset> {
        0 UnboundedPreceding, 1 Preceding(offset), 2 CurrentRow, 3 Following(offset), 4 UnboundedFollowing
    }
}

/// Each gap of the expression follows it, as the number of a parameter or else as a subquery.
impl Wire for Expr {
    fn put(&self, to: &mut Encoder) -> Option<()> {
        if self.any(&mut is_inexact_constant) {
            return None;
        }
        let (encoded, gaps) = WireExpr::with_gaps(self, &mut to.types)?;
        (encoded, gaps.len()).put(to)?;
        gaps.into_iter().try_for_each(|gap| match &gap.kind {
            ExprKind::Parameter(number) => Some(*number).put(to),
            ExprKind::Subquery(subquery) => None::<usize>.put(to).and_then(|()| subquery.put(to)),
            ExprKind::Call(call) if is_session_constant(call) => {
                to.references.session_calls.push(gap.clone());
                to.parameters.push(gap.ty.clone());
                Some(to.parameters.len() - 1).put(to)
            }
            _ => None,
        })
    }

    fn pull(from: &mut Decoder<'_>) -> Option<Self> {
        let encoded = WireExpr::pull(from)?;
        let mut gaps = Vec::new();
        for _ in 0..usize::pull(from)? {
            gaps.push(match Option::<usize>::pull(from)? {
                Some(number) => ExprKind::Parameter(number),
                None => ExprKind::Subquery(Wire::pull(from)?),
            });
        }
        encoded.fill(&from.types, gaps)
    }
}

fn is_inexact_constant(expr: &Expr) -> bool {
    let value = expr.as_constant().filter(|value| !matches!(value, Datum::Null | Datum::NamedOid(..)));
    value.is_some_and(|value| to_binary(value, &expr.ty, &Settings::default()).is_none())
}

fn is_session_constant(call: &FunctionCall) -> bool {
    call.routine.is_none()
        && SESSION_FUNCTIONS.contains(&call.function.name)
        && call.arguments.iter().all(Expr::is_constant)
}

impl Wire for Type {
    fn put(&self, to: &mut Encoder) -> Option<()> {
        to.types.add(self)?.put(to)
    }

    fn pull(from: &mut Decoder<'_>) -> Option<Self> {
        let position = usize::pull(from)?;
        from.types.get(position).cloned()
    }
}

/// A table is sent as its position. Its definition follows the first use.
impl Wire for Arc<Table> {
    fn put(&self, to: &mut Encoder) -> Option<()> {
        let known = to.references.tables.iter().position(|table| Arc::ptr_eq(table, self));
        known.put(to)?;
        if known.is_none() {
            Table::put(self, to)?;
            to.references.tables.push(self.clone());
        }
        Some(())
    }

    fn pull(from: &mut Decoder<'_>) -> Option<Self> {
        if let Some(position) = Option::<usize>::pull(from)? {
            return from.tables.get(position).cloned();
        }
        let table = Table::pull(from)?;
        from.tables.push(Arc::new(Table { oid: from.tables.len() as u32, ..table }));
        from.tables.last().cloned()
    }
}

impl Wire for Subplan {
    fn put(&self, to: &mut Encoder) -> Option<()> {
        stack::grow(|| Relation::put(self, to))?;
        self.estimate().put(to)
    }

    fn pull(from: &mut Decoder<'_>) -> Option<Self> {
        let relation = stack::grow(|| Relation::pull(from))?;
        Some(Subplan::new(relation, Estimate::pull(from)?))
    }
}

impl<T: Wire> Wire for Box<T> {
    fn put(&self, to: &mut Encoder) -> Option<()> {
        stack::grow(|| T::put(self, to))
    }

    fn pull(from: &mut Decoder<'_>) -> Option<Self> {
        stack::grow(|| T::pull(from)).map(Box::new)
    }
}

impl<T: Wire> Wire for Vec<T> {
    fn put(&self, to: &mut Encoder) -> Option<()> {
        self.len().put(to)?;
        stack::grow(|| self.iter().try_for_each(|item| item.put(to)))
    }

    fn pull(from: &mut Decoder<'_>) -> Option<Self> {
        let length = usize::pull(from)?;
        stack::grow(|| (0..length).map(|_| T::pull(from)).collect())
    }
}

impl<T: Wire> Wire for Option<T> {
    fn put(&self, to: &mut Encoder) -> Option<()> {
        self.is_some().put(to)?;
        self.iter().try_for_each(|item| item.put(to))
    }

    fn pull(from: &mut Decoder<'_>) -> Option<Self> {
        if bool::pull(from)? { T::pull(from).map(Some) } else { Some(None) }
    }
}

impl<A: Wire, B: Wire> Wire for (A, B) {
    fn put(&self, to: &mut Encoder) -> Option<()> {
        self.0.put(to)?;
        self.1.put(to)
    }

    fn pull(from: &mut Decoder<'_>) -> Option<Self> {
        Some((A::pull(from)?, B::pull(from)?))
    }
}
