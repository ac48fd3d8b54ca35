//! The threads on which a cluster node runs statements, and those on which it copies, repairs and purges rows.
//!
//! Invariant: heartbeats, Raft and elections run on other threads. A statement can occupy its thread for longer than a
//! lease lasts, for example while it is bound, and would otherwise cause a failover. So can a background job.

use atoll_adapters::transport::EventLoop;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::session::STACK_BYTES;
use std::io;
use std::sync::LazyLock;
use tokio::runtime::{Builder, Handle, Runtime};

/// Like the main runtime, these last as long as the process, so commits in flight can finish while the node stops.
static STATEMENTS: LazyLock<io::Result<Runtime>> = LazyLock::new(|| start("atoll-statements"));
static BACKGROUND: LazyLock<io::Result<Runtime>> = LazyLock::new(|| start("atoll-background"));

/// The runtimes of a node, besides the one on which it is started.
pub(super) struct Runtimes {
    pub(super) statements: Handle,
    /// The runtime for background jobs that handle rows.
    pub(super) background: Handle,
    /// The thread that serves the requests of other nodes. Without it, the current runtime serves them.
    pub(super) event_loop: Option<EventLoop>,
}

impl Runtimes {
    /// Starts an event loop, and the other runtimes if necessary.
    pub(super) fn start() -> Result<Runtimes> {
        Ok(Runtimes {
            event_loop: Some(EventLoop::start("atoll-nodes")?),
            statements: handle_of(&STATEMENTS)?,
            background: handle_of(&BACKGROUND)?,
        })
    }
}

fn start(name: &str) -> io::Result<Runtime> {
    Builder::new_multi_thread().thread_name(name).thread_stack_size(STACK_BYTES).enable_all().build()
}

fn handle_of(runtime: &io::Result<Runtime>) -> Result<Handle> {
    let failed = |error| Error::new(ErrorKind::Io, format!("could not start the worker threads: {error}"));
    runtime.as_ref().map(|runtime| runtime.handle().clone()).map_err(failed)
}

/// Creates a component whose tasks run on `runtime`.
pub(super) fn create_on<T>(runtime: &Handle, create: impl FnOnce() -> T) -> T {
    let _context = runtime.enter();
    create()
}
