//! Tests of how detours (routes through a relay node) are established and removed. The conformance suite checks message
//! delivery over them.

use crate::fixture::{
    CLIENT, RELAY, SERVER, TEST_TIMEOUT, TestResult, heartbeats, unary_handler, wait_for_detour, with_relay,
    within_timeout,
};
use atoll_adapters::transport::detour::Detours;
use atoll_adapters::transport::memory::Network;
use atoll_model::NodeId;
use atoll_ports::transport::{RpcError, RpcHandlers, Service, Transport as _};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// Starts a client, a server and a relay, and connects the client to the other two. Each node responds on
/// [`Service::Sites`] with the sender's id.
async fn start_three_nodes() -> TestResult<(Network, Detours)> {
    let network = Network::default();
    let node = |id: NodeId, address: &str| {
        let detours = Detours::new(network.transport(id, address));
        let identify = unary_handler(|from, _| async move { Ok(Bytes::from(from.to_string())) });
        let handlers: RpcHandlers = heartbeats().with(Service::Sites, Arc::new(identify));
        network.listen(address, with_relay(&detours, handlers));
        detours
    };
    let client = node(CLIENT, "asking");
    node(SERVER, "answering");
    node(RELAY, "between");
    for address in ["answering", "between"] {
        client.call(address, Service::Membership, Bytes::new(), TEST_TIMEOUT).await?;
    }
    Ok((network, client))
}

async fn wait_until_direct(detours: &Detours, address: &str) -> TestResult {
    let detour_removed = async {
        while detours.relay_for(address).is_some() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    within_timeout("direct route", detour_removed).await
}

#[tokio::test]
async fn detour_ends_when_partition_heals() -> TestResult {
    let (network, client) = start_three_nodes().await?;
    assert_eq!(client.call("answering", Service::Sites, Bytes::new(), TEST_TIMEOUT).await?, "1");
    assert_eq!(client.relay_for("answering"), None);
    // Cutting only the direction from the server to the client makes the server unreachable, because its responses are
    // lost.
    network.cut("answering", "asking");
    wait_for_detour(&client, "answering").await?;
    assert_eq!(client.relay_for("answering").as_deref(), Some("between"));
    // The destination sees the original sender, not the relay.
    assert_eq!(client.call("answering", Service::Sites, Bytes::new(), TEST_TIMEOUT).await?, "1");
    let generation = client.route_generation();
    network.heal();
    wait_until_direct(&client, "answering").await?;
    assert_ne!(client.route_generation(), generation);
    assert_eq!(client.call("answering", Service::Sites, Bytes::new(), TEST_TIMEOUT).await?, "1");
    Ok(())
}

#[tokio::test]
async fn no_detour_to_dead_or_isolated_node() -> TestResult {
    let (network, client) = start_three_nodes().await?;
    network.cut("asking", "answering");
    network.cut("between", "answering");
    for _ in 0..3 {
        let outcome = client.call("answering", Service::Sites, Bytes::new(), TEST_TIMEOUT).await;
        assert!(matches!(outcome, Err(RpcError::Unreachable(_))), "{outcome:?}");
        tokio::time::sleep(Duration::from_millis(600)).await;
    }
    assert_eq!(client.relay_for("answering"), None);
    network.heal();
    network.kill("answering");
    let outcome = client.call("answering", Service::Sites, Bytes::new(), TEST_TIMEOUT).await;
    assert!(matches!(outcome, Err(RpcError::ConnectionRefused(_))), "{outcome:?}");
    Ok(())
}

#[tokio::test]
async fn finds_new_relay_when_relay_fails() -> TestResult {
    let (network, client) = start_three_nodes().await?;
    network.cut("asking", "answering");
    wait_for_detour(&client, "answering").await?;
    network.kill("between");
    let outcome = client.call("answering", Service::Sites, Bytes::new(), TEST_TIMEOUT).await;
    // The relay's failure must not be reported as a connection refused by the destination.
    assert!(matches!(outcome, Err(RpcError::Unreachable(_))), "{outcome:?}");
    let fourth = Detours::new(network.transport(NodeId(4), "fourth"));
    network.listen("fourth", with_relay(&fourth, heartbeats()));
    client.call("fourth", Service::Membership, Bytes::new(), TEST_TIMEOUT).await?;
    wait_for_detour(&client, "answering").await?;
    assert_eq!(client.relay_for("answering").as_deref(), Some("fourth"));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn detour_is_in_place_before_direct_connections_are_closed() -> TestResult {
    let (network, client) = start_three_nodes().await?;
    let (report, mut reports) = mpsc::unbounded_channel();
    let observed = client.clone();
    let server = Detours::new(network.transport(SERVER, "answering"));
    let handler = server.handler(heartbeats(), move |_| drop(report.send(observed.relay_for("answering"))));
    network.listen("answering", heartbeats().with(Service::Detours, handler));
    network.cut("asking", "answering");
    wait_for_detour(&client, "answering").await?;
    assert_eq!(within_timeout("disconnect", reports.recv()).await?.flatten().as_deref(), Some("between"));
    Ok(())
}
