//! The conformance suite of the [`Transport`](atoll_ports::transport::Transport) trait. Checks the contract on every
//! implementation, and the handling of faults on a real network.

mod certificates;
mod connections;
mod detours;
mod faults;
mod fixture;
mod greetings;
mod misdirected;
mod proxy;
mod requests;
mod stalls;
mod streams;

use atoll_defects as _;
use fixture::{Fixture, TestResult};

/// Runs each check on each kind of network, with its own nodes.
macro_rules! suite {
    ($($group:ident: $($check:ident),* $(,)?;)*) => {$(
        mod $group {
            $(mod $check {
                use crate::{Fixture, TestResult};

                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                async fn memory() -> TestResult {
                    crate::$group::$check(&Fixture::memory()).await
                }

                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                async fn detour() -> TestResult {
                    crate::$group::$check(&Fixture::detour().await?).await
                }

                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                async fn tcp() -> TestResult {
                    crate::$group::$check(&Fixture::tcp()).await
                }

                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                async fn tls() -> TestResult {
                    crate::$group::$check(&Fixture::tls()?).await
                }
            })*
        }
    )*};
}

mod conforms {
    suite! {
        requests: responses, errors_are_preserved, panics, unknown_services, connection_refused, deadlines,
            handlers_are_not_cancelled, large_messages, many_at_once, many_cancelled, killed;
        streams: order, half_closed, ended_by_the_handler, errors_are_preserved, panics, dropped, one_way,
            send_only_handler_notices_drop, large_messages, slow_readers, many_at_once, killed;
    }
}
