//! Checks of unary requests.

use crate::world::{ASKING, SOON, TestResult, World, answering, echo, soon};
use atoll_model::{Error, ErrorKind};
use atoll_ports::transport::{Failure, MAX_MESSAGE, Service};
use bytes::Bytes;
use futures::future::{join_all, pending};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

pub async fn answers(world: &World) -> TestResult {
    let node = answering(|from, question| async move { Ok([&question[..], &from.0.to_be_bytes()].concat().into()) });
    let node = world.listen(node).await?;
    for question in ["", "a question"] {
        assert_eq!(world.ask(&node, question).await?, [question.as_bytes(), &ASKING.0.to_be_bytes()].concat());
    }
    Ok(())
}

pub async fn errors_as_they_were(world: &World) -> TestResult {
    let error = Error::new(ErrorKind::UniqueViolation, "zweimal, »näher« besehen")
        .detail("d".repeat(100_000))
        .hint("h")
        .constraint("t_pkey")
        .table("t")
        .position(3)
        .indeterminate();
    let expected = format!("{error:?}");
    let node = world.listen(answering(move |_, _| std::future::ready(Err(error.clone())))).await?;
    match world.ask(&node, "?").await {
        Err(Failure::Answered(error)) => assert_eq!(format!("{error:?}"), expected),
        other => return Err(format!("{other:?}").into()),
    }
    Ok(())
}

pub async fn panics(world: &World) -> TestResult {
    let node = world.listen(answering(|_, _| async { panic!("deliberate panic in a test") })).await?;
    let answer = world.ask(&node, "?").await;
    assert!(matches!(answer, Err(Failure::Lost(_))), "{answer:?}");
    Ok(())
}

pub async fn unknown_services(world: &World) -> TestResult {
    let node = world.listen(echo()).await?;
    let answer = world.way.ask(&node, Service::Transactions, Bytes::new(), SOON).await;
    assert!(matches!(&answer, Err(Failure::Answered(error)) if error.kind() == ErrorKind::NotSupported), "{answer:?}");
    let mut conversation = world.way.converse(&node, Service::Transactions, Bytes::new()).await?;
    let answer = soon("rejection", conversation.incoming.next()).await?;
    assert!(matches!(&answer, Some(Err(error)) if error.kind() == ErrorKind::NotSupported), "{answer:?}");
    Ok(())
}

pub async fn nobody_there(world: &World) -> TestResult {
    let nobody = world.nobody().await?;
    let answer = world.ask(&nobody, "?").await;
    assert!(matches!(answer, Err(Failure::Absent(_))), "{answer:?}");
    let conversation = world.way.converse(&nobody, Service::Sites, Bytes::new()).await;
    assert!(matches!(conversation, Err(Failure::Absent(_))), "{conversation:?}");
    Ok(())
}

pub async fn deadlines(world: &World) -> TestResult {
    let node = world.listen(answering(|_, _| pending())).await?;
    let asking = world.way.ask(&node, Service::Sites, Bytes::new(), Duration::from_millis(200));
    let answer = soon("request timeout", asking).await?;
    assert!(matches!(answer, Err(Failure::Lost(_))), "{answer:?}");
    Ok(())
}

pub async fn answerers_are_not_broken_off(world: &World) -> TestResult {
    let (begun, go_on, done) = (Arc::new(Notify::new()), Arc::new(Notify::new()), Arc::new(Notify::new()));
    let steps = (begun.clone(), go_on.clone(), done.clone());
    let node = answering(move |_, question| {
        let (begun, go_on, done) = steps.clone();
        async move {
            begun.notify_one();
            go_on.notified().await;
            done.notify_one();
            Ok(question)
        }
    });
    let node = world.listen(node).await?;
    tokio::select! {
        answer = world.ask(&node, "?") => return Err(format!("{answer:?}").into()),
        () = begun.notified() => {}
    }
    // The client has cancelled. Once a later request has a response, the cancellation has reached the server.
    let answer = world.way.ask(&node, Service::Transactions, Bytes::new(), SOON).await;
    assert!(matches!(answer, Err(Failure::Answered(_))), "{answer:?}");
    go_on.notify_one();
    soon("completion of the handler", done.notified()).await
}

pub async fn large_messages(world: &World) -> TestResult {
    let node = answering(|_, question| async move {
        match &question[..] {
            b"too much" => Ok(vec![0; MAX_MESSAGE + 1].into()),
            _ => Ok(question),
        }
    });
    let node = world.listen(node).await?;
    let mut question = vec![0; MAX_MESSAGE];
    question.iter_mut().step_by(4001).zip(1..).for_each(|(byte, number)| *byte = number as u8);
    let question = Bytes::from(question);
    assert!(world.ask(&node, question.clone()).await? == question);
    let refused = |error: &Error| error.kind() == ErrorKind::ProgramLimit;
    let answer = world.ask(&node, vec![0; MAX_MESSAGE + 1]).await;
    assert!(matches!(&answer, Err(Failure::Unreached(error)) if refused(error)), "{answer:?}");
    let answer = world.ask(&node, "too much").await;
    assert!(matches!(&answer, Err(Failure::Answered(error)) if refused(error)), "{answer:?}");
    Ok(())
}

pub async fn many_at_once(world: &World) -> TestResult {
    let node = answering(|_, question| async move {
        tokio::task::yield_now().await;
        Ok(question)
    });
    let node = world.listen(node).await?;
    let asked = (0..1000).map(|number| (number, world.ask(&node, format!("{number}"))));
    for answer in join_all(asked.map(|(number, asked)| async move { (number, asked.await) })).await {
        assert_eq!(answer.1?, format!("{}", answer.0));
    }
    Ok(())
}

/// Checks that many requests cancelled before the server accepts them, as happens when a node is briefly slow, do not
/// affect others on the same connection.
pub async fn many_given_up(world: &World) -> TestResult {
    let (begun, go_on) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
    let steps = (begun.clone(), go_on.clone());
    let node = answering(move |_, question| {
        let (begun, go_on) = steps.clone();
        async move {
            if question != "patient" {
                return pending().await;
            }
            begun.notify_one();
            go_on.notified().await;
            Ok(question)
        }
    });
    let node = world.listen(node).await?;
    let giving_up = async {
        begun.notified().await;
        let asked = (0..1000).map(|_| world.way.ask(&node, Service::Sites, Bytes::new(), Duration::from_millis(1)));
        let answers = join_all(asked).await;
        go_on.notify_one();
        answers
    };
    let (answer, answers) = tokio::join!(world.ask(&node, "patient"), giving_up);
    assert_eq!(answer?, "patient");
    assert!(answers.iter().all(|answer| matches!(answer, Err(Failure::Lost(_)))), "{answers:?}");
    Ok(())
}

pub async fn killed(world: &World) -> TestResult {
    let begun = Arc::new(Notify::new());
    let begins = begun.clone();
    let node = answering(move |_, _| {
        begins.notify_one();
        pending()
    });
    let node = world.listen(node).await?;
    let killing = async {
        begun.notified().await;
        world.kill(&node);
    };
    let (answer, ()) = tokio::join!(world.ask(&node, "?"), killing);
    assert!(matches!(answer, Err(Failure::Lost(_))), "{answer:?}");
    let answer = world.ask(&node, "?").await;
    assert!(matches!(answer, Err(Failure::Absent(_))), "{answer:?}");
    Ok(())
}
