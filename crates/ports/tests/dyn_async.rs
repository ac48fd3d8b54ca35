//! Methods under `#[dyn_async]` behave like ordinary async methods.

use atoll_defects as _;
use atoll_macros::dyn_async;
use futures::FutureExt;
use std::fmt::Display;
use std::num::ParseIntError;
use std::sync::Arc;

#[dyn_async]
trait Service: Send + Sync {
    async fn parse(&self, text: &str, keep: &(dyn Fn(&str) -> bool + Sync)) -> Result<Box<dyn Display>, ParseIntError>;

    async fn hold(self: Arc<Self>, named: Arc<()>, unnamed: Arc<()>, pair: (u8, Arc<()>)) -> u8;

    async fn push(&self, mut value: u8, out: &mut Vec<u8>) {
        value += 1;
        out.push(value);
    }
}

struct Example;

#[dyn_async]
impl Service for Example {
    async fn parse(&self, text: &str, keep: &(dyn Fn(&str) -> bool + Sync)) -> Result<Box<dyn Display>, ParseIntError> {
        let trimmed = text.trim().to_owned();
        if !keep(&trimmed) {
            return Ok(Box::new("skipped"));
        }
        Ok(Box::new(trimmed.parse::<u8>()?))
    }

    async fn hold(self: Arc<Self>, _named: Arc<()>, _: Arc<()>, (first, _): (u8, Arc<()>)) -> u8 {
        std::future::pending::<()>().await;
        first
    }
}

#[test]
fn methods_borrow_coerce_and_return_early() {
    let service: &dyn Service = &Example;
    let parse = |text| service.parse(text, &|text| text != "-").now_or_never()?.ok().map(|value| value.to_string());
    assert_eq!([" 7", "-", "x"].map(parse), [Some("7".into()), Some("skipped".into()), None]);
    let mut out = vec![];
    drop(service.push(1, &mut out));
    service.push(2, &mut out).now_or_never();
    assert_eq!(out, [3], "only the future that was polled has run");
}

#[test]
fn the_future_owns_unused_arguments_until_it_is_dropped() {
    let service = Arc::new(Example);
    let argument = Arc::new(());
    let counts = || (Arc::strong_count(&service), Arc::strong_count(&argument));
    let mut future = service.clone().hold(argument.clone(), argument.clone(), (1, argument.clone()));
    assert_eq!(counts(), (2, 4));
    assert_eq!((&mut future).now_or_never(), None);
    assert_eq!(counts(), (2, 4));
    drop(future);
    assert_eq!(counts(), (1, 1));
}
