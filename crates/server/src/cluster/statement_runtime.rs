//! The threads on which a cluster node runs statements.
//!
//! Invariant: heartbeats, Raft and elections run on other threads. A statement can occupy its thread for longer than a
//! lease lasts, for example while it is bound, and would otherwise cause a failover.

use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::session::STACK_BYTES;
use std::io;
use std::sync::LazyLock;
use tokio::runtime::{Builder, Handle, Runtime};

/// Like the main runtime, it lasts as long as the process, so commits in flight can finish while the node stops.
static RUNTIME: LazyLock<io::Result<Runtime>> = LazyLock::new(|| {
    Builder::new_multi_thread().thread_name("atoll-statements").thread_stack_size(STACK_BYTES).enable_all().build()
});

/// Returns the runtime, and starts it if necessary.
pub(super) fn handle() -> Result<Handle> {
    let failed = |error| Error::new(ErrorKind::Io, format!("could not start the statement threads: {error}"));
    RUNTIME.as_ref().map(|runtime| runtime.handle().clone()).map_err(failed)
}

/// Creates a component whose tasks run on `runtime`.
pub(super) fn create_on<T>(runtime: &Handle, create: impl FnOnce() -> T) -> T {
    let _context = runtime.enter();
    create()
}
