//! Cancels and terminates sessions on any node.
//!
//! Invariant: the sender's privileges are checked before a signal leaves this node.

use super::SessionAccess;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::monitor::{SessionInfo, Signal};

/// Sends a signal. Returns false if the target has ended.
///
/// # Errors
/// `InsufficientPrivilege`, or an error from contacting the target's node.
pub async fn send_signal(sender: &dyn SessionAccess, target: &SessionInfo, signal: Signal) -> Result<bool> {
    if !sender.can_signal(&target.user) {
        let message = match signal {
            Signal::Cancel => "must be a member of the role whose query is being canceled",
            Signal::Terminate => "must be a member of the role whose process is being terminated",
        };
        return Err(Error::new(ErrorKind::InsufficientPrivilege, message));
    }
    sender.monitor().signal(target, signal).await
}
