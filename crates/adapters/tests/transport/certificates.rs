//! Tests with certificates that belong to another node, were issued by another CA, have expired, or are missing.

use crate::fixture::{
    CLIENT, CLUSTER, HOUR, SERVER, TEST_TIMEOUT, TestResult, echo, options, sites, start_server, tls, within_timeout,
};
use atoll_adapters::transport::certificates::Authority;
use atoll_adapters::transport::tcp::{Options, PeerTls, RpcServer, TcpTransport, listen};
use atoll_model::{ErrorKind, NodeId};
use atoll_ports::transport::{RpcError, Service, Transport};
use bytes::Bytes;
use std::time::Duration;

async fn start_tls_server(tls: PeerTls) -> TestResult<RpcServer> {
    start_server(echo(), Options { tls: Some(tls), ..options(SERVER) }).await
}

/// Sends a request from a new transport, so that it opens a new connection.
async fn call_on_new_connection(node: &RpcServer, as_node: NodeId, tls: Option<PeerTls>) -> Result<Bytes, RpcError> {
    let connect_timeout = if tls.is_some() { TEST_TIMEOUT } else { Duration::from_millis(200) };
    let transport = TcpTransport::new(Options { tls, connect_timeout, ..options(as_node) });
    transport.set_cluster(CLUSTER);
    transport.call(&node.addr().to_string(), Service::Sites, "!".into(), TEST_TIMEOUT).await
}

fn expect_unreachable(outcome: Result<Bytes, RpcError>, expected_text: &str) -> TestResult {
    match outcome {
        Err(RpcError::Unreachable(error)) if error.message().contains(expected_text) => Ok(()),
        other => Err(format!("{other:?} instead of {expected_text:?}").into()),
    }
}

#[tokio::test]
async fn rejects_certificate_from_another_authority() -> TestResult {
    let cluster_ca = Authority::new(HOUR)?;
    let other_ca = Authority::new(HOUR)?;
    let node = start_tls_server(tls(&cluster_ca, SERVER)?).await?;
    expect_unreachable(
        call_on_new_connection(&node, CLIENT, Some(tls(&other_ca, CLIENT)?)).await,
        "presented a certificate that was not issued by",
    )?;
    // The server rejects a client whose certificate is from another CA, even if the client trusts the server's CA.
    let foreign = other_ca.issue(CLIENT, &[], HOUR)?;
    let ca_bundle = [cluster_ca.certificate(), other_ca.certificate()].concat();
    let foreign = PeerTls::from_pem(ca_bundle.as_bytes(), foreign.certificate.as_bytes(), foreign.key.as_bytes())?;
    expect_unreachable(
        call_on_new_connection(&node, CLIENT, Some(foreign)).await,
        "rejected this node's certificate, which was not issued by",
    )?;
    assert_eq!(call_on_new_connection(&node, CLIENT, Some(tls(&cluster_ca, CLIENT)?)).await?, "!");
    Ok(())
}

#[tokio::test]
async fn rejects_certificate_of_another_node() -> TestResult {
    let authority = Authority::new(HOUR)?;
    let node = start_tls_server(tls(&authority, SERVER)?).await?;
    match call_on_new_connection(&node, NodeId(9), Some(tls(&authority, CLIENT)?)).await {
        Err(RpcError::Remote(error)) => {
            assert_eq!(error.kind(), ErrorKind::InvalidAuthorization);
            assert!(error.message().contains("node-9") && error.message().contains("node-1"), "{error}");
        }
        other => return Err(format!("{other:?}").into()),
    }
    let server_options = Options { tls: Some(tls(&authority, CLIENT)?), ..options(SERVER) };
    let rejected = listen("127.0.0.1:0".parse()?, sites(echo()), server_options).await;
    assert_eq!(rejected.map(drop).map_err(|error| error.kind()), Err(ErrorKind::ConfigurationFile));
    Ok(())
}

#[tokio::test]
async fn rejects_expired_certificate() -> TestResult {
    let authority = Authority::new(HOUR)?;
    let node = start_tls_server(tls(&authority, SERVER)?).await?;
    let short_lived = authority.issue(CLIENT, &[], Duration::from_secs(2))?;
    let pem = || {
        PeerTls::from_pem(
            authority.certificate().as_bytes(),
            short_lived.certificate.as_bytes(),
            short_lived.key.as_bytes(),
        )
    };
    let short_lived = pem()?;
    let expires = async {
        while call_on_new_connection(&node, CLIENT, Some(short_lived.clone())).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    within_timeout("certificate expiry", expires).await?;
    expect_unreachable(
        call_on_new_connection(&node, CLIENT, Some(short_lived)).await,
        "rejected this node's certificate, which has expired",
    )?;
    assert_eq!(
        pem().map(drop).map_err(|error| error.to_string()),
        Err("the node's certificate: has expired".to_owned())
    );
    assert_eq!(call_on_new_connection(&node, CLIENT, Some(tls(&authority, CLIENT)?)).await?, "!");
    Ok(())
}

#[tokio::test]
async fn rejects_missing_certificate() -> TestResult {
    let authority = Authority::new(HOUR)?;
    expect_unreachable(
        call_on_new_connection(&start_tls_server(tls(&authority, SERVER)?).await?, CLIENT, None).await,
        "may require TLS",
    )?;
    let plain = start_server(echo(), options(SERVER)).await?;
    expect_unreachable(
        call_on_new_connection(&plain, CLIENT, Some(tls(&authority, CLIENT)?)).await,
        "does not use TLS",
    )?;
    let wildcard_listener = listen("0.0.0.0:0".parse()?, sites(echo()), options(SERVER));
    let rejected = wildcard_listener
        .await
        .map(drop)
        .map_err(|error| (error.kind(), error.hint_text().unwrap_or_default().to_owned()));
    assert!(
        matches!(&rejected, Err((ErrorKind::InvalidParameterValue, hint)) if hint.contains("atoll cert")),
        "{rejected:?}"
    );
    Ok(())
}
