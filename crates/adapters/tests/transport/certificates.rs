//! Tests with certificates that belong to another node or authority, have expired, or are missing.

use crate::world::{ANSWERING, ASKING, CLUSTER, HOUR, SOON, TestResult, echo, listening, options, sites, soon, tls};
use atoll_adapters::transport::certificates::Authority;
use atoll_adapters::transport::grpc::{GrpcTransport, Listening, Options, PeerTls, listen};
use atoll_model::{ErrorKind, NodeId};
use atoll_ports::transport::{Failure, Service, Transport};
use bytes::Bytes;
use std::time::Duration;

async fn node(tls: PeerTls) -> TestResult<Listening> {
    listening(echo(), Options { tls: Some(tls), ..options(ANSWERING) }).await
}

/// Sends a request from a new transport, so that it opens a new connection.
async fn ask(node: &Listening, as_node: NodeId, tls: Option<PeerTls>) -> Result<Bytes, Failure> {
    let connect_within = if tls.is_some() { SOON } else { Duration::from_millis(200) };
    let transport = GrpcTransport::new(Options { tls, connect_within, ..options(as_node) });
    transport.belongs_to(CLUSTER);
    transport.ask(&node.addr().to_string(), Service::Sites, "!".into(), SOON).await
}

fn unreached(answer: Result<Bytes, Failure>, why: &str) -> TestResult {
    match answer {
        Err(Failure::Unreached(error)) if error.message().contains(why) => Ok(()),
        other => Err(format!("{other:?} instead of {why:?}").into()),
    }
}

#[tokio::test]
async fn of_another_authority() -> TestResult {
    let (ours, theirs) = (Authority::new(HOUR)?, Authority::new(HOUR)?);
    let node = node(tls(&ours, ANSWERING)?).await?;
    unreached(ask(&node, ASKING, Some(tls(&theirs, ASKING)?)).await, "presented a certificate that was not issued by")?;
    // A client that trusts the server's authority but has a foreign certificate is rejected by the server.
    let foreign = theirs.issue(ASKING, &[], HOUR)?;
    let both = [ours.certificate(), theirs.certificate()].concat();
    let foreign = PeerTls::from_pem(both.as_bytes(), foreign.certificate.as_bytes(), foreign.key.as_bytes())?;
    unreached(ask(&node, ASKING, Some(foreign)).await, "rejected this node's certificate, which was not issued by")?;
    assert_eq!(ask(&node, ASKING, Some(tls(&ours, ASKING)?)).await?, "!");
    Ok(())
}

#[tokio::test]
async fn of_another_node() -> TestResult {
    let authority = Authority::new(HOUR)?;
    let node = node(tls(&authority, ANSWERING)?).await?;
    match ask(&node, NodeId(9), Some(tls(&authority, ASKING)?)).await {
        Err(Failure::Answered(error)) => {
            assert_eq!(error.kind(), ErrorKind::InvalidAuthorization);
            assert!(error.message().contains("node-9") && error.message().contains("node-1"), "{error}");
        }
        other => return Err(format!("{other:?}").into()),
    }
    let own = Options { tls: Some(tls(&authority, ASKING)?), ..options(ANSWERING) };
    let refused = listen("127.0.0.1:0".parse()?, sites(echo()), own).await;
    assert_eq!(refused.map(drop).map_err(|error| error.kind()), Err(ErrorKind::ConfigurationFile));
    Ok(())
}

#[tokio::test]
async fn expired() -> TestResult {
    let authority = Authority::new(HOUR)?;
    let node = node(tls(&authority, ANSWERING)?).await?;
    let short = authority.issue(ASKING, &[], Duration::from_secs(2))?;
    let pem =
        || PeerTls::from_pem(authority.certificate().as_bytes(), short.certificate.as_bytes(), short.key.as_bytes());
    let short = pem()?;
    let expires = async {
        while ask(&node, ASKING, Some(short.clone())).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    soon("certificate expiry", expires).await?;
    unreached(ask(&node, ASKING, Some(short)).await, "rejected this node's certificate, which has expired")?;
    assert_eq!(
        pem().map(drop).map_err(|error| error.to_string()),
        Err("the node's certificate: has expired".to_owned())
    );
    assert_eq!(ask(&node, ASKING, Some(tls(&authority, ASKING)?)).await?, "!");
    Ok(())
}

#[tokio::test]
async fn missing() -> TestResult {
    let authority = Authority::new(HOUR)?;
    unreached(ask(&node(tls(&authority, ANSWERING)?).await?, ASKING, None).await, "may require TLS")?;
    let plain = listening(echo(), options(ANSWERING)).await?;
    unreached(ask(&plain, ASKING, Some(tls(&authority, ASKING)?)).await, "does not use TLS")?;
    let everywhere = listen("0.0.0.0:0".parse()?, sites(echo()), options(ANSWERING));
    let refused =
        everywhere.await.map(drop).map_err(|error| (error.kind(), error.hint_text().unwrap_or_default().to_owned()));
    assert!(
        matches!(&refused, Err((ErrorKind::InvalidParameterValue, hint)) if hint.contains("atoll cert")),
        "{refused:?}"
    );
    Ok(())
}
