//! Answers the committer's requests. That includes releasing their locks and freeing their writes, which a large
//! transaction does on a thread of its own, so that the next round need not wait.

use super::request::Request;
use atoll_model::{Result, probes};
use std::sync::mpsc;
use std::thread::{self, JoinHandle};

/// The memory of a transaction's locks and writes from which it gets a thread.
const MIN_LARGE_BYTES: usize = 512 << 10;

/// Has at most one thread for each large transaction. Dropping it waits for them, because they keep trees open.
#[derive(Default)]
pub(super) struct Responder {
    threads: Vec<JoinHandle<()>>,
}

impl Responder {
    #[inline]
    pub(super) fn respond(&mut self, request: Request, result: Result<u64>) {
        let min_bytes = probes::threshold("store: bytes that another thread releases", 48 << 10, MIN_LARGE_BYTES);
        // Deleting files takes long too.
        let has_files = request.writes.ingestion().is_some() || request.writes.has_bulk_load();
        if request.locks.bytes() + request.writes.bytes() < min_bytes && !has_files {
            request.respond(result);
        } else {
            self.respond_on_thread(request, result);
        }
    }

    /// Frees memory or deletes files on a thread. If none can be started, `work` is only dropped.
    pub(super) fn release(&mut self, work: impl FnOnce() + Send + 'static) {
        self.threads.retain(|thread| !thread.is_finished());
        self.threads.extend(thread::Builder::new().name("atoll-release".into()).spawn(work));
    }

    #[cold]
    fn respond_on_thread(&mut self, request: Request, result: Result<u64>) {
        let (sender, receiver) = mpsc::channel::<(Request, Result<u64>)>();
        self.release(move || receiver.into_iter().for_each(|(request, result)| request.respond(result)));
        // If no thread could be started, the receiver is gone.
        if let Err(mpsc::SendError((request, result))) = sender.send((request, result)) {
            request.respond(result);
        }
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        // A panic has already been logged.
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}
