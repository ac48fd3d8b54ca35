//! Closed-loop tests of the choice of shard keys: each plan is applied to a catalog.

use super::*;
use atoll_model::{
    CatalogCommand, ClusterSettings, DefaultLayout, LayoutRequest, LayoutStep, NewColumn, NewIndex, NewTable, NodeId,
    RelationName, RepartitionStep, Site, SiteEngine, SpreadCause, SqlType,
};

/// The tables of TPC-C, with their primary keys. `history` has an index on these columns instead.
const TABLES: [(&str, &[&str]); 6] = [
    ("warehouse", &["w_id"]),
    ("district", &["d_w_id", "d_id"]),
    ("history", &["h_w_id", "h_d_id"]),
    ("order_line", &["ol_w_id", "ol_d_id", "ol_o_id"]),
    ("stock", &["s_w_id", "s_i_id"]),
    ("item", &["i_id"]),
];

/// A catalog of three nodes with these tables.
struct Simulation {
    catalog: Catalog,
    large: BTreeSet<RelationId>,
}

impl Simulation {
    fn new(default_layout: DefaultLayout) -> Simulation {
        let mut sim = Simulation { catalog: Catalog::initial(), large: BTreeSet::new() };
        for node in 1..=3 {
            let options = BTreeMap::from([(Site::NODE.to_owned(), node.to_string())]);
            sim.apply(CatalogCommand::CreateSite { name: format!("n{node}"), engine: SiteEngine::Embedded, options });
        }
        sim.apply(CatalogCommand::DropSite { name: "main".into() });
        let settings = ClusterSettings { default_layout, ..ClusterSettings::NEW_CLUSTER };
        sim.apply(CatalogCommand::SetClusterSettings(settings));
        let mut members: Vec<SiteId> = sim.catalog.sites().keys().copied().collect();
        for node in 1..=3 {
            sim.apply(sim.catalog.placement().create_default_group(NodeId(node), &members));
            members.rotate_left(1);
        }
        for (name, columns) in TABLES {
            let definitions = columns.iter().map(|column| NewColumn::new(*column, SqlType::Int4)).collect();
            let names: Vec<String> = columns.iter().map(|column| (*column).to_owned()).collect();
            let mut table =
                NewTable { may_start_unspread: true, fragments: Some(12), ..NewTable::new(name, definitions) };
            match name {
                "history" => table.uniques.push(NewIndex::new(names)),
                _ => table.primary_key = Some((None, names)),
            }
            sim.apply(CatalogCommand::CreateTable(Box::new(table)));
        }
        sim
    }

    fn apply(&mut self, command: CatalogCommand) {
        self.catalog = self.catalog.apply(&command).expect("the command is valid");
    }

    fn table(&self, name: &str) -> &Table {
        self.catalog.table(RelationName::public(name)).expect("the table exists")
    }

    fn choose(&self, name: &str, rows: &[Row], recent_keys: &[(Key, f64)]) -> Option<SpreadPlan> {
        let planner = SpreadPlanner::new(&self.catalog, &self.large);
        planner.choose(&planner.choices(self.table(name)), Sample { rows, recent_keys })
    }

    fn spread(&mut self, name: &'static str, plan: Option<SpreadPlan>) {
        let request = LayoutRequest { plan, ..LayoutRequest::spreading(SpreadCause::Automatic) };
        self.apply(CatalogCommand::Layout { table: name.into(), step: LayoutStep::Begin(Box::new(request)) });
        self.apply(match self.table(name).target_fragments() {
            [] => CatalogCommand::Layout { table: name.into(), step: LayoutStep::Finish },
            _ => CatalogCommand::Repartition { table: name.into(), step: RepartitionStep::Switch },
        });
    }

    /// Spreads the tables that follow others, until there is none.
    fn settle(&mut self) {
        for _ in 0..20 {
            let planner = SpreadPlanner::new(&self.catalog, &self.large);
            let next = TABLES.into_iter().find_map(|(name, _)| Some((name, planner.follow(self.table(name))?)));
            let Some((name, plan)) = next else { return };
            self.spread(name, Some(plan));
        }
        panic!("the tables do not settle");
    }

    /// Returns the shard key of each table, or `-` if it has one fragment.
    fn keys(&self) -> [String; 6] {
        TABLES.map(|(name, _)| match self.table(name) {
            table if table.fragments.len() == 1 => "-".to_owned(),
            table => table.column_names(table.fragmentation.columns()).join(" "),
        })
    }

    fn groups_of_warehouses(&self, name: &str) -> Vec<SiteId> {
        let table = self.table(name);
        let positions = (1..=9).filter_map(|warehouse| table.place_key(&[&Value::Int4(warehouse)]));
        positions.map(|position| table.fragments[position].replicas[0]).collect()
    }
}

/// Returns rows of `order_line`, with ten districts for each entry of `warehouses`.
fn lines(warehouses: impl IntoIterator<Item = i32>) -> Vec<Row> {
    let mut rows = vec![];
    for warehouse in warehouses {
        for line in 0..100 {
            let id = i32::try_from(rows.len()).expect("there are few rows");
            rows.push([warehouse, line % 10, id].map(Value::Int4).to_vec());
        }
    }
    rows
}

#[test]
fn shard_key_is_the_shortest_prefix_with_enough_values_and_no_dominant_one() {
    let sim = Simulation::new(DefaultLayout::Together);
    let recent = |rows: Vec<Row>| Vec::from_iter(rows.into_iter().map(|key| (key, 1.0)));
    let one_district = Vec::from_iter((0..100).map(|id| [1, 1, id].map(Value::Int4).to_vec()));
    for (case, rows, recent_keys, expected) in [
        ("nine warehouses", lines(1..=9), recent(lines(1..=9)), Some(1)),
        ("too few", lines(1..=5), vec![], Some(2)),
        ("one with half of the rows", lines((1..=9).chain([1; 7])), vec![], Some(2)),
        ("one with all recent operations", lines(1..=9), recent(lines([9])), Some(2)),
        ("one district", one_district, vec![], None),
        ("no rows", vec![], vec![], None),
    ] {
        assert_eq!(sim.choose("order_line", &rows, &recent_keys).map(|plan| plan.key.len()), expected, "{case}");
    }
}

#[test]
fn related_tables_follow_with_each_warehouse_in_one_group() {
    for first in ["order_line", "history"] {
        let mut sim = Simulation::new(DefaultLayout::Together);
        sim.settle();
        assert_eq!(sim.keys(), ["-"; 6]);
        sim.spread(first, sim.choose(first, &lines(1..=9), &[]));
        sim.settle();
        assert_eq!(sim.keys(), ["w_id", "d_w_id", "h_w_id", "ol_w_id", "s_w_id", "-"], "{first}");
        let groups = sim.groups_of_warehouses(first);
        assert_eq!(BTreeSet::from_iter(&groups).len(), 3);
        for (name, _) in &TABLES[..5] {
            assert_eq!(sim.groups_of_warehouses(name), groups, "{name}");
        }
    }
}

#[test]
fn sharded_tables_get_shorter_keys_as_their_values_multiply() {
    let mut sim = Simulation::new(DefaultLayout::Spread);
    let whole_keys = sim.keys();
    sim.settle();
    assert_eq!(sim.keys(), whole_keys);
    sim.large.insert(sim.table("order_line").id);
    for (warehouses, expected) in [
        (1, ["w_id", "d_w_id d_id", "h_w_id h_d_id", "ol_w_id ol_d_id", "s_w_id s_i_id", "i_id"]),
        (9, ["w_id", "d_w_id", "h_w_id", "ol_w_id", "s_w_id", "i_id"]),
    ] {
        sim.spread("order_line", sim.choose("order_line", &lines(1..=warehouses), &[]));
        sim.settle();
        assert_eq!(sim.keys(), expected);
        assert_eq!(sim.choose("order_line", &lines(1..=warehouses), &[]), None);
    }
    assert_eq!(sim.groups_of_warehouses("warehouse"), sim.groups_of_warehouses("stock"));
}

#[test]
fn uneven_fragments_are_assigned_by_their_rows() {
    assert_eq!(assign(&[10, 11, 9, 10, 10, 12], 3), [0, 1, 2, 0, 1, 2]);
    assert_eq!(assign(&[3, 0, 1, 3, 0, 2], 3), [0, 0, 2, 1, 1, 2]);
}
