//! The script adapter for the [`Membership`] of one node.
//!
//! Nodes have the addresses `n1`, `n2` and so on. `2/1.0 ping: 3 suspect 1.0` is a message from incarnation 1 of node
//! 2, with no refutations, which reports node 3 as suspect. These prefixes modify a message: `cluster b`,
//! `versions 3-4`, `at n9` (the sender's address) and `left`. `+5s` advances the time and fires all timers. `pause 5s`
//! advances the time with the node paused.

use super::{CLUSTER, incarnation, parse, parse_time_step};
use atoll_model::{ClusterId, NodeId};
use atoll_protocol::Time;
use atoll_protocol::membership::{
    Address, Body, Claim, Effect, Heartbeat, Input, Liveness, Membership, Message, NodeStats, Options, Record, Update,
    Versions, View,
};
use std::time::Duration;

#[derive(Default)]
pub(super) struct Subject {
    now: Time,
    machine: Option<Membership>,
}

impl super::Subject for Subject {
    fn input(&mut self, line: &str) -> Result<Vec<String>, String> {
        let (verb, rest) = line.split_once(' ').unwrap_or((line, ""));
        if verb == "begin" {
            let me = incarnation(rest)?;
            let options = Options::default();
            self.machine = Some(Membership::begin(self.now, options, CLUSTER, me, address(me.node), 0));
            return Ok(vec![]);
        }
        if let Some(time) = parse_time_step(line) {
            return self.advance_to(self.now + time);
        }
        let machine = self.machine.as_mut().ok_or("the script must start with \"begin\"")?;
        let node = || parse(Some(rest)).map(NodeId);
        let input = match verb {
            "view" => return Ok(view(machine, self.now)),
            "pause" => {
                self.now = self.now + parse_time_step(&format!("+{rest}")).ok_or("invalid pause duration")?;
                Input::Tick
            }
            "join" => Input::Join(rest.split(' ').map(|word| Address(word.into())).collect()),
            "leave" => Input::Leave,
            "remove" => Input::Remove(node()?),
            "absent" => Input::ConnectionRefused(node()?),
            "took" => {
                let (node, micros) = rest.split_once(' ').ok_or("expected a node and microseconds")?;
                Input::RoundTrip(NodeId(parse(Some(node))?), Duration::from_micros(parse(Some(micros))?))
            }
            "tell" => {
                Input::SetStats(NodeStats { lag: Duration::from_millis(parse(Some(rest))?), ..NodeStats::default() })
            }
            _ => Input::Received(message(line)?),
        };
        Ok(machine.step(self.now, input).iter().map(Effect::to_string).collect())
    }

    fn wake_at(&self) -> Option<Time> {
        self.machine.as_ref().and_then(Membership::wake_at)
    }
}

impl Subject {
    fn advance_to(&mut self, until: Time) -> Result<Vec<String>, String> {
        let machine = self.machine.as_mut().ok_or("the script must start with \"begin\"")?;
        let mut out = vec![];
        while let Some(wake_time) = machine.wake_at().filter(|wake_time| *wake_time <= until) {
            self.now = wake_time.max(self.now);
            out.extend(machine.step(self.now, Input::Tick).iter().map(|effect| format!("{} {effect}", self.now)));
        }
        self.now = until;
        Ok(out)
    }
}

fn view(machine: &Membership, now: Time) -> Vec<String> {
    let line = |node: View| {
        let reachability = if node.is_directly_reachable { "heard" } else { "not heard" };
        let trip = node.round_trip.map_or("unknown".into(), |trip| format!("{trip:?}"));
        format!(
            "{} is {} in run {}, {reachability}, silent for {:?} (phi {:.1}), {} crashes, up for {:?}, lag {:?}, round trip {trip}",
            node.node, node.state, node.incarnation, node.silence, node.phi, node.crashes, node.uptime, node.stats.lag
        )
    };
    machine.nodes(now).map(line).collect()
}

fn address(node: NodeId) -> Address {
    Address(format!("n{node}"))
}

fn message(line: &str) -> Result<Message, String> {
    let (head, payload) = line.split_once(": ").unwrap_or((line, ""));
    let mut words = head.split(' ');
    let mut cluster = CLUSTER;
    let mut versions = Versions { newest: 1, oldest: 1 };
    let mut sender_address = None;
    let mut left = false;
    let sender = loop {
        match words.next().ok_or("unknown input")? {
            "cluster" => {
                let word = words.next().ok_or("missing cluster ID")?;
                cluster = ClusterId(u64::from_str_radix(word, 16).map_err(|e| e.to_string())?);
            }
            "versions" => {
                let (oldest, newest) = words.next().and_then(|word| word.split_once('-')).ok_or("oldest-newest")?;
                versions = Versions { newest: parse(Some(newest))?, oldest: parse(Some(oldest))? };
            }
            "at" => sender_address = words.next().map(|word| Address(word.into())),
            "left" => left = true,
            sender => break sender,
        }
    };
    let (node, incarnation_text) = sender.split_once('/').ok_or("unknown input")?;
    let node = NodeId(parse(Some(node))?);
    let claim = Claim { left, ..claim("alive", incarnation_text)? };
    let from = Record { node, address: sender_address.unwrap_or_else(|| address(node)), claim, crashes: 0 };
    let kind = words.next();
    let mut number = || parse::<u16>(words.next().filter(|word| *word != "for").or_else(|| words.next()));
    let body = match kind {
        Some("ping" | "ack") => {
            let requested_by = if head.contains(" for ") { Some(NodeId(number()?)) } else { None };
            let gossip = payload.split(", ").filter(|word| !word.is_empty()).map(update).collect::<Result<_, _>>()?;
            let heartbeat =
                Heartbeat { uptime: Duration::from_secs(60), stats: NodeStats::default(), requested_by, gossip };
            if kind == Some("ping") { Body::Ping(heartbeat) } else { Body::Ack(heartbeat) }
        }
        Some("probe") => Body::Probe { target: NodeId(number()?) },
        Some("vouch") => Body::ProbeAck { target: NodeId(number()?), incarnation: number()?.into() },
        Some("refused") => Body::Rejected(serde_json::from_str(payload).map_err(|e| e.to_string())?),
        _ => return Err("unknown message type".into()),
    };
    Ok(Message { cluster, versions, from, body })
}

/// Parses a gossip update such as `3 suspect 1.0`.
fn update(text: &str) -> Result<Update, String> {
    let [node, state, incarnation_text] = text.split(' ').collect::<Vec<_>>()[..] else {
        return Err("expected a node, a state and an incarnation".into());
    };
    let node = NodeId(parse(Some(node))?);
    let record = Record { node, address: address(node), claim: claim(state, incarnation_text)?, crashes: 0 };
    Ok(Update { record, round_trip: None })
}

/// Parses a claim from a state such as `suspect`, and an incarnation and refutation count such as `1.0`.
fn claim(state: &str, incarnation_text: &str) -> Result<Claim, String> {
    let (incarnation_text, refutation) = incarnation_text.split_once('.').ok_or("expected incarnation.refutation")?;
    let incarnation_text = parse(Some(incarnation_text))?;
    let refutation = parse(Some(refutation))?;
    let liveness = match state {
        "suspect" => Liveness::Suspect,
        "down" => Liveness::Down,
        "alive" | "left" => Liveness::Alive,
        _ => return Err(format!("{state}: unknown state")),
    };
    Ok(Claim { incarnation: incarnation_text, left: state == "left", refutation, liveness })
}
