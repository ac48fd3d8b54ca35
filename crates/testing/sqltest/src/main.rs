//! The command line of the comparisons and of the test server.
//!
//! The exit status is 0 if there is no difference, 1 if there is one, and 2 if the comparison could not run.

use atoll_sqltest::reference::Reference;
use atoll_sqltest::report::Report;
use atoll_sqltest::server::TestServer;
use atoll_sqltest::{matrix, random, syntax};
use std::error::Error;
use std::process::ExitCode;
use std::str::FromStr;
use std::{env, fs};

const USAGE: &str = "\
usage: atoll-sqltest serve PORT
       atoll-sqltest matrix ADDRESS [--filter TEXT] [--limit CASES] [--seed NUMBER]
       atoll-sqltest syntax ADDRESS FILE...
       atoll-sqltest random ADDRESS [--programs COUNT] [--seed NUMBER]
                            [--server ATOLL_ADDRESS [--set SQL] [--table-options SQL]]

ADDRESS is the IP address and port of a PostgreSQL 15 that trusts the user postgres, such as 127.0.0.1:5432.
A comparison creates a database there, and drops it at the end.

ATOLL_ADDRESS is the IP address and port of an Atoll server that trusts the user atoll. Its tables t0, t1 and t2
are dropped. Only that server runs the SET statements of --set, and CREATE TABLE with --table-options appended.";

type Result<T> = std::result::Result<T, Box<dyn Error>>;

#[allow(clippy::print_stderr, reason = "a command line tool reports its errors there")]
fn main() -> ExitCode {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    run(&arguments).unwrap_or_else(|error| {
        eprintln!("{error}");
        ExitCode::from(2)
    })
}

fn run(arguments: &[&str]) -> Result<ExitCode> {
    let report: Report = match arguments {
        ["serve", port] => {
            TestServer::start(parse(port)?)?.wait()?;
            return Ok(ExitCode::SUCCESS);
        }
        ["matrix", address, rest @ ..] => {
            let [filter, limit, seed] = options(rest, [("--filter", ""), ("--limit", "200"), ("--seed", "1")])?;
            let options = matrix::Options { filter, limit: parse(limit)?, seed: parse(seed)? };
            matrix::run(&Reference::create(parse(address)?)?, options)?
        }
        ["syntax", address, files @ ..] if !files.is_empty() => {
            let scripts = files.iter().copied().map(read_script).collect::<Result<Vec<_>>>()?;
            syntax::run(&Reference::create(parse(address)?)?, &scripts)?
        }
        ["random", address, rest @ ..] => {
            let known =
                [("--programs", "200"), ("--seed", "1"), ("--server", ""), ("--set", ""), ("--table-options", "")];
            let [programs, seed, server, settings, table_options] = options(rest, known)?;
            let programs: u64 = parse(programs)?;
            let seed: u64 = parse(seed)?;
            let seeds = seed..seed.saturating_add(programs);
            match (server, settings, table_options) {
                ("", "", "") => random::run(&Reference::create(parse(address)?)?, seeds)?,
                ("", ..) => return Err("--set and --table-options require --server".into()),
                _ => {
                    let target = random::Target { address: parse(server)?, settings, table_options };
                    random::run_on_server(&Reference::create(parse(address)?)?, target, seeds)?
                }
            }
        }
        _ => return Err(USAGE.into()),
    };
    println!("{report}");
    Ok(if report.different() == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns the value of each option, given its name and default.
fn options<'a, const N: usize>(arguments: &[&'a str], known: [(&str, &'a str); N]) -> Result<[&'a str; N]> {
    let mut values = known.map(|(_, default)| default);
    for pair in arguments.chunks(2) {
        let &[name, value] = pair else { return Err(USAGE.into()) };
        let index = known.iter().position(|(candidate, _)| *candidate == name).ok_or(USAGE)?;
        values[index] = value;
    }
    Ok(values)
}

fn parse<T: FromStr>(text: &str) -> Result<T> {
    text.parse().map_err(|_| format!("invalid argument \"{text}\"\n{USAGE}").into())
}

fn read_script(path: &str) -> Result<String> {
    let bytes = fs::read(path).map_err(|error| format!("could not read \"{path}\": {error}"))?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
