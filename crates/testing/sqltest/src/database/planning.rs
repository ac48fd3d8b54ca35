//! Plans statements for the test database. Its tables are tiny, so it can invent statistics, placements and switches
//! that make the planner choose otherwise.
//!
//! Invariant: what is invented depends only on the text of the request, so a difference can be repeated.

use super::scope::Scope;
use atoll_e2e::rng::Rng;
use atoll_model::Result;
use atoll_sql::algebra::{self, Plan, Relation, SubqueryKind, Table};
use atoll_sql::planner::{self, Inputs, Location, Placement, Statistics, Switches, TableSample, TableStatistics};
use atoll_sql::types::Datum;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

/// The sizes that a table is said to have. Zero stands for an unknown size.
const SIZES: [f64; 6] = [0.0, 3.0, 200.0, 20_000.0, 20_000.0, 5_000_000.0];

static CHOICES: Mutex<BTreeSet<&str>> = Mutex::new(BTreeSet::new());

/// Returns the kinds of choices that the planner has made in this process, so that a test can check its coverage.
pub fn planner_choices() -> BTreeSet<&'static str> {
    CHOICES.lock().clone()
}

/// Returns the physical form of an optimized plan.
pub(super) fn plan(scope: &Scope<'_>, bound: &Plan, parameters: &[Datum]) -> Result<Plan> {
    let mut switches = Switches::default();
    let mut placement = Placement::LOCAL;
    if scope.configuration.varies_plans {
        let mut random = random_for(scope, 0);
        switches.hashjoin = random.chance(85);
        switches.nestloop = random.chance(85);
        switches.sort = random.chance(85);
        if random.chance(25) {
            placement = Placement { location: Location::Remote, fragments: 3 };
        }
    }
    let inputs = Inputs { statistics: scope, placements: &placement, switches, parameters, environment: scope };
    let physical = planner::plan(bound, inputs).algebra;
    algebra::verify(&physical)?;
    record_choices(&bound.root, &physical.root);
    Ok(physical)
}

/// Returns true if the joins of the request should look up the keys of several rows together.
pub(super) fn batches_lookups(scope: &Scope<'_>) -> bool {
    scope.configuration.varies_plans && random_for(scope, 1).chance(50)
}

/// Returns random numbers that depend on the request and on `subject`.
fn random_for(scope: &Scope<'_>, subject: u32) -> Rng {
    let mut hasher = DefaultHasher::new();
    (scope.text, subject).hash(&mut hasher);
    Rng::new(hasher.finish())
}

impl Statistics for Scope<'_> {
    fn table(&self, table: &Table) -> TableStatistics {
        let heap = self.catalog.get(table.oid).and_then(|object| object.table());
        let Some((_, heap)) = heap.ok().filter(|_| self.configuration.varies_plans) else {
            return TableStatistics::default();
        };
        let mut random = random_for(self, table.oid);
        let rows = *random.pick(&SIZES);
        let has_sample = rows > 0.0 && heap.rows().next().is_some() && random.chance(30);
        let sample = has_sample.then(|| Arc::new(TableSample::of_rows(heap.to_rows(), rows)));
        TableStatistics { rows, sample, correlated: Vec::new() }
    }
}

fn record_choices(bound: &Relation, physical: &Relation) {
    let mut choices = CHOICES.lock();
    for operator in physical.operators() {
        choices.extend(match operator {
            Relation::Join(join) if join.lookup => Some("lookup join"),
            Relation::Join(join) if join.merge.is_some() => Some("merge join"),
            Relation::Join(join) if !join.lateral => Some("hash join"),
            Relation::Scan(scan) if scan.hashed_rows.is_some() => Some("temporary index"),
            _ => None,
        });
    }
    choices.extend((scan_order(bound) != scan_order(physical)).then_some("other join order"));
    choices.extend((count_exists(bound) != count_exists(physical)).then_some("other form of a semijoin"));
}

fn scan_order(root: &Relation) -> Vec<algebra::ColumnId> {
    let mut scans = Vec::new();
    root.walk(&mut |operator| {
        if let Relation::Scan(scan) = operator {
            scans.push(scan.row_id);
        }
    });
    scans
}

fn count_exists(root: &Relation) -> usize {
    let mut count = 0;
    for operator in root.operators() {
        operator.for_each_subquery(&mut |subquery| count += usize::from(subquery.kind == SubqueryKind::Exists));
    }
    count
}
