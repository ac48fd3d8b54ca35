//! Tests that heartbeats do not depend on the threads that read the store or run statements.

use crate::fixture::{
    CLIENT, CLUSTER, HOUR, SERVER, TEST_TIMEOUT, TestResult, echo, heartbeats, options, start_server, stream_handler,
    tls, within_timeout,
};
use atoll_adapters::transport::EventLoop;
use atoll_adapters::transport::certificates::Authority;
use atoll_adapters::transport::tcp::{Options, RpcServer, TcpTransport, listen};
use atoll_ports::transport::{RpcError, RpcStream, Service, Transport};
use bytes::Bytes;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// Starts a server that accepts heartbeats, and responds to each message of a stream with the name of its thread.
async fn start(server: Options, client: Options) -> TestResult<(RpcServer, Arc<TcpTransport>)> {
    let thread_names = stream_handler(|_, mut stream: RpcStream| async move {
        while let Some(Ok(_)) = stream.incoming.next().await {
            let name = std::thread::current().name().unwrap_or_default().to_owned();
            stream.outgoing.send(name.into()).await?;
        }
        Ok(())
    });
    let node =
        listen("127.0.0.1:0".parse()?, heartbeats().with(Service::Sites, Arc::new(thread_names)), server).await?;
    let transport = TcpTransport::new(client);
    node.set_cluster(CLUSTER);
    transport.set_cluster(CLUSTER);
    Ok((node, Arc::new(transport)))
}

/// Blocks the only thread of a runtime until the result is dropped.
async fn block(runtime: &Handle) -> TestResult<mpsc::Sender<()>> {
    let (release, released) = mpsc::channel();
    let (report, blocked) = oneshot::channel();
    runtime.spawn(async move { (report.send(()), released.recv()) });
    blocked.await?;
    Ok(release)
}

async fn heartbeat(transport: Arc<TcpTransport>, address: String) -> atoll_model::Result<Bytes> {
    transport.call(&address, Service::Membership, "alive".into(), TEST_TIMEOUT).await.map_err(|error| error.error())
}

async fn serving_thread(stream: &mut RpcStream) -> TestResult<Bytes> {
    stream.outgoing.send(Bytes::new()).await?;
    Ok(within_timeout("response", stream.incoming.next()).await?.ok_or("the stream ended")??)
}

#[tokio::test]
async fn heartbeats_are_served_while_the_event_loop_is_blocked() -> TestResult {
    let authority = Authority::new(HOUR)?;
    for (server_tls, client_tls) in [(None, None), (Some(tls(&authority, SERVER)?), Some(tls(&authority, CLIENT)?))] {
        let event_loop = EventLoop::start("sites")?;
        let server = Options { event_loop: Some(event_loop.handle().clone()), tls: server_tls, ..options(SERVER) };
        let (node, transport) = start(server, Options { tls: client_tls, ..options(CLIENT) }).await?;
        let address = node.addr().to_string();
        let mut stream = transport.open_stream(&address, Service::Sites, Bytes::new()).await?;
        assert_eq!(serving_thread(&mut stream).await?, "sites");

        let blocked = block(event_loop.handle()).await?;
        assert_eq!(heartbeat(transport.clone(), address).await?, "alive");
        drop(blocked);
        assert_eq!(serving_thread(&mut stream).await?, "sites");

        // The server still owns the connection that has moved.
        drop(node);
        let last = within_timeout("end of stream", stream.incoming.next()).await?;
        assert!(matches!(last, Some(Err(_))), "{last:?}");
    }
    Ok(())
}

#[tokio::test]
async fn probes_fail_only_during_a_long_stall() -> TestResult {
    let event_loop = EventLoop::start("sites")?;
    let keepalive_timeout = Duration::from_secs(2);
    let server = Options { event_loop: Some(event_loop.handle().clone()), keepalive_timeout, ..options(SERVER) };
    let node = start_server(echo(), server).await?;
    let transport = TcpTransport::new(options(CLIENT));
    transport.set_cluster(CLUSTER);
    let address = node.addr().to_string();
    let probe = || transport.call(&address, Service::Sites, Bytes::new(), TEST_TIMEOUT);

    let blocked = block(event_loop.handle()).await?;
    assert!(probe().await.is_ok());
    tokio::time::sleep(keepalive_timeout).await;
    let outcome = probe().await;
    assert!(matches!(outcome, Err(RpcError::Remote(_))), "{outcome:?}");
    drop(blocked);
    event_loop.handle().spawn(async {}).await?;
    assert!(probe().await.is_ok());
    Ok(())
}

#[test]
fn heartbeats_are_sent_while_the_runtime_that_connected_is_blocked() -> TestResult {
    let runtime = || Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let main = runtime()?;
    let statements = runtime()?;
    main.block_on(async {
        let (node, transport) = start(options(SERVER), options(CLIENT)).await?;
        statements.spawn(heartbeat(transport.clone(), node.addr().to_string())).await??;
        let _blocked = block(statements.handle()).await?;
        assert_eq!(heartbeat(transport, node.addr().to_string()).await?, "alive");
        Ok(())
    })
}
