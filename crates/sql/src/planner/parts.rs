//! Estimates the operators of a part for the batch executor, and chooses the build sides of its joins.
//!
//! Lowering asks for these while it translates a part, because only then are its subqueries joins. A join passes the
//! keys of its build side to the scans of its probe side, so a selective build side also saves work below the other.

use super::estimate::Estimator;
use super::statistics::Statistics;
use crate::algebra::{self, Bound, ColumnId, Expr, Index, IndexKind, JoinKind, Plan, Scan, Search};
use crate::functions::Environment;
use crate::types::Datum;

/// The number of keys up to which a join sends them to the site of its probe side.
pub const MAX_SENT_KEYS: usize = 5000;

/// Testing one stored row, in the unit of [`cost`](super::cost).
const TESTED_ROW: f64 = 0.0005;
/// Decoding one stored value, and copying one of a fixed size.
const DECODED_VALUE: f64 = 0.0015;
const COPIED_VALUE: f64 = 0.001;
/// Adding a row to a hash table, and looking one up.
const BUILT_ROW: f64 = 0.015;
const PROBED_ROW: f64 = 0.004;
/// Aggregating a row, and creating a group.
const AGGREGATED_ROW: f64 = 0.008;
const GROUP: f64 = 0.03;
/// Fetching a row from a site.
const FETCHED_ROW: f64 = 0.1;
/// Distributing a join, which then leaves its rows on their nodes and passes any number of keys.
const DISTRIBUTION: f64 = 2000.0;
/// The share of its cost that a join keeps if it runs fragment by fragment, with small hash tables.
const COLOCATED_SHARE: f64 = 0.5;
/// The greatest estimate of a join, so that costs stay finite.
const MAX_ROWS: f64 = 1e30;

/// What the planner expects of an operator in a part.
#[derive(Clone, Copy, Debug)]
pub struct PartEstimate {
    /// The number of rows, which is at least 1.
    pub rows: f64,
    /// The cost, including that of the inputs.
    pub cost: f64,
    /// The size of a row, in values of a fixed size.
    pub width: f64,
    /// Where the rows are computed.
    pub place: Place,
    /// True if the keys of a join can reach the scans below the operator.
    takes_keys: bool,
    /// For a table with or without filters, the rows within the key ranges that it reads.
    pub read_rows: f64,
    /// The estimator's number for that table.
    source: Option<usize>,
}

/// Where the rows of an operator in a part are computed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// On the node of the session.
    Session,
    /// At the site with this ID, which accepts queries.
    Site(u32),
    /// At several sites, of which some accept queries.
    Scattered,
}

impl PartEstimate {
    /// Returns the estimate of rows that the session's node computes at a cost, and that the keys of a join cannot reach.
    pub fn computed(rows: f64, cost: f64) -> Self {
        let rows = rows.clamp(1.0, MAX_ROWS);
        PartEstimate { rows, cost, width: 1.0, place: Place::Session, takes_keys: false, read_rows: 0.0, source: None }
    }

    /// Returns the estimate after the rows have been aggregated into this many groups.
    pub fn grouped(self, groups: f64) -> Self {
        let cost = self.cost + self.rows * AGGREGATED_ROW + groups * GROUP;
        PartEstimate::computed(groups, cost).taking_keys()
    }

    /// Returns the estimate of an operator through which the keys of a join pass.
    pub fn taking_keys(self) -> Self {
        PartEstimate { takes_keys: true, ..self }
    }
}

/// The way in which a join combines the rows of its inputs.
#[derive(Clone, Copy)]
pub struct Pairing {
    /// The unmatched rows that it needs. A semijoin counts as an inner join, and an antijoin as a left one.
    pub kind: JoinKind,
    /// True if it only tests the left rows, and returns no column of the right ones.
    pub is_test: bool,
    /// `None` if it compares all pairs of rows.
    pub keys: Option<Keys>,
    /// The number of its rows.
    pub rows: f64,
}

/// The equalities by which a join hashes its rows.
#[derive(Clone, Copy)]
pub struct Keys {
    /// The share of the pairs of rows that remain if the keys filter the left input, or the right one. Each key is a
    /// filter by itself, and only if it is a stored column.
    pub(super) filter_shares: [f64; 2],
    /// True if rows with equal keys are in corresponding fragments.
    pub(super) are_colocated: bool,
}

impl Keys {
    /// Returns the keys of both.
    pub(super) fn and(self, other: Keys) -> Keys {
        Keys {
            filter_shares: [0, 1].map(|side| self.filter_shares[side].min(other.filter_shares[side])),
            are_colocated: self.are_colocated || other.are_colocated,
        }
    }

    /// Returns the keys of the join whose inputs are exchanged.
    pub(super) fn swapped(self) -> Keys {
        let [left, right] = self.filter_shares;
        Keys { filter_shares: [right, left], ..self }
    }
}

/// A planned join of a part.
#[derive(Clone, Copy, Debug)]
pub struct HashJoin {
    /// The estimate of its rows.
    pub estimate: PartEstimate,
    /// True if the right input is the build side.
    pub builds_right: bool,
}

/// Plans the parts of one run of a statement.
pub struct PartPlanner<'a> {
    /// The estimator for the statement.
    pub estimator: Estimator<'a>,
    pub(super) has_barrier: bool,
    can_distribute: bool,
}

impl<'a> PartPlanner<'a> {
    /// Prepares for the parts of a physical plan. `can_distribute` is true if joins can run on the nodes of the tables.
    pub fn new(
        plan: &'a Plan,
        statistics: &dyn Statistics,
        parameters: &'a [Datum],
        environment: &'a dyn Environment,
        can_distribute: bool,
    ) -> Self {
        let estimator = Estimator::new(plan, statistics, parameters, environment);
        PartPlanner { estimator, has_barrier: plan.has_barrier(), can_distribute }
    }

    /// Estimates all rows of a table.
    pub fn scan(&self, scan: &Scan) -> PartEstimate {
        let rows = self.estimator.table_rows(scan);
        let source = self.estimator.source_of(scan);
        let estimate = PartEstimate::computed(rows, scan_cost(scan, rows, rows));
        PartEstimate { takes_keys: true, read_rows: rows, source, ..estimate }
    }

    /// Estimates the rows of an input that satisfy conditions.
    pub fn filter(&self, input: PartEstimate, conditions: &[&Expr]) -> PartEstimate {
        let rows = (input.rows * self.estimator.joint_selectivity(conditions)).max(1.0);
        let Some(scan) = input.source.map(|source| self.estimator.scan_of(source)) else {
            return PartEstimate { rows, ..input };
        };
        let bounds = algebra::bounds(scan, conditions, &mut Expr::is_constant);
        let indexes = scan.table.indexes.iter().enumerate();
        let searched =
            indexes.filter(|(position, index)| index.kind == IndexKind::Rows || scan.part_index == Some(*position));
        let searches = searched.map(|(_, index)| searched_bounds(index, &bounds));
        let shares = searches.filter(|own| !own.is_empty()).map(|own| self.estimator.bound_selectivity(scan, &own));
        let read_rows = (self.estimator.table_rows(scan) * shares.fold(1.0, f64::min)).max(rows).min(input.read_rows);
        PartEstimate { rows, read_rows, cost: scan_cost(scan, read_rows, rows), ..input }
    }

    /// Returns the keys among the conditions of a join. `is_right` recognizes the columns of its right input.
    pub fn keys(&self, conditions: &[&Expr], is_right: &dyn Fn(ColumnId) -> bool) -> Option<Keys> {
        let key = |condition: &Expr| {
            let (left, right) = condition.as_join_key(&|column| !is_right(column), is_right)?;
            let share = self.estimator.selectivity(&[condition]);
            let filter_shares = [left, right].map(|own| if self.estimator.is_stored(own) { share } else { 1.0 });
            Some(Keys { filter_shares, are_colocated: false })
        };
        conditions.iter().copied().flat_map(Expr::conjuncts).filter_map(key).reduce(Keys::and)
    }

    /// Joins two inputs with the cheaper build side.
    pub fn join(&self, left: PartEstimate, right: PartEstimate, pairing: Pairing) -> HashJoin {
        let Pairing { kind, is_test, keys, rows } = pairing;
        let are_colocated = keys.is_some_and(|keys| keys.are_colocated);
        let is_at_site = !is_test
            && kind != JoinKind::Full
            && left.place == right.place
            && (are_colocated || matches!(left.place, Place::Site(_)));
        let width = if is_test { left.width } else { left.width + right.width };
        let keeps_unmatched = [JoinKind::Left, JoinKind::Right].map(|own| kind == own || kind == JoinKind::Full);
        let cost = |build: PartEstimate, probe: PartEstimate, probed_side: usize| {
            let filter = keys.filter(|_| probe.takes_keys && !keeps_unmatched[probed_side]);
            let filtered_share = filter.map_or(1.0, |keys| (build.rows * keys.filter_shares[probed_side]).min(1.0));
            let (share, movement) =
                if is_at_site { (filtered_share, 0.0) } else { self.movement(build, probe, filtered_share) };
            let probes = probe.rows * if keys.is_some() { share } else { build.rows };
            let building = build.rows * (BUILT_ROW + build.width * COPIED_VALUE);
            let own = building + probes * PROBED_ROW + rows * width * COPIED_VALUE;
            build.cost + probe.cost * share + movement + own * if are_colocated { COLOCATED_SHARE } else { 1.0 }
        };
        let with_left_built = cost(left, right, 1);
        let with_right_built = cost(right, left, 0);
        let place = if is_at_site { left.place } else { Place::Session };
        // The keys of a further join would reach only some of the scans below this one.
        let estimate = PartEstimate::computed(rows, with_left_built.min(with_right_built));
        HashJoin {
            estimate: PartEstimate { width, place, ..estimate },
            builds_right: with_right_built < with_left_built,
        }
    }

    /// Returns the share of the probe side that the join still gets, and the cost of bringing both sides together.
    fn movement(&self, build: PartEstimate, probe: PartEstimate, filtered_share: f64) -> (f64, f64) {
        let fetching = |side: PartEstimate| match side.place {
            Place::Session => 0.0,
            Place::Site(_) | Place::Scattered => side.rows * (FETCHED_ROW + side.width * COPIED_VALUE),
        };
        let passes_keys = probe.place == Place::Session || build.rows <= MAX_SENT_KEYS as f64;
        let share = if passes_keys { filtered_share } else { 1.0 };
        let cost = fetching(build) + fetching(probe) * share;
        if self.can_distribute && cost > DISTRIBUTION { (filtered_share, DISTRIBUTION) } else { (share, cost) }
    }
}

fn scan_cost(scan: &Scan, read_rows: f64, returned_rows: f64) -> f64 {
    read_rows * TESTED_ROW + returned_rows * scan.read.len() as f64 * DECODED_VALUE
}

/// Returns the bounds by which the batch executor can search an index.
fn searched_bounds<'b, 'e>(index: &Index, bounds: &'b [Bound<'e>]) -> Vec<&'b Bound<'e>> {
    let mut searched = Vec::new();
    for key in &index.keys {
        let own = || bounds.iter().filter(|bound| bound.column == key.column);
        searched.extend(own().filter(|bound| matches!(bound.kind.search(), Search::Points | Search::Range)));
        if !own().any(|bound| bound.kind.search() == Search::Points) {
            break;
        }
    }
    searched
}
