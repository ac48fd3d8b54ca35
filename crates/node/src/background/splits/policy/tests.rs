//! Closed-loop tests of the policy: its decisions are applied to a catalog, and the resulting loads are fed back.

use super::*;
use atoll_model::{
    Catalog, CatalogCommand, NewColumn, NewFragment, NewFragmentation, NewTable, RangeBound, RepartitionOp,
    RepartitionStep, SqlType, Value,
};
use std::sync::Arc;

struct Simulation {
    catalog: Catalog,
    policy: Policy,
    seconds: u64,
    /// True if no two fragments fit into one.
    is_large: bool,
}

/// Keys with their operations per second, in access order.
type Demand = Vec<(i64, f64)>;

/// Spreads a rate evenly over `keys`, in pseudo-random order.
fn spread(keys: Vec<i64>, per_second: f64) -> Demand {
    let mut demand: Demand = keys.iter().map(|key| (*key, per_second / keys.len() as f64)).collect();
    demand.sort_by_key(|(key, _)| atoll_model::hash_values(&[&Value::Int8(*key), &Value::Null]));
    demand
}

impl Simulation {
    fn new(fragmentation: NewFragmentation, fragments: Option<u32>) -> Simulation {
        let name = "k".to_owned();
        let ty = SqlType::Int8;
        let column = NewColumn { not_null: true, ..NewColumn::new(name, ty) };
        let table = NewTable { fragmentation, fragments, ..NewTable::new("t", vec![column]) };
        let mut sim =
            Simulation { catalog: Catalog::initial(), policy: Policy::default(), seconds: 0, is_large: false };
        sim.apply(CatalogCommand::CreateTable(Box::new(table)));
        sim
    }

    fn hashed(fragments: u32) -> Simulation {
        Simulation::new(NewFragmentation::Hash(vec!["k".into()]), Some(fragments))
    }

    fn ranged() -> Simulation {
        let mut sim = Simulation::new(NewFragmentation::Range(vec!["k".into()]), None);
        let bounds = FragmentBounds::Range { from: vec![RangeBound::Min], to: vec![RangeBound::Max] };
        let fragment = NewFragment::new("t_all", bounds, vec![]);
        sim.apply(CatalogCommand::CreateFragment { table: "t".into(), fragment });
        sim
    }

    fn apply(&mut self, command: CatalogCommand) {
        self.catalog = self.catalog.apply(&command).expect("the policy makes only valid decisions");
    }

    fn repartition(&mut self, operation: RepartitionOp, by_load: bool) {
        for step in [RepartitionStep::Begin { operation, by_load, down_sites: vec![] }, RepartitionStep::Switch] {
            self.apply(CatalogCommand::Repartition { table: "t".into(), step });
        }
    }

    fn table(&self) -> Arc<Table> {
        self.catalog.table("t").expect("the table was created").clone()
    }

    fn fragment_index_of(&self, key: i64) -> usize {
        self.table().place_key(&[&Value::Int8(key)]).expect("every key has a fragment")
    }

    /// Returns a load of which 90% is on the keys of the first fragment.
    fn skewed(&self, per_second: f64) -> Demand {
        let (first, others): (Vec<i64>, Vec<i64>) = (0..4000).partition(|key| self.fragment_index_of(*key) == 0);
        [spread(first, 0.9 * per_second), spread(others, 0.1 * per_second)].concat()
    }

    /// Runs the policy for `seconds`, and returns each decision with the second in which it was made.
    fn run(&mut self, seconds: u64, demand: &Demand) -> Vec<(u64, Decision)> {
        let mut decisions = vec![];
        let mut loads = self.loads(demand);
        for second in 0..seconds {
            self.seconds += 1;
            let table = self.table();
            let now = Duration::from_secs(self.seconds);
            let Some(decision) = self.policy.step(now, &table, &loads, |_, _| !self.is_large) else { continue };
            let name = |fragment_index: usize| table.fragments[fragment_index].name.clone();
            let operation = match decision {
                Decision::Split(fragment_index) => {
                    let is_range = matches!(table.fragments[fragment_index].bounds, FragmentBounds::Range { .. });
                    RepartitionOp::Split {
                        fragment: name(fragment_index),
                        at: loads[fragment_index].median_key().filter(|_| is_range),
                    }
                }
                Decision::Merge(a, b) => RepartitionOp::Merge(name(a), name(b)),
            };
            self.repartition(operation, true);
            loads = self.loads(demand);
            decisions.push((second, decision));
        }
        decisions
    }

    fn loads(&self, demand: &Demand) -> Vec<Load> {
        let mut loads = vec![Load::default(); self.table().fragments.len()];
        for (key, per_second) in demand {
            let load = &mut loads[self.fragment_index_of(*key)];
            load.per_second += per_second;
            load.sample.push((vec![Value::Int8(*key)], *per_second));
        }
        loads
    }
}

#[test]
fn splits_hot_fragment_and_merges_it_when_load_ends() {
    let mut sim = Simulation::hashed(16);
    let before = sim.table();
    let skewed = sim.skewed(10_000.0);
    let splits = sim.run(300, &skewed);
    assert_eq!(splits[0], (3, Decision::Split(0)));
    assert!(splits.iter().all(|(_, decision)| matches!(decision, Decision::Split(_))), "{splits:?}");
    assert!((4..=12).contains(&splits.len()), "{splits:?}");
    assert_eq!(sim.run(1000, &skewed), [], "a steady load causes no further changes");

    let merges = sim.run(2000, &vec![]);
    assert_eq!((merges[0].0, merges.len()), (MERGE_DELAY.as_secs(), splits.len()), "{merges:?}");
    let shape = |table: &Table| table.fragments.iter().map(|f| (f.name.clone(), f.bounds.clone())).collect::<Vec<_>>();
    assert_eq!(shape(&sim.table()), shape(&before));
    assert_eq!(sim.table().repartitioning.by_load, []);
}

#[test]
fn large_halves_are_not_merged() {
    let mut sim = Simulation::hashed(2);
    let split = |fragment: &str| RepartitionOp::Split { fragment: fragment.into(), at: None };
    for step in [RepartitionStep::BeginBySize { operation: split("t_0"), down_sites: vec![] }, RepartitionStep::Switch]
    {
        sim.apply(CatalogCommand::Repartition { table: "t".into(), step });
    }
    sim.repartition(split("t_1"), true);
    sim.is_large = true;
    assert_eq!(sim.run(500, &vec![]), []);
    sim.is_large = false;
    assert_eq!(sim.run(500, &vec![]), [(0, Decision::Merge(1, 3))], "only the split by load is undone");
}

#[test]
fn does_not_split_for_even_low_brief_or_single_key_load() {
    let mut sim = Simulation::hashed(8);
    assert_eq!(sim.run(100, &spread((0..4000).collect(), 1e6)), []);
    assert_eq!(sim.run(100, &sim.skewed(MIN_HOT_RATE)), []);
    for _ in 0..10 {
        assert_eq!(sim.run(SPLIT_DELAY.as_secs(), &sim.skewed(1e4)), []);
        assert_eq!(sim.run(1, &vec![]), []);
    }
    assert_eq!(sim.run(100, &[spread((0..4000).collect(), 1000.0), vec![(7, 9000.0)]].concat()), []);
}

#[test]
fn load_fluctuating_around_threshold_causes_no_merge() {
    let mut sim = Simulation::hashed(1);
    let load = |per_second| spread((0..400).collect(), per_second);
    assert_eq!(sim.run(200, &load(MIN_HOT_RATE * 1.1)).len(), 1);
    for per_second in [MIN_HOT_RATE * 0.3, MIN_HOT_RATE * 1.1, MIN_HOT_RATE * 0.3] {
        assert_eq!(sim.run(1000, &load(per_second)), []);
    }
    assert_eq!(sim.run(1000, &load(MIN_HOT_RATE * 0.2)).len(), 1);
}

#[test]
fn does_not_merge_declared_or_manually_split_fragments() {
    let mut sim = Simulation::hashed(4);
    sim.repartition(RepartitionOp::Split { fragment: "t_1".into(), at: None }, false);
    assert_eq!(sim.run(1000, &vec![]), []);
}

#[test]
fn splits_range_at_load_median_unless_load_ascends() {
    let mut sim = Simulation::ranged();
    assert_eq!(sim.run(100, &(0..1000).map(|key| (key, 1.0)).collect()), []);
    let demand = [spread((0..900).collect(), 200.0), spread((900..1000).collect(), 800.0)].concat();
    assert_eq!(sim.run(100, &demand), [(0, Decision::Split(0))]);
    assert_eq!((sim.fragment_index_of(936), sim.fragment_index_of(938)), (0, 1));
    assert_eq!(sim.run(1000, &vec![]), [(MERGE_DELAY.as_secs(), Decision::Merge(0, 1))]);
}

#[test]
fn stops_splitting_at_fragment_limit() {
    let mut sim = Simulation::hashed(MAX_FRAGMENTS as u32 - 1);
    assert_eq!(sim.run(200, &sim.skewed(1e5)).len(), 1);
}
