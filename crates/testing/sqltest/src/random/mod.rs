//! Runs generated statements on PostgreSQL and on the test database, with and without optimization.
//! [`run_on_server`] runs the same statements on an Atoll server.
//!
//! Three generators take turns: the two of the end-to-end tests, and the one in this module, which covers the rest of
//! the query language.
//!
//! Invariant: a generated statement has one correct result. It depends neither on the order in which rows are read nor
//! on which of two equal values is kept, and no run-time error depends on the plan. Some statements are invalid, and
//! then the SQLSTATE is compared. The tables have only types and values that a server stores exactly: `numeric` has a
//! declared scale, and there are no arrays, NaNs or infinities.

mod change;
mod expr;
mod from;
mod generator;
mod joins;
mod query;
mod remote;
mod window;

use crate::pair::{Pair, runnable, statement};
use crate::reference::Reference;
use crate::report::{MAX_EXAMPLES, Report, Verdict};
use crate::server::TestServer;
use atoll_e2e::diff::{Dialect, Difference, Program, ServerPair, Statement};
use atoll_e2e::wire::Error;
use generator::Generator;
use std::ops::Range;

pub use remote::{Target, run_on_server};

const STATEMENTS_PER_PROGRAM: usize = 60;
const JOINS_PER_PROGRAM: usize = 30;
const DROP_TABLES: &str = "DROP TABLE IF EXISTS t0, t1, t2";

/// Runs one program for each seed, up to its first difference. The first few differences are minimized.
///
/// # Errors
/// If a connection fails.
pub fn run(reference: &Reference, seeds: Range<u64>) -> Result<Report, Error> {
    let mut pair = Pair::new(reference, &[true, false])?;
    let mut report = Report::default();
    for seed in seeds {
        let program = program(seed);
        // The previous program may have stopped inside a transaction.
        pair.run_everywhere(&format!("ROLLBACK; {DROP_TABLES}"))?;
        for (index, statement) in program.statements.iter().enumerate() {
            let mut example = match pair.compare(statement)? {
                Verdict::Different(example) => format!("{}\n{example}", script(&program.statements[..index])),
                verdict => {
                    report.record("", verdict);
                    continue;
                }
            };
            if report.different() < MAX_EXAMPLES {
                pair.run_everywhere("ROLLBACK")?;
                example += &minimize(reference, &program, index)?;
            }
            report.record(&format!("seed {seed}"), Verdict::Different(example));
            break;
        }
    }
    Ok(report)
}

fn program(seed: u64) -> Program {
    let mut program = if seed.is_multiple_of(8) { Program::new(seed) } else { Program::name_resolution(seed) };
    // The test database has no foreign keys.
    let has_foreign_key = program.statements.iter().any(|statement| statement.sql.contains("REFERENCES"));
    if has_foreign_key || !seed.is_multiple_of(4) {
        // A program has no other constructor. This one permits the shrinker to cut parts out of a statement.
        program.statements = typed_statements(seed);
    }
    // The test database has no distribution clauses.
    program.statements.iter_mut().for_each(|statement| statement.atoll_statements = None);
    program
}

fn typed_statements(seed: u64) -> Vec<Statement> {
    let mut g = Generator::new(seed);
    let mut statements: Vec<Statement> = change::create_tables(&mut g).into_iter().map(statement).collect();
    for _ in 0..STATEMENTS_PER_PROGRAM {
        g.start_statement();
        statements.push(if g.chance(25) {
            Statement { rolled_back: true, ..statement(change::change(&mut g)) }
        } else {
            let (sql, ordered) = query::statement(&mut g);
            Statement { ordered, ..statement(sql) }
        });
    }
    for _ in 0..JOINS_PER_PROGRAM {
        g.start_statement();
        statements.push(Statement { ordered: true, ..statement(joins::query(&mut g)) });
    }
    statements
}

/// Returns true if a statement can have a lasting effect. A WITH that changes rows is always rolled back.
fn is_lasting(statement: &Statement) -> bool {
    let is_query = ["SELECT", "WITH", "("].iter().any(|start| statement.sql.starts_with(*start));
    !statement.rolled_back && !is_query
}

/// Returns the statements that have a lasting effect, as SQL.
fn script(statements: &[Statement]) -> String {
    let lasting = statements.iter().filter(|statement| is_lasting(statement));
    lasting.map(runnable).collect::<Vec<_>>().join("\n")
}

/// Returns a shorter script with a difference, or nothing if the shrinker's looser comparison finds none.
fn minimize(reference: &Reference, program: &Program, statement_index: usize) -> Result<String, Error> {
    // Without its condition, a recursive query would not end.
    if program.statements[statement_index].sql.contains("RECURSIVE") {
        return Ok(String::new());
    }
    let server = TestServer::start(0)?;
    let pair = ServerPair { reference, under_test: &server, dialect: Dialect::PostgreSql };
    let (shorter, difference) = pair.shrink(program, Difference { statement_index, description: String::new() });
    Ok(match shorter.statements.split_last() {
        Some((last, setup)) if !difference.description.is_empty() => {
            let results = difference.description.replace('\n', "\n-- ");
            format!("\n-- Minimized:\n{DROP_TABLES};\n{}\n{}\n-- {results}", script(setup), runnable(last))
        }
        _ => String::new(),
    })
}
