//! Tests of the first bytes of a connection, against peers that send what other releases and other programs send.

use crate::fixture::{CLIENT, SERVER, TEST_TIMEOUT, TestResult, echo, options, start_server, within_timeout};
use atoll_adapters::transport::tcp::TcpTransport;
use atoll_model::ErrorKind;
use atoll_ports::transport::{RpcError, Service, Transport};
use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// The greeting of release 0.4.0.
const GREETING: &[u8] = b"\x00\x00\x06\xA7\x00\x00\x00\x00\x00atoll1";

/// Calls a server that sends `first_bytes` and then closes the connection. Returns the failure, and the client's
/// response to those bytes.
async fn call_server_that_sends(first_bytes: &[u8]) -> TestResult<(RpcError, Vec<u8>)> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    let serve = async move {
        let (mut socket, _) = listener.accept().await?;
        socket.write_all(first_bytes).await?;
        let mut response = vec![];
        // A client that closes the socket with unread input resets the connection.
        let _ = socket.take(GREETING.len() as u64 + 1).read_to_end(&mut response).await;
        Ok::<_, std::io::Error>(response)
    };
    let transport = TcpTransport::new(options(CLIENT));
    let (outcome, response) = tokio::join!(transport.call(&address, Service::Sites, Bytes::new(), TEST_TIMEOUT), serve);
    Ok((outcome.err().ok_or("the call should fail")?, response?))
}

#[tokio::test]
async fn client_responds_only_to_the_greeting() -> TestResult {
    let (_, response) = call_server_that_sends(GREETING).await?;
    assert_eq!(response, [GREETING, b"\x00"].concat());

    let http2_settings = b"\x00\x00\x06\x04\x00\x00\x00\x00\x00\x00\x04\x00\x04\x00\x00";
    let (failure, response) = call_server_that_sends(http2_settings).await?;
    assert!(matches!(&failure, RpcError::Outdated(error) if error.kind() == ErrorKind::SiteUnavailable), "{failure:?}");
    assert_eq!(response, b"");

    let (failure, response) = call_server_that_sends(b"220 mail.example ready\r\n").await?;
    assert!(matches!(&failure, RpcError::Unreachable(error) if error.message().contains("not a node")), "{failure:?}");
    assert_eq!(response, b"");
    Ok(())
}

#[tokio::test]
async fn server_sends_only_the_greeting_to_an_outdated_node() -> TestResult {
    let node = start_server(echo(), options(SERVER)).await?;
    let mut socket = TcpStream::connect(node.addr()).await?;
    let mut greeting = [0; GREETING.len()];
    within_timeout("greeting", socket.read_exact(&mut greeting)).await??;
    assert_eq!(greeting, GREETING);
    socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await?;
    let next = within_timeout("end of the connection", socket.read_u8()).await?;
    assert!(next.is_err(), "{next:?}");
    Ok(())
}
