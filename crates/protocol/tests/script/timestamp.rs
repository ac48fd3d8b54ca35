//! The script adapter for the timestamp [`Server`] and [`Client`].
//!
//! - `begin server 1 of 3 limit 0` creates a server that reserves 100. Its inputs are `tick by 2 above 0 for 7-1.1`,
//!   `persisted 50` and `not persisted 50`.
//! - `begin client 7-1 of 3` creates a client with at most two sessions, three waiters per session and five waiters in
//!   total. Its inputs are `ask 1`, `leave 1`, `clock 7 of 0 for 7-1.1` and `lost 0 for 7-1.1`.
//! - A trailing `bare` sets every limit that accepts zero to zero.

use super::{incarnation, parse, parse_time_step};
use atoll_protocol::timestamp::{
    Client, Reply, Request, Server, ServerCount, ServerId, SessionId, WaiterId, client, server,
};
use atoll_protocol::{Backoff, Time};
use std::num::NonZeroU16;
use std::time::Duration;

#[derive(Default)]
pub(super) struct Subject {
    now: Time,
    machine: Option<Machine>,
}

enum Machine {
    Server(Server),
    Client(Client),
}

impl super::Subject for Subject {
    fn input(&mut self, line: &str) -> Result<Vec<String>, String> {
        let words: Vec<&str> = line.split(' ').collect();
        if let ["begin", rest @ ..] = words.as_slice() {
            return self.begin(rest);
        }
        let pause = parse_time_step(line);
        self.now = pause.map_or(self.now, |pause| self.now + pause);
        match self.machine.as_mut().ok_or("the script must start with \"begin\"")? {
            Machine::Server(server) => {
                let input = pause.map_or_else(|| parse_server_input(&words), |_| Ok(server::Input::Tick))?;
                Ok(server.step(self.now, input).iter().map(server::Effect::to_string).collect())
            }
            Machine::Client(client) => {
                let input = pause.map_or_else(|| parse_client_input(&words), |_| Ok(client::Input::Tick))?;
                Ok(client.step(self.now, input).iter().map(client::Effect::to_string).collect())
            }
        }
    }

    fn wake_at(&self) -> Option<Time> {
        match self.machine.as_ref()? {
            Machine::Server(server) => server.wake_at(),
            Machine::Client(client) => client.wake_at(),
        }
    }
}

impl Subject {
    fn begin(&mut self, words: &[&str]) -> Result<Vec<String>, String> {
        let servers = |word: &&str| ServerCount::new(parse(Some(word))?).map_err(|e| e.to_string());
        let (words, zero_limits) = match words {
            [words @ .., "bare"] => (words, true),
            words => (words, false),
        };
        match words {
            ["server", id, "of", number, "limit", limit] => {
                let (reserve, max_waiting) = if zero_limits { (0, 0) } else { (100, 2) };
                let options = server::Options { reserve, max_waiting, ..server::Options::default() };
                let id = ServerId(parse(Some(id))?);
                let limit = parse(Some(limit))?;
                let (server, effects) = Server::open(self.now, servers(number)?, id, limit, options);
                self.machine = Some(Machine::Server(server));
                Ok(effects.iter().map(server::Effect::to_string).collect())
            }
            ["client", incarnation_text, "of", number] => {
                let (max_sessions, max_waiters) = if zero_limits { (0, 0) } else { (2, 5) };
                let options = client::Options {
                    timeout: Duration::from_secs(5),
                    request_timeout: Duration::from_millis(100),
                    retry: Backoff { initial_delay: Duration::from_millis(50), max_delay: Duration::from_secs(3) },
                    max_sessions,
                    max_waiters_per_session: NonZeroU16::new(3).ok_or("3 is not zero")?,
                    max_waiters,
                };
                self.machine =
                    Some(Machine::Client(Client::new(incarnation(incarnation_text)?, servers(number)?, options)));
                Ok(vec![])
            }
            _ => Err("expected \"begin server ID of N limit L\" or \"begin client INCARNATION of N\"".into()),
        }
    }
}

fn parse_server_input(words: &[&str]) -> Result<server::Input, String> {
    match words {
        ["tick", "by", count, "above", above, "for", id] => {
            let count = parse(Some(count))?;
            let above = parse(Some(above))?;
            Ok(server::Input::Request(Request { session: session(id)?, above, count }))
        }
        ["persisted", limit] => Ok(server::Input::Persisted(parse(Some(limit))?)),
        ["not", "persisted", limit] => Ok(server::Input::NotPersisted(parse(Some(limit))?)),
        _ => Err("unknown server input".into()),
    }
}

fn parse_client_input(words: &[&str]) -> Result<client::Input, String> {
    match words {
        ["ask", waiter] => Ok(client::Input::Request(WaiterId(parse(Some(waiter))?))),
        ["leave", waiter] => Ok(client::Input::Cancel(WaiterId(parse(Some(waiter))?))),
        ["clock", clock, "of", from, "for", id] => {
            let clock = parse(Some(clock))?;
            let server = ServerId(parse(Some(from))?);
            Ok(client::Input::Reply(Reply { session: session(id)?, server, clock }))
        }
        ["lost", from, "for", id] => Ok(client::Input::Lost(ServerId(parse(Some(from))?), session(id)?)),
        _ => Err("unknown client input".into()),
    }
}

/// Parses a session ID such as `7-1.3`, the third session of incarnation `7-1`.
fn session(word: &str) -> Result<SessionId, String> {
    let (incarnation_text, number) = word.split_once('.').ok_or("expected node-incarnation.number")?;
    Ok(SessionId { client: incarnation(incarnation_text)?, number: parse(Some(number))? })
}
