//! The script adapter for nominations and for [`Holder`], together with a [`Fence`] that guards the holder's actions.
//!
//! - `candidate 2 alive at 1.7 up 1h crashes 0 apply 100us load 0 trips 1=300us,3=2ms` defines a candidate. Omitted
//!   attributes have defaults.
//! - `nominate seer quorum 2 sitting 1 without 3 random 7` makes a nomination among the candidates.
//! - `stand 200ms`, `nominated 3` and `nobody` respond to the last nomination request, or to request 1 if followed by
//!   `to 1`.
//! - `begin 1-1` creates the state machine for incarnation 1 of node 1.
//! - `applied 2.5 of 1-3 by 2-1` applies a register value, in the format that the state machine prints. `taken` applies
//!   the last proposal.
//! - `act` sends an action through the fence if the node holds an epoch. `act in 3` sends one directly to the fence, as
//!   if it had been delayed since epoch 3.
//! - `+5s` advances the time and fires all timers. `pause 5s` advances the time with the process paused.

use super::{incarnation, parse, parse_time_step};
use atoll_model::NodeId;
use atoll_protocol::Time;
use atoll_protocol::election::Fence;
use atoll_protocol::election::holder::{Effect, Holder, Input, Options, Proposal, Register};
use atoll_protocol::election::nomination::{Candidate, Nomination, NominationRequest, Position};
use atoll_protocol::membership::State;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

#[derive(Default)]
pub(super) struct Subject {
    now: Time,
    candidates: Vec<Candidate>,
    machine: Option<Holder>,
    fence: Fence,
    proposed: Option<Proposal>,
    last_request_id: u64,
}

impl super::Subject for Subject {
    fn input(&mut self, line: &str) -> Result<Vec<String>, String> {
        let (verb, rest) = line.split_once(' ').unwrap_or((line, ""));
        match verb {
            "candidate" => {
                let new_candidate = parse_candidate(rest)?;
                self.candidates.retain(|candidate| candidate.node != new_candidate.node);
                self.candidates.push(new_candidate);
                return Ok(vec![]);
            }
            "nominate" => return self.nominate(rest),
            "begin" => {
                let (me, register) = rest.split_once(" with ").unwrap_or((rest, ""));
                let register = if register.is_empty() { None } else { Some(parse_register(register)?) };
                self.machine = Some(Holder::begin(self.now, Options::default(), incarnation(me)?, register));
                return Ok(vec![]);
            }
            "act" => return self.act(rest),
            _ => {}
        }
        if let Some(time) = parse_time_step(line) {
            return self.advance_to(self.now + time);
        }
        let input = match verb {
            "pause" => {
                self.now = self.now + parse_time_step(&format!("+{rest}")).ok_or("invalid pause duration")?;
                Input::Tick
            }
            "applied" => Input::Applied(parse_register(rest)?),
            "taken" => Input::Applied(self.proposed.ok_or("nothing was proposed")?.value),
            "stand" | "nominated" | "nobody" => self.nomination_response(verb, rest)?,
            "handover" => Input::HandOver(incarnation(rest)?),
            "caught" => Input::CaughtUp(incarnation(rest)?),
            "broken" => Input::Interrupted(parse(rest.split(' ').next())?),
            _ => return Err("unknown input".into()),
        };
        self.step(input)
    }

    fn wake_at(&self) -> Option<Time> {
        self.machine.as_ref().and_then(Holder::wake_at)
    }
}

impl Subject {
    fn step(&mut self, input: Input) -> Result<Vec<String>, String> {
        let effects = self.machine.as_mut().ok_or("the script must start with \"begin\"")?.step(self.now, input);
        for effect in &effects {
            if let Effect::Propose(proposal) = effect {
                self.proposed = Some(*proposal);
            }
            if let Effect::Nominate { request_id, .. } = effect {
                self.last_request_id = *request_id;
            }
        }
        Ok(effects.iter().map(Effect::to_string).collect())
    }

    fn nomination_response(&self, verb: &str, rest: &str) -> Result<Input, String> {
        let mut words = rest.split(' ').filter(|word| !word.is_empty()).peekable();
        let argument = words.next_if(|word| *word != "to");
        let request_id = match words.next() {
            Some(_) => parse(words.next())?,
            None => self.last_request_id,
        };
        Ok(match verb {
            "stand" => {
                let candidacy_delay = Some(parse_duration(argument.ok_or("missing delay")?)?);
                Input::Nominated { request_id, nominee: Some(NodeId(1)), candidacy_delay }
            }
            "nominated" => {
                Input::Nominated { request_id, nominee: Some(NodeId(parse(argument)?)), candidacy_delay: None }
            }
            _ => Input::Nominated { request_id, nominee: None, candidacy_delay: None },
        })
    }

    fn advance_to(&mut self, until: Time) -> Result<Vec<String>, String> {
        let mut out = vec![];
        while let Some(wake_time) =
            self.machine.as_ref().and_then(Holder::wake_at).filter(|wake_time| *wake_time <= until)
        {
            self.now = wake_time.max(self.now);
            out.extend(self.step(Input::Tick)?.into_iter().map(|effect| format!("{} {effect}", self.now)));
        }
        self.now = until;
        Ok(out)
    }

    fn act(&mut self, rest: &str) -> Result<Vec<String>, String> {
        let epoch = match rest.strip_prefix("in ") {
            Some(epoch) => Some(parse(Some(epoch))?),
            None => self.machine.as_ref().ok_or("the script must start with \"begin\"")?.held_epoch(self.now),
        };
        let Some(epoch) = epoch else { return Ok(vec!["is not the holder".into()]) };
        Ok(vec![match self.fence.admit(epoch) {
            Ok(()) => format!("done in epoch {epoch}"),
            Err(fenced) => format!("refused: {fenced}"),
        }])
    }

    fn nominate(&self, rest: &str) -> Result<Vec<String>, String> {
        let mut words = rest.split(' ');
        let policy = parse(words.next())?;
        let words: Vec<&str> = words.collect();
        let value_of = |name: &str| {
            words.iter().position(|word| *word == name).and_then(|position| words.get(position + 1)).copied()
        };
        let nodes = value_of("without").unwrap_or_default().split(',').filter(|word| !word.is_empty());
        let excluded = nodes.map(|word| parse(Some(word)).map(NodeId)).collect::<Result<BTreeSet<_>, _>>()?;
        let nomination = Nomination::of(&NominationRequest {
            policy,
            candidates: &self.candidates,
            incumbent: value_of("sitting").map(|word| parse(Some(word)).map(NodeId)).transpose()?,
            excluded: &excluded,
            quorum: parse(value_of("quorum").or(Some("2")))?,
            random_seed: parse(value_of("random").or(Some("0")))?,
            timeouts: (Duration::from_millis(150), Duration::from_millis(300)),
            margin: 20,
        });
        Ok(nomination.to_string().lines().map(Into::into).collect())
    }
}

/// Parses a register value such as `2.5 of 1-3 by 2-1`.
fn parse_register(text: &str) -> Result<Register, String> {
    let (version, holder) = text.split_once(" of ").ok_or("expected epoch.renewal of node-incarnation")?;
    let (epoch, renewal) = version.split_once('.').ok_or("epoch.renewal")?;
    let (holder, proposer) = holder.split_once(" by ").unwrap_or((holder, holder));
    let epoch = parse(Some(epoch))?;
    let renewal = parse(Some(renewal))?;
    Ok(Register { epoch, holder: incarnation(holder)?, renewal, proposed_by: incarnation(proposer)? })
}

fn parse_candidate(text: &str) -> Result<Candidate, String> {
    let words: Vec<&str> = text.split(' ').collect();
    let value_of =
        |name: &str| words.iter().position(|word| *word == name).and_then(|position| words.get(position + 1)).copied();
    let (epoch, index) = value_of("at").unwrap_or("1.7").split_once('.').ok_or("epoch.index")?;
    let trip = |text: &str| -> Result<(NodeId, Duration), String> {
        let (node, trip) = text.split_once('=').ok_or("node=time")?;
        Ok((NodeId(parse(Some(node))?), parse_duration(trip)?))
    };
    let trips = value_of("trips").unwrap_or_default().split(',').filter(|word| !word.is_empty());
    Ok(Candidate {
        node: NodeId(parse(words.first().copied())?),
        state: match words.get(1).copied() {
            Some("suspect") => State::Suspect,
            Some("down") => State::Down,
            Some("left") => State::Left,
            _ => State::Alive,
        },
        position: Position { epoch: parse(Some(epoch))?, index: parse(Some(index))? },
        uptime: parse_duration(value_of("up").unwrap_or("1h"))?,
        crashes: parse(value_of("crashes").or(Some("0")))?,
        round_trips: trips.map(trip).collect::<Result<BTreeMap<_, _>, _>>()?,
        apply_time: parse_duration(value_of("apply").unwrap_or("100us"))?,
        load: parse(value_of("load").or(Some("0")))?,
    })
}

/// Parses a duration such as `300us`, `2ms`, `3s` or `1h`.
fn parse_duration(text: &str) -> Result<Duration, String> {
    let digits = text.trim_end_matches(char::is_alphabetic);
    let number: u64 = parse(Some(digits))?;
    match &text[digits.len()..] {
        "us" => Ok(Duration::from_micros(number)),
        "ms" => Ok(Duration::from_millis(number)),
        "s" => Ok(Duration::from_secs(number)),
        "h" => Ok(Duration::from_secs(number * 3600)),
        _ => Err(format!("{text}: unit must be us, ms, s or h")),
    }
}
