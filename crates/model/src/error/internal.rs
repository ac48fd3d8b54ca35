//! Reports internal errors to the process's observer.
//!
//! Invariant: an internal error is reported where it is created, so a caller that retries or ignores it hides nothing.
//! An error that arrives from another node has been reported there.

use super::Error;
use std::panic::Location;
use std::sync::OnceLock;

/// Receives an internal error, and the place in the source that has created it.
pub type InternalErrorObserver = fn(&Error, &'static Location<'static>);

static OBSERVER: OnceLock<InternalErrorObserver> = OnceLock::new();

/// Sets the process's observer, unless it already has one.
pub fn observe_internal_errors(observer: InternalErrorObserver) {
    OBSERVER.get_or_init(|| observer);
}

#[cold]
#[track_caller]
pub(super) fn report(error: &Error) {
    if let Some(observer) = OBSERVER.get() {
        observer(error, Location::caller());
    }
}
