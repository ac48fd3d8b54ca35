//! Decides, without I/O, which table's spreading would relieve a [saturated](crate::cluster::saturation) node.

use atoll_model::RelationId;

/// The operations per second below which a table is not considered a cause.
const MIN_RATE: f64 = 10.0;

/// Chooses the table to spread, given the operations per second on each fragment that a saturated node leads. A
/// fragment comes with its table if spreading would divide its load. Such fragments must have half of all operations.
pub(super) fn choose_table(fragments: &[(Option<RelationId>, f64)]) -> Option<RelationId> {
    let candidates = fragments.iter().filter_map(|&(table, rate)| Some((table?, rate)));
    let divisible: f64 = candidates.clone().map(|(_, rate)| rate).sum();
    let total: f64 = fragments.iter().map(|(_, rate)| rate).sum();
    let (table, rate) = candidates.max_by(|a, b| a.1.total_cmp(&b.1))?;
    (rate >= MIN_RATE && divisible >= total / 2.0).then_some(table)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chooses_the_busiest_table_if_unspread_tables_cause_the_load() {
        let [a, b] = [1, 2].map(|id| Some(RelationId(id)));
        assert_eq!(choose_table(&[(a, 300.0), (b, 400.0), (None, 600.0)]), b);
        assert_eq!(choose_table(&[(a, 300.0), (None, 600.0)]), None);
        assert_eq!(choose_table(&[(a, 1.0)]), None);
    }
}
