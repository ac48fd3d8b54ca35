//! Notifications to systemd for a service of `Type=notify`. Nothing is sent without `NOTIFY_SOCKET`.
//!
//! Invariant: a server is ready as soon as it has recovered its data and opened its listeners. Readiness does not wait
//! for other nodes, because operators start them one at a time. The status line shows what a node is waiting for.

use std::net::SocketAddr;
use std::time::Duration;

use atoll_front::{Availability, Unavailable};
use sd_notify::NotifyState;
use tokio::sync::watch;

/// The variable that names systemd's socket. Remove it from the environment of a child server, which would otherwise
/// report its own state as that of the service.
pub const NOTIFY_SOCKET: &str = "NOTIFY_SOCKET";

/// The time allowed for closing the store and flushing the log after the grace period.
const STOP_MARGIN: Duration = Duration::from_secs(30);

/// Reports that the server is starting.
pub fn starting() {
    notify(&[NotifyState::Status("Starting: opening and recovering the data directory")]);
}

/// Reports readiness, and then keeps the status line current until the future is dropped.
pub async fn serving(sql_addr: SocketAddr, mut availability: watch::Receiver<Availability>) -> ! {
    let mut reported = status(sql_addr, &availability.borrow_and_update());
    notify(&[NotifyState::Ready, NotifyState::Status(&reported)]);
    while availability.changed().await.is_ok() {
        let current = status(sql_addr, &availability.borrow_and_update());
        if current != reported {
            notify(&[NotifyState::Status(&current)]);
            reported = current;
        }
    }
    // The availability of a standalone server never changes.
    std::future::pending().await
}

/// Reports that the server is stopping, and extends systemd's timeout to cover the grace period.
pub fn stopping(grace: Duration) {
    // `NotifyState::ExtendTimeoutUsec` is limited to 71 minutes.
    let extension = format!("EXTEND_TIMEOUT_USEC={}", grace.saturating_add(STOP_MARGIN).as_micros());
    notify(&[NotifyState::Stopping, NotifyState::Status("Stopping"), NotifyState::Custom(&extension)]);
}

/// Returns the line that `systemctl status` shows for a running server.
fn status(sql_addr: SocketAddr, availability: &Availability) -> String {
    match availability {
        Ok(_) => format!("Accepting connections at {sql_addr}"),
        Err(Unavailable::Temporary(error) | Unavailable::Indefinite(error)) => {
            let hint = error.hint_text().map(|hint| format!(". {hint}")).unwrap_or_default();
            // A line break would start another field of the notification.
            format!("Unavailable: {}{hint}", error.message()).replace(char::is_control, " ")
        }
    }
}

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "could not notify the service manager");
    }
}

#[cfg(test)]
mod tests {
    use atoll_model::{Error, ErrorKind};

    use super::*;

    #[test]
    fn the_status_is_one_line_with_reason_and_hint() {
        let error = Error::new(ErrorKind::CannotConnectNow, "node 2\nis down").hint("Start it.");
        let line = status(SocketAddr::from(([127, 0, 0, 1], 5433)), &Err(Unavailable::Indefinite(error)));
        assert_eq!(line, "Unavailable: node 2 is down. Start it.");
    }
}
