//! Checks of streams: ordering, every way of ending, and slow readers.

use crate::world::{TestResult, World, holding, soon};
use atoll_model::{Error, ErrorKind};
use atoll_ports::transport::{Conversation, Incoming, MAX_MESSAGE};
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
    Ok(soon("a message", incoming.next()).await?.ok_or("the stream ended instead of delivering a message")??)
}

/// Returns all remaining messages and the final error, if any.
async fn rest(incoming: &mut Incoming) -> TestResult<(Vec<Bytes>, Option<Error>)> {
    let mut messages = vec![];
    while let Some(message) = soon("end of stream", incoming.next()).await? {
        match message {
            Ok(message) => messages.push(message),
            Err(error) => {
                assert!(soon("end of stream", incoming.next()).await?.is_none(), "the stream continued after an error");
                return Ok((messages, Some(error)));
            }
        }
    }
    Ok((messages, None))
}

async fn echo(opening: Bytes, mut conversation: Conversation) -> Result<(), Error> {
    conversation.outgoing.send(opening).await?;
    while let Some(message) = conversation.incoming.next().await {
        conversation.outgoing.send(message?).await?;
    }
    Ok(())
}

pub async fn order(world: &World) -> TestResult {
    let node = world.listen(holding(echo)).await?;
    let Conversation { outgoing, mut incoming } = world.converse(&node, "opening").await?;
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
    let (more, error) = rest(&mut incoming).await?;
    assert!(more.is_empty() && error.is_none(), "{more:?} {error:?}");
    Ok(())
}

pub async fn half_closed(world: &World) -> TestResult {
    let node = holding(|_, mut conversation| async move {
        let mut heard = 0;
        while let Some(message) = conversation.incoming.next().await {
            heard += message?.len();
        }
        for _ in 0..3 {
            conversation.outgoing.send(format!("{heard}").into()).await?;
        }
        Ok(())
    });
    let node = world.listen(node).await?;
    let Conversation { outgoing, mut incoming } = world.converse(&node, "").await?;
    for _ in 0..100 {
        outgoing.send("four".into()).await?;
    }
    drop(outgoing);
    let (answers, error) = rest(&mut incoming).await?;
    assert!(error.is_none(), "{error:?}");
    assert_eq!(answers, ["400", "400", "400"]);
    Ok(())
}

pub async fn ended_by_the_answerer(world: &World) -> TestResult {
    let node =
        world.listen(holding(|opening, conversation| async move { conversation.outgoing.send(opening).await })).await?;
    let mut conversation = world.converse(&node, "all").await?;
    let (answers, error) = rest(&mut conversation.incoming).await?;
    assert!(error.is_none(), "{error:?}");
    assert_eq!(answers, ["all"]);
    soon("closed", conversation.outgoing.closed()).await?;
    assert!(conversation.outgoing.send("?".into()).await.is_err());
    Ok(())
}

pub async fn errors_as_they_were(world: &World) -> TestResult {
    let error = || Error::new(ErrorKind::Deadlock, "no way").detail("d").hint("h");
    // The handler sends back the error with which the client ended the stream.
    let node = holding(|opening, mut conversation| async move {
        conversation.outgoing.send(opening).await?;
        let heard = conversation.incoming.next().await;
        heard.unwrap_or_else(|| Err(Error::internal("the stream ended without the expected error"))).map(drop)
    });
    let node = world.listen(node).await?;
    let mut conversation = world.converse(&node, "before").await?;
    conversation.outgoing.fail(error()).await?;
    let (answers, answered) = rest(&mut conversation.incoming).await?;
    assert_eq!(answers, ["before"]);
    assert_eq!(format!("{:?}", answered.ok_or("no error")?), format!("{:?}", error()));
    Ok(())
}

pub async fn panics(world: &World) -> TestResult {
    let node = world.listen(holding(|_, _| async { panic!("deliberate panic in a test") })).await?;
    let (_, error) = rest(&mut world.converse(&node, "").await?.incoming).await?;
    assert_eq!(error.ok_or("the stream ended without an error")?.kind(), ErrorKind::Internal);
    Ok(())
}

/// Starts a handler that reports each message, the end of its input, and the closing of its output.
async fn reporting(world: &World) -> TestResult<(String, mpsc::UnboundedReceiver<String>)> {
    let (report, reports) = mpsc::unbounded_channel();
    let node = holding(move |_, mut conversation| {
        let report = report.clone();
        async move {
            while let Some(message) = conversation.incoming.next().await {
                let _ = report.send(String::from_utf8_lossy(&message?).trim_end().to_owned());
            }
            let _ = report.send("end".to_owned());
            conversation.outgoing.closed().await;
            let _ = report.send("closed".to_owned());
            Ok(())
        }
    });
    Ok((world.listen(node).await?, reports))
}

async fn reported(reports: &mut mpsc::UnboundedReceiver<String>, expected: &str) -> TestResult {
    assert_eq!(soon(expected, reports.recv()).await?.as_deref(), Some(expected));
    Ok(())
}

pub async fn dropped(world: &World) -> TestResult {
    let (node, mut reports) = reporting(world).await?;
    let conversation = world.converse(&node, "").await?;
    for number in 0..100 {
        conversation.outgoing.send(message(number)).await?;
    }
    drop(conversation);
    for number in 0..100 {
        reported(&mut reports, &number.to_string()).await?;
    }
    reported(&mut reports, "end").await?;
    reported(&mut reports, "closed").await
}

pub async fn one_way(world: &World) -> TestResult {
    let (node, mut reports) = reporting(world).await?;
    let Conversation { outgoing, incoming } = world.converse(&node, "").await?;
    drop(incoming);
    for number in 0..100 {
        outgoing.send(message(number)).await?;
        reported(&mut reports, &number.to_string()).await?;
    }
    drop(outgoing);
    reported(&mut reports, "end").await?;
    reported(&mut reports, "closed").await
}

/// Checks that a handler that only sends, as for a scan, notices when the client drops the stream.
pub async fn only_listening(world: &World) -> TestResult {
    let (report, mut reports) = mpsc::unbounded_channel();
    let node = holding(move |_, conversation| {
        let report = report.clone();
        async move {
            drop(conversation.incoming);
            while conversation.outgoing.send(message(1)).await.is_ok() {}
            let _ = report.send("closed".to_owned());
            Ok(())
        }
    });
    let node = world.listen(node).await?;
    let mut conversation = world.converse(&node, "").await?;
    for _ in 0..10 {
        next(&mut conversation.incoming).await?;
    }
    drop(conversation);
    reported(&mut reports, "closed").await
}

pub async fn large_messages(world: &World) -> TestResult {
    let node = world.listen(holding(echo)).await?;
    let mut conversation = world.converse(&node, "").await?;
    let refused = conversation.outgoing.send(vec![0; MAX_MESSAGE + 1].into()).await;
    assert!(matches!(&refused, Err(error) if error.kind() == ErrorKind::ProgramLimit), "{refused:?}");
    let large = Bytes::from(vec![7; MAX_MESSAGE]);
    conversation.outgoing.send(large.clone()).await?;
    assert_eq!(next(&mut conversation.incoming).await?, "");
    assert!(next(&mut conversation.incoming).await? == large);
    Ok(())
}

/// Checks that unread streams block their own senders but not other streams on the same connection.
pub async fn slow_readers(world: &World) -> TestResult {
    const MESSAGES: usize = 200;
    const LENGTH: usize = 64 << 10;
    let sent = Arc::new(AtomicUsize::new(0));
    let counter = sent.clone();
    let node = holding(move |opening, conversation| {
        let sent = counter.clone();
        async move {
            if opening != "much" {
                return echo(opening, conversation).await;
            }
            for number in 0..MESSAGES {
                conversation.outgoing.send(vec![number as u8; LENGTH].into()).await?;
                sent.fetch_add(1, Ordering::Relaxed);
            }
            Ok(())
        }
    });
    let node = world.listen(node).await?;
    let mut slow = try_join_all((0..40).map(|_| world.converse(&node, "much"))).await?;
    for number in 0..200 {
        let mut other = world.converse(&node, "quick").await?;
        other.outgoing.send(message(number)).await?;
        assert_eq!(next(&mut other.incoming).await?, "quick");
        assert_eq!(next(&mut other.incoming).await?, message(number));
    }
    assert!(sent.load(Ordering::Relaxed) < slow.len() * MESSAGES / 2, "the senders were not throttled");
    // No blocked message is lost.
    let mut one = slow.swap_remove(0);
    drop(slow);
    for number in 0..MESSAGES {
        assert!(next(&mut one.incoming).await? == vec![number as u8; LENGTH], "{number}");
    }
    Ok(())
}

pub async fn many_at_once(world: &World) -> TestResult {
    let node = world.listen(holding(echo)).await?;
    let talk = |number: usize| {
        let node = &node;
        async move {
            let mut conversation = world.converse(node, "opening").await?;
            assert_eq!(next(&mut conversation.incoming).await?, "opening");
            for more in 0..10 {
                conversation.outgoing.send(message(number + more)).await?;
                assert_eq!(next(&mut conversation.incoming).await?, message(number + more));
            }
            TestResult::Ok(())
        }
    };
    join_all((0..300).map(talk)).await.into_iter().collect()
}

pub async fn killed(world: &World) -> TestResult {
    let node = holding(|opening, conversation| async move {
        conversation.outgoing.send(opening).await?;
        pending().await
    });
    let node = world.listen(node).await?;
    let mut conversation = world.converse(&node, "there").await?;
    assert_eq!(next(&mut conversation.incoming).await?, "there");
    world.kill(&node);
    let (_, error) = rest(&mut conversation.incoming).await?;
    assert_eq!(error.ok_or("the stream ended without an error")?.kind(), ErrorKind::SiteUnavailable);
    soon("closed", conversation.outgoing.closed()).await
}
