//! The conformance suite of the [`Site`](atoll_ports::site::Site) trait. Checks the contract on every engine, and the
//! handling of network faults on remote engines.

mod answers;
mod application_name;
mod buffered_writes;
mod caches;
mod deferred_inserts;
mod definitions;
mod digests;
mod epochs;
mod exact;
mod faults;
mod faults_mysql;
mod faults_postgres;
mod fencing;
mod fixture;
mod hung_servers;
mod large_values;
mod locks;
mod maria;
mod members;
mod node_log;
mod proxy;
mod queries;
mod queries_mysql;
mod reads;
mod remote;
mod server;
mod timestamps;
mod transactions;
mod two_phase;
mod views;
mod windows;
mod writes;

use atoll_defects as _;
use fixture::{Fixture, TestResult};

/// Runs each check on each engine. The checks of a group share one fixture and use separate tables.
macro_rules! suite {
    ($($group:ident: $($check:ident),*;)*) => {$(
        mod $group {
            use super::{TestResult, Fixture};

            async fn all(fixture: Fixture) -> TestResult {
                $(crate::$group::$check(&fixture).await.map_err(|e| format!("{}: {e:?}", stringify!($check)))?;)*
                Ok(())
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn embedded() -> TestResult {
                all(Fixture::embedded().await?).await
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn remote() -> TestResult {
                all(Fixture::remote(crate::remote::in_memory).await?).await
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn remote_over_tcp() -> TestResult {
                all(Fixture::remote(crate::remote::over_tcp).await?).await
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn postgres() -> TestResult {
                all(Fixture::postgres().await?).await
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn mysql() -> TestResult {
                all(Fixture::mysql().await?).await
            }
        }
    )*};
}

mod conforms {
    use super::{Fixture, TestResult};

    suite! {
        reads: every_type, digits_of_seconds, by_key, committed_rows, committed_texts, ranges, no_columns, large_scans,
            concurrent_scans, abandoned_scans,
            scans_and_later_writes;
        transactions: writes_are_invisible_before_commit, one_snapshot_for_a_statement, one_snapshot_for_a_transaction,
            own_writes, dropping_rolls_back, rollback_during_a_call, calls_after_a_rollback, read_only, lost_updates,
            write_skew, serializable_locks_reads, deadlocks, savepoints, failed_calls, statistics;
        exact: values_keep_their_text, numeric_keys_ignore_the_scale;
        writes: uniqueness, changed_in_place, exchanged_values, many_rows, deletes_apply_before_inserts, delete_and_reinsert,
            guarded_insert;
        locks: exclusive_and_shared, changed_rows, skipped_rows, locks_end_with_their_transaction, missing_rows, many_keys,
            unique_values, values_without_rows, values_over_fragments, stricter_levels_see_new_values;
        queries: unsupported_queries, texts, patterns, groups, orders, numbers, values_of_every_kind, joins, no_rows,
            long_texts;
        windows: numbers_and_ranks, aggregates, order_by_window_with_limit;
        answers: no_columns, concurrent_results, abandoned_result_is_cancelled, later_writes, lock_detects_change_after_query;
        definitions: repeated_and_rolled_back_definitions, columns, indexes, purging, unsupported_column_types;
        digests: digest_of_every_type, small_changes, range_digests_add_up, no_drift;
        two_phase: prepared_and_finished, prepared_branch_keeps_locks, unknown_names;
    }
}
