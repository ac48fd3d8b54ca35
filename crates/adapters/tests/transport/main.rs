//! The conformance suite of the port [`Transport`](atoll_ports::transport::Transport): what its contract promises, asked of every
//! implementation; and the faults that only a real network has.

mod certificates;
mod conversations;
mod detours;
mod faults;
mod misdirected;
mod proxy;
mod questions;
mod world;

use world::{TestResult, World};

/// Runs each check over each kind of network, with nodes of its own.
macro_rules! suite {
    ($($group:ident: $($check:ident),* $(,)?;)*) => {$(
        mod $group {
            $(mod $check {
                use crate::{TestResult, World};

                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                async fn memory() -> TestResult {
                    crate::$group::$check(&World::memory()).await
                }

                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                async fn detour() -> TestResult {
                    crate::$group::$check(&World::detour().await?).await
                }

                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                async fn grpc() -> TestResult {
                    crate::$group::$check(&World::grpc()).await
                }

                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                async fn tls() -> TestResult {
                    crate::$group::$check(&World::tls()?).await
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
