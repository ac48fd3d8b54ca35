//! Decides, without I/O, what would relieve a [saturated](crate::cluster::saturation) node.

use atoll_model::{DatabaseId, FragmentId, RelationId};
use std::collections::BTreeMap;

/// The operations per second below which a table is not considered a cause.
const MIN_RATE: f64 = 10.0;

/// The share of a node's operations above which a database would saturate another node as well.
const MAX_DATABASE_SHARE: f64 = 0.75;

/// The load on a fragment that a saturated node leads.
#[derive(Clone, Copy)]
pub(super) struct LedFragment {
    pub(super) per_second: f64,
    /// The database, if the fragment is an unspread table.
    pub(super) database: Option<DatabaseId>,
    /// The table, if spreading would divide its load.
    pub(super) divisible_table: Option<RelationId>,
    /// The fragment, if it is a partition that spreads by itself.
    pub(super) partition: Option<FragmentId>,
}

/// A way to relieve a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Relief {
    /// The unspread tables of a database move to another node.
    Move(DatabaseId),
    Spread(RelationId),
}

/// Chooses how to relieve a node that leads `fragments`, if another can take the share `room` of its load. Moving a
/// database comes first, because its transactions stay in one group.
pub(super) fn choose_relief(fragments: &[LedFragment], room: f64) -> Option<Relief> {
    let total: f64 = fragments.iter().map(|fragment| fragment.per_second).sum();
    choose_database(fragments, total, room)
        .map(Relief::Move)
        .or_else(|| choose_table(fragments, total).map(Relief::Spread))
}

/// Returns the database whose move divides the load most evenly, if the load is on several databases.
fn choose_database(fragments: &[LedFragment], total: f64, room: f64) -> Option<DatabaseId> {
    let mut rates: BTreeMap<DatabaseId, f64> = BTreeMap::new();
    for fragment in fragments {
        let Some(database) = fragment.database else { continue };
        *rates.entry(database).or_default() += fragment.per_second;
    }
    let unspread: f64 = rates.values().sum();
    if unspread < total / 2.0 || rates.values().any(|rate| *rate > MAX_DATABASE_SHARE * total) {
        return None;
    }
    let imbalance = |rate: f64| (rate - total / 2.0).abs();
    let fitting = rates.into_iter().filter(|(_, rate)| *rate >= MIN_RATE && *rate <= room * total);
    fitting.min_by(|a, b| imbalance(a.1).total_cmp(&imbalance(b.1))).map(|(database, _)| database)
}

/// Returns the busiest table that can be divided, if such tables have half of all operations.
fn choose_table(fragments: &[LedFragment], total: f64) -> Option<RelationId> {
    let candidates = fragments.iter().filter_map(|fragment| Some((fragment.divisible_table?, fragment.per_second)));
    let divisible: f64 = candidates.clone().map(|(_, rate)| rate).sum();
    let (table, rate) = candidates.max_by(|a, b| a.1.total_cmp(&b.1))?;
    (rate >= MIN_RATE && divisible >= total / 2.0).then_some(table)
}

/// Returns the busiest partition that can spread in a table, if it has one.
pub(super) fn busiest_partition(fragments: &[LedFragment], table: RelationId) -> Option<FragmentId> {
    let own = fragments.iter().filter(|fragment| fragment.divisible_table == Some(table));
    own.max_by(|a, b| a.per_second.total_cmp(&b.per_second))?.partition
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns an unspread table with the ID `table`.
    fn unspread(database: u32, table: u32, per_second: f64) -> LedFragment {
        LedFragment {
            per_second,
            database: Some(DatabaseId(database)),
            divisible_table: Some(RelationId(table)),
            partition: None,
        }
    }

    #[test]
    fn busiest_table_spreads_if_unspread_tables_cause_the_load() {
        let sharded = LedFragment { per_second: 600.0, database: None, divisible_table: None, partition: None };
        let spread = Some(Relief::Spread(RelationId(2)));
        assert_eq!(choose_relief(&[unspread(1, 1, 300.0), unspread(1, 2, 400.0), sharded], 0.5), spread);
        assert_eq!(choose_relief(&[unspread(1, 1, 300.0), sharded], 1.0), None);
        assert_eq!(choose_relief(&[unspread(1, 1, 1.0)], 1.0), None);
    }

    #[test]
    fn database_moves_if_that_divides_the_load_and_another_node_has_room() {
        let moved = |database| Some(Relief::Move(DatabaseId(database)));
        let spread = Some(Relief::Spread(RelationId(1)));
        let three = [unspread(1, 1, 550.0), unspread(2, 2, 200.0), unspread(2, 3, 100.0), unspread(3, 4, 150.0)];
        for (room, expected) in [(1.0, moved(1)), (0.4, moved(2)), (0.2, moved(3)), (0.1, spread)] {
            assert_eq!(choose_relief(&three, room), expected, "{room}");
        }
        assert_eq!(choose_relief(&[unspread(1, 1, 900.0), unspread(2, 2, 100.0)], 1.0), spread);
    }
}
