//! Human-readable text for nominations and effects.

use super::holder::{Effect, Proposal, Register};
use super::nomination::{Nomination, Outcome, Policy, Position, Score};
use std::fmt;

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Policy::Raft => "raft",
            Policy::Bully => "bully",
            Policy::Seer => "seer",
        })
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.epoch, self.index)
    }
}

impl fmt::Display for Score {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Score::Timeout(timeout) => write!(f, "timeout {timeout:?}"),
            Score::Id(node) => write!(f, "id {node}"),
            Score::Delay { commit, crashes } => write!(f, "commits after {commit:?}, crashes add {crashes:?}"),
            Score::NotAlive(state) => write!(f, "is {state}"),
            Score::OutOfDate { latest } => write!(f, "is out of date: the latest log position is {latest}"),
            Score::Excluded => f.write_str("was nominated but did not take over"),
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Outcome::Nominated(node) => write!(f, "{node} is nominated"),
            Outcome::IncumbentRetained(node) => write!(f, "{node} keeps the role"),
            Outcome::NoQuorum { alive, quorum } => write!(f, "no quorum: {alive} alive, {quorum} needed"),
            Outcome::NoEligibleCandidate => f.write_str("no eligible candidate"),
        }
    }
}

impl fmt::Display for Nomination {
    /// Writes the outcome, followed by one line per candidate.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.policy, self.outcome)?;
        self.candidates.iter().try_for_each(|candidate| write!(f, "\n{}: {}", candidate.node, candidate.score))
    }
}

impl fmt::Display for Register {
    /// Writes `epoch 2.5 of 1-3 by 2-1`: the epoch and renewal, the holder's node and incarnation, and the proposer if
    /// it is not the holder.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Register { epoch, holder, renewal, proposed_by } = self;
        write!(f, "epoch {epoch}.{renewal} of {}-{}", holder.node, holder.number)?;
        if holder != proposed_by {
            write!(f, " by {}-{}", proposed_by.node, proposed_by.number)?;
        }
        Ok(())
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.expected {
            Some(expected) => write!(f, "{} in place of {expected}", self.value),
            None => write!(f, "{} as the initial value", self.value),
        }
    }
}

impl fmt::Display for Effect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Effect::Propose(proposal) => write!(f, "propose {proposal}"),
            Effect::Begin { epoch } => write!(f, "begin epoch {epoch}"),
            Effect::Stop { epoch } => write!(f, "stop epoch {epoch}"),
            Effect::Nominate { request_id, excluded } if excluded.is_empty() => {
                write!(f, "request {request_id}: nominate")
            }
            Effect::Nominate { request_id, excluded } => {
                let excluded: Vec<String> = excluded.iter().map(ToString::to_string).collect();
                write!(f, "request {request_id}: nominate without {}", excluded.join(", "))
            }
            Effect::CatchUp(successor) => write!(f, "catch up {}-{}", successor.node, successor.number),
            Effect::HandOverFailed(successor) => write!(f, "{}-{} did not catch up", successor.node, successor.number),
        }
    }
}
