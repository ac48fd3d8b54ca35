//! The script adapter for the [`Driver`] of a group's log.
//!
//! - `begin 2 with 1,2,3 t 1` creates the driver of epoch 2 with the stored configuration: members 1, 2 and 3, and one
//!   tolerated failure. An optional `for 1,2,4 t 1` gives the target configuration.
//! - `1,2 done` makes members respond to their last request.
//! - `1 voter 1 1 2` makes member 1 respond to a `Seal` request as a voter, and lists the epoch of each batch in its
//!   log. In `1 voter 1 1 | 2`, the first two batches are trimmed.
//! - `1 unsure 1 1` is the response of an unsure member. In `1 lost 3 unsure 1 1`, it is known to have had batch 3.
//! - `1 discarded 3 of 2 blank` is the response of a member whose rebuild began when batch 3 of epoch 2 was the bound.
//!   `bound` prints the driver's current one.
//!
//! Each member without a request in flight gets its next request immediately.

use super::parse;
use atoll_model::SiteId;
use atoll_protocol::Time;
use atoll_protocol::election::nomination::Position;
use atoll_protocol::group::{Driver, MemberLog, MemberResponse, MemberRole, QuorumConfig, Request};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct Subject {
    driver: Option<Driver>,
    members: BTreeSet<SiteId>,
    in_flight: BTreeMap<SiteId, Request>,
    /// The driver's state after the previous line, so that only changes are printed.
    status_lines: Vec<String>,
}

impl super::Subject for Subject {
    fn input(&mut self, line: &str) -> Result<Vec<String>, String> {
        let words: Vec<&str> = line.split(' ').collect();
        let mut output = vec![];
        if let ["begin", epoch, "with", members, "t", failures, target @ ..] = &words[..] {
            let stored = parse_config(members, failures)?;
            let target = if let ["for", members, "t", failures] = target {
                parse_config(members, failures)?
            } else {
                stored.clone()
            };
            let members = &stored.members | &target.members;
            let driver = Some(Driver::new(parse(Some(epoch))?, stored, target));
            *self = Subject { driver, members, ..Subject::default() };
        } else {
            output.extend(self.apply_input(&words)?);
        }
        let driver = self.driver.as_ref().ok_or("the script must start with \"begin\"")?;
        let status = status_lines(driver);
        output.extend(status.iter().filter(|line| !self.status_lines.contains(line)).cloned());
        self.status_lines = status;
        let mut requests: Vec<(Request, Vec<SiteId>)> = vec![];
        for member in &self.members {
            let Some(request) = driver.next_request(*member).filter(|_| !self.in_flight.contains_key(member)) else {
                continue;
            };
            self.in_flight.insert(*member, request.clone());
            match requests.iter_mut().find(|(existing, _)| *existing == request) {
                Some((_, members)) => members.push(*member),
                None => requests.push((request, vec![*member])),
            }
        }
        output.extend(
            requests.iter().map(|(request, members)| format!("{}: {}", list(members), format_request(request))),
        );
        Ok(output)
    }

    fn wake_at(&self) -> Option<Time> {
        None
    }
}

impl Subject {
    fn apply_input(&mut self, words: &[&str]) -> Result<Option<String>, String> {
        let driver = self.driver.as_mut().ok_or("the script must start with \"begin\"")?;
        match words {
            ["propose"] => {
                return Ok(Some(driver.propose().map_or("refused".into(), |index| format!("batch {index}"))));
            }
            ["source", index] => {
                return Ok(Some(driver.source(parse(Some(index))?).map_or("none".into(), |member| list([&member]))));
            }
            ["bound"] => return Ok(driver.commit_bound().map(|bound| format!("{} of {}", bound.index, bound.epoch))),
            ["expire", through] => driver.expire(parse(Some(through))?),
            ["survivor", member] => driver.recover_from(SiteId(parse(Some(member))?)),
            ["rebuild", member] => {
                let has_started = driver.rebuild(SiteId(parse(Some(member))?));
                return Ok((!has_started).then(|| "refused".into()));
            }
            ["stored"] => driver.mark_config_stored(),
            ["change", "to", members, "t", failures] => {
                self.members.extend(sites(members)?);
                return Ok((!driver.change_to(parse_config(members, failures)?)).then(|| "refused".into()));
            }
            [members, event @ ..] => {
                for member in sites(members)? {
                    match event {
                        ["applied", through] => driver.record_checkpoint(member, parse(Some(through))?),
                        ["differs"] => driver.mark_diverged(member),
                        ["unreachable"] => driver.handle_response(member, &Request::Seal, MemberResponse::Failed),
                        _ => {
                            let request =
                                self.in_flight.remove(&member).ok_or("the member has no request in flight")?;
                            driver.handle_response(member, &request, parse_response(&request, event)?);
                        }
                    }
                }
            }
            [] => return Err("unknown input".into()),
        }
        Ok(None)
    }
}

fn parse_response(request: &Request, words: &[&str]) -> Result<MemberResponse, String> {
    match (request, words) {
        (_, ["failed"]) => Ok(MemberResponse::Failed),
        (_, ["fenced"]) => Ok(MemberResponse::Fenced),
        (Request::Seal, ["voter", batches @ ..]) => sealed_response(MemberRole::Voter, batches),
        (Request::Seal, ["learner", batches @ ..]) => sealed_response(MemberRole::Learner, batches),
        (Request::Seal, ["unsure", batches @ ..]) => sealed_response(MemberRole::Unsure { last_lost: 0 }, batches),
        (Request::Seal, ["lost", last_lost, "unsure", batches @ ..]) => {
            sealed_response(MemberRole::Unsure { last_lost: parse(Some(last_lost))? }, batches)
        }
        (Request::Seal, ["discarded", index, "of", epoch, rest @ ..]) => {
            let mut response = parse_response(request, rest)?;
            if let MemberResponse::Sealed(log) = &mut response {
                log.discarded_through = Some(Position { epoch: parse(Some(epoch))?, index: parse(Some(index))? });
            }
            Ok(response)
        }
        (Request::Seal, ["blank"]) => sealed_response(MemberRole::Blank, &[]),
        (Request::Append { first, last }, ["has", index]) => match parse(Some(index))? {
            index if (*first..=*last).contains(&index) => Ok(MemberResponse::Appended(index)),
            _ => Err(format!("response does not match request \"{}\"", format_request(request))),
        },
        (Request::Align { .. } | Request::Trim(_) | Request::Admit | Request::Rebuild(_), ["done"]) => {
            Ok(MemberResponse::Done)
        }
        _ => Err(format!("response does not match request \"{}\"", format_request(request))),
    }
}

fn sealed_response(role: MemberRole, batches: &[&str]) -> Result<MemberResponse, String> {
    let mut log = MemberLog { role, ..MemberLog::default() };
    for batch in batches {
        if *batch == "|" {
            log.trimmed = log.last;
            continue;
        }
        let epoch = parse(Some(batch))?;
        if log.position().epoch != epoch {
            log.history = log.history.continued(0, log.last, epoch);
        }
        log.last += 1;
    }
    Ok(MemberResponse::Sealed(log))
}

fn status_lines(driver: &Driver) -> Vec<String> {
    let describe = |config: &QuorumConfig| format!("{} t {}", list(&config.members), config.failures);
    let status = [
        driver.adopted_from().map(|member| format!("adopt the log of {}", member.0)),
        (driver.committed() > 0).then(|| format!("committed {}", driver.committed())),
        (driver.committed() > 0 && !driver.has_quorum()).then(|| "no quorum".into()),
        driver.needs_batch().then(|| "joint quorum required from the next batch on".into()),
        driver.config_to_store().map(|config| format!("store {}", describe(config))),
        driver.is_terminated().then(|| "over".into()),
    ];
    status.into_iter().flatten().collect()
}

fn format_request(request: &Request) -> String {
    match request {
        Request::Seal => "seal".into(),
        Request::Align { keep, .. } => format!("align, keep {keep}"),
        Request::Append { first, last } if first == last => format!("append {first}"),
        Request::Append { first, last } => format!("append {first} to {last}"),
        Request::Trim(through) => format!("trim {through}"),
        Request::Admit => "admit".into(),
        Request::Rebuild(_) => "rebuild".into(),
    }
}

fn parse_config(members: &str, failures: &str) -> Result<QuorumConfig, String> {
    Ok(QuorumConfig { members: sites(members)?.into_iter().collect(), failures: parse(Some(failures))? })
}

fn sites(word: &str) -> Result<Vec<SiteId>, String> {
    word.split(',').map(|number| parse(Some(number)).map(SiteId)).collect()
}

fn list<'a>(members: impl IntoIterator<Item = &'a SiteId>) -> String {
    members.into_iter().map(|member| member.0.to_string()).collect::<Vec<_>>().join(",")
}
