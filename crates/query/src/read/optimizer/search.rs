//! Searches for the cheapest join tree of a graph.
//!
//! Dynamic programming finds the best bushy tree over up to ten inputs (Selinger et al., SIGMOD 1979). A larger graph
//! is first shrunk by joining the pairs with the smallest results (Fegaras, DEXA 1998). Costs are roughly nanoseconds.
//!
//! Invariant: a join without keys is chosen only if it cannot be avoided, or one input has at most one row. A wrong
//! estimate therefore does not cause a cross product.

use super::cardinality::Cardinalities;
use super::graph::{Attachment, InputSet, JoinGraph, is_subset, only_position, positions};
use super::placement::{self, Location};
use super::tables::Tables;
use crate::read::sites::MAX_SEMIJOIN_VALUES;
use datafusion::common::{JoinType, NullEquality};
use datafusion::logical_expr::LogicalPlan;
use std::collections::HashMap;
use std::rc::Rc;

const MAX_EXHAUSTIVE_INPUTS: usize = 10;
/// The cost of adding a row to a hash table, of looking one up, and of fetching one from a site.
const BUILD_COST: f64 = 15.0;
const PROBE_COST: f64 = 4.0;
const SHIP_COST: f64 = 100.0;
/// The cost of distributing a join, which then leaves its rows on their nodes and passes any number of keys.
const DISTRIBUTION_COST: f64 = 2_000_000.0;
/// The cost of copying a value without a fixed size. Other values cost 1.
const TEXT_COST: f64 = 4.0;
/// The factor for the cost of a join that runs fragment by fragment, with small hash tables that are built in parallel.
const COLOCATED_FACTOR: f64 = 0.5;

/// One input, or a join.
pub(super) struct Tree {
    pub set: InputSet,
    /// The build side and the probe side.
    pub sides: Option<[Rc<Tree>; 2]>,
    rows: f64,
    cost: f64,
    /// The cost of copying one row.
    width: f64,
    location: Location,
}

/// How two trees are connected, from the most to the least desirable.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Link {
    Keys,
    /// There are no keys, but no other order would have any, or one tree has at most one row.
    CheapLoop,
    Condition,
    CrossProduct,
}

struct Search<'a, 'p> {
    graph: &'a JoinGraph<'p>,
    cardinalities: &'a Cardinalities,
    can_distribute: bool,
    /// The inputs that have at most one row.
    scalars: InputSet,
    rows: HashMap<InputSet, f64>,
}

pub(super) fn cheapest_tree(
    graph: &JoinGraph<'_>,
    cardinalities: &Cardinalities,
    tables: Tables<'_>,
) -> Option<Rc<Tree>> {
    let can_distribute = tables.are_distributable;
    let mut search = Search { graph, cardinalities, can_distribute, scalars: 0, rows: HashMap::new() };
    let mut trees = Vec::new();
    for (position, (input, estimate)) in graph.inputs.iter().zip(&cardinalities.inputs).enumerate() {
        let set = 1 << position;
        let fields = input.plan.schema().fields().iter();
        let width = fields.map(|field| if field.data_type().is_primitive() { 1.0 } else { TEXT_COST }).sum();
        let location = tables.cluster.map_or(Location::Local, |cluster| placement::location(input.plan, cluster));
        trees.push(Rc::new(Tree { set, sides: None, rows: estimate.rows, cost: estimate.work, width, location }));
        let source = placement::below_row_operators(input.plan);
        if matches!(source, LogicalPlan::Aggregate(aggregate) if aggregate.group_expr.is_empty()) {
            search.scalars |= set;
        }
    }
    while trees.len() > 1 {
        let best = if trees.len() <= MAX_EXHAUSTIVE_INPUTS { search.largest_connected(&trees) } else { None };
        let joined = best.or_else(|| search.smallest_pair(&trees))?;
        trees.retain(|tree| tree.set & joined.set == 0);
        trees.push(joined);
    }
    trees.pop()
}

impl Search<'_, '_> {
    /// Returns the cheapest join of as many trees as can be joined without an expensive nested loop.
    fn largest_connected(&mut self, trees: &[Rc<Tree>]) -> Option<Rc<Tree>> {
        let mut best: Vec<Option<Rc<Tree>>> = vec![None];
        for subset in 1_usize..1 << trees.len() {
            let mut cheapest = only_position(subset as InputSet).map(|position| trees[position].clone());
            let mut part = (subset - 1) & subset;
            // Each split into two parts is visited once, with the last tree in `part`.
            while part > subset - part {
                if let (Some(a), Some(b)) = (&best[subset - part], &best[part])
                    && let Some(link) = self.link(a.set, b.set).filter(|link| *link <= Link::CheapLoop)
                    && let Some(tree) = self.join(a, b, link)
                    && cheapest.as_ref().is_none_or(|other| tree.cost < other.cost)
                {
                    cheapest = Some(Rc::new(tree));
                }
                part = (part - 1) & subset;
            }
            best.push(cheapest);
        }
        let joins = best.into_iter().enumerate().filter(|(subset, _)| subset.count_ones() > 1);
        joins.filter_map(|(_, tree)| tree).max_by_key(|tree| tree.set.count_ones())
    }

    /// Returns the join of two trees that has the best link, and then the fewest rows.
    fn smallest_pair(&mut self, trees: &[Rc<Tree>]) -> Option<Rc<Tree>> {
        let mut smallest: Option<((Link, f64), _, _)> = None;
        for (position, b) in trees.iter().enumerate() {
            for a in &trees[..position] {
                let Some(link) = self.link(a.set, b.set) else { continue };
                let rank = (link, self.rows(a.set | b.set));
                if smallest.is_none_or(|(other, _, _)| rank < other) {
                    smallest = Some((rank, a, b));
                }
            }
        }
        let ((link, _), a, b) = smallest?;
        self.join(a, b, link).map(Rc::new)
    }

    fn rows(&mut self, set: InputSet) -> f64 {
        *self.rows.entry(set).or_insert_with(|| self.cardinalities.rows(set))
    }

    /// Returns `None` if joining the two sets would change the result.
    fn link(&self, a: InputSet, b: InputSet) -> Option<Link> {
        let graph = self.graph;
        let attached = |own: &Attachment<'_>, other| {
            is_subset(own.requires, other).then_some(if own.keys.is_empty() { Link::CheapLoop } else { Link::Keys })
        };
        let has_keys = || {
            graph.classes.iter().any(|class| class.inputs & a != 0 && class.inputs & b != 0)
                || graph.conditions(a, b).any(|condition| condition.as_key(a, b).is_some())
        };
        match (graph.attachment(a), graph.attachment(b)) {
            (Some(_), Some(_)) => None,
            (Some(own), None) => attached(own, b),
            (None, Some(own)) => attached(own, a),
            _ if has_keys() => Some(Link::Keys),
            _ if is_subset(a, self.scalars) || is_subset(b, self.scalars) => Some(Link::CheapLoop),
            _ if graph.conditions(a, b).next().is_some() => Some(Link::Condition),
            _ => Some(Link::CrossProduct),
        }
    }

    /// Joins two trees with the cheaper build side.
    fn join(&mut self, a: &Rc<Tree>, b: &Rc<Tree>, link: Link) -> Option<Tree> {
        let rows = self.rows(a.set | b.set);
        // DataFusion has NOT IN only as a left antijoin.
        let can_build = |tree: &Tree| !self.graph.attachment(tree.set).is_some_and(|own| own.join.null_aware);
        let orders = [(a, b), (b, a)].into_iter().filter(|(build, _)| can_build(build));
        orders.map(|(build, probe)| self.ordered(build, probe, link, rows)).min_by(|a, b| a.cost.total_cmp(&b.cost))
    }

    fn ordered(&self, build: &Rc<Tree>, probe: &Rc<Tree>, link: Link, rows: f64) -> Tree {
        let swapped = self.graph.attachment(build.set).map(|own| own.kind.swap());
        let kind = swapped.or(self.graph.attachment(probe.set).map(|own| own.kind)).unwrap_or(JoinType::Inner);
        let is_colocated = self.is_colocated(build.set, probe.set);
        let is_at_site = matches!(kind, JoinType::Inner | JoinType::Left | JoinType::Right)
            && build.location == probe.location
            && (is_colocated || matches!(build.location, Location::Site(_)));
        let is_shipped = |side: &Tree| side.location != Location::Local && !is_at_site;
        let shipping = |side: &Tree| if is_shipped(side) { side.rows * (SHIP_COST + side.width) } else { 0.0 };

        // The keys of the build side filter the scans of the probe side, unless the join returns its unmatched rows.
        let filtered_share = if kind.on_lr_is_preserved().1 { self.probed_share(build, probe, rows) } else { 1.0 };
        let passes_keys = !is_shipped(probe) || build.rows <= MAX_SEMIJOIN_VALUES as f64;
        let share = if passes_keys { filtered_share } else { 1.0 };
        let (share, movement) = match shipping(build) + shipping(probe) * share {
            cost if self.can_distribute && cost > DISTRIBUTION_COST => (filtered_share, DISTRIBUTION_COST),
            cost => (share, cost),
        };
        let inputs = build.cost + probe.cost * share + movement;

        let width = match kind {
            JoinType::LeftSemi | JoinType::LeftAnti | JoinType::LeftMark => build.width,
            JoinType::RightSemi | JoinType::RightAnti | JoinType::RightMark => probe.width,
            _ => build.width + probe.width,
        };
        let probing = probe.rows * PROBE_COST * if link == Link::Keys { share } else { build.rows };
        let own = build.rows * (BUILD_COST + build.width) + probing + rows * width;
        Tree {
            set: build.set | probe.set,
            sides: Some([build.clone(), probe.clone()]),
            rows,
            cost: inputs + own * if is_colocated { COLOCATED_FACTOR } else { 1.0 },
            width,
            location: if is_at_site { build.location } else { Location::Local },
        }
    }

    /// Returns the share of a probed input that remains after the build side's keys have filtered it. A probed join
    /// counts in full, because the filter reaches only some of its inputs.
    fn probed_share(&self, build: &Tree, probe: &Tree, rows: f64) -> f64 {
        if probe.sides.is_some() {
            return 1.0;
        }
        let graph = self.graph;
        let cardinalities = self.cardinalities;
        let (is_filterable, share) = match (graph.attachment(build.set), graph.attachment(probe.set)) {
            (Some(own), _) | (_, Some(own))
                if own.join.null_aware || own.join.null_equality == NullEquality::NullEqualsNull =>
            {
                return 1.0;
            }
            (_, Some(Attachment { keys, .. })) => (
                keys.iter().any(|(_, key)| cardinalities.is_filterable(key)),
                build.rows * cardinalities.key_selectivity(keys),
            ),
            (Some(own), _) => (own.keys.iter().any(|(key, _)| cardinalities.is_filterable(key)), rows / probe.rows),
            _ => {
                let keys = graph.keys(build.set, probe.set).filter(|(_, key)| cardinalities.is_filterable(key));
                // Each column is filtered by itself, so only the most selective one counts.
                let shares = keys.map(|key| build.rows * cardinalities.key_selectivity(&[key]));
                (true, shares.fold(1.0, f64::min))
            }
        };
        if is_filterable { share.min(1.0) } else { 1.0 }
    }

    fn is_colocated(&self, a: InputSet, b: InputSet) -> bool {
        // An attached input follows the inputs that it requires.
        let mut inputs = positions(a | b).map(|position| &self.graph.inputs[position]);
        let (Some(first), Some(second), None) = (inputs.next(), inputs.next(), inputs.next()) else { return false };
        let attached = second.attachment.iter().flat_map(|own| own.keys.iter().copied());
        let mut keys = self.graph.keys(a.min(b), a.max(b)).chain(attached);
        keys.any(|(left, right)| placement::are_colocated((first.plan, left), (second.plan, right)))
    }
}
