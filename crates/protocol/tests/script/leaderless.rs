//! The script adapter for the decisions of the leaderless replica at site 1. A clock is written as `1:5,2:7`, or `-` if
//! it is empty.
//!
//! - `own ROLE CLOCK [floor CLOCK] [horizon CLOCK] [log CLOCK]` sets the replica's state. `floor` is the position up to
//!   which tombstones may be purged, and `horizon` is the upper bound on the replica's changes. The log has all changes
//!   after `log`.
//! - `place STATUS` sets the replica's allocation status in the catalog.
//! - `heard SITE STATUS ROLE CLOCK …` sets the status and state of a peer. A trailing `unfollowed` means that the
//!   topology does not allow pulling from it. `damaged SITE` records that a transfer from it has met a damaged file.
//! - `next` prints the next action, and `forget TIME` prints what may be garbage-collected.
//! - `write QUORUM REPLICAS [STAND_INS]` starts a write. A stand-in is a site that may store the write for a failed
//!   replica. In `2,!3`, site 3 is down. `has SITE` and `fails SITE` are the responses.

use super::parse;
use atoll_model::SiteId;
use atoll_model::leaderless::{Clock, ReplicaProgress, ReplicaRole, TransferRequest};
use atoll_protocol::Time;
use atoll_protocol::leaderless::{Acks, AllocationStatus, GcTracker, PeerReplica, SyncAction, next_sync_action};

const LOCAL_SITE: SiteId = SiteId(1);

#[derive(Default)]
pub(super) struct Subject {
    local: ReplicaProgress,
    status: Option<AllocationStatus>,
    peers: Vec<PeerReplica>,
    gc: GcTracker,
    acks: Option<Acks>,
}

impl super::Subject for Subject {
    fn input(&mut self, line: &str) -> Result<Vec<String>, String> {
        let words: Vec<&str> = line.split(' ').collect();
        match words.as_slice() {
            ["own", rest @ ..] => self.local = parse_replica_state(rest)?,
            ["place", word] => self.status = Some(parse_status(word)?),
            ["heard", other, status, rest @ ..] => {
                let site = site(other)?;
                let followed = rest.strip_suffix(&["unfollowed"]);
                let state = Some(parse_replica_state(followed.unwrap_or(rest))?);
                self.peers.retain(|other| other.site != site);
                self.peers.push(PeerReplica {
                    site,
                    status: parse_status(status)?,
                    state,
                    can_pull_from: followed.is_none(),
                    is_damaged: false,
                });
            }
            ["damaged", other] => {
                let site = site(other)?;
                self.peers.iter_mut().find(|peer| peer.site == site).ok_or("unknown peer")?.is_damaged = true;
            }
            ["next"] => return Ok(vec![self.next()]),
            ["forget", time] => {
                let bounds = self.gc.step(LOCAL_SITE, &self.local, parse(Some(time))?, &self.peers);
                let deletions = bounds
                    .deletions
                    .map(|(until, floor)| format!("tombstones until {until}, floor {}", format_clock(&floor)));
                return Ok([format!("log up to {}", format_clock(&bounds.log))].into_iter().chain(deletions).collect());
            }
            ["write", quorum, replicas, stand_ins @ ..] => {
                let parse_replica = |word: &str| Ok((site(word.trim_start_matches('!'))?, !word.starts_with('!')));
                let replicas = replicas.split(',').map(parse_replica).collect::<Result<Vec<_>, String>>()?;
                let stand_ins = stand_ins.iter().map(|word| site(word)).collect::<Result<_, _>>()?;
                let acks = self.acks.insert(Acks::new(parse(Some(quorum))?, LOCAL_SITE, &replicas, stand_ins));
                return Ok(acks
                    .pending()
                    .iter()
                    .map(|(site, is_stand_in)| format_request(*site, *is_stand_in))
                    .chain(outcome(acks))
                    .collect());
            }
            [response @ ("has" | "fails"), other] => {
                let acks = self.acks.as_mut().ok_or("no write is in progress")?;
                let request =
                    acks.record_response(site(other)?, *response == "has").map(|site| format_request(site, true));
                return Ok(request.into_iter().chain(outcome(acks)).collect());
            }
            _ => return Err("unknown input".into()),
        }
        Ok(vec![])
    }

    fn wake_at(&self) -> Option<Time> {
        None
    }
}

impl Subject {
    fn next(&self) -> String {
        match next_sync_action(LOCAL_SITE, self.status.unwrap_or(AllocationStatus::Serving), &self.local, &self.peers) {
            Some(SyncAction::Pull(site, TransferRequest::Since(clock))) => {
                format!("ask {site} for all since {}", format_clock(&clock))
            }
            Some(SyncAction::Pull(site, TransferRequest::Everything)) => format!("ask {site} for everything"),
            Some(SyncAction::Pull(site, TransferRequest::Log)) => format!("ask {site} for log"),
            Some(SyncAction::MarkInvalid) => "void".into(),
            Some(SyncAction::Discard) => "discard".into(),
            None => "nothing".into(),
        }
    }
}

fn format_request(site: SiteId, is_stand_in: bool) -> String {
    format!("ask {site}{}", if is_stand_in { " to stand in" } else { "" })
}

fn outcome(acks: &Acks) -> Option<String> {
    let (replica_acks, stand_in_acks) = acks.acknowledged();
    match (acks.is_met(), acks.can_be_met()) {
        (true, _) => Some(format!("met: natural={} hinted={}", replica_acks.len(), stand_in_acks.len())),
        (false, false) => Some("cannot be met".into()),
        (false, true) => None,
    }
}

fn site(word: &str) -> Result<SiteId, String> {
    parse(Some(word)).map(SiteId)
}

fn parse_status(word: &str) -> Result<AllocationStatus, String> {
    let statuses = [
        ("serving", AllocationStatus::Serving),
        ("joining", AllocationStatus::Joining),
        ("outside", AllocationStatus::Unallocated),
    ];
    statuses
        .into_iter()
        .find_map(|(name, status)| name.eq_ignore_ascii_case(word).then_some(status))
        .ok_or_else(|| "invalid allocation status".into())
}

fn parse_replica_state(words: &[&str]) -> Result<ReplicaProgress, String> {
    let [role, own_clock, rest @ ..] = words else { return Err("expected a role and a clock".into()) };
    let roles = [
        ("untouched", ReplicaRole::Initial),
        ("whole", ReplicaRole::Complete),
        ("standin", ReplicaRole::StandIn),
        ("void", ReplicaRole::Invalid),
    ];
    let role = roles
        .into_iter()
        .find_map(|(name, value)| name.eq_ignore_ascii_case(role).then_some(value))
        .ok_or("invalid role")?;
    let named = |name: &str, default_text| {
        clock(rest.chunks(2).find(|pair| pair[0] == name).map_or(default_text, |pair| pair[1]))
    };
    let floor = named("floor", "-")?;
    let horizon = named("horizon", own_clock)?;
    let logged_since = named("log", "-")?;
    Ok(ReplicaProgress { role, clock: clock(own_clock)?, horizon, logged_since, floor, ..ReplicaProgress::default() })
}

fn clock(word: &str) -> Result<Clock, String> {
    let position = |part: &str| {
        let (origin, position) = part.split_once(':').ok_or("site:position")?;
        Ok((site(origin)?, parse(Some(position))?))
    };
    word.split(',').filter(|part| *part != "-").map(position).collect()
}

fn format_clock(clock: &Clock) -> String {
    let positions: Vec<String> = clock.iter().map(|(site, position)| format!("{site}:{position}")).collect();
    if positions.is_empty() { "-".into() } else { positions.join(",") }
}
