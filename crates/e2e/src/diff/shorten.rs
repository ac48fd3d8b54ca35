//! Minimizes a statement on which two servers differ, by removing parts until every remaining part is needed.
//!
//! The text is cut without parsing. PostgreSQL rejects candidates that are no longer valid SQL.

use super::{Dialect, Difference, Pair, Program, Statement, difference};
use crate::wire::{Client, Error, Reply};

/// Maximum number of candidates to try.
const MAX_ATTEMPTS: usize = 4000;

/// Minimizes the last statement of a program, unless that statement makes persistent changes.
pub fn last_statement(pair: &Pair<'_>, mut program: Program, found: Difference) -> (Program, Difference) {
    let is_repeatable = |s: &mut Statement| s.rolled_back || s.sql.contains("SELECT");
    let Some(last) = program.statements.pop_if(is_repeatable) else { return (program, found) };
    let shorter = pair.run(&program).ok().and_then(|_| shorten(pair, &last));
    let (last, text) = shorter.unwrap_or((last, found.text));
    program.statements.push(last);
    (program, Difference { at: found.at, text })
}

fn shorten(pair: &Pair<'_>, statement: &Statement) -> Option<(Statement, String)> {
    let mut clients = (pair.original.connect().ok()?, pair.tested.connect().ok()?);
    let mut attempts = 0;
    let mut try_candidate = |words: &[String]| {
        attempts += 1;
        // A reduced query may no longer have a deterministic order.
        let shorter = Statement { sql: text(words), ordered: false, ..statement.clone() };
        let (kind, results) = differ(&mut clients, pair.dialect, &shorter).filter(|_| attempts < MAX_ATTEMPTS)?;
        Some((kind, shorter, results))
    };
    let mut words = words(&statement.sql);
    let (kind, mut best, mut results) = try_candidate(&words)?;
    loop {
        let before = words.len();
        for length in (1..=before).rev() {
            let mut from = 0;
            while from + length <= words.len() {
                let part = &words[from..from + length];
                // Remove either the whole part or only its first and last tokens, which are usually parentheses.
                let inside = if length > 2 { &part[1..length - 1] } else { &[] };
                let shorter =
                    [&[][..], inside].into_iter().filter(|rest| balanced(part) && balanced(rest)).find_map(|rest| {
                        let words = [&words[..from], rest, &words[from + length..]].concat();
                        try_candidate(&words)
                            .filter(|(k, ..)| *k == kind)
                            .map(|(_, statement, results)| (words, statement, results))
                    });
                match shorter {
                    Some(shorter) => (words, best, results) = shorter,
                    None => from += 1,
                }
            }
        }
        if words.len() == before {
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

fn differ(
    (original, tested): &mut (Client, Client),
    dialect: Dialect,
    statement: &Statement,
) -> Option<(ErrorSignature, String)> {
    let count = |word| statement.sql.matches(word).count();
    // Skip queries without columns or tables, which are valid but unrealistic.
    if count("SELECT FROM") > 0 || count("FROM") < count("SELECT") {
        return None;
    }
    let expected = statement.run(original, Dialect::PostgreSql);
    // Most candidates are syntax errors.
    if expected.as_ref().is_err_and(|e| e.sqlstate() == Some("42601")) {
        return None;
    }
    let found = statement.run(tested, dialect);
    if matches!(found, Err(Error::Io(_))) {
        // The connection is lost, so every later candidate would differ too.
        return None;
    }
    let text = difference(&expected, &found, statement.ordered)?;
    Some(([error_signature(&expected), error_signature(&found)], text))
}

fn balanced(words: &[String]) -> bool {
    let mut depth = 0;
    words.iter().all(|word| {
        depth += i32::from(word == "(") - i32::from(word == ")");
        depth >= 0
    }) && depth == 0
}

fn text(words: &[String]) -> String {
    words.join(" ").replace("( ", "(").replace(" )", ")").replace(" ,", ",")
}

/// Splits SQL into tokens. An ORDER BY clause is one token with everything after it, because a LIMIT without it is not
/// deterministic.
fn words(sql: &str) -> Vec<String> {
    let spaced = sql.replace('(', " ( ").replace(')', " ) ").replace(',', " , ");
    let mut words: Vec<String> = vec![];
    let mut depth = None;
    for word in spaced.split_whitespace() {
        depth = match (word, depth) {
            ("ORDER", None) => Some(0),
            ("(", Some(d)) => Some(d + 1),
            (")", Some(0)) => None,
            (")", Some(d)) => Some(d - 1),
            (_, depth) => depth,
        };
        match words.last_mut() {
            Some(last) if depth.is_some() && word != "ORDER" => *last = format!("{last} {word}"),
            _ => words.push(word.to_owned()),
        }
    }
    words
}
