//! Lists the paths by which a scan could find its rows, with their costs.

use super::distinct::Groups;
use super::order::WantedOrder;
use super::reads::{Reader, Reading};
use crate::algebra::{
    Access, BoundKind, BoundPath, Cost, Disjunction, Estimate, Expr, Index, IndexKey, IndexKind, Nearness, Order, Path,
    ROW_ADDRESS, Scan, ScanOrder, Search, VectorNearness,
};
use crate::planner::context::{Goal, Location};
use crate::planner::cost;

/// The number of rows that each range reads before a merge returns its first.
const FIRST_ROWS: f64 = 4.0;
/// The number of alternatives up to which their ranges are always better than the one range around them.
const FEW_ALTERNATIVES: usize = 4;
/// The limits on the entries of each index in an intersection.
const MIN_INTERSECTED_ROWS: f64 = 100.0;
const MAX_INTERSECTED_ROWS: f64 = 100_000.0;
/// The number of values in a first key beyond which it is not skipped.
const MAX_SKIPPED_VALUES: f64 = 512.0;
/// The number of ranges in a fragment beyond which duplicates are not skipped. A site stops skipping at twice as many.
const MAX_DISTINCT_RANGES: f64 = 2048.0;
/// The share of a small table up to which an open range is read by index. Without a sample, a larger one is assumed.
const MAX_SELECTIVE_SHARE: f64 = 0.25;
/// The greatest number of runs that are assumed to share their requests.
const MAX_BATCHED_RUNS: f64 = 64.0;
/// The assumed share of the rows within a range of `ctid`.
const ADDRESS_RANGE_SHARE: f64 = 0.1;
/// The typical number of searches for the nearest rows, and the number of rows that they read for each returned one.
const NEAREST_SEARCHES: f64 = 3.0;
const NEAREST_READS_PER_ROW: f64 = 4.0;

/// A path, with its cost for a table of any size.
#[derive(Clone)]
pub(super) struct Candidate {
    pub path: Path,
    /// The share of the table's rows that it returns.
    pub share: f64,
    /// See [`Reading::is_narrow`].
    pub is_narrow: bool,
    /// See [`Reading::is_certain`].
    pub is_certain: bool,
    /// The cost of starting its ranges.
    fixed_cost: Cost,
    /// The further cost for each row of the table.
    row_cost: Cost,
    /// The number of key ranges in all fragments.
    ranges: f64,
}

impl Candidate {
    pub fn estimate(&self, table_rows: f64) -> Estimate {
        let reading = Cost { startup: self.row_cost.startup * table_rows, total: self.row_cost.total * table_rows };
        let estimate = Estimate::new((self.share * table_rows).max(1.0), self.fixed_cost + reading);
        Estimate { sorted_keys: self.path.order.sorted_keys(), ..estimate }
    }

    /// Returns the greatest number of keys that the path searches in an index.
    pub fn searched_keys(&self) -> usize {
        self.path.reads().iter().map(|read| read.equalities + usize::from(read.has_range)).max().unwrap_or(0)
    }
}

/// Builds the candidates of one scan.
pub(super) struct Candidates<'c> {
    reader: &'c Reader<'c>,
    goal: &'c Goal,
    wanted: WantedOrder<'c>,
    indexes: &'c [Index],
}

impl<'c> Candidates<'c> {
    pub fn new(reader: &'c Reader<'c>, goal: &'c Goal) -> Self {
        let wanted = WantedOrder::new(reader.scan, reader.bounds, goal, reader.p.inputs.parameters);
        Candidates { reader, goal, wanted, indexes: &reader.scan.table.indexes }
    }

    /// Returns the path to the only row that has given values in a unique key. No estimate could improve on it.
    pub fn by_unique_key(&self) -> Option<Candidate> {
        let has_value = |key: &IndexKey| {
            let mut bounds = self.reader.bounds.iter().filter(|bound| bound.column == key.column && !key.is_computed);
            bounds.any(|bound| bound.kind.has_one_value() && !matches!(bound.kind, BoundKind::IsNull))
        };
        let finds_row = |index: &Index| index.is_unique && index.member.is_none() && index.keys.iter().all(has_value);
        let position = self.indexes.iter().position(finds_row).filter(|_| self.reader.p.inputs.switches.indexscan)?;
        let reading = self.reader.reading(position, &[], None)?;
        let mut candidate = self.combine(Access::Index(reading.read), &[reading]);
        if self.indexes[position].kind == IndexKind::Rows {
            candidate.path.order = self.wanted.of_one_row(&self.indexes[position]);
        }
        // The copy of a table that replaces its lookups needs a path of its own.
        (candidate.is_certain || self.reader.bounds.len() == self.indexes[position].keys.len()).then_some(candidate)
    }

    /// Returns all candidates, of which the first reads the whole table.
    pub fn all(&self) -> Vec<Candidate> {
        let reader = self.reader;
        let switches = reader.p.inputs.switches;
        let is_enabled =
            |index: &Index| if index.kind == IndexKind::Inverted { switches.bitmapscan } else { switches.indexscan };
        let mut readings: Vec<Reading> =
            (0..self.indexes.len()).filter_map(|at| reader.reading(at, &[], None)).collect();
        let mut all = vec![self.whole_table()];
        all.extend(self.by_address());
        if switches.bitmapscan {
            all.extend(self.intersection(&readings));
        }
        // Several scans need not share a snapshot at an external database.
        if reader.placement.location != Location::External {
            let conditions = self.goal.conjuncts();
            for disjunction in Disjunction::all(reader.scan, &conditions, reader.bounds, reader.p.inputs.parameters) {
                self.add_alternatives(&disjunction, &mut readings, &mut all);
            }
        }
        for reading in readings.iter().filter(|reading| is_enabled(&self.indexes[reading.read.index])) {
            self.add_index(*reading, &mut all);
        }
        if switches.indexscan && reader.scan.sample.is_none() {
            all.extend((0..self.indexes.len()).filter_map(|position| self.nearest(position)));
            all.extend((0..self.indexes.len()).filter_map(|position| self.graph(position)));
        }
        all
    }

    fn whole_table(&self) -> Candidate {
        let reader = self.reader;
        Candidate {
            path: Path::default(),
            share: reader.fragment_share,
            is_narrow: false,
            is_certain: true,
            fixed_cost: self.starting(reader.fragments, cost::SEEK, 1.0)
                + cost::penalty(reader.p.inputs.switches.seqscan),
            row_cost: Cost::during_rows(reader.fragment_share * reader.row_cost()),
            ranges: reader.fragments,
        }
    }

    fn by_address(&self) -> Option<Candidate> {
        let reader = self.reader;
        let shares =
            reader.bounds.iter().filter(|bound| bound.column == ROW_ADDRESS).map(|bound| match bound.kind.search() {
                Search::Points => (reader.length(bound) / reader.table_rows).min(1.0),
                _ => ADDRESS_RANGE_SHARE,
            });
        let share = shares.min_by(f64::total_cmp)?;
        Some(Candidate {
            path: Path { access: Access::Address, ..Path::default() },
            share,
            is_narrow: true,
            fixed_cost: self.starting(reader.fragments, cost::SEEK, 1.0),
            row_cost: Cost::during_rows(share * reader.row_cost()),
            ..self.whole_table()
        })
    }

    /// Returns the path that delivers the rows by their distance, if the index at a position serves the wanted order.
    fn nearest(&self, position: usize) -> Option<Candidate> {
        let reader = self.reader;
        let key = self.goal.order.first().filter(|key| key.order == Order::default())?;
        let conditions = self.goal.conjuncts();
        let nearness = Nearness::find(reader.scan, position, &conditions, &key.expr, reader.p.inputs.parameters)?;
        let reading = reader.nearest(position, nearness.metric);
        let mut search = self.combine(Access::Index(reading.read), &[reading]);
        search.path.order.is_by_distance = true;
        let sorting = search.share * (cost::STORED_ROW + cost::OPERATION);
        Some(Candidate {
            is_narrow: false,
            // The last search needs another path.
            is_certain: false,
            fixed_cost: Cost::before_rows(NEAREST_SEARCHES * search.fixed_cost.total),
            row_cost: Cost::during_rows(NEAREST_READS_PER_ROW * search.row_cost.total + sorting),
            ..search
        })
    }

    /// Returns the path that delivers the rows roughly by their distance, if the index at a position is a graph that
    /// serves the wanted order. A small table is searched exactly, which costs little more.
    fn graph(&self, position: usize) -> Option<Candidate> {
        let reader = self.reader;
        let may_approximate = self.goal.is_limited && !(reader.is_small() && reader.p.inputs.switches.seqscan);
        let key = self.goal.order.first().filter(|key| may_approximate && key.order == Order::default())?;
        let conditions = self.goal.conjuncts();
        let nearness = VectorNearness::find(reader.scan, position, &conditions, &key.expr, reader.p.inputs.parameters)?;
        let reading = reader.graph(position);
        let mut search = self.combine(Access::Index(reading.read), &[reading]);
        let keys = vec![(nearness.column, Order::default())];
        search.path.order = ScanOrder {
            requested: keys.clone(),
            keys,
            is_sequential: true,
            is_by_distance: true,
            ..ScanOrder::default()
        };
        Some(Candidate {
            is_narrow: false,
            // The origin can be NULL.
            is_certain: false,
            // The first row needs a search in each fragment.
            fixed_cost: Cost::before_rows(search.fixed_cost.total),
            ..search
        })
    }

    /// Adds the paths through one index.
    fn add_index(&self, reading: Reading, all: &mut Vec<Candidate>) {
        let reader = self.reader;
        let read = reading.read;
        let index = &self.indexes[read.index];
        let unordered = self.combine(Access::Index(read), &[reading]);
        // Reading much of an index is slow, and for a small table only a sample can rule that out.
        let is_selective = reading.is_narrow || reading.share <= MAX_SELECTIVE_SHARE;
        let is_safe = is_selective || !reader.is_small() || !reader.p.inputs.switches.seqscan;
        if index.kind.is_btree() && (is_safe || self.goal.rows.is_some() || index.kind == IndexKind::Rows) {
            let order = self.wanted.of_read(index, read.equalities, read.has_range);
            let order = order.filter(|order| reading.is_narrow || !order.keys.is_empty());
            all.extend(order.and_then(|order| self.ordered(unordered.clone(), order)));
        }
        if reading.is_narrow || (read.has_range && is_safe) {
            all.push(unordered);
        }
        if !read.is_bounded() {
            all.extend(self.skipping(read.index));
        }
    }

    /// Returns the path that searches the further keys of an index for each value of its first.
    fn skipping(&self, position: usize) -> Option<Candidate> {
        let reader = self.reader;
        let index = &self.indexes[position];
        let second = index.keys.get(1)?;
        if !reader.bounds.iter().any(|bound| second.serves(bound.column, bound.kind.search())) {
            return None;
        }
        let values = self.skipped_values(index).filter(|values| *values <= MAX_SKIPPED_VALUES)?;
        let reading = reader.reading(position, &[], Some(values))?;
        let mut candidate = self.combine(Access::Skip(reading.read), &[reading]);
        candidate.fixed_cost = candidate.fixed_cost + Cost::before_rows(values * reader.fragments * 2.0 * cost::SEEK);
        Some(candidate)
    }

    /// Returns the path that reads only the rows that can be the first of their groups, if the index at a position
    /// starts with the column that forms those.
    pub fn distinct(&self, position: usize, groups: &Groups<'_>) -> Option<Candidate> {
        let reader = self.reader;
        let index = &self.indexes[position];
        if !groups.are_formed_by(index.leading_column()?) || !index.keys[0].is_exact {
            return None;
        }
        let reading = reader.reading(position, &[], Some(self.skipped_values(index)?))?;
        let access = groups.access(reading.read)?;
        let separates_nulls = matches!(access, Access::Distinct { separates_nulls: true, .. });
        let ranges = if separates_nulls { 2.0 * reading.ranges } else { reading.ranges };
        let share = reading.share.min(ranges / reader.table_rows);
        let mut candidate = self.combine(access, &[Reading { share, ranges, ..reading }]);
        candidate.fixed_cost = candidate.fixed_cost + Cost::before_rows(reading.ranges * 2.0 * cost::SEEK);
        // Each run tests the conditions in the same way, with its own parameters.
        let scan = Scan { paths: vec![candidate.path.clone()], ..reader.scan.clone() };
        let is_taken = BoundPath::new(&scan, &groups.conditions, reader.p.inputs.parameters).is_distinct();
        (is_taken && ranges <= MAX_DISTINCT_RANGES * reader.fragments).then_some(candidate)
    }

    /// Returns the number of values in the first key of an index, if a scan can skip from each to the next.
    fn skipped_values(&self, index: &Index) -> Option<f64> {
        let reader = self.reader;
        let is_bytewise = index.keys.iter().all(|key| key.column == key.sort_column);
        if !is_bytewise || reader.is_small() || !reader.p.inputs.placements.supports_skip_scan(&reader.scan.table) {
            return None;
        }
        let first = index.leading_column()?;
        let column = Expr::column(reader.scan.columns[first], reader.scan.table.columns[first].ty.clone());
        Some(reader.p.estimator.distinct(&column))
    }

    /// Adds the paths that read each alternative of a disjunction, and removes the `readings` that they supersede.
    fn add_alternatives(&self, disjunction: &Disjunction<'_>, readings: &mut Vec<Reading>, all: &mut Vec<Candidate>) {
        let switches = self.reader.p.inputs.switches;
        let mut choices: Vec<Vec<Reading>> = Vec::new();
        for bounds in &disjunction.alternatives {
            let found = (0..self.indexes.len()).filter_map(|position| self.reader.reading(position, bounds, None));
            let found: Vec<Reading> = found.filter(|reading| reading.uses_alternative).collect();
            if found.is_empty() {
                return;
            }
            choices.push(found);
        }
        if switches.bitmapscan {
            all.push(self.union(&choices));
        }
        if !switches.indexscan {
            return;
        }
        for (position, index) in self.indexes.iter().enumerate().filter(|(_, index)| index.kind.is_btree()) {
            let on_index = |found: &Vec<Reading>| found.iter().copied().find(|reading| reading.read.index == position);
            let Some(own) = choices.iter().map(on_index).collect::<Option<Vec<Reading>>>() else { continue };
            let unordered = self.combine(Access::Ranges(own.iter().map(|reading| reading.read).collect()), &own);
            let plain = readings.iter().find(|reading| reading.read.index == position);
            let plain_keys = plain.map_or(0, |reading| reading.read.equalities + usize::from(reading.read.has_range));
            let searched = &index.keys[..unordered.searched_keys()];
            if searched.len() <= plain_keys || !searched.iter().all(|key| key.is_ordered) {
                continue;
            }
            // Estimates take the matches to be spread evenly, but in a wider range the other rows may all come first.
            if own.len() <= FEW_ALTERNATIVES {
                readings.retain(|reading| reading.read.index != position);
            }
            all.extend(self.wanted.of_ranges(index).and_then(|order| self.ordered(unordered.clone(), order)));
            all.push(unordered);
        }
    }

    /// Returns the union of the cheapest reading for each alternative.
    fn union(&self, choices: &[Vec<Reading>]) -> Candidate {
        let table_rows = self.reader.table_rows;
        let cost = |own: &Reading| own.ranges * own.range_cost + own.share * table_rows * own.row_cost;
        let cheapest = |found: &Vec<Reading>| found.iter().copied().min_by(|a, b| cost(a).total_cmp(&cost(b)));
        let chosen: Vec<Reading> = choices.iter().filter_map(cheapest).collect();
        let mut union = self.combine(Access::Union(chosen.iter().map(|reading| reading.read).collect()), &chosen);
        union.row_cost = union.row_cost + Cost::during_rows(union.share * (cost::HASH_PROBE + cost::STORED_ROW));
        union
    }

    /// Returns the intersection of the two narrowest B-trees that search different columns.
    fn intersection(&self, readings: &[Reading]) -> Option<Candidate> {
        let reader = self.reader;
        let index = |reading: &Reading| &self.indexes[reading.read.index];
        let searched =
            |reading: &Reading| &index(reading).keys[..reading.read.equalities + usize::from(reading.read.has_range)];
        let is_suitable = |reading: &Reading| {
            (MIN_INTERSECTED_ROWS..MAX_INTERSECTED_ROWS).contains(&(reading.share * reader.table_rows))
                && reading.read.is_bounded()
                && index(reading).member.is_none()
                && !index(reading).covered.is_empty()
        };
        let mut suitable: Vec<Reading> = readings.iter().copied().filter(is_suitable).collect();
        suitable.sort_by(|a, b| a.share.total_cmp(&b.share));
        // Each row is then looked up by its key, which would take a round trip to another node.
        let first = *suitable.first().filter(|_| reader.placement.location == Location::Local && !reader.is_small())?;
        let is_independent = |other: &Reading| {
            !searched(other).iter().any(|key| searched(&first).iter().any(|own| own.column == key.column))
        };
        let second = suitable.into_iter().find(is_independent)?;
        let share = first.share * second.share;
        let entries =
            (first.share + second.share) * (cost::INDEX_ENTRY + cost::HASH_PROBE) + first.share * cost::STORED_ROW;
        let both = self.combine(Access::Intersection(vec![first.read, second.read]), &[first, second]);
        Some(Candidate {
            share,
            fixed_cost: Cost::before_rows(both.fixed_cost.total),
            row_cost: Cost::before_rows(entries) + Cost::during_rows(share * (reader.fetch_cost() + cost::REOPEN)),
            ..both
        })
    }

    /// Returns the candidate that reads these parts of indexes in turn, in no order.
    fn combine(&self, access: Access, readings: &[Reading]) -> Candidate {
        let sum = |value: fn(&Reading) -> f64| readings.iter().map(value).sum::<f64>();
        let ranges = sum(|own| own.ranges);
        let reads_rows = !self.reader.p.inputs.switches.indexonlyscan;
        // The evaluator looks up the keys of many outer rows together.
        let is_batched = matches!(readings, [only] if only.read.equalities > 0 && !only.is_certain);
        let batched_runs = if is_batched { self.goal.runs.clamp(1.0, MAX_BATCHED_RUNS) } else { 1.0 };
        Candidate {
            is_narrow: readings.len() > 1 || readings.iter().all(|own| own.is_narrow),
            is_certain: readings.iter().all(|own| own.is_certain),
            share: sum(|own| own.share).min(1.0),
            fixed_cost: self.starting(ranges, sum(|own| own.ranges * own.range_cost) / ranges, batched_runs),
            row_cost: Cost::during_rows(sum(|own| own.share * own.row_cost)),
            path: Path { access, order: ScanOrder::default(), reads_rows },
            ranges,
        }
    }

    /// Returns the cost of starting this many ranges. Other nodes receive all of them in one round trip, which
    /// `batched_runs` runs share. An external database takes one for each.
    fn starting(&self, ranges: f64, range_cost: f64, batched_runs: f64) -> Cost {
        let placement = self.reader.placement;
        let (shared, each) = if placement.location == Location::Remote {
            let requests = cost::ROUND_TRIP + cost::SHARED_REQUEST * ranges.min(self.reader.fragments);
            (requests / batched_runs, range_cost + cost::TRANSFERRED_ROW)
        } else {
            (0.0, range_cost + placement.request_cost())
        };
        Cost { startup: shared + each, total: shared + ranges * each }
    }

    /// Makes a candidate deliver an order, unless it would have to merge too many ranges.
    fn ordered(&self, mut candidate: Candidate, order: ScanOrder) -> Option<Candidate> {
        let reader = self.reader;
        let is_embedded = matches!(reader.placement.location, Location::Local | Location::Remote);
        let limit = if is_embedded { Path::MAX_MERGED_RANGES } else { Path::MAX_MERGED_REQUESTS };
        let merged = if order.is_sequential { candidate.ranges.min(reader.fragments) } else { candidate.ranges };
        if merged > limit as f64 && !order.keys.is_empty() {
            return None;
        }
        if merged > 1.0 && !order.keys.is_empty() {
            let first_rows = (merged * FIRST_ROWS / (candidate.share * reader.table_rows).max(1.0)).min(1.0);
            let merging = candidate.share * cost::COMPARISON * order.keys.len() as f64 * merged.log2();
            candidate.fixed_cost.startup =
                (candidate.fixed_cost.total * merged / candidate.ranges).max(candidate.fixed_cost.startup);
            candidate.row_cost =
                Cost { startup: candidate.row_cost.total * first_rows, total: candidate.row_cost.total + merging };
        }
        candidate.path.order = order;
        Some(candidate)
    }
}
