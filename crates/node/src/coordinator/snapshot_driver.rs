//! Drives the state machine of consistent snapshots, and wakes the commits and readers that wait for it.

use std::collections::HashMap;

use atoll_model::ParticipantId;
use atoll_protocol::TransactionId;
use atoll_protocol::snapshot::{Effect, Input, Options, ReaderId, SnapshotCoordinator};
use tokio::sync::mpsc::UnboundedSender;

use super::ledger::CommitLedger;
use crate::cluster::term::ReadInstruction;

/// The snapshot state machine, and the channels of the commits and readers that wait on it.
pub(super) struct SnapshotDriver {
    pub(super) snapshots: SnapshotCoordinator,
    pub(super) ledger: CommitLedger,
    pub(super) commits: HashMap<TransactionId, UnboundedSender<()>>,
    pub(super) readers: HashMap<ReaderId, UnboundedSender<ReadInstruction>>,
    pub(super) next_reader_id: u64,
}

impl SnapshotDriver {
    pub(super) fn new(options: Options, unresolved: impl IntoIterator<Item = ParticipantId>) -> Self {
        SnapshotDriver {
            snapshots: SnapshotCoordinator::new(options, unresolved),
            ledger: CommitLedger::default(),
            commits: HashMap::new(),
            readers: HashMap::new(),
            next_reader_id: 0,
        }
    }

    /// Feeds an input to the state machine and delivers its effects. Each channel holds only a few messages per commit
    /// or read attempt.
    pub(super) fn step(&mut self, now: atoll_protocol::Time, input: Input) {
        match &input {
            Input::Enter(id, participants) => self.ledger.register(*id, participants),
            Input::Applied(id, participant) => self.ledger.record_applied(*id, *participant),
            Input::Withdraw(id) => self.ledger.withdraw(*id),
            _ => {}
        }
        for effect in self.snapshots.step(now, input) {
            match effect {
                Effect::Admit(id) => {
                    self.ledger.admit(id);
                    // The receiver is missing only if the commit task panicked. The commit's window in the ledger then
                    // stays open.
                    if let Some(commit) = self.commits.remove(&id) {
                        let _ = commit.send(());
                    }
                }
                Effect::Open { reader, .. } => self.notify_reader(reader, ReadInstruction::Open),
                Effect::Use(reader) => self.notify_reader(reader, ReadInstruction::Use),
                Effect::Fail(reader, error) => self.notify_reader(reader, ReadInstruction::Fail(error)),
            }
        }
    }

    fn notify_reader(&self, reader: ReaderId, instruction: ReadInstruction) {
        // The reader may already have been unregistered.
        if let Some(reader) = self.readers.get(&reader) {
            let _ = reader.send(instruction);
        }
    }
}
