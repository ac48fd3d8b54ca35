//! Tests with a host name that still resolves to another node after IP addresses have changed.
//!
//! Invariant under test: a request that is meant for one member never reaches the handlers of another.

use crate::world::TestResult;
use atoll_adapters::transport::grpc::{GrpcTransport, Options, listen};
use atoll_model::NodeId;
use atoll_ports::transport::{Answerers, Failure, Service, Transport};
use bytes::Bytes;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_for_the_address_of_another_member_is_not_served() -> TestResult {
    let listening = listen("127.0.0.1:0".parse()?, Answerers::default(), Options::new(NodeId(1), "one:7433")).await?;
    let (alias, other_member) = (listening.addr().to_string(), format!("localhost:{}", listening.addr().port()));
    listening.reject_requests_for(|address| address.starts_with("localhost:"));
    let transport = GrpcTransport::new(Options::new(NodeId(3), "three:7433"));
    let within = Duration::from_secs(20);

    let rejected = transport.ask(&other_member, Service::Consensus, Bytes::from_static(b"?"), within).await;
    assert!(matches!(&rejected, Err(Failure::Unreached(e)) if e.message().contains("another node")), "{rejected:?}");
    // The node has no handlers, so a request that gets that far fails with its error.
    let served = transport.ask(&alias, Service::Consensus, Bytes::from_static(b"?"), within).await;
    assert!(matches!(served, Err(Failure::Answered(_))), "{served:?}");
    Ok(())
}
