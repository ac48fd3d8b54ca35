//! Checks of unary requests.

use crate::fixture::{CLIENT, Fixture, TEST_TIMEOUT, TestResult, echo, unary_handler, within_timeout};
use atoll_model::{Error, ErrorKind};
use atoll_ports::transport::{MAX_MESSAGE_BYTES, RpcError, Service};
use bytes::Bytes;
use futures::future::{join_all, pending};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

pub async fn responses(fixture: &Fixture) -> TestResult {
    let node = unary_handler(|from, request| async move { Ok([&request[..], &from.0.to_be_bytes()].concat().into()) });
    let node = fixture.listen(node).await?;
    for request in ["", "a question"] {
        assert_eq!(fixture.call(&node, request).await?, [request.as_bytes(), &CLIENT.0.to_be_bytes()].concat());
    }
    Ok(())
}

pub async fn errors_are_preserved(fixture: &Fixture) -> TestResult {
    let error = Error::new(ErrorKind::UniqueViolation, "zweimal, »näher« besehen")
        .detail("d".repeat(100_000))
        .hint("h")
        .constraint("t_pkey")
        .table("t")
        .position(3)
        .indeterminate();
    let expected = format!("{error:?}");
    let node = fixture.listen(unary_handler(move |_, _| std::future::ready(Err(error.clone())))).await?;
    match fixture.call(&node, "?").await {
        Err(RpcError::Remote(error)) => assert_eq!(format!("{error:?}"), expected),
        other => return Err(format!("{other:?}").into()),
    }
    Ok(())
}

pub async fn panics(fixture: &Fixture) -> TestResult {
    let node = fixture.listen(unary_handler(|_, _| async { panic!("deliberate panic in a test") })).await?;
    let response = fixture.call(&node, "?").await;
    assert!(matches!(response, Err(RpcError::NoResponse(_))), "{response:?}");
    Ok(())
}

pub async fn unknown_services(fixture: &Fixture) -> TestResult {
    let node = fixture.listen(echo()).await?;
    let response = fixture.transport.call(&node, Service::Transactions, Bytes::new(), TEST_TIMEOUT).await;
    assert!(
        matches!(&response, Err(RpcError::Remote(error)) if error.kind() == ErrorKind::NotSupported),
        "{response:?}"
    );
    let mut stream = fixture.transport.open_stream(&node, Service::Transactions, Bytes::new()).await?;
    let response = within_timeout("rejection", stream.incoming.next()).await?;
    assert!(matches!(&response, Some(Err(error)) if error.kind() == ErrorKind::NotSupported), "{response:?}");
    Ok(())
}

pub async fn connection_refused(fixture: &Fixture) -> TestResult {
    let unused_address = fixture.unused_address().await?;
    let response = fixture.call(&unused_address, "?").await;
    assert!(matches!(response, Err(RpcError::ConnectionRefused(_))), "{response:?}");
    let stream = fixture.transport.open_stream(&unused_address, Service::Sites, Bytes::new()).await;
    assert!(matches!(stream, Err(RpcError::ConnectionRefused(_))), "{stream:?}");
    Ok(())
}

pub async fn deadlines(fixture: &Fixture) -> TestResult {
    let node = fixture.listen(unary_handler(|_, _| pending())).await?;
    let call = fixture.transport.call(&node, Service::Sites, Bytes::new(), Duration::from_millis(200));
    let response = within_timeout("request timeout", call).await?;
    assert!(matches!(response, Err(RpcError::NoResponse(_))), "{response:?}");
    Ok(())
}

pub async fn handlers_are_not_cancelled(fixture: &Fixture) -> TestResult {
    let started = Arc::new(Notify::new());
    let resume = Arc::new(Notify::new());
    let done = Arc::new(Notify::new());
    let steps = (started.clone(), resume.clone(), done.clone());
    let node = unary_handler(move |_, request| {
        let (started, resume, done) = steps.clone();
        async move {
            started.notify_one();
            resume.notified().await;
            done.notify_one();
            Ok(request)
        }
    });
    let node = fixture.listen(node).await?;
    tokio::select! {
        response = fixture.call(&node, "?") => return Err(format!("{response:?}").into()),
        () = started.notified() => {}
    }
    // The client has cancelled its request. Send another request and wait for its response, to be sure that the
    // cancellation has reached the server.
    let response = fixture.transport.call(&node, Service::Transactions, Bytes::new(), TEST_TIMEOUT).await;
    assert!(matches!(response, Err(RpcError::Remote(_))), "{response:?}");
    resume.notify_one();
    within_timeout("completion of the handler", done.notified()).await
}

pub async fn large_messages(fixture: &Fixture) -> TestResult {
    let node = unary_handler(|_, request| async move {
        match &request[..] {
            b"too much" => Ok(vec![0; MAX_MESSAGE_BYTES + 1].into()),
            _ => Ok(request),
        }
    });
    let node = fixture.listen(node).await?;
    let mut request = vec![0; MAX_MESSAGE_BYTES];
    request.iter_mut().step_by(4001).zip(1..).for_each(|(byte, number)| *byte = number as u8);
    let request = Bytes::from(request);
    assert!(fixture.call(&node, request.clone()).await? == request);
    let is_too_large = |error: &Error| error.kind() == ErrorKind::ProgramLimit;
    let response = fixture.call(&node, vec![0; MAX_MESSAGE_BYTES + 1]).await;
    assert!(matches!(&response, Err(RpcError::Unreachable(error)) if is_too_large(error)), "{response:?}");
    let response = fixture.call(&node, "too much").await;
    assert!(matches!(&response, Err(RpcError::Remote(error)) if is_too_large(error)), "{response:?}");
    Ok(())
}

pub async fn many_at_once(fixture: &Fixture) -> TestResult {
    let node = unary_handler(|_, request| async move {
        tokio::task::yield_now().await;
        Ok(request)
    });
    let node = fixture.listen(node).await?;
    let calls = (0..1000).map(|number| (number, fixture.call(&node, format!("{number}"))));
    for response in join_all(calls.map(|(number, calls)| async move { (number, calls.await) })).await {
        assert_eq!(response.1?, format!("{}", response.0));
    }
    Ok(())
}

/// Checks that cancelling many requests before the server accepts them does not affect other requests on the same
/// connection. Such cancellations happen when a node is briefly slow.
pub async fn many_cancelled(fixture: &Fixture) -> TestResult {
    let started = Arc::new(Notify::new());
    let resume = Arc::new(Notify::new());
    let steps = (started.clone(), resume.clone());
    let node = unary_handler(move |_, request| {
        let (started, resume) = steps.clone();
        async move {
            if request != "patient" {
                return pending().await;
            }
            started.notify_one();
            resume.notified().await;
            Ok(request)
        }
    });
    let node = fixture.listen(node).await?;
    let cancelling = async {
        started.notified().await;
        let calls =
            (0..1000).map(|_| fixture.transport.call(&node, Service::Sites, Bytes::new(), Duration::from_millis(1)));
        let outcomes = join_all(calls).await;
        resume.notify_one();
        outcomes
    };
    let (response, outcomes) = tokio::join!(fixture.call(&node, "patient"), cancelling);
    assert_eq!(response?, "patient");
    assert!(outcomes.iter().all(|response| matches!(response, Err(RpcError::NoResponse(_)))), "{outcomes:?}");
    Ok(())
}

pub async fn killed(fixture: &Fixture) -> TestResult {
    let started = Arc::new(Notify::new());
    let handler_started = started.clone();
    let node = unary_handler(move |_, _| {
        handler_started.notify_one();
        pending()
    });
    let node = fixture.listen(node).await?;
    let killing = async {
        started.notified().await;
        fixture.kill(&node);
    };
    let (response, ()) = tokio::join!(fixture.call(&node, "?"), killing);
    assert!(matches!(response, Err(RpcError::NoResponse(_))), "{response:?}");
    let response = fixture.call(&node, "?").await;
    assert!(matches!(response, Err(RpcError::ConnectionRefused(_))), "{response:?}");
    Ok(())
}
