//! The outline of a plan, which the statement history stores: one indented line for each operator.
//!
//! Invariant: an outline contains no value of a constant or parameter, and is computed without I/O.

use super::plan::RowPlan;
use atoll_sql::algebra::{self, Reach, Relation, Scan};
use atoll_sql::types::Datum;
use std::collections::BTreeMap;

impl RowPlan {
    /// Returns the outline of the latest physical plan, up to the line that exceeds `max_bytes`. The parameters decide
    /// whether a partial index applies, and are empty if they are unknown.
    pub fn outline(&self, parameters: &[Datum], max_bytes: usize) -> String {
        let program = self.planning.programs.latest();
        let root = &program.as_ref().map_or(&self.algebra, |program| &program.algebra).root;
        let reaches = reaches(root, parameters);
        let mut outline = String::new();
        let mut pending = vec![(root, 0)];
        while outline.len() <= max_bytes
            && let Some((relation, mut depth)) = pending.pop()
        {
            if let Some(label) = label(relation, &reaches) {
                let separator = if outline.is_empty() { "" } else { "\n" };
                outline += &format!("{separator}{}{}", "  ".repeat(depth), label.replace('\n', " "));
                depth += 1;
            }
            let first_input = pending.len();
            relation.for_each_input(&mut |input| pending.push((input, depth)));
            relation.for_each_subquery(&mut |subquery| pending.push((&*subquery.relation, depth)));
            pending[first_input..].reverse();
        }
        outline
    }
}

/// How much of its table each scan of a plan reads.
pub(in crate::row) type Reaches = BTreeMap<*const Scan, Reach>;

pub(in crate::row) fn reaches(root: &Relation, parameters: &[Datum]) -> Reaches {
    let mut reaches = BTreeMap::new();
    for (scan, conditions) in algebra::scans(root) {
        let bounds = algebra::index_bounds(scan, &conditions, parameters);
        reaches.insert(std::ptr::from_ref(scan), Reach::of(&scan.table, &bounds));
    }
    reaches
}

/// Returns `None` for an operator that only computes or selects columns, unless it has a subquery.
pub(in crate::row) fn label(relation: &Relation, reaches: &Reaches) -> Option<String> {
    Some(match relation {
        Relation::Map(..) | Relation::Project(..) => {
            let mut has_subquery = false;
            relation.for_each_subquery(&mut |_| has_subquery = true);
            return has_subquery.then(|| "Subqueries".to_owned());
        }
        Relation::Scan(scan) => {
            let access = match reaches.get(&std::ptr::from_ref(&**scan)) {
                Some(Reach::Key) => "by unique key",
                Some(Reach::Prefix) => "by index",
                Some(Reach::Range) => "by index range",
                Some(Reach::Table) | None => "no index condition",
            };
            format!("Scan on {} ({access})", scan.table.name)
        }
        Relation::Join(join) => format!("{:?} join", join.kind),
        Relation::Modify(_, modify) => format!("Modify {}", modify.table.name),
        Relation::SetOperation(operation) => format!("{:?}", operation.operator),
        Relation::Unit | Relation::Values { .. } => "Values".into(),
        Relation::Functions { .. } => "Function scan".into(),
        Relation::Filter(..) => "Filter".into(),
        Relation::Aggregate(..) => "Aggregate".into(),
        Relation::Window(..) => "Window".into(),
        Relation::Distinct(..) => "Distinct".into(),
        Relation::Sort(..) => "Sort".into(),
        Relation::Limit(..) => "Limit".into(),
        Relation::Lock(..) => "Lock rows".into(),
        Relation::With(..) => "With".into(),
        Relation::CommonTableScan { .. } => "Common table scan".into(),
        Relation::Recursion(_) => "Recursive union".into(),
    })
}
