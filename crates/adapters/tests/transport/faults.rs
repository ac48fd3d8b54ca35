//! Tests of faults on a real network: incompatible nodes, corruption, hangs, and restarts.

use crate::proxy::{FRAGILE, Proxy};
use crate::world::{
    ANSWERING, ASKING, CLUSTER, SOON, TestResult, answering, echo, holding, listening, options, sites, soon,
};
use atoll_adapters::transport::grpc::{GrpcTransport, Listening, Options, Versions, listen};
use atoll_model::{ClusterId, Error, ErrorKind};
use atoll_ports::transport::{Conversation, Failure, Service, Transport};
use bytes::Bytes;
use futures::future::pending;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, mpsc};

const FRAGILE_MESSAGE: Bytes = Bytes::from_static(FRAGILE);

async fn echoing(options: Options) -> TestResult<Listening> {
    listening(echo(), options).await
}

fn asking(options: Options) -> GrpcTransport {
    let transport = GrpcTransport::new(options);
    transport.belongs_to(CLUSTER);
    transport
}

async fn ask(transport: &GrpcTransport, address: impl ToString, question: &'static str) -> Result<Bytes, Failure> {
    transport.ask(&address.to_string(), Service::Sites, question.into(), SOON).await
}

/// Returns the error with which the server rejected a request.
fn refusal(answer: Result<Bytes, Failure>) -> TestResult<Error> {
    match answer {
        Err(Failure::Answered(error)) => Ok(error),
        other => Err(format!("expected a rejection, got {other:?}").into()),
    }
}

#[tokio::test]
async fn other_clusters() -> TestResult {
    let node = echoing(options(ANSWERING)).await?;
    let transport = GrpcTransport::new(options(ASKING));
    transport.belongs_to(ClusterId(1234));
    let error = refusal(ask(&transport, node.addr(), "?").await)?;
    assert_eq!(error.kind(), ErrorKind::InvalidAuthorization);
    for part in ["node 1 at node-1.example:1", "1234", "node 2 at node-2.example:1", &CLUSTER.to_string()] {
        assert!(error.message().contains(part), "{part} in {error}");
    }
    let mut conversation = transport.converse(&node.addr().to_string(), Service::Sites, Bytes::new()).await?;
    let answer = soon("rejection", conversation.incoming.next()).await?;
    assert!(matches!(&answer, Some(Err(answer)) if answer.message() == error.message()), "{answer:?}");
    Ok(())
}

#[tokio::test]
async fn nodes_without_a_cluster() -> TestResult {
    let answerers = sites(echo()).with(Service::Consensus, Arc::new(echo()));
    let node = listen("127.0.0.1:0".parse()?, answerers, options(ANSWERING)).await?;
    let transport = GrpcTransport::new(options(ASKING));
    let address = node.addr().to_string();
    let consensus_alone = async || -> TestResult {
        assert_eq!(transport.ask(&address, Service::Consensus, "join".into(), SOON).await?, "join");
        let error = refusal(ask(&transport, &address, "?").await)?;
        assert_eq!(error.kind(), ErrorKind::CannotConnectNow, "{error}");
        Ok(())
    };
    consensus_alone().await?;
    node.belongs_to(CLUSTER);
    consensus_alone().await?;
    transport.belongs_to(CLUSTER);
    assert_eq!(ask(&transport, &address, "!").await?, "!");
    Ok(())
}

#[tokio::test]
async fn versions_that_do_not_fit() -> TestResult {
    let speaking = |node, oldest, newest| Options { speaks: Versions { oldest, newest }, ..options(node) };
    let node = echoing(speaking(ANSWERING, 3, 5)).await?;
    assert_eq!(ask(&asking(speaking(ASKING, 5, 9)), node.addr(), "!").await?, "!");
    for (oldest, newest) in [(1, 2), (6, 9)] {
        let error = refusal(ask(&asking(speaking(ASKING, oldest, newest)), node.addr(), "?").await)?;
        assert_eq!(error.kind(), ErrorKind::NotSupported);
        assert!(error.message().contains(&format!("{oldest}-{newest}")) && error.message().contains("3-5"), "{error}");
        assert!(error.hint_text().is_some());
    }
    Ok(())
}

#[tokio::test]
async fn damage() -> TestResult {
    let node = answering(|_, question| async move {
        assert_eq!(question, "whole", "a corrupted request reached the handler");
        Ok(FRAGILE_MESSAGE)
    });
    let node = listening(node, options(ANSWERING)).await?;
    let proxy = Proxy::to(node.addr()).await?;
    let transport = asking(options(ASKING));
    let error = refusal(transport.ask(&proxy.address, Service::Sites, FRAGILE_MESSAGE, SOON).await)?;
    assert_eq!(error.kind(), ErrorKind::SiteUnavailable);
    let answer = ask(&transport, &proxy.address, "whole").await;
    assert!(matches!(answer, Err(Failure::Lost(_))), "{answer:?}");
    Ok(())
}

#[tokio::test]
async fn damage_in_a_conversation() -> TestResult {
    let node = holding(|opening, mut conversation| async move {
        conversation.outgoing.send(opening).await?;
        while let Some(message) = conversation.incoming.next().await {
            message?;
            conversation.outgoing.send(FRAGILE_MESSAGE).await?;
        }
        Err(Error::internal("the stream ended without an error"))
    });
    let node = listening(node, options(ANSWERING)).await?;
    let proxy = Proxy::to(node.addr()).await?;
    let transport = asking(options(ASKING));
    // Corrupt a message from the client, and then one from the server.
    for message in [FRAGILE_MESSAGE, Bytes::from_static(b"whole")] {
        let mut conversation = transport.converse(&proxy.address, Service::Sites, "opening".into()).await?;
        let answer = soon("opening message", conversation.incoming.next()).await?;
        assert!(matches!(&answer, Some(Ok(answer)) if answer == "opening"), "{answer:?}");
        conversation.outgoing.send(message).await?;
        let answer = soon("corruption error", conversation.incoming.next()).await?;
        assert!(matches!(&answer, Some(Err(error)) if error.message().contains("corrupted")), "{answer:?}");
        soon("closed", conversation.outgoing.closed()).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_peer_that_stands_still() -> TestResult {
    let (report, mut reports) = mpsc::unbounded_channel();
    let node = holding(move |opening, mut conversation: Conversation| {
        let report = report.clone();
        async move {
            conversation.outgoing.send(opening).await?;
            let _ = report.send(conversation.incoming.next().await);
            Ok(())
        }
    });
    let short =
        |node| Options { silence: Duration::from_secs(4), connect_within: Duration::from_secs(2), ..options(node) };
    let node = listening(node, short(ANSWERING)).await?;
    let proxy = Proxy::to(node.addr()).await?;
    let transport = asking(short(ASKING));
    let mut conversation = transport.converse(&proxy.address, Service::Sites, "opening".into()).await?;
    assert!(matches!(soon("opening message", conversation.incoming.next()).await?, Some(Ok(_))));
    proxy.stand_still();
    let answer = soon("keepalive timeout", ask(&transport, &proxy.address, "?")).await?;
    assert!(matches!(answer, Err(Failure::Lost(_))), "{answer:?}");
    // Both ends detect the failure.
    let heard = soon("keepalive timeout", conversation.incoming.next()).await?;
    assert!(matches!(&heard, Some(Err(error)) if error.kind() == ErrorKind::SiteUnavailable), "{heard:?}");
    let heard = soon("keepalive timeout on the server", reports.recv()).await?.flatten();
    assert!(matches!(&heard, Some(Err(error)) if error.kind() == ErrorKind::SiteUnavailable), "{heard:?}");
    // The kernel still accepts connections.
    let answer = ask(&transport, &proxy.address, "?").await;
    assert!(matches!(answer, Err(Failure::Unreached(_))), "{answer:?}");
    Ok(())
}

#[tokio::test]
async fn connections_that_are_known_to_be_lost() -> TestResult {
    let (ended, mut ends) = mpsc::channel(1);
    let node = holding(move |opening, mut conversation: Conversation| {
        let ended = ended.clone();
        async move {
            conversation.outgoing.send(opening).await?;
            let last = conversation.incoming.next().await;
            ended.send(last).await.map_err(|_| Error::internal("the test has ended"))
        }
    });
    let options = options(ANSWERING);
    let severing = options.severing.clone();
    let node = listening(node, options).await?;
    let transport = asking(self::options(ASKING));
    let address = node.addr().to_string();
    for _ in 0..2 {
        let mut conversation = transport.converse(&address, Service::Sites, "there".into()).await?;
        assert_eq!(soon("response", conversation.incoming.next()).await?.ok_or("the stream ended")??, "there");
        // Disconnecting another node has no effect.
        severing.sever(ANSWERING);
        assert!(tokio::time::timeout(Duration::from_millis(100), ends.recv()).await.is_err());
        severing.sever(ASKING);
        let last = soon("end of stream", ends.recv()).await?.ok_or("the handler did not run")?;
        assert!(matches!(last, Some(Err(_))), "{last:?}");
    }
    Ok(())
}

#[tokio::test]
async fn a_peer_that_is_given_up() -> TestResult {
    let node = listening(answering(|_, _| pending()), options(ANSWERING)).await?;
    let (address, transport) = (node.addr().to_string(), asking(options(ASKING)));
    let giving_up = async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        transport.give_up(&address);
    };
    let (answer, ()) = tokio::join!(soon("failure of the request", ask(&transport, &address, "?")), giving_up);
    assert!(matches!(answer?, Err(Failure::Lost(_))));
    // Later requests use a new connection.
    let answer = transport.ask(&address, Service::Transactions, Bytes::new(), SOON).await;
    assert!(matches!(answer, Err(Failure::Answered(_))), "{answer:?}");
    Ok(())
}

#[tokio::test]
async fn a_peer_that_comes_back() -> TestResult {
    let node = echoing(options(ANSWERING)).await?;
    let (address, transport) = (node.addr(), asking(options(ASKING)));
    assert_eq!(ask(&transport, address, "1").await?, "1");
    drop(node);
    let answer = ask(&transport, address, "?").await;
    assert!(!matches!(answer, Ok(_) | Err(Failure::Answered(_))), "{answer:?}");
    let again = listen(address, sites(echo()), options(ANSWERING)).await?;
    again.belongs_to(CLUSTER);
    assert_eq!(ask(&transport, address, "2").await?, "2");
    Ok(())
}

#[tokio::test]
async fn shutting_down() -> TestResult {
    let (begun, go_on) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
    let steps = (begun.clone(), go_on.clone());
    let node = answering(move |_, question| {
        let (begun, go_on) = steps.clone();
        async move {
            begun.notify_one();
            go_on.notified().await;
            Ok(question)
        }
    });
    let node = listening(node, options(ANSWERING)).await?;
    let (address, transport) = (node.addr(), asking(options(ASKING)));
    let shutting_down = async {
        begun.notified().await;
        let down = tokio::spawn(node.shutdown());
        // Wait until new connections are refused, while the pending request is still running.
        while !matches!(ask(&asking(options(ASKING)), address, "?").await, Err(Failure::Absent(_))) {
            tokio::task::yield_now().await;
        }
        go_on.notify_one();
        down.await
    };
    let (answer, down) = tokio::join!(ask(&transport, address, "!"), shutting_down);
    assert_eq!(answer?, "!");
    Ok(down?)
}

#[tokio::test]
async fn shutting_down_ends() -> TestResult {
    let node = holding(|opening, conversation| async move {
        conversation.outgoing.send(opening).await?;
        pending().await
    });
    let node = listening(node, Options { grace: Duration::from_millis(50), ..options(ANSWERING) }).await?;
    let transport = asking(options(ASKING));
    let mut conversation = transport.converse(&node.addr().to_string(), Service::Sites, Bytes::new()).await?;
    assert!(matches!(soon("opening message", conversation.incoming.next()).await?, Some(Ok(_))));
    soon("shutdown timeout", node.shutdown()).await?;
    assert!(matches!(soon("end of stream", conversation.incoming.next()).await?, Some(Err(_))));
    Ok(())
}
