//! The coordinator's end of the members' streams.
//!
//! Invariant: only the messages on a member's latest stream take effect.

use super::state::{CoordinatorState, Phase, Queue};
use super::{ClusterCoordinator, allocate_number};
use crate::cluster::term::record::{MemberRecord, TermRecord};
use crate::cluster::term::term_ended;
use crate::cluster::term::wire::{self, MemberMessage, Resumption};
use atoll_model::{Error, ErrorKind, NodeId, Result};
use atoll_ports::task::{self, TaskScope};
use atoll_ports::transport::RpcStream;
use atoll_protocol::Incarnation;
use atoll_protocol::view::Input;
use std::sync::Arc;
use std::time::Duration;

/// Interval at which a node that waits for admission is treated as having sent a heartbeat.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(300);

/// Admits a node to the term, and serves it until its stream ends.
pub(super) async fn admit(
    coordinator: Arc<ClusterCoordinator>,
    from: NodeId,
    writer: u64,
    stream: RpcStream,
) -> Result<()> {
    if !coordinator.node()?.sites.nodes().iter().any(|member| member.node == from) {
        return Err(Error::new(ErrorKind::InvalidAuthorization, format!("node {from} is not a member of the cluster"))
            .hint("Start it with an empty data directory to join the cluster again."));
    }
    // Use a separate task, so that a recorded member enters the view even if its stream is dropped.
    let (member, queue) = task::spawn(add_member(coordinator.clone(), from, writer)).result().await?;
    let heartbeats = async {
        while !coordinator.state.lock().has_reached(member, Phase::Active) {
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
            coordinator.step(Input::Heartbeat(member));
        }
        std::future::pending().await
    };
    let member_stream = MemberStream { coordinator: coordinator.clone(), member, attempt: 0 };
    tokio::select! {
        result = member_stream.serve(stream, queue) => result,
        () = heartbeats => Ok(()),
    }
}

async fn add_member(coordinator: Arc<ClusterCoordinator>, node: NodeId, writer: u64) -> Result<(Incarnation, Queue)> {
    // Hold the lock until the incarnation is in the view, so that incarnations join in numeric order.
    let _lock = coordinator.record_lock.lock().await;
    let add = |record: &mut TermRecord, number| {
        record.members.push(MemberRecord { incarnation: Incarnation { node, number }, writer, is_lost: false });
    };
    let member = Incarnation { node, number: allocate_number(&coordinator.term, coordinator.epoch, add).await? };
    let queue = coordinator.update(|state| state.add(member, writer, Phase::Joining).connect(0));
    coordinator.step(Input::Join(member));
    Ok((member, queue))
}

/// Serves a member that has reconnected, until its stream ends.
pub(super) async fn resume(coordinator: Arc<ClusterCoordinator>, request: Resumption, stream: RpcStream) -> Result<()> {
    let member = request.member;
    let attempt = request.attempt;
    let queue = coordinator.update(|state| state.resume(request)).ok_or_else(term_ended)?;
    MemberStream { coordinator, member, attempt }.serve(stream, queue).await
}

/// Removes a member as soon as its process has exited, unless it opens a later stream than `attempt` first.
pub(super) async fn remove_if_stopped(coordinator: Arc<ClusterCoordinator>, member: Incarnation, attempt: Option<u64>) {
    let is_settled = |state: &CoordinatorState| {
        state.members.get(&member).is_none_or(|member| member.attempt != attempt || member.phase >= Phase::Lost)
    };
    tokio::select! {
        biased;
        () = coordinator.wait_until(is_settled) => {}
        () = coordinator.term.links().wait_until_stopped(member.node) => coordinator.step(Input::Left(member)),
    }
}

/// One stream of a member.
pub(super) struct MemberStream {
    pub(super) coordinator: Arc<ClusterCoordinator>,
    pub(super) member: Incarnation,
    pub(super) attempt: u64,
}

impl MemberStream {
    pub(super) async fn serve(self, stream: RpcStream, mut queue: Queue) -> Result<()> {
        let epoch = self.coordinator.term.links().epoch();
        let RpcStream { outgoing, mut incoming } = stream;
        let send_loop = async {
            while let Some(message) = queue.recv().await {
                outgoing.send(wire::encode(epoch, &message)?).await?;
            }
            Ok::<(), Error>(())
        };
        let receive_loop = async {
            while let Some(message) = incoming.next().await {
                let message = wire::decode(epoch, &message?)?;
                if let Some(input) = self.coordinator.update(|state| self.handle_message(state, message)) {
                    self.coordinator.step(input);
                }
            }
            Ok::<(), Error>(())
        };
        // Send and receive concurrently, because neither may block the other.
        tokio::select! {
            result = send_loop => result,
            result = self.coordinator.while_current(receive_loop) => result.ok_or_else(term_ended)?,
        }
    }

    /// Handles a message, and returns the resulting input for the view manager.
    fn handle_message(&self, state: &mut CoordinatorState, message: MemberMessage) -> Option<Input> {
        let from = self.member;
        let member = state.members.get_mut(&from).filter(|member| member.attempt == Some(self.attempt))?;
        match message {
            MemberMessage::RequestLock(resource, mode) => {
                state.update_locks(|locks| locks.request(from, resource, mode))
            }
            MemberMessage::ReleaseLock(resource, remaining_mode, value) => {
                state.update_locks(|locks| locks.downgrade(from, resource, remaining_mode, value));
            }
            MemberMessage::Heartbeat(_) => return Some(Input::Heartbeat(from)),
            MemberMessage::AckView(version) => return Some(Input::Acknowledged(from, version)),
            MemberMessage::Leaving => {
                member.is_leaving = true;
                state.send_view(None);
            }
            MemberMessage::Leave => {
                member.has_left = true;
                return Some(Input::Left(from));
            }
            MemberMessage::Expel(node) => {
                return state.members.keys().copied().rfind(|member| member.node == node).map(Input::Left);
            }
        }
        None
    }
}

impl Drop for MemberStream {
    fn drop(&mut self) {
        let coordinator = &self.coordinator;
        // There is no runtime while the process is exiting.
        if TaskScope::try_current().is_some() {
            coordinator.tasks.spawn(remove_if_stopped(coordinator.clone(), self.member, Some(self.attempt)));
        }
    }
}
