//! Query engine metrics: statements by the number of fragments that they accessed, queries that the planner has left to
//! the row executor, query memory, spilled bytes, and the tasks of distributed queries.

use ::metrics::{Counter, Gauge, counter, describe_counter, describe_gauge, gauge};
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
        describe_counter!(NAME, "Bytes that statements have written to spill files");
        counter!(NAME)
    });
    counter.increment(bytes as u64);
}

/// Returns the gauge of the memory that queries have reserved.
pub(crate) fn query_memory() -> Gauge {
    const NAME: &str = "atoll_query_memory_bytes";
    describe_gauge!(NAME, "Memory that running queries have reserved, in bytes");
    gauge!(NAME)
}

/// Returns the total and the current number of tasks of distributed queries.
pub(crate) fn exchange_tasks() -> (Counter, Gauge) {
    const TOTAL: &str = "atoll_exchange_tasks_total";
    const CURRENT: &str = "atoll_exchange_tasks";
    describe_counter!(TOTAL, "Tasks of distributed queries that this node has accepted");
    describe_gauge!(CURRENT, "Tasks that this node holds for running distributed queries");
    (counter!(TOTAL), gauge!(CURRENT))
}

/// Counts bytes of rows that a task has sent to another node.
pub(crate) fn record_exchange_bytes(bytes: usize) {
    const NAME: &str = "atoll_exchange_sent_bytes_total";
    static COUNTER: OnceLock<Counter> = OnceLock::new();
    let counter = COUNTER.get_or_init(|| {
        describe_counter!(NAME, "Bytes of rows that the tasks of distributed queries have sent to other nodes");
        counter!(NAME)
    });
    counter.increment(bytes as u64);
}

/// Counts a query that the planner has left to the row executor, although the batch executor could have run it.
pub(crate) fn record_small_plan(is_as_estimated: bool) {
    const NAME: &str = "atoll_small_plans_total";
    static COUNTERS: OnceLock<[Counter; 2]> = OnceLock::new();
    let counters = COUNTERS.get_or_init(|| {
        describe_counter!(NAME, "Queries for which the planner chose the row executor, by whether their estimate held");
        ["gave_up", "answered"].map(|outcome| counter!(NAME, "outcome" => outcome))
    });
    counters[usize::from(is_as_estimated)].increment(1);
}

/// Counts a statement that was sent to the host of its replica group.
pub fn record_shipped(completed: bool) {
    const NAME: &str = "atoll_shipped_statements_total";
    static COUNTERS: OnceLock<[Counter; 2]> = OnceLock::new();
    let counters = COUNTERS.get_or_init(|| {
        describe_counter!(NAME, "Statements sent to the node that has all their tables, by whether they ran there");
        ["declined", "answered"].map(|outcome| counter!(NAME, "outcome" => outcome))
    });
    counters[usize::from(completed)].increment(1);
}

/// Counts a shipped statement that the relay has chosen.
pub fn record_relayed(completed: bool) {
    const NAME: &str = "atoll_relayed_statements_total";
    static COUNTERS: OnceLock<[Counter; 2]> = OnceLock::new();
    let counters = COUNTERS.get_or_init(|| {
        describe_counter!(NAME, "Statements that the relay has forwarded to their leader, by whether they ran there");
        ["declined", "answered"].map(|outcome| counter!(NAME, "outcome" => outcome))
    });
    counters[usize::from(completed)].increment(1);
}
