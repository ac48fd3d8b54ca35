//! Tests of how detours are established and removed. The conformance suite checks message delivery over them.

use crate::world::{ANSWERING, ASKING, BETWEEN, SOON, TestResult, answering, found, heartbeats, passing_on, soon};
use atoll_adapters::transport::detour::Detours;
use atoll_adapters::transport::memory::Network;
use atoll_model::NodeId;
use atoll_ports::transport::{Answerers, Failure, Service, Transport as _};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;

/// Starts three nodes that have reached each other. Each responds on [`Service::Sites`] with the sender's id.
async fn three() -> TestResult<(Network, Detours)> {
    let network = Network::default();
    let node = |id: NodeId, address: &str| {
        let detours = Detours::around(network.of(id, address));
        let who = answering(|from, _| async move { Ok(Bytes::from(from.to_string())) });
        let own: Answerers = heartbeats().with(Service::Sites, Arc::new(who));
        network.listen(address, passing_on(&detours, own));
        detours
    };
    let asking = node(ASKING, "asking");
    node(ANSWERING, "answering");
    node(BETWEEN, "between");
    for address in ["answering", "between"] {
        asking.ask(address, Service::Membership, Bytes::new(), SOON).await?;
    }
    Ok((network, asking))
}

async fn is_direct(detours: &Detours, address: &str) -> TestResult {
    let ending = async {
        while detours.to(address).is_some() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    soon("direct route", ending).await
}

#[tokio::test]
async fn a_detour_lasts_as_long_as_the_cut() -> TestResult {
    let (network, asking) = three().await?;
    assert_eq!(asking.ask("answering", Service::Sites, Bytes::new(), SOON).await?, "1");
    assert_eq!(asking.to("answering"), None);
    // Cutting one direction suffices, because no response returns.
    network.cut("answering", "asking");
    found(&asking, "answering").await?;
    assert_eq!(asking.to("answering").as_deref(), Some("between"));
    // The destination sees the original sender, not the relay.
    assert_eq!(asking.ask("answering", Service::Sites, Bytes::new(), SOON).await?, "1");
    network.heal();
    is_direct(&asking, "answering").await?;
    assert_eq!(asking.ask("answering", Service::Sites, Bytes::new(), SOON).await?, "1");
    Ok(())
}

#[tokio::test]
async fn there_is_none_to_a_node_that_is_gone_or_that_nobody_reaches() -> TestResult {
    let (network, asking) = three().await?;
    network.cut("asking", "answering");
    network.cut("between", "answering");
    for _ in 0..3 {
        let answer = asking.ask("answering", Service::Sites, Bytes::new(), SOON).await;
        assert!(matches!(answer, Err(Failure::Unreached(_))), "{answer:?}");
        tokio::time::sleep(Duration::from_millis(600)).await;
    }
    assert_eq!(asking.to("answering"), None);
    network.heal();
    network.kill("answering");
    let answer = asking.ask("answering", Service::Sites, Bytes::new(), SOON).await;
    assert!(matches!(answer, Err(Failure::Absent(_))), "{answer:?}");
    Ok(())
}

#[tokio::test]
async fn another_one_is_found_when_whoever_is_between_is_lost() -> TestResult {
    let (network, asking) = three().await?;
    network.cut("asking", "answering");
    found(&asking, "answering").await?;
    network.kill("between");
    let answer = asking.ask("answering", Service::Sites, Bytes::new(), SOON).await;
    // The relay's failure must not be reported as a refusal by the destination.
    assert!(matches!(answer, Err(Failure::Unreached(_))), "{answer:?}");
    let fourth = Detours::around(network.of(NodeId(4), "fourth"));
    network.listen("fourth", passing_on(&fourth, heartbeats()));
    asking.ask("fourth", Service::Membership, Bytes::new(), SOON).await?;
    found(&asking, "answering").await?;
    assert_eq!(asking.to("answering").as_deref(), Some("fourth"));
    Ok(())
}
