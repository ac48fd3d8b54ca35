//! Checks of streams: ordering, every way of ending, and slow readers.

use crate::fixture::{Fixture, TestResult, stream_handler, within_timeout};
use atoll_model::{Error, ErrorKind};
use atoll_ports::transport::{Incoming, MAX_MESSAGE_BYTES, RpcStream};
use bytes::Bytes;
use futures::future::{join_all, pending, try_join_all};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::mpsc;

/// Builds a numbered message. The lengths vary, so that messages cannot be confused.
fn message(number: usize) -> Bytes {
    format!("{number}{}", " ".repeat(number * 7919 % 20_000)).into()
}

/// Returns the next message, and fails if the stream ends instead.
async fn next(incoming: &mut Incoming) -> TestResult<Bytes> {
    Ok(within_timeout("a message", incoming.next())
        .await?
        .ok_or("the stream ended instead of delivering a message")??)
}

/// Returns all remaining messages and the final error, if any.
async fn drain(incoming: &mut Incoming) -> TestResult<(Vec<Bytes>, Option<Error>)> {
    let mut messages = vec![];
    while let Some(message) = within_timeout("end of stream", incoming.next()).await? {
        match message {
            Ok(message) => messages.push(message),
            Err(error) => {
                assert!(
                    within_timeout("end of stream", incoming.next()).await?.is_none(),
                    "the stream continued after an error"
                );
                return Ok((messages, Some(error)));
            }
        }
    }
    Ok((messages, None))
}

async fn echo(opening: Bytes, mut stream: RpcStream) -> Result<(), Error> {
    stream.outgoing.send(opening).await?;
    while let Some(message) = stream.incoming.next().await {
        stream.outgoing.send(message?).await?;
    }
    Ok(())
}

pub async fn order(fixture: &Fixture) -> TestResult {
    let node = fixture.listen(stream_handler(echo)).await?;
    let RpcStream { outgoing, mut incoming } = fixture.open_stream(&node, "opening").await?;
    let sending = tokio::spawn(async move {
        for number in 0..2000 {
            outgoing.send(message(number)).await?;
        }
        Ok::<_, Error>(())
    });
    assert_eq!(next(&mut incoming).await?, "opening");
    for number in 0..2000 {
        assert_eq!(next(&mut incoming).await?, message(number));
    }
    sending.await??;
    let (remaining, error) = drain(&mut incoming).await?;
    assert!(remaining.is_empty() && error.is_none(), "{remaining:?} {error:?}");
    Ok(())
}

pub async fn half_closed(fixture: &Fixture) -> TestResult {
    let node = stream_handler(|_, mut stream| async move {
        let mut received = 0;
        while let Some(message) = stream.incoming.next().await {
            received += message?.len();
        }
        for _ in 0..3 {
            stream.outgoing.send(format!("{received}").into()).await?;
        }
        Ok(())
    });
    let node = fixture.listen(node).await?;
    let RpcStream { outgoing, mut incoming } = fixture.open_stream(&node, "").await?;
    for _ in 0..100 {
        outgoing.send("four".into()).await?;
    }
    drop(outgoing);
    let (responses, error) = drain(&mut incoming).await?;
    assert!(error.is_none(), "{error:?}");
    assert_eq!(responses, ["400", "400", "400"]);
    Ok(())
}

pub async fn ended_by_the_handler(fixture: &Fixture) -> TestResult {
    let node =
        fixture.listen(stream_handler(|opening, stream| async move { stream.outgoing.send(opening).await })).await?;
    let mut stream = fixture.open_stream(&node, "all").await?;
    let (responses, error) = drain(&mut stream.incoming).await?;
    assert!(error.is_none(), "{error:?}");
    assert_eq!(responses, ["all"]);
    within_timeout("closed", stream.outgoing.closed()).await?;
    assert!(stream.outgoing.send("?".into()).await.is_err());
    Ok(())
}

pub async fn errors_are_preserved(fixture: &Fixture) -> TestResult {
    let error = || Error::new(ErrorKind::Deadlock, "no way").detail("d").hint("h");
    // The handler sends back the error with which the client ended the stream.
    let node = stream_handler(|opening, mut stream| async move {
        stream.outgoing.send(opening).await?;
        let received = stream.incoming.next().await;
        received.unwrap_or_else(|| Err(Error::internal("the stream ended without the expected error"))).map(drop)
    });
    let node = fixture.listen(node).await?;
    let mut stream = fixture.open_stream(&node, "before").await?;
    stream.outgoing.fail(error()).await?;
    let (responses, returned) = drain(&mut stream.incoming).await?;
    assert_eq!(responses, ["before"]);
    assert_eq!(format!("{:?}", returned.ok_or("no error")?), format!("{:?}", error()));
    Ok(())
}

pub async fn panics(fixture: &Fixture) -> TestResult {
    let _tolerance = atoll_defects::tolerate();
    let node = fixture.listen(stream_handler(|_, _| async { panic!("deliberate panic in a test") })).await?;
    let (_, error) = drain(&mut fixture.open_stream(&node, "").await?.incoming).await?;
    assert_eq!(error.ok_or("the stream ended without an error")?.kind(), ErrorKind::Internal);
    Ok(())
}

/// Starts a handler that reports each message, the end of its input, and the closing of its output.
async fn start_reporting_handler(fixture: &Fixture) -> TestResult<(String, mpsc::UnboundedReceiver<String>)> {
    let (report, reports) = mpsc::unbounded_channel();
    let node = stream_handler(move |_, mut stream| {
        let report = report.clone();
        async move {
            while let Some(message) = stream.incoming.next().await {
                let _ = report.send(String::from_utf8_lossy(&message?).trim_end().to_owned());
            }
            let _ = report.send("end".to_owned());
            stream.outgoing.closed().await;
            let _ = report.send("closed".to_owned());
            Ok(())
        }
    });
    Ok((fixture.listen(node).await?, reports))
}

async fn expect_report(reports: &mut mpsc::UnboundedReceiver<String>, expected: &str) -> TestResult {
    assert_eq!(within_timeout(expected, reports.recv()).await?.as_deref(), Some(expected));
    Ok(())
}

pub async fn dropped(fixture: &Fixture) -> TestResult {
    let (node, mut reports) = start_reporting_handler(fixture).await?;
    let stream = fixture.open_stream(&node, "").await?;
    for number in 0..100 {
        stream.outgoing.send(message(number)).await?;
    }
    drop(stream);
    for number in 0..100 {
        expect_report(&mut reports, &number.to_string()).await?;
    }
    expect_report(&mut reports, "end").await?;
    expect_report(&mut reports, "closed").await
}

pub async fn one_way(fixture: &Fixture) -> TestResult {
    let (node, mut reports) = start_reporting_handler(fixture).await?;
    let RpcStream { outgoing, incoming } = fixture.open_stream(&node, "").await?;
    drop(incoming);
    for number in 0..100 {
        outgoing.send(message(number)).await?;
        expect_report(&mut reports, &number.to_string()).await?;
    }
    drop(outgoing);
    expect_report(&mut reports, "end").await?;
    expect_report(&mut reports, "closed").await
}

/// Checks that a handler that only sends, as for a scan, detects that the client has dropped the stream.
pub async fn send_only_handler_notices_drop(fixture: &Fixture) -> TestResult {
    let (report, mut reports) = mpsc::unbounded_channel();
    let node = stream_handler(move |_, stream| {
        let report = report.clone();
        async move {
            drop(stream.incoming);
            while stream.outgoing.send(message(1)).await.is_ok() {}
            let _ = report.send("closed".to_owned());
            Ok(())
        }
    });
    let node = fixture.listen(node).await?;
    let mut stream = fixture.open_stream(&node, "").await?;
    for _ in 0..10 {
        next(&mut stream.incoming).await?;
    }
    drop(stream);
    expect_report(&mut reports, "closed").await
}

pub async fn large_messages(fixture: &Fixture) -> TestResult {
    let node = fixture.listen(stream_handler(echo)).await?;
    let mut stream = fixture.open_stream(&node, "").await?;
    let rejected = stream.outgoing.send(vec![0; MAX_MESSAGE_BYTES + 1].into()).await;
    assert!(matches!(&rejected, Err(error) if error.kind() == ErrorKind::ProgramLimit), "{rejected:?}");
    let large = Bytes::from(vec![7; MAX_MESSAGE_BYTES]);
    stream.outgoing.send(large.clone()).await?;
    assert_eq!(next(&mut stream.incoming).await?, "");
    assert!(next(&mut stream.incoming).await? == large);
    Ok(())
}

/// Checks that unread streams block their own senders but not other streams on the same connection.
pub async fn slow_readers(fixture: &Fixture) -> TestResult {
    const MESSAGES: usize = 200;
    const LENGTH: usize = 64 << 10;
    let sent = Arc::new(AtomicUsize::new(0));
    let counter = sent.clone();
    let node = stream_handler(move |opening, stream| {
        let sent = counter.clone();
        async move {
            if opening != "much" {
                return echo(opening, stream).await;
            }
            for number in 0..MESSAGES {
                stream.outgoing.send(vec![number as u8; LENGTH].into()).await?;
                sent.fetch_add(1, Ordering::Relaxed);
            }
            Ok(())
        }
    });
    let node = fixture.listen(node).await?;
    let mut slow = try_join_all((0..40).map(|_| fixture.open_stream(&node, "much"))).await?;
    for number in 0..200 {
        let mut other = fixture.open_stream(&node, "quick").await?;
        other.outgoing.send(message(number)).await?;
        assert_eq!(next(&mut other.incoming).await?, "quick");
        assert_eq!(next(&mut other.incoming).await?, message(number));
    }
    assert!(sent.load(Ordering::Relaxed) < slow.len() * MESSAGES / 2, "the senders were not throttled");
    // The messages that were held back by flow control all arrive.
    let mut stream = slow.swap_remove(0);
    drop(slow);
    for number in 0..MESSAGES {
        assert!(next(&mut stream.incoming).await? == vec![number as u8; LENGTH], "{number}");
    }
    Ok(())
}

pub async fn many_at_once(fixture: &Fixture) -> TestResult {
    let node = fixture.listen(stream_handler(echo)).await?;
    let exchange = |number: usize| {
        let node = &node;
        async move {
            let mut stream = fixture.open_stream(node, "opening").await?;
            assert_eq!(next(&mut stream.incoming).await?, "opening");
            for offset in 0..10 {
                stream.outgoing.send(message(number + offset)).await?;
                assert_eq!(next(&mut stream.incoming).await?, message(number + offset));
            }
            TestResult::Ok(())
        }
    };
    join_all((0..300).map(exchange)).await.into_iter().collect()
}

pub async fn killed(fixture: &Fixture) -> TestResult {
    let node = stream_handler(|opening, stream| async move {
        stream.outgoing.send(opening).await?;
        pending().await
    });
    let node = fixture.listen(node).await?;
    let mut stream = fixture.open_stream(&node, "there").await?;
    assert_eq!(next(&mut stream.incoming).await?, "there");
    fixture.kill(&node);
    let (_, error) = drain(&mut stream.incoming).await?;
    assert_eq!(error.ok_or("the stream ended without an error")?.kind(), ErrorKind::SiteUnavailable);
    within_timeout("closed", stream.outgoing.closed()).await
}
