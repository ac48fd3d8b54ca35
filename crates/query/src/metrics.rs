//! What the engine counts: statements by the number of fragments that they read or wrote, and runs of small plans.

use ::metrics::{Counter, counter, describe_counter};
use std::sync::OnceLock;

const NAME: &str = "atoll_statement_fragments_total";

/// Upper ends of the classes, and their names.
const CLASSES: [(usize, &str); 5] = [(0, "0"), (1, "1"), (4, "2-4"), (16, "5-16"), (usize::MAX, "17+")];

/// Counts a statement that concerned so many fragments.
pub(crate) fn statement_over(fragments: usize) {
    static COUNTERS: OnceLock<[Counter; CLASSES.len()]> = OnceLock::new();
    // At the first statement: the recorder is in place by then.
    let counters = COUNTERS.get_or_init(|| {
        describe_counter!(NAME, "Planned and keyed statements, by the number of fragments that reduction left");
        CLASSES.map(|(_, name)| counter!(NAME, "fragments" => name))
    });
    if let Some(class) = CLASSES.iter().position(|(end, _)| fragments <= *end) {
        counters[class].increment(1);
    }
}

/// Counts a run of a small plan.
pub(crate) fn small_plan(answered: bool) {
    const NAME: &str = "atoll_small_plans_total";
    static COUNTERS: OnceLock<[Counter; 2]> = OnceLock::new();
    let counters = COUNTERS.get_or_init(|| {
        describe_counter!(NAME, "Queries that have begun without the planner, by whether they came to their end so");
        ["gave_up", "answered"].map(|outcome| counter!(NAME, "outcome" => outcome))
    });
    counters[usize::from(answered)].increment(1);
}
