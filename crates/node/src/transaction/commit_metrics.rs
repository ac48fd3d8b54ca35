//! Counts the commits of writing transactions, for `/metrics`.

use metrics::{Counter, counter, describe_counter};
use std::sync::OnceLock;

const ALL: &str = "atoll_commits_total";
const DISTRIBUTED: &str = "atoll_distributed_commits_total";

/// Counts a commit that is about to begin.
pub(super) fn count(is_distributed: bool) {
    static COUNTERS: OnceLock<[Counter; 2]> = OnceLock::new();
    let [all, distributed] = COUNTERS.get_or_init(|| {
        describe_counter!(ALL, "Writing transactions that have begun to commit");
        describe_counter!(DISTRIBUTED, "Those that have written or locked rows at several participants");
        [counter!(ALL), counter!(DISTRIBUTED)]
    });
    all.increment(1);
    if is_distributed {
        distributed.increment(1);
    }
}
