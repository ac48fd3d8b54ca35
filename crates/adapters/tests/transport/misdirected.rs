//! Tests with a host name that still resolves to another node after IP addresses have changed.
//!
//! Invariant under test: a request that is meant for one member never reaches the handlers of another.

use crate::fixture::{CLIENT, SERVER, TestResult, options};
use atoll_adapters::transport::tcp::{TcpTransport, listen};
use atoll_ports::transport::{RpcError, RpcHandlers, Service, Transport};
use bytes::Bytes;
use std::time::Duration;

#[tokio::test]
async fn rejects_request_addressed_to_another_member() -> TestResult {
    let server = listen("127.0.0.1:0".parse()?, RpcHandlers::default(), options(SERVER)).await?;
    let alias = server.addr().to_string();
    let other_member = format!("localhost:{}", server.addr().port());
    server.reject_requests_for(|address| address.starts_with("localhost:"));
    let transport = TcpTransport::new(options(CLIENT));
    let timeout = Duration::from_secs(20);

    let rejected = transport.call(&other_member, Service::Consensus, Bytes::from_static(b"?"), timeout).await;
    assert!(matches!(&rejected, Err(RpcError::Unreachable(e)) if e.message().contains("another node")), "{rejected:?}");
    // A request to an address that names no other member is accepted. It then fails with a remote error, because the
    // node has no handlers.
    let served = transport.call(&alias, Service::Consensus, Bytes::from_static(b"?"), timeout).await;
    assert!(matches!(served, Err(RpcError::Remote(_))), "{served:?}");
    Ok(())
}
