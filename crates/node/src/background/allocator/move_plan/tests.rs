//! Tests of the choice of fragments to move.

use super::*;
use crate::background::allocator::topology::tests::topology;

fn unit(bytes: u64, replicas: &[u16]) -> MoveUnit {
    let replicas = replicas.iter().map(|node| (NodeId(*node), SiteId(u32::from(*node)))).collect();
    let table = RelationName::public("t");
    let fragment = format!("t_{bytes}");
    MoveUnit { table, fragment, id: FragmentId(3), replicas, is_movable: true, is_hashed: true, bytes, home: None }
}

fn planner<'a>(nodes: &'a Topology, units: &'a [MoveUnit]) -> MovePlanner<'a> {
    MovePlanner::new(nodes, units, nodes.nodes.iter().map(|(node, state)| (*node, state.site)).collect())
}

/// Applies balancing steps until there are none left, and returns their number.
fn balance(nodes: &Topology, units: &mut [MoveUnit], trigger: Trigger) -> usize {
    for steps in 0..1000 {
        let Some(step) = planner(nodes, units).balance_step(trigger) else { return steps };
        let unit = units.iter_mut().find(|unit| **unit == step.unit).expect("the unit exists");
        assert!(unit.replicas.remove(&step.from).is_some(), "the source node has a replica");
        let to = NodeId(step.to.0.try_into().expect("a site has its node's number"));
        assert!(unit.replicas.insert(to, step.to).is_none(), "two replicas on one node");
    }
    panic!("rebalancing does not terminate: {units:?}");
}

#[test]
fn new_node_receives_equal_share() {
    let mut units: Vec<MoveUnit> = (0..12).map(|n| unit(1000, &[1 + n % 3])).collect();
    let all = topology("----");
    assert_eq!(balance(&all, &mut units, Trigger::Automatic), 3, "no unnecessary moves");
    assert!(planner(&all, &units).bytes.values().all(|load| *load == 3000));
}

#[test]
fn only_statement_moves_fragment_to_older_site() {
    let all = topology("--");
    let mut units = vec![unit(1000, &[1]); 4];
    assert_eq!(balance(&all, &mut units, Trigger::Automatic), 0);
    assert_eq!(balance(&all, &mut units, Trigger::Statement), 2);
}

#[test]
fn spreads_each_table_before_balancing_bytes() {
    let table_unit = |table: &str, bytes, node| MoveUnit { table: RelationName::public(table), ..unit(bytes, &[node]) };
    let all = topology("----");
    // With fewer fragments than nodes, one node always has no large fragment.
    let mut units: Vec<MoveUnit> = (1..=3).map(|n| table_unit("large", 1_000_000, n)).collect();
    assert_eq!(balance(&all, &mut units, Trigger::Statement), 0);
    // Small fragments do not all move to that node, although that would balance the bytes.
    units.extend((0..8).map(|n| table_unit("small", 10, 1 + n % 4)));
    assert_eq!(balance(&all, &mut units, Trigger::Statement), 0);
    units.extend((0..4).map(|n| table_unit("other", 10, 1 + n % 2)));
    assert_eq!(balance(&all, &mut units, Trigger::Statement), 2);
    assert!(all.nodes.keys().all(|node| planner(&all, &units).fragment_count(&units[11], *node) == 1), "{units:?}");
    // When every table is spread as evenly as possible, total bytes decide the placement.
    let mut units: Vec<MoveUnit> = (0..60).map(|n| table_unit(&format!("t{}", n / 3), 1000, 1 + n % 3)).collect();
    balance(&all, &mut units, Trigger::Statement);
    let loads = planner(&all, &units).bytes;
    assert!(loads.values().all(|load| (13_000..=17_000).contains(load)), "{loads:?}");
}

#[test]
fn replicas_of_a_fragment_stay_on_different_nodes() {
    let mut units: Vec<MoveUnit> = (0..12).map(|n| unit(1000 + n, &[1, 2])).collect();
    let all = topology("---");
    balance(&all, &mut units, Trigger::Statement);
    let loads = planner(&all, &units).bytes;
    let min_load = loads.values().min();
    let max_load = loads.values().max();
    assert!(max_load.zip(min_load).is_some_and(|(max_load, min_load)| max_load - min_load < 1100), "{loads:?}");
}

#[test]
fn zones_take_precedence_over_balance() {
    let all = topology("aaba");
    let mut units = vec![unit(1000, &[1, 2]); 6];
    balance(&all, &mut units, Trigger::Statement);
    assert_eq!(planner(&all, &units).bytes.into_values().collect::<Vec<_>>(), [2000, 2000, 6000, 2000]);
    let crowded = unit(1, &[1, 2]);
    assert_eq!(planner(&all, &units).move_off(&crowded, NodeId(1)).map(|step| step.to), Some(SiteId(3)));
}

#[test]
fn explicitly_placed_fragment_moves_only_on_drain() {
    let placed = MoveUnit { is_hashed: false, ..unit(9000, &[1]) };
    let all = topology("---");
    let mut units = [placed.clone(), placed, unit(10, &[2])];
    assert_eq!(balance(&all, &mut units, Trigger::Statement), 0);
    let target = |units: &[MoveUnit]| planner(&all, units).drain_step(|node| node == NodeId(1)).map(|step| step.to);
    assert_eq!(target(&units), Some(SiteId(3)), "moves to the least loaded node");
    assert_eq!(target(&[unit(1, &[1, 2, 3])]), None);
    assert_eq!(target(&[MoveUnit { is_movable: false, ..unit(1, &[1]) }]), None);
}

#[test]
fn unspread_tables_move_only_off_a_leaving_node_and_to_their_home() {
    let unspread = MoveUnit { home: Some(SiteId(2)), ..unit(9000, &[1]) };
    let all = topology("---");
    let mut units = [unspread.clone(), unspread, unit(10, &[2])];
    assert_eq!(balance(&all, &mut units, Trigger::Statement), 0);
    assert_eq!(planner(&all, &units).drain_step(|node| node == NodeId(1)).map(|step| step.to), Some(SiteId(2)));
}
