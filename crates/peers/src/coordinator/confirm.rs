//! Keeps the coordinator in its role without writing to the log, whose flushes a load can delay for seconds.
//!
//! Each node periodically asks the coordinator to *confirm* its epoch. The response postpones that node's takeover, and
//! the requests of a majority extend the coordinator's lease. The coordinator renews the register only while some node
//! gets no confirmations. Confirmations also revive a lease that has expired during a stall.
//!
//! Invariant: a coordinator confirms nothing if its disk is degraded, it cannot reach a majority, or its log is stuck.
//! It then keeps its role only if it can renew the register.

use super::electorate::{ElectionRequest, Electorate};
use super::{Coordination, Role};
use crate::wire;
use atoll_model::{NodeId, Result};
use atoll_ports::ticks;
use atoll_protocol::election::holder::{Input, Register};
use atoll_protocol::election::nomination::Position;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout};

/// The protocol version that introduced [`ElectionRequest::Confirm`].
const CONFIRM_VERSION: u8 = 4;

/// The number of requests to an overdue coordinator that responds to polls. It may first have to renew its node lease.
const LAST_ATTEMPTS: u32 = 4;

impl Coordination {
    /// Handles [`ElectionRequest::Confirm`].
    pub(super) fn confirm(&self, from: NodeId, epoch: u64, position: Position) -> bool {
        let Electorate { registry, is_degraded, .. } = &*self.electorate;
        let now = self.alarm.now();
        let kept_epoch = self.machine.lock().kept_epoch(now);
        if kept_epoch != Some(epoch) || is_degraded.load(Ordering::Relaxed) || !registry.has_node_lease() {
            return false;
        }
        let members = registry.member_ids();
        let voters = registry.voters();
        let own_position = Position { index: registry.applied_index(), ..registry.position() };
        let mut followers = self.followers.lock();
        // A removed node notices its removal only once it has no coordinator.
        if !members.contains(&from) || !followers.keeps_up(now, own_position, position, registry.is_store_busy()) {
            return false;
        }
        followers.confirmed_at.extend([(from, now), (self.incarnation.node, now)]);
        followers.confirmed_at.retain(|node, _| members.contains(node));
        let majority_since = followers.confirmed_since(&voters, voters.len().saturating_sub(1) / 2);
        self.step(Input::Followed { epoch, majority_since, all_since: followers.confirmed_since(&members, 0) });
        true
    }

    /// Asks a coordinator whose confirmations are overdue, although it runs. Returns true if it keeps its role.
    pub(super) async fn ask_again(
        coordination: &Weak<Coordination>,
        electorate: &Electorate,
        register: Register,
    ) -> bool {
        let interval = electorate.poll_timeout(register.holder.node);
        for _ in 0..LAST_ATTEMPTS {
            let next_attempt_at = Instant::now() + interval;
            if let Ok(Ok(true)) = timeout(2 * interval, ask(coordination, electorate, register)).await {
                if let Some(this) = coordination.upgrade() {
                    this.step(Input::HolderConfirmed(register.epoch));
                }
                return true;
            }
            sleep_until(next_attempt_at).await;
        }
        false
    }

    /// Returns the time since the coordinator's last renewal or confirmation.
    pub(super) fn silence(&self) -> Duration {
        let confirmed_at = self.machine.lock().confirmed_at();
        self.alarm.now().since(confirmed_at).min(self.electorate.registry.register_age())
    }
}

/// Asks for confirmations until `coordination` is dropped.
pub(super) async fn run(coordination: Weak<Coordination>, electorate: Arc<Electorate>) {
    let interval = electorate.options.lease / 3;
    let mut pause = interval;
    while coordination.strong_count() > 0 {
        ticks::pause(std::mem::replace(&mut pause, interval)).await;
        let register = *electorate.registry.register().borrow();
        let Some(register) = register.filter(|_| electorate.registry.allows_early_takeover()) else { continue };
        let response = ask(&coordination, &electorate, register).await;
        let Some(this) = coordination.upgrade() else { return };
        if matches!(response, Ok(true)) {
            this.step(Input::HolderConfirmed(register.epoch));
        } else if *this.role.borrow() != Role::Vacant {
            pause = interval / 4;
        }
    }
}

async fn ask(coordination: &Weak<Coordination>, electorate: &Electorate, register: Register) -> Result<bool> {
    let node = register.holder.node;
    let epoch = register.epoch;
    let position = electorate.registry.position();
    if node == electorate.members.me().node {
        return Ok(coordination.upgrade().is_some_and(|this| this.confirm(node, epoch, position)));
    }
    let request = wire::encode_since(CONFIRM_VERSION, &ElectionRequest::Confirm { epoch, position })?;
    wire::decode(&electorate.members.call_election(node, &request, electorate.options.lease).await?)
}
