//! Adapters that expose each state machine to test scripts, with text lines as inputs and outputs.

mod commit;
mod election;
mod group;
mod leaderless;
mod membership;
mod recovery;
mod snapshot;
mod timestamp;

use atoll_model::{ClusterId, Error, ErrorKind, NodeId, ParticipantId};
use atoll_protocol::{Decision, Gid, Incarnation, Time, TransactionId};
use std::fmt::Display;
use std::str::FromStr;
use std::time::Duration;

/// A state machine that is driven by a script.
pub(crate) trait Subject {
    /// Processes one script line and returns the resulting effects as text.
    fn input(&mut self, line: &str) -> Result<Vec<String>, String>;

    /// Returns the time of the state machine's next timer.
    fn wake_at(&self) -> Option<Time>;
}

/// Creates the state machine that is named by the first word of the script's name.
pub(crate) fn subject(script: &str) -> Result<Box<dyn Subject>, String> {
    match script.split('_').next() {
        Some("commit") => Ok(Box::<commit::Subject>::default()),
        Some("election") => Ok(Box::<election::Subject>::default()),
        Some("group") => Ok(Box::<group::Subject>::default()),
        Some("leaderless") => Ok(Box::<leaderless::Subject>::default()),
        Some("membership") => Ok(Box::<membership::Subject>::default()),
        Some("recovery") => Ok(Box::<recovery::Subject>::default()),
        Some("snapshot") => Ok(Box::<snapshot::Subject>::default()),
        Some("timestamp") => Ok(Box::<timestamp::Subject>::default()),
        _ => Err(format!("{script}: unknown state machine")),
    }
}

/// Parses a time step such as `+1.5s`.
fn parse_time_step(line: &str) -> Option<Duration> {
    let seconds: f64 = line.strip_prefix('+')?.strip_suffix('s')?.parse().ok()?;
    Some(Duration::from_secs_f64(seconds))
}

fn parse<T: FromStr>(word: Option<&str>) -> Result<T, String>
where
    T::Err: Display,
{
    let word = word.ok_or("missing argument")?;
    word.parse().map_err(|e| format!("{word}: {e}"))
}

fn participant(word: Option<&str>) -> Result<ParticipantId, String> {
    parse(word).map(ParticipantId)
}

fn participants(words: &str) -> Result<Vec<ParticipantId>, String> {
    words.split([' ', ',']).filter(|word| !word.is_empty()).map(|word| participant(Some(word))).collect()
}

/// Parses an error such as `40001 could not serialize`.
fn error(text: &str) -> Result<Error, String> {
    let (state, message) = text.split_once(' ').unwrap_or((text, "refused"));
    let kind = ErrorKind::ALL.iter().find(|kind| kind.sqlstate() == state).ok_or("unknown SQLSTATE")?;
    Ok(Error::new(*kind, message.to_string()))
}

/// Parses a node ID and an incarnation number, such as `1-3`.
fn incarnation(word: &str) -> Result<Incarnation, String> {
    let (node, incarnation_text) = word.split_once('-').ok_or("expected node-incarnation")?;
    Ok(Incarnation { node: NodeId(parse(Some(node))?), number: parse(Some(incarnation_text))? })
}

/// Parses a full transaction name, or a short form such as `1-3.7` (node, incarnation and sequence number in the
/// scripts' cluster).
fn transaction(word: &str) -> Result<TransactionId, String> {
    if word.starts_with("atoll") {
        return parse(Some(word));
    }
    let (incarnation_text, sequence) = word.split_once('.').ok_or("expected node-incarnation.sequence")?;
    Ok(TransactionId {
        cluster: CLUSTER,
        coordinator: incarnation(incarnation_text)?,
        sequence: parse(Some(sequence))?,
    })
}

const CLUSTER: ClusterId = ClusterId(0xa);

/// Parses a decision such as `1-3.7:2,5` or `1-3.7:2,5@8`: the transaction, its prepared participants and, optionally,
/// the participant whose ledger (decision table) stores the decision.
fn decision(word: &str) -> Result<Decision, String> {
    let (rest, ledger) = match word.split_once('@') {
        Some((rest, ledger)) => (rest, Some(participant(Some(ledger))?)),
        None => (word, None),
    };
    let (id, prepared) = rest.split_once(':').ok_or("expected transaction:participants")?;
    Ok(Decision { transaction: transaction(id)?, prepared: participants(prepared)?, ledger, timestamp: None })
}

/// Parses a branch such as `1-3.7:2` or `1-3.7:2@8`. Returns `None` for a foreign name, which an adapter would omit
/// from its listing.
fn branch(word: &str) -> Option<Gid> {
    if let Ok(gid) = word.parse() {
        return Some(gid);
    }
    let decision = decision(word).ok()?;
    Some(decision.transaction.branch(*decision.prepared.first()?, decision.ledger))
}
