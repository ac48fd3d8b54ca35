//! The conformance suite of the [`Site`](atoll_ports::site::Site) trait. It checks the contract on every engine, and
//! the handling of network faults on those that are remote.

mod answers;
mod cut;
mod definitions;
mod digests;
mod epochs;
mod faults;
mod faults_mysql;
mod faults_postgres;
mod held;
mod locks;
mod lost;
mod maria;
mod marks;
mod members;
mod own;
mod queries;
mod queries_mysql;
mod reads;
mod remote;
mod server;
mod silence;
mod transactions;
mod two_phase;
mod windows;
mod world;
mod writes;

use world::{TestResult, World};

/// Runs each check on each engine. The checks of a group share one fixture and use separate tables.
macro_rules! suite {
    ($($group:ident: $($check:ident),*;)*) => {$(
        mod $group {
            use super::{TestResult, Fixture};

            async fn all(world: Fixture) -> TestResult {
                $(crate::$group::$check(&world).await.map_err(|e| format!("{}: {e:?}", stringify!($check)))?;)*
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
            async fn remote_over_grpc() -> TestResult {
                all(Fixture::remote(crate::remote::over_grpc).await?).await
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
    use super::{TestResult, World};

    suite! {
        reads: every_type, digits_of_seconds, by_key, committed_rows, committed_texts, ranges, no_columns, large_scans,
            scans_side_by_side, abandoned_scans,
            scans_and_later_writes;
        transactions: nothing_is_seen_before_commit, one_snapshot_for_a_statement, one_snapshot_for_a_transaction,
            own_writes, dropping_rolls_back, nothing_follows_a_rollback, read_only, lost_updates, write_skew, what_is_read_is_locked, deadlocks,
            savepoints, failed_calls, statistics;
        writes: uniqueness, changed_in_place, exchanged_values, many_rows, what_goes_before_what_comes, rows_that_are_gone;
        locks: exclusive_and_shared, changed_rows, skipped_rows, locks_end_with_their_transaction, missing_rows, many_keys,
            unique_values, values_without_rows, values_over_fragments, stricter_levels_see_new_values;
        queries: what_cannot_be_asked, texts, patterns, groups, orders, numbers, values_of_every_kind, joins, no_rows,
            long_texts;
        windows: numbers_and_ranks, aggregates, first_of_an_order;
        answers: no_columns, side_by_side, given_up, later_writes, rows_that_change;
        definitions: again_and_undone, columns, indexes, purging, what_cannot_be_held;
        digests: of_every_type, small_changes, of_parts, no_drift;
        two_phase: prepared_and_finished, locks_stay, unknown_names;
    }
}
