//! Tests of faults on a real network: incompatible nodes, corruption, hangs, and restarts.

use crate::fixture::{
    CLIENT, CLUSTER, SERVER, TEST_TIMEOUT, TestResult, echo, options, sites, start_server, stream_handler,
    unary_handler, within_timeout,
};
use crate::proxy::{CORRUPTION_TRIGGER, Proxy};
use atoll_adapters::transport::tcp::{Options, RpcServer, TcpTransport, Versions, listen};
use atoll_model::{ClusterId, Error, ErrorKind};
use atoll_ports::transport::{RpcError, RpcStream, Service, Transport};
use bytes::Bytes;
use futures::future::pending;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::{Notify, mpsc};

const CORRUPTIBLE_MESSAGE: Bytes = Bytes::from_static(CORRUPTION_TRIGGER);

async fn echo_server(options: Options) -> TestResult<RpcServer> {
    start_server(echo(), options).await
}

fn client(options: Options) -> TcpTransport {
    let transport = TcpTransport::new(options);
    transport.set_cluster(CLUSTER);
    transport
}

async fn call_sites(
    transport: &TcpTransport,
    address: impl ToString,
    request: &'static str,
) -> Result<Bytes, RpcError> {
    transport.call(&address.to_string(), Service::Sites, request.into(), TEST_TIMEOUT).await
}

/// Returns the error with which the server rejected a request.
fn expect_remote_error(outcome: Result<Bytes, RpcError>) -> TestResult<Error> {
    match outcome {
        Err(RpcError::Remote(error)) => Ok(error),
        other => Err(format!("expected a rejection, got {other:?}").into()),
    }
}

#[tokio::test]
async fn rejects_node_of_another_cluster() -> TestResult {
    let node = echo_server(options(SERVER)).await?;
    let transport = TcpTransport::new(options(CLIENT));
    transport.set_cluster(ClusterId(1234));
    let error = expect_remote_error(call_sites(&transport, node.addr(), "?").await)?;
    assert_eq!(error.kind(), ErrorKind::InvalidAuthorization);
    for part in ["node 1 at node-1.example:1", "1234", "node 2 at node-2.example:1", &CLUSTER.to_string()] {
        assert!(error.message().contains(part), "{part} in {error}");
    }
    let mut stream = transport.open_stream(&node.addr().to_string(), Service::Sites, Bytes::new()).await?;
    let outcome = within_timeout("rejection", stream.incoming.next()).await?;
    assert!(matches!(&outcome, Some(Err(outcome)) if outcome.message() == error.message()), "{outcome:?}");
    Ok(())
}

#[tokio::test]
async fn node_without_cluster_may_only_use_consensus() -> TestResult {
    let handlers = sites(echo()).with(Service::Consensus, Arc::new(echo()));
    let node = listen("127.0.0.1:0".parse()?, handlers, options(SERVER)).await?;
    let transport = TcpTransport::new(options(CLIENT));
    let address = node.addr().to_string();
    let check_only_consensus_is_served = async || -> TestResult {
        assert_eq!(transport.call(&address, Service::Consensus, "join".into(), TEST_TIMEOUT).await?, "join");
        let error = expect_remote_error(call_sites(&transport, &address, "?").await)?;
        assert_eq!(error.kind(), ErrorKind::CannotConnectNow, "{error}");
        Ok(())
    };
    check_only_consensus_is_served().await?;
    node.set_cluster(CLUSTER);
    check_only_consensus_is_served().await?;
    transport.set_cluster(CLUSTER);
    assert_eq!(call_sites(&transport, &address, "!").await?, "!");
    Ok(())
}

#[tokio::test]
async fn rejects_incompatible_protocol_versions() -> TestResult {
    let with_versions = |node, oldest, newest| Options { versions: Versions { oldest, newest }, ..options(node) };
    let node = echo_server(with_versions(SERVER, 3, 5)).await?;
    assert_eq!(call_sites(&client(with_versions(CLIENT, 5, 9)), node.addr(), "!").await?, "!");
    for (oldest, newest) in [(1, 2), (6, 9)] {
        let error =
            expect_remote_error(call_sites(&client(with_versions(CLIENT, oldest, newest)), node.addr(), "?").await)?;
        assert_eq!(error.kind(), ErrorKind::NotSupported);
        assert!(error.message().contains(&format!("{oldest}-{newest}")) && error.message().contains("3-5"), "{error}");
        assert!(error.hint_text().is_some());
    }
    Ok(())
}

#[tokio::test]
async fn detects_corrupted_request_and_response() -> TestResult {
    let node = unary_handler(|_, request| async move {
        assert_eq!(request, "whole", "a corrupted request reached the handler");
        Ok(CORRUPTIBLE_MESSAGE)
    });
    let node = start_server(node, options(SERVER)).await?;
    let proxy = Proxy::to(node.addr()).await?;
    let transport = client(options(CLIENT));
    let error =
        expect_remote_error(transport.call(&proxy.address, Service::Sites, CORRUPTIBLE_MESSAGE, TEST_TIMEOUT).await)?;
    assert_eq!(error.kind(), ErrorKind::SiteUnavailable);
    let outcome = call_sites(&transport, &proxy.address, "whole").await;
    assert!(matches!(outcome, Err(RpcError::NoResponse(_))), "{outcome:?}");
    Ok(())
}

#[tokio::test]
async fn detects_corrupted_stream_message() -> TestResult {
    let node = stream_handler(|opening, mut stream| async move {
        stream.outgoing.send(opening).await?;
        while let Some(message) = stream.incoming.next().await {
            message?;
            stream.outgoing.send(CORRUPTIBLE_MESSAGE).await?;
        }
        Err(Error::internal("the stream ended without an error"))
    });
    let node = start_server(node, options(SERVER)).await?;
    let proxy = Proxy::to(node.addr()).await?;
    let transport = client(options(CLIENT));
    // Corrupt a message from the client, and then one from the server.
    for message in [CORRUPTIBLE_MESSAGE, Bytes::from_static(b"whole")] {
        let mut stream = transport.open_stream(&proxy.address, Service::Sites, "opening".into()).await?;
        let outcome = within_timeout("opening message", stream.incoming.next()).await?;
        assert!(matches!(&outcome, Some(Ok(outcome)) if outcome == "opening"), "{outcome:?}");
        stream.outgoing.send(message).await?;
        let outcome = within_timeout("corruption error", stream.incoming.next()).await?;
        assert!(matches!(&outcome, Some(Err(error)) if error.message().contains("corrupted")), "{outcome:?}");
        within_timeout("closed", stream.outgoing.closed()).await?;
    }
    Ok(())
}

#[tokio::test]
async fn detects_hung_peer() -> TestResult {
    let (report, mut reports) = mpsc::unbounded_channel();
    let node = stream_handler(move |opening, mut stream: RpcStream| {
        let report = report.clone();
        async move {
            stream.outgoing.send(opening).await?;
            let _ = report.send(stream.incoming.next().await);
            Ok(())
        }
    });
    let short_timeouts = |node| Options {
        keepalive_timeout: Duration::from_secs(4),
        connect_timeout: Duration::from_secs(2),
        ..options(node)
    };
    let node = start_server(node, short_timeouts(SERVER)).await?;
    let proxy = Proxy::to(node.addr()).await?;
    let transport = client(short_timeouts(CLIENT));
    let mut stream = transport.open_stream(&proxy.address, Service::Sites, "opening".into()).await?;
    assert!(matches!(within_timeout("opening message", stream.incoming.next()).await?, Some(Ok(_))));
    // Open the connection for unary calls too.
    expect_remote_error(call_sites(&transport, &proxy.address, "?").await)?;
    proxy.pause();
    let outcome = within_timeout("keepalive timeout", call_sites(&transport, &proxy.address, "?")).await?;
    assert!(matches!(outcome, Err(RpcError::NoResponse(_))), "{outcome:?}");
    // Both ends detect the failure.
    let received = within_timeout("keepalive timeout", stream.incoming.next()).await?;
    assert!(matches!(&received, Some(Err(error)) if error.kind() == ErrorKind::SiteUnavailable), "{received:?}");
    let received = within_timeout("keepalive timeout on the server", reports.recv()).await?.flatten();
    assert!(matches!(&received, Some(Err(error)) if error.kind() == ErrorKind::SiteUnavailable), "{received:?}");
    // The kernel still accepts new connections, but their handshake times out.
    let outcome = call_sites(&transport, &proxy.address, "?").await;
    assert!(matches!(outcome, Err(RpcError::Unreachable(_))), "{outcome:?}");
    Ok(())
}

#[tokio::test]
async fn disconnect_signal_closes_connections_of_one_node() -> TestResult {
    let (end_sender, mut end_receiver) = mpsc::channel(1);
    let node = stream_handler(move |opening, mut stream: RpcStream| {
        let end_sender = end_sender.clone();
        async move {
            stream.outgoing.send(opening).await?;
            let last = stream.incoming.next().await;
            end_sender.send(last).await.map_err(|_| Error::internal("the test has ended"))
        }
    });
    let server_options = options(SERVER);
    let disconnect_signal = server_options.disconnect_signal.clone();
    let node = start_server(node, server_options).await?;
    let transport = client(options(CLIENT));
    let address = node.addr().to_string();
    for _ in 0..2 {
        let mut stream = transport.open_stream(&address, Service::Sites, "there".into()).await?;
        assert_eq!(within_timeout("response", stream.incoming.next()).await?.ok_or("the stream ended")??, "there");
        // Disconnecting another node has no effect.
        disconnect_signal.disconnect(SERVER);
        assert!(tokio::time::timeout(Duration::from_millis(100), end_receiver.recv()).await.is_err());
        disconnect_signal.disconnect(CLIENT);
        let last = within_timeout("end of stream", end_receiver.recv()).await?.ok_or("the handler did not run")?;
        assert!(matches!(last, Some(Err(_))), "{last:?}");
        within_timeout("closed", stream.outgoing.closed()).await?;
    }
    Ok(())
}

#[tokio::test]
async fn closing_connections_fails_pending_requests() -> TestResult {
    let started = Arc::new(Notify::new());
    let handler_started = started.clone();
    let node = unary_handler(move |_, _| {
        handler_started.notify_one();
        pending()
    });
    let node = start_server(node, options(SERVER)).await?;
    let address = node.addr().to_string();
    let transport = client(options(CLIENT));
    let fail_requests = async {
        started.notified().await;
        transport.fail_pending(&address);
    };
    let (outcome, ()) =
        tokio::join!(within_timeout("failure of the request", call_sites(&transport, &address, "?")), fail_requests);
    assert!(matches!(outcome?, Err(RpcError::NoResponse(_))));
    // Later requests use a new connection.
    let outcome = transport.call(&address, Service::Transactions, Bytes::new(), TEST_TIMEOUT).await;
    assert!(matches!(outcome, Err(RpcError::Remote(_))), "{outcome:?}");
    Ok(())
}

#[tokio::test]
async fn reconnects_to_restarted_peer() -> TestResult {
    let node = echo_server(options(SERVER)).await?;
    let address = node.addr();
    let transport = client(options(CLIENT));
    assert_eq!(call_sites(&transport, address, "1").await?, "1");
    drop(node);
    let outcome = call_sites(&transport, address, "?").await;
    assert!(!matches!(outcome, Ok(_) | Err(RpcError::Remote(_))), "{outcome:?}");
    let restarted = listen(address, sites(echo()), options(SERVER)).await?;
    restarted.set_cluster(CLUSTER);
    assert_eq!(call_sites(&transport, address, "2").await?, "2");
    Ok(())
}

#[tokio::test]
async fn shutdown_completes_pending_requests() -> TestResult {
    let started = Arc::new(Notify::new());
    let resume = Arc::new(Notify::new());
    let steps = (started.clone(), resume.clone());
    let node = unary_handler(move |_, request| {
        let (started, resume) = steps.clone();
        async move {
            started.notify_one();
            resume.notified().await;
            Ok(request)
        }
    });
    let node = start_server(node, options(SERVER)).await?;
    let address = node.addr();
    let transport = client(options(CLIENT));
    let shutting_down = async {
        started.notified().await;
        let shutdown_result = tokio::spawn(node.shutdown());
        // Wait until new connections are refused, while the pending request is still running.
        while !matches!(call_sites(&client(options(CLIENT)), address, "?").await, Err(RpcError::ConnectionRefused(_))) {
            tokio::task::yield_now().await;
        }
        resume.notify_one();
        shutdown_result.await
    };
    let (outcome, shutdown_result) = tokio::join!(call_sites(&transport, address, "!"), shutting_down);
    assert_eq!(outcome?, "!");
    Ok(shutdown_result?)
}

#[tokio::test]
async fn shutdown_aborts_streams_after_timeout() -> TestResult {
    let node = stream_handler(|opening, stream| async move {
        stream.outgoing.send(opening).await?;
        pending().await
    });
    let node = start_server(node, Options { shutdown_timeout: Duration::from_millis(50), ..options(SERVER) }).await?;
    let transport = client(options(CLIENT));
    let mut stream = transport.open_stream(&node.addr().to_string(), Service::Sites, Bytes::new()).await?;
    assert!(matches!(within_timeout("opening message", stream.incoming.next()).await?, Some(Ok(_))));
    within_timeout("shutdown timeout", node.shutdown()).await?;
    assert!(matches!(within_timeout("end of stream", stream.incoming.next()).await?, Some(Err(_))));
    Ok(())
}

#[tokio::test]
async fn closing_connections_fails_requests_that_wait_for_a_handshake() -> TestResult {
    let silent = TcpListener::bind("127.0.0.1:0").await?;
    let address = silent.local_addr()?.to_string();
    let transport = client(Options { connect_timeout: 2 * TEST_TIMEOUT, ..options(CLIENT) });
    let fail_requests = async {
        let accepted = silent.accept().await;
        transport.fail_pending(&address);
        accepted
    };
    let opening = within_timeout("failure", transport.open_stream(&address, Service::Sites, Bytes::new()));
    let (outcome, _accepted) = tokio::join!(opening, fail_requests);
    assert!(matches!(outcome?, Err(RpcError::Unreachable(_))));
    Ok(())
}
