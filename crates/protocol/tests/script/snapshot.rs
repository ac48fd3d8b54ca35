//! The script adapter for [`SnapshotCoordinator`].
//!
//! `commit 7 1 2` requests the second phase of transaction 7 at participants 1 and 2. `read 1 ...` starts reader 1.
//! `begin` may list participants that recovery has not resolved yet.

use super::{parse, parse_time_step, participant, participants, transaction};
use atoll_protocol::snapshot::{Effect, Input, Options, ReaderId, SnapshotCoordinator};
use atoll_protocol::{Time, TransactionId};

#[derive(Default)]
pub(super) struct Subject {
    now: Time,
    machine: Option<SnapshotCoordinator>,
}

impl super::Subject for Subject {
    fn input(&mut self, line: &str) -> Result<Vec<String>, String> {
        let (verb, rest) = line.split_once(' ').unwrap_or((line, ""));
        if verb == "begin" {
            let unresolved = participants(rest.strip_prefix("unsettled ").unwrap_or_default())?;
            self.machine = Some(SnapshotCoordinator::new(Options::default(), unresolved));
            return Ok(vec![]);
        }
        let machine = self.machine.as_mut().ok_or("the script must start with \"begin\"")?;
        if verb == "clear" {
            return Ok(vec![machine.can_read_immediately(participant(Some(rest))?).to_string()]);
        }
        let input = match parse_time_step(line) {
            Some(pause) => {
                self.now = self.now + pause;
                Input::Tick
            }
            None => input(verb, rest)?,
        };
        Ok(machine.step(self.now, input).iter().map(Effect::to_string).collect())
    }

    fn wake_at(&self) -> Option<Time> {
        self.machine.as_ref().and_then(SnapshotCoordinator::wake_at)
    }
}

fn input(verb: &str, rest: &str) -> Result<Input, String> {
    let (first, others) = rest.split_once(' ').unwrap_or((rest, ""));
    let id = || -> Result<TransactionId, String> { transaction(&format!("1-3.{first}")) };
    let reader = || -> Result<ReaderId, String> { Ok(ReaderId(parse(Some(first))?)) };
    match verb {
        "commit" => Ok(Input::Enter(id()?, participants(others)?)),
        "applied" => Ok(Input::Applied(id()?, participant(Some(others))?)),
        "withdraw" => Ok(Input::Withdraw(id()?)),
        "overdue" => Ok(Input::Overdue(id()?)),
        "settled" => Ok(Input::Resolved(participant(Some(first))?)),
        "read" => Ok(Input::Read(reader()?, participants(others)?)),
        "opened" => Ok(Input::Opened(reader()?)),
        "leave" => Ok(Input::Leave(reader()?)),
        _ => Err("unknown input".into()),
    }
}
