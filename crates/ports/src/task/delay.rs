//! The points at which the simulator may delay a task, as a busy machine would.

use std::pin::Pin;
use std::task::{Context, Poll};

use atoll_model::probes;
use tokio::time::{Sleep, sleep};

/// Returns a future that is ready at once, unless a [probe](atoll_model::probes) delays it. Await it only where the
/// caller may be suspended and cancelled anyway.
#[inline]
pub fn delay_point(point: &'static str) -> DelayPoint {
    DelayPoint(probes::delay(point).map(|duration| Box::pin(sleep(duration))))
}

/// The future of [`delay_point`]. It has the size of a pointer, so it does not enlarge the futures of statements.
#[derive(Debug)]
#[must_use = "a delay must be awaited"]
pub struct DelayPoint(Option<Pin<Box<Sleep>>>);

impl Future for DelayPoint {
    type Output = ();

    #[inline]
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        match &mut self.0 {
            None => Poll::Ready(()),
            Some(sleep) => sleep.as_mut().poll(cx),
        }
    }
}
