//! The conformance suite of the [`Transport`](atoll_ports::transport::Transport) trait. It checks the contract on every
//! implementation, and the handling of faults on a real network.

mod certificates;
mod conversations;
mod detours;
mod faults;
mod misdirected;
mod proxy;
mod questions;
mod world;

use world::{TestResult, World};

/// Runs each check on each kind of network, with its own nodes.
macro_rules! suite {
    ($($group:ident: $($check:ident),* $(,)?;)*) => {$(
        mod $group {
            $(mod $check {
                use crate::{TestResult, Fixture};

                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                async fn memory() -> TestResult {
                    crate::$group::$check(&Fixture::memory()).await
                }

                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                async fn detour() -> TestResult {
                    crate::$group::$check(&Fixture::detour().await?).await
                }

                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                async fn grpc() -> TestResult {
                    crate::$group::$check(&Fixture::grpc()).await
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
        questions: answers, errors_as_they_were, panics, unknown_services, nobody_there, deadlines, answerers_are_not_broken_off,
            large_messages, many_at_once, many_given_up, killed;
        conversations: order, half_closed, ended_by_the_answerer, errors_as_they_were, panics, dropped, one_way, only_listening, large_messages,
            slow_readers, many_at_once, killed;
    }
}
