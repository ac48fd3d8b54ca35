//! Matches the conditions of a scan with its paths, once for each execution of a statement.
//!
//! Invariant: a proved condition holds for every row that satisfies the bounds on the keys that the path searches.

use super::bounds::{Bound, ROW_ADDRESS, index_bounds};
use super::implication::Prover;
use super::leakproof::is_leakproof;
use super::{Access, Disjunction, Expr, ExprKind, Index, IndexKey, IndexKind, IndexRead, Path, Scan, Searching};
use crate::catalog::TypeId;
use crate::types::Datum;

/// The path that a scan takes with given conditions and parameters, and what it searches for.
pub struct BoundPath<'a> {
    scan: &'a Scan,
    /// The [`index_bounds`] of the conditions.
    pub bounds: Vec<Bound<'a>>,
    /// The position in [`Scan::paths`] of the first path that applies.
    pub position: Option<usize>,
    /// The disjunction whose alternatives the path reads.
    pub disjunction: Option<Disjunction<'a>>,
    /// The conjuncts that need no test if a run follows the path exactly.
    pub proved: Vec<&'a Expr>,
    /// The indexes of the columns that such a run must return.
    pub columns: Vec<usize>,
}

impl<'a> BoundPath<'a> {
    /// Binds the paths of a scan. `conditions` must include those of the filters directly above it.
    pub fn new(scan: &'a Scan, conditions: &[&'a Expr], parameters: &[Datum]) -> Self {
        let bounds = index_bounds(scan, conditions, parameters);
        let (position, disjunction) = first_path(scan, conditions, &bounds, parameters).unzip();
        let disjunction = disjunction.flatten();
        let mut bound = BoundPath { scan, bounds, position, disjunction, proved: Vec::new(), columns: Vec::new() };
        if let Some(Path { access: Access::Index(read), .. }) = bound.path() {
            bound.proved = proved_by(scan, &bound.bounds, *read, conditions, parameters);
        }
        if let Some(Path { access: Access::Union(reads), .. }) = bound.path() {
            let proved = bound.disjunction.as_ref().filter(|disjunction| is_proved_by_union(scan, disjunction, reads));
            bound.proved = Vec::from_iter(proved.map(|disjunction| disjunction.condition));
        }
        bound.columns = bound.needed_columns(conditions);
        bound
    }

    /// Returns the path. Without one, the scan reads the primary key within whatever bounds it has.
    pub fn path(&self) -> Option<&'a Path> {
        self.scan.paths.get(self.position?)
    }

    /// Returns true if the path omits duplicates. Only a run that has all bounds may take it.
    pub fn is_distinct(&self) -> bool {
        self.path().is_some_and(|path| matches!(path.access, Access::Distinct { .. }))
    }

    /// Returns true if the entries of an index have all that the scan returns.
    pub fn is_index_only(&self) -> bool {
        let Some(path) = self.path().filter(|path| !path.reads_rows) else { return false };
        let covers = |read: &IndexRead| {
            let index = &self.scan.table.indexes[read.index];
            index.kind == IndexKind::Entries
                && !index.covered.is_empty()
                && self.columns.iter().all(|column| index.covered.contains(column))
        };
        matches!(
            path.access,
            Access::Index(_) | Access::Skip(_) | Access::Distinct { .. } | Access::Ranges(_) | Access::Union(_)
        ) && path.reads().iter().all(covers)
    }

    /// Returns true if the path searches an index by a conjunct, or has an index whose predicate includes it.
    pub fn searches_by(&self, conjunct: &Expr) -> bool {
        let Some(path) = self.path() else { return false };
        let skipped_keys = usize::from(self.is_distinct());
        let is_searched = |bound: &Bound<'_>| {
            let Some((column, search)) = bound.search() else { return false };
            let keys = path.reads().iter().flat_map(|read| searched_keys(&self.scan.table.indexes[read.index], *read));
            let mut keys = keys.skip(skipped_keys);
            (path.access == Access::Address && column == ROW_ADDRESS) || keys.any(|key| key.serves(column, search))
        };
        self.is_proved(conjunct)
            || self.disjunction.as_ref().is_some_and(|own| std::ptr::eq(own.condition, conjunct))
            || self.bounds.iter().any(|bound| bound.stems_from(conjunct) && is_searched(bound))
    }

    /// Returns true if a conjunct is among [`BoundPath::proved`].
    pub fn is_proved(&self, conjunct: &Expr) -> bool {
        self.proved.iter().any(|own| std::ptr::eq(*own, conjunct))
    }

    fn needed_columns(&self, conditions: &[&'a Expr]) -> Vec<usize> {
        let scan = self.scan;
        let mut columns = scan.read.clone();
        if !self.proved.is_empty() && !scan.filter_only.is_empty() {
            let mut tested: Vec<&Expr> = conditions.iter().copied().flat_map(Expr::conjuncts).collect();
            tested.retain(|conjunct| !self.is_proved(conjunct));
            let is_tested = |index: usize| tested.iter().any(|own| own.reads(|column| column == scan.columns[index]));
            columns.retain(|index| !scan.filter_only.contains(index) || is_tested(*index));
        }
        columns
    }
}

/// Returns the conjuncts that hold for all rows within the exact ranges of a read.
fn proved_by<'a>(
    scan: &Scan,
    bounds: &[Bound<'a>],
    read: IndexRead,
    conditions: &[&'a Expr],
    parameters: &[Datum],
) -> Vec<&'a Expr> {
    let table = &scan.table;
    let index = &table.indexes[read.index];
    let is_exact = |column: usize| {
        let mut keys = searched_keys(index, read).iter().enumerate();
        keys.any(|(nth, key)| {
            key.is_exact && column == if nth < read.equalities { key.column } else { key.sort_column }
        })
    };
    let exact = bounds.iter().filter(|bound| bound.is_equivalent() && is_exact(bound.column));
    let mut proved: Vec<&'a Expr> = exact.filter_map(|bound| bound.condition).collect();
    let partial = index.member.and_then(|_| table.computed.indexes.iter().find(|own| own.member == index.member));
    if let Some(predicate) = partial.and_then(|own| own.predicate.as_ref()) {
        let prover = Prover { row: &scan.columns, parameters };
        let parts = predicate.conjuncts();
        let is_part = |conjunct: &&'a Expr| parts.iter().any(|part| prover.is_same(part, conjunct));
        proved.extend(conditions.iter().copied().flat_map(Expr::conjuncts).filter(is_part));
    }
    proved
}

/// Returns true if the conditions accept either all rows in a range of a skip scan, or none. Otherwise they could
/// reject the one row that stands for the others.
fn accepts_whole_ranges<'a>(
    scan: &Scan,
    bounds: &[Bound<'a>],
    read: IndexRead,
    conditions: &[&'a Expr],
    parameters: &[Datum],
) -> bool {
    let first_key = scan.table.indexes[read.index].keys[0].column;
    let proved = proved_by(scan, bounds, read, conditions, parameters);
    conditions.iter().copied().flat_map(Expr::conjuncts).all(|conjunct| {
        proved.iter().any(|own| std::ptr::eq(*own, conjunct)) || is_determined_by(scan, first_key, conjunct)
    })
}

/// Returns true if an expression that is not volatile has equal results for all rows that are equal in the column with
/// this index.
pub(crate) fn is_determined_by(scan: &Scan, column: usize, expr: &Expr) -> bool {
    /// The types whose equal values are identical, unlike 1.0 and 1.00.
    const PLAIN_TYPES: [TypeId; 11] = [
        TypeId::BOOL,
        TypeId::INT2,
        TypeId::INT4,
        TypeId::INT8,
        TypeId::TEXT,
        TypeId::VARCHAR,
        TypeId::UUID,
        TypeId::ENUM,
        TypeId::DATE,
        TypeId::TIMESTAMP,
        TypeId::TIMESTAMPTZ,
    ];
    let only_compares = || is_leakproof(expr) && !expr.has_subquery();
    !expr.reads(|own| own != scan.columns[column])
        && (PLAIN_TYPES.contains(&scan.table.columns[column].ty.id) || only_compares())
}

/// Returns true if each alternative of an OR consists of equalities that its read searches exactly.
fn is_proved_by_union(scan: &Scan, disjunction: &Disjunction<'_>, reads: &[IndexRead]) -> bool {
    let ExprKind::Or(operands) = &disjunction.condition.kind else { return false };
    let is_proved = |operand: &Expr, bounds: &[Bound<'_>], read: IndexRead| {
        let keys = &scan.table.indexes[read.index].keys;
        let is_exact = |bound: &Bound<'_>| {
            bound.is_equivalent() && keys.iter().any(|key| key.is_exact && key.column == bound.column)
        };
        let is_searched = |conjunct: &Expr| bounds.iter().any(|bound| bound.stems_from(conjunct) && is_exact(bound));
        read.is_in_key_order(&scan.table) && operand.conjuncts().into_iter().all(is_searched)
    };
    let mut alternatives = operands.iter().zip(&disjunction.alternatives).zip(reads);
    operands.len() == reads.len() && alternatives.all(|((operand, bounds), read)| is_proved(operand, bounds, *read))
}

/// Returns the position of the first path that applies, with the disjunction that it needs.
fn first_path<'a>(
    scan: &Scan,
    conditions: &[&'a Expr],
    bounds: &[Bound<'a>],
    parameters: &[Datum],
) -> Option<(usize, Option<Disjunction<'a>>)> {
    scan.paths.iter().enumerate().find_map(|(position, path)| {
        if let Access::Distinct { read, .. } = path.access {
            return accepts_whole_ranges(scan, bounds, read, conditions, parameters).then_some((position, None));
        }
        if !matches!(path.access, Access::Ranges(_) | Access::Union(_)) {
            return path.applies(&scan.table, bounds, &[]).then_some((position, None));
        }
        let mut disjunctions = Disjunction::all(scan, conditions, bounds, parameters);
        disjunctions.retain(|own| path.applies(&scan.table, bounds, &own.alternatives));
        // The common bounds alone can make a path apply, so prefer a disjunction that takes part in every read.
        let narrows = |(read, own): (&IndexRead, &Vec<Bound<'_>>)| {
            let keys = searched_keys(&scan.table.indexes[read.index], *read);
            own.iter().any(|bound| keys.iter().any(|key| key.column == bound.column || key.sort_column == bound.column))
        };
        let merit =
            |own: &Disjunction<'_>| path.reads().iter().zip(&own.alternatives).filter(|pair| narrows(*pair)).count();
        Some((position, Some(disjunctions.into_iter().max_by_key(merit)?)))
    })
}

fn searched_keys(index: &Index, read: IndexRead) -> &[IndexKey] {
    &index.keys[..read.equalities + usize::from(read.has_range)]
}
