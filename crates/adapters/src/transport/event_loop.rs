//! A dedicated thread that runs a single-threaded runtime for I/O.
//!
//! Invariant: tasks on it never run for long without yielding.

use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::session::STACK_BYTES;
use atoll_ports::task;
use std::io;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;

/// An event loop thread. Dropping this stops the thread and all of its tasks.
#[derive(Debug)]
pub struct EventLoop {
    handle: Handle,
    _running: oneshot::Sender<()>,
}

impl EventLoop {
    /// Starts the thread.
    ///
    /// # Errors
    /// `Io` if the operating system cannot create the thread or its event queue.
    pub fn start(name: &str) -> Result<Self> {
        Builder::new_current_thread()
            .enable_all()
            .build()
            .and_then(|runtime| Self::drive(name, runtime))
            .map_err(|error| Error::new(ErrorKind::Io, format!("could not start thread \"{name}\": {error}")))
    }

    /// Starts a thread that runs a single-threaded `runtime`.
    ///
    /// # Errors
    /// If the operating system cannot create the thread.
    pub fn drive(name: &str, runtime: Runtime) -> io::Result<Self> {
        let handle = runtime.handle().clone();
        let (running, dropped) = oneshot::channel::<()>();
        // The thread ends when the sender is dropped.
        std::thread::Builder::new().name(name.to_owned()).stack_size(STACK_BYTES).spawn(move || {
            task::mark_event_loop();
            drop(runtime.block_on(dropped));
        })?;
        Ok(EventLoop { handle, _running: running })
    }

    /// Returns the handle for spawning tasks on this event loop.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }
}
