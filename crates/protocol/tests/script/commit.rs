//! The script adapter for [`Commit`].
//!
//! `begin 1 2:reads 3:validated 4:bare 5:log 6:ledger` lists the participants. One without a suffix wrote and can
//! prepare. `bare` cannot prepare, `log` stores the coordinator's log, and `ledger` cannot prepare but has its own
//! ledger (a table of commit decisions).

use super::{error, parse_time_step, participant, transaction};
use atoll_model::ParticipantId;
use atoll_protocol::Time;
use atoll_protocol::commit::{BranchAccess, Commit, DecisionStorage, Effect, Input, Options, Participant};

#[derive(Default)]
pub(super) struct Subject {
    now: Time,
    machine: Option<Commit>,
}

impl super::Subject for Subject {
    fn input(&mut self, line: &str) -> Result<Vec<String>, String> {
        let (verb, rest) = line.split_once(' ').unwrap_or((line, ""));
        if verb == "begin" {
            return self.begin(rest);
        }
        let machine = self.machine.as_mut().ok_or("the script must start with \"begin\"")?;
        if verb == "gid" {
            return Ok(vec![machine.gid(participant(Some(rest))?).to_string()]);
        }
        let input = match parse_time_step(line) {
            Some(pause) => {
                self.now = self.now + pause;
                Input::Tick
            }
            None => parse_input(verb, rest)?,
        };
        Ok(lines(&machine.step(self.now, input)))
    }

    fn wake_at(&self) -> Option<Time> {
        self.machine.as_ref().and_then(Commit::wake_at)
    }
}

impl Subject {
    fn begin(&mut self, words: &str) -> Result<Vec<String>, String> {
        let participants = words.split(' ').map(parse_participant).collect::<Result<Vec<_>, _>>()?;
        match Commit::begin(self.now, transaction("1-3.7")?, &participants, Options::default()) {
            Ok((machine, effects)) => {
                self.machine = Some(machine);
                Ok(lines(&effects))
            }
            Err(error) => Ok(vec![format!("refused: {error}")]),
        }
    }
}

fn lines(effects: &[Effect]) -> Vec<String> {
    effects.iter().map(Effect::to_string).collect()
}

fn parse_participant(word: &str) -> Result<Participant, String> {
    let (id, kind) = word.split_once(':').unwrap_or((word, "writes"));
    let (access, can_prepare, decision_storage) = match kind {
        "writes" => (BranchAccess::Wrote, true, DecisionStorage::Unsupported),
        "reads" => (BranchAccess::Read, true, DecisionStorage::Unsupported),
        "validated" => (BranchAccess::ValidatedRead, true, DecisionStorage::Unsupported),
        "bare" => (BranchAccess::Wrote, false, DecisionStorage::Unsupported),
        "log" => (BranchAccess::Wrote, true, DecisionStorage::Log),
        "ledger" => (BranchAccess::Wrote, false, DecisionStorage::Ledger),
        _ => return Err(format!("{word}: unknown participant kind")),
    };
    Ok(Participant { id: participant(Some(id))?, access, can_prepare, decision_storage })
}

fn parse_input(verb: &str, rest: &str) -> Result<Input, String> {
    let with_participant = |input: fn(ParticipantId) -> Input| participant(Some(rest)).map(input);
    match (verb, rest) {
        ("ended", _) => with_participant(Input::Ended),
        ("prepared", _) => with_participant(Input::Prepared),
        ("lost", _) => with_participant(Input::Lost),
        ("committed", _) => with_participant(Input::Committed),
        ("aborted", _) => with_participant(Input::Aborted),
        ("missing", _) => with_participant(Input::Missing),
        ("refused", _) => {
            let (id, reason) = rest.split_once(' ').ok_or("missing error")?;
            Ok(Input::Rejected(participant(Some(id))?, error(reason)?))
        }
        ("admitted", "") => Ok(Input::Admitted),
        ("logged", "") => Ok(Input::Logged),
        ("log", "lost") => Ok(Input::LogLost),
        ("log", "has it") => Ok(Input::LogQueried(true)),
        ("log", "has it not") => Ok(Input::LogQueried(false)),
        ("log", _) => Ok(Input::LogRejected(error(rest.strip_prefix("refused ").ok_or("unknown log input")?)?)),
        ("cancel", "") => Ok(Input::Cancel),
        _ => Err("unknown input".into()),
    }
}
