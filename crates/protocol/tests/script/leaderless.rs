//! The script adapter for the decisions of the leaderless replica at site 1. A clock is written as `1:5,2:7`, or `-` if
//! it is empty.
//!
//! - `own ROLE CLOCK [floor CLOCK] [horizon CLOCK] [log CLOCK]` sets the replica's state, and `place PLACE` its status
//!   in the catalog.
//! - `heard SITE PLACE ROLE CLOCK …` sets both for a peer. A trailing `unfollowed` means that the topology does not
//!   allow pulling from it.
//! - `next` prints the next action, and `forget TIME` prints what may be garbage-collected.
//! - `write QUORUM COPIES [SPARE]` starts a write. In `2,!3`, site 3 is down. `has SITE` and `fails SITE` are the
//!   responses.

use super::parse;
use atoll_model::SiteId;
use atoll_model::leaderless::{Asked, Clock, Role, Standing};
use atoll_protocol::Time;
use atoll_protocol::leaderless::{Acks, Floor, Next, Other, Place, next};

const OWN: SiteId = SiteId(1);

#[derive(Default)]
pub(super) struct Subject {
    own: Standing,
    place: Option<Place>,
    others: Vec<Other>,
    floor: Floor,
    acks: Option<Acks>,
}

impl super::Subject for Subject {
    fn input(&mut self, line: &str) -> Result<Vec<String>, String> {
        let words: Vec<&str> = line.split(' ').collect();
        match words.as_slice() {
            ["own", rest @ ..] => self.own = standing(rest)?,
            ["place", word] => self.place = Some(place(word)?),
            ["heard", other, meant, rest @ ..] => {
                let (site, followed) = (site(other)?, rest.strip_suffix(&["unfollowed"]));
                let standing = Some(standing(followed.unwrap_or(rest))?);
                self.others.retain(|other| other.site != site);
                self.others.push(Other { site, place: place(meant)?, standing, is_followed: followed.is_none() });
            }
            ["next"] => return Ok(vec![self.next()]),
            ["forget", time] => {
                let forget = self.floor.step(OWN, &self.own, parse(Some(time))?, &self.others);
                let deletions =
                    forget.deletions.map(|(until, floor)| format!("tombstones until {until}, floor {}", text(&floor)));
                return Ok([format!("log up to {}", text(&forget.log))].into_iter().chain(deletions).collect());
            }
            ["write", quorum, copies, spare @ ..] => {
                let copy = |word: &str| Ok((site(word.trim_start_matches('!'))?, !word.starts_with('!')));
                let copies = copies.split(',').map(copy).collect::<Result<Vec<_>, String>>()?;
                let spare = spare.iter().map(|word| site(word)).collect::<Result<_, _>>()?;
                let acks = self.acks.insert(Acks::new(parse(Some(quorum))?, OWN, &copies, spare));
                return Ok(acks
                    .asked()
                    .iter()
                    .map(|(site, stands_in)| ask(*site, *stands_in))
                    .chain(outcome(acks))
                    .collect());
            }
            [answer @ ("has" | "fails"), other] => {
                let acks = self.acks.as_mut().ok_or("no write is in progress")?;
                let asked = acks.answered(site(other)?, *answer == "has").map(|site| ask(site, true));
                return Ok(asked.into_iter().chain(outcome(acks)).collect());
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
        match next(OWN, self.place.unwrap_or(Place::Serving), &self.own, &self.others) {
            Some(Next::Ask(site, Asked::Since(clock))) => format!("ask {site} for all since {}", text(&clock)),
            Some(Next::Ask(site, Asked::Everything)) => format!("ask {site} for everything"),
            Some(Next::Ask(site, Asked::Log)) => format!("ask {site} for log"),
            Some(Next::Void) => "void".into(),
            Some(Next::Discard) => "discard".into(),
            None => "nothing".into(),
        }
    }
}

fn ask(site: SiteId, stands_in: bool) -> String {
    format!("ask {site}{}", if stands_in { " to stand in" } else { "" })
}

fn outcome(acks: &Acks) -> Option<String> {
    let (natural, hinted) = acks.achieved();
    match (acks.is_met(), acks.can_be_met()) {
        (true, _) => Some(format!("met: natural={} hinted={}", natural.len(), hinted.len())),
        (false, false) => Some("cannot be met".into()),
        (false, true) => None,
    }
}

fn site(word: &str) -> Result<SiteId, String> {
    parse(Some(word)).map(SiteId)
}

fn place(word: &str) -> Result<Place, String> {
    let places = [("serving", Place::Serving), ("joining", Place::Joining), ("outside", Place::Outside)];
    places
        .into_iter()
        .find_map(|(name, status)| name.eq_ignore_ascii_case(word).then_some(status))
        .ok_or_else(|| "invalid allocation status".into())
}

fn standing(words: &[&str]) -> Result<Standing, String> {
    let [role, own, rest @ ..] = words else { return Err("expected a role and a clock".into()) };
    let roles =
        [("untouched", Role::Untouched), ("whole", Role::Whole), ("standin", Role::StandIn), ("void", Role::Void)];
    let role = roles
        .into_iter()
        .find_map(|(name, value)| name.eq_ignore_ascii_case(role).then_some(value))
        .ok_or("invalid role")?;
    let named =
        |name: &str, otherwise| clock(rest.chunks(2).find(|pair| pair[0] == name).map_or(otherwise, |pair| pair[1]));
    let (floor, horizon, logged_since) = (named("floor", "-")?, named("horizon", own)?, named("log", "-")?);
    Ok(Standing { role, clock: clock(own)?, horizon, logged_since, floor, ..Standing::default() })
}

fn clock(word: &str) -> Result<Clock, String> {
    let position = |part: &str| {
        let (origin, position) = part.split_once(':').ok_or("site:position")?;
        Ok((site(origin)?, parse(Some(position))?))
    };
    word.split(',').filter(|part| *part != "-").map(position).collect()
}

fn text(clock: &Clock) -> String {
    let positions: Vec<String> = clock.iter().map(|(site, position)| format!("{site}:{position}")).collect();
    if positions.is_empty() { "-".into() } else { positions.join(",") }
}
