//! Minimizes a statement on which two servers differ, by removing parts until every remaining part is needed to
//! reproduce the difference.
//!
//! The text is cut without parsing. PostgreSQL rejects candidates that are no longer valid SQL.

use super::statement::{Dialect, Statement};
use super::{Difference, Program, ServerPair, describe_difference};
use crate::wire::{Client, Error, Reply};

/// Maximum number of candidates to try.
const MAX_ATTEMPTS: usize = 4000;

/// Minimizes the last statement of a program, unless that statement makes persistent changes.
pub fn minimize_last_statement(
    pair: &ServerPair<'_>,
    mut program: Program,
    original_difference: Difference,
) -> (Program, Difference) {
    let is_repeatable = |s: &mut Statement| s.rolled_back || s.sql.contains("SELECT");
    let Some(last) = program.statements.pop_if(is_repeatable) else { return (program, original_difference) };
    let shorter = pair.run(&program).ok().and_then(|_| shorten(pair, &last));
    let (last, description) = shorter.unwrap_or((last, original_difference.description));
    program.statements.push(last);
    (program, Difference { statement_index: original_difference.statement_index, description })
}

fn shorten(pair: &ServerPair<'_>, statement: &Statement) -> Option<(Statement, String)> {
    let mut clients = (pair.reference.connect().ok()?, pair.under_test.connect().ok()?);
    let mut attempts = 0;
    let mut try_candidate = |tokens: &[String]| {
        attempts += 1;
        // A reduced query may no longer have a deterministic order.
        let shorter = Statement { sql: join_tokens(tokens), ordered: false, ..statement.clone() };
        let (signature, results) =
            run_and_compare(&mut clients, pair.dialect, &shorter).filter(|_| attempts < MAX_ATTEMPTS)?;
        Some((signature, shorter, results))
    };
    let mut tokens = tokenize(&statement.sql);
    let (signature, mut best, mut results) = try_candidate(&tokens)?;
    loop {
        let before = tokens.len();
        for length in (1..=before).rev() {
            let mut from = 0;
            while from + length <= tokens.len() {
                let part = &tokens[from..from + length];
                // Remove either the whole part or only its first and last tokens, which are usually parentheses.
                let inside = if length > 2 { &part[1..length - 1] } else { &[] };
                let shorter = [&[][..], inside]
                    .into_iter()
                    .filter(|rest| has_balanced_parentheses(part) && has_balanced_parentheses(rest))
                    .find_map(|rest| {
                        let tokens = [&tokens[..from], rest, &tokens[from + length..]].concat();
                        try_candidate(&tokens)
                            .filter(|(k, ..)| *k == signature)
                            .map(|(_, statement, results)| (tokens, statement, results))
                    });
                match shorter {
                    Some(shorter) => (tokens, best, results) = shorter,
                    None => from += 1,
                }
            }
        }
        if tokens.len() == before {
            return Some((best, results));
        }
    }
}

/// The errors from both servers, if any. A candidate must fail in the same way as the original.
type ErrorSignature = [Option<String>; 2];

fn error_signature(result: &Result<Reply, Error>) -> Option<String> {
    match result {
        Ok(_) => None,
        Err(Error::Io(e)) => Some(e.to_string()),
        Err(Error::Sql { sqlstate, message }) => {
            Some(format!("{sqlstate} {}", message.split(' ').next().unwrap_or_default()))
        }
    }
}

fn run_and_compare(
    (reference, under_test): &mut (Client, Client),
    dialect: Dialect,
    statement: &Statement,
) -> Option<(ErrorSignature, String)> {
    let count = |word| statement.sql.matches(word).count();
    // Skip queries without columns or tables, which are valid but unrealistic.
    if count("SELECT FROM") > 0 || count("FROM") < count("SELECT") {
        return None;
    }
    let expected = statement.run(reference, Dialect::PostgreSql);
    // Skip candidates that are syntax errors, as most are, without running them on the server under test.
    if expected.as_ref().is_err_and(|e| e.sqlstate() == Some("42601")) {
        return None;
    }
    let actual = statement.run(under_test, dialect);
    if matches!(actual, Err(Error::Io(_))) {
        // The connection is lost, so every later candidate would differ too.
        return None;
    }
    let text = describe_difference(&expected, &actual, statement.ordered)?;
    Some(([error_signature(&expected), error_signature(&actual)], text))
}

fn has_balanced_parentheses(tokens: &[String]) -> bool {
    let mut depth = 0;
    tokens.iter().all(|word| {
        depth += i32::from(word == "(") - i32::from(word == ")");
        depth >= 0
    }) && depth == 0
}

fn join_tokens(tokens: &[String]) -> String {
    tokens.join(" ").replace("( ", "(").replace(" )", ")").replace(" ,", ",")
}

/// Splits SQL into tokens. An ORDER BY clause and the rest of its query form one token, so that a LIMIT is never kept
/// without its ORDER BY, which would make the result nondeterministic.
fn tokenize(sql: &str) -> Vec<String> {
    let spaced = sql.replace('(', " ( ").replace(')', " ) ").replace(',', " , ");
    let mut tokens: Vec<String> = vec![];
    let mut depth = None;
    for word in spaced.split_whitespace() {
        depth = match (word, depth) {
            ("ORDER", None) => Some(0),
            ("(", Some(d)) => Some(d + 1),
            (")", Some(0)) => None,
            (")", Some(d)) => Some(d - 1),
            (_, depth) => depth,
        };
        match tokens.last_mut() {
            Some(last) if depth.is_some() && word != "ORDER" => *last = format!("{last} {word}"),
            _ => tokens.push(word.to_owned()),
        }
    }
    tokens
}

impl ServerPair<'_> {
    /// Minimizes a failing program by removing statements, and parts of the last statement, while the difference
    /// remains. The number of runs is bounded.
    pub fn shrink(&self, program: &Program, difference: Difference) -> (Program, Difference) {
        let mut best = program.clone();
        let mut difference = difference;
        best.statements.truncate(difference.statement_index + 1);
        let mut remaining_runs = 120;
        let mut chunk = best.statements.len() / 2;
        while chunk > 0 {
            let mut from = 0;
            // Keep the last statement, which shows the difference.
            while from + chunk < best.statements.len() && remaining_runs > 0 {
                remaining_runs -= 1;
                let mut candidate = best.clone();
                candidate.statements.drain(from..from + chunk);
                match self.run(&candidate) {
                    // Ignore a new difference caused by removing a required statement, such as a `CREATE TABLE`.
                    Err(d)
                        if d.statement_index + 1 == candidate.statements.len() && !d.description.contains("42P01") =>
                    {
                        (best, difference) = (candidate, d);
                    }
                    _ => from += chunk,
                }
            }
            chunk /= 2;
        }
        if best.is_reducible { minimize_last_statement(self, best, difference) } else { (best, difference) }
    }
}
