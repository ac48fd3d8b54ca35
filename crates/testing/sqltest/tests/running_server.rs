//! Runs a few generated programs on a private Atoll server and a private PostgreSQL. Needs the binary `atoll`.

use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::wire::Error;
use atoll_sqltest::random::{self, Target};
use atoll_sqltest::reference::Reference;
use atoll_sqltest::report::Report;
use std::ops::Range;

fn compare(settings: &str, table_options: &str, seeds: Range<u64>) -> Result<Report, Error> {
    let postgres = PostgreSql::start();
    let atoll = Atoll::start();
    let reference = Reference::create(postgres.address())?;
    random::run_on_server(&reference, Target { address: atoll.address(), settings, table_options }, seeds)
}

#[test]
fn generated_statements_match_without_small_plans() -> Result<(), Error> {
    let seeds = if atoll_e2e::is_thorough() { 5..9 } else { 5..7 };
    let report = compare("SET atoll.small_plans = off", "WITH (fragments = 3)", seeds)?;
    assert_eq!(report.different(), 0, "{report}");
    assert!(report.same > 4 * report.skipped, "too many cases were skipped: {report}");
    Ok(())
}

#[test]
fn a_change_that_one_server_rejects_ends_only_its_program() -> Result<(), Error> {
    let report = compare("", "WITH (fragments = 0)", 1..3)?;
    assert_eq!((report.different(), report.same), (2, 0), "{report}");
    assert!(report.to_string().contains("seed 2, statement 000"), "{report}");
    Ok(())
}
