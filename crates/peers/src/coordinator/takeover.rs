//! Detects that the coordinator's process has exited, so that a successor need not wait for the register's lease.
//!
//! Invariant: the register is taken over early only after every lease has ended that an older release relied on.

use super::Coordination;
use super::options::Options;
use crate::consensus::Registry;
use atoll_model::NodeId;
use atoll_protocol::Incarnation;
use atoll_protocol::election::holder::Input;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::sleep;

/// Interval between checks while a renewal of the register is overdue.
const CHECK_INTERVAL: Duration = Duration::from_millis(25);

/// Checks the coordinator whenever its renewal or confirmation is overdue, until `coordination` is dropped.
pub(super) async fn run(coordination: Weak<Coordination>, registry: Arc<dyn Registry>, options: Options, me: NodeId) {
    let takeover_wait = options.holder().takeover_wait();
    let renewal_interval = options.lease / 3;
    while coordination.strong_count() > 0 && !registry.allows_early_takeover() {
        sleep(renewal_interval).await;
    }
    sleep(takeover_wait).await;
    let silence = || coordination.upgrade().map_or(Duration::ZERO, |this| this.silence());
    while coordination.strong_count() > 0 {
        sleep(renewal_interval.saturating_sub(silence()) + CHECK_INTERVAL).await;
        let register = *registry.register().borrow();
        let is_overdue = (renewal_interval..takeover_wait).contains(&silence());
        if let Some(register) = register.filter(|register| is_overdue && register.holder.node != me)
            && registry.voters().contains(&me)
            && (has_restarted(&coordination, register.holder) || registry.has_stopped(register.holder.node).await)
            && let Some(coordination) = coordination.upgrade()
        {
            coordination.step(Input::HolderStopped(register));
        }
    }
}

/// Returns true if the holder's node runs a later process, which does not refuse connections.
fn has_restarted(coordination: &Weak<Coordination>, holder: Incarnation) -> bool {
    let views = coordination.upgrade().map(|this| this.electorate.members.views()).unwrap_or_default();
    views.iter().any(|view| view.node == holder.node && view.incarnation > holder.number)
}
