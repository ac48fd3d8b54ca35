//! Query engine metrics: statements by the number of fragments that they accessed, executions of small plans (the fast
//! path for queries over few rows), and spilled bytes.

use ::metrics::{Counter, counter, describe_counter};
use std::sync::OnceLock;

const NAME: &str = "atoll_statement_fragments_total";

/// The upper bound and label of each bucket.
const BUCKETS: [(usize, &str); 5] = [(0, "0"), (1, "1"), (4, "2-4"), (16, "5-16"), (usize::MAX, "17+")];

/// Counts a statement that accessed `fragments` fragments.
pub(crate) fn record_statement(fragments: usize) {
    static COUNTERS: OnceLock<[Counter; BUCKETS.len()]> = OnceLock::new();
    // Initialize lazily, because the metrics recorder must be installed first. It is installed by the time the first
    // statement runs.
    let counters = COUNTERS.get_or_init(|| {
        describe_counter!(NAME, "Planned and keyed statements, by the number of fragments that remain after reduction");
        BUCKETS.map(|(_, name)| counter!(NAME, "fragments" => name))
    });
    if let Some(bucket) = BUCKETS.iter().position(|(end, _)| fragments <= *end) {
        counters[bucket].increment(1);
    }
}

/// Counts bytes that an operator has written to a spill file.
pub(crate) fn record_spill(bytes: usize) {
    const NAME: &str = "atoll_query_spilled_bytes_total";
    static COUNTER: OnceLock<Counter> = OnceLock::new();
    let counter = COUNTER.get_or_init(|| {
        describe_counter!(NAME, "Bytes that joins, sorts, aggregates and windows have written to spill files");
        counter!(NAME)
    });
    counter.increment(bytes as u64);
}

/// Counts an execution of a small plan.
pub(crate) fn record_small_plan(completed: bool) {
    const NAME: &str = "atoll_small_plans_total";
    static COUNTERS: OnceLock<[Counter; 2]> = OnceLock::new();
    let counters = COUNTERS.get_or_init(|| {
        describe_counter!(
            NAME,
            "Queries started on the fast path that bypasses the planner, by whether they completed on it"
        );
        ["gave_up", "answered"].map(|outcome| counter!(NAME, "outcome" => outcome))
    });
    counters[usize::from(completed)].increment(1);
}
