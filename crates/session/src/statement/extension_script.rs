//! Records that a session is running the script of an extension.
//!
//! Invariant: the record ends with the script, even if the statement is cancelled.

use atoll_model::RelationId;
use parking_lot::Mutex;

/// The extension whose script is running, if any.
#[derive(Default)]
pub(crate) struct ExtensionScript(Mutex<Option<RelationId>>);

impl ExtensionScript {
    pub(crate) fn get(&self) -> Option<RelationId> {
        *self.0.lock()
    }

    /// Starts a script, which runs until the result is dropped.
    pub(crate) fn start(&self, extension: RelationId) -> RunningScript<'_> {
        let outer = self.0.lock().replace(extension);
        assert!(outer.is_none(), "the scripts of extensions are never nested");
        RunningScript(self)
    }
}

/// Drop guard that ends a script.
pub(crate) struct RunningScript<'a>(&'a ExtensionScript);

impl Drop for RunningScript<'_> {
    fn drop(&mut self) {
        *self.0.0.lock() = None;
    }
}
