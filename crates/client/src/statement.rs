//! Validates the statements passed to the driver.
//!
//! Invariant: no accepted statement leaves state in its connection. If BEGIN were accepted, for example, later writes
//! on that node would be acknowledged but never committed.

use crate::Error;

const ALLOWED_KEYWORDS: [&str; 7] = ["select", "with", "values", "table", "insert", "update", "delete"];

/// Checks the first keyword of `sql`.
///
/// # Errors
/// [`Error::Misuse`] unless it is a query, INSERT, UPDATE or DELETE.
pub(crate) fn check(sql: &str) -> Result<(), Error> {
    let word = first_word(sql);
    if ALLOWED_KEYWORDS.iter().any(|keyword| keyword.eq_ignore_ascii_case(word)) {
        return Ok(());
    }
    Err(Error::Misuse(format!(
        "\"{word}\" is not supported: the driver runs only queries, INSERT, UPDATE and DELETE; use tokio-postgres directly"
    )))
}

fn first_word(mut sql: &str) -> &str {
    // Comments nest.
    let mut depth = 0_usize;
    loop {
        let mut characters = sql.chars();
        sql = match characters.next() {
            _ if sql.starts_with("/*") => {
                depth += 1;
                &sql[2..]
            }
            _ if depth > 0 && sql.starts_with("*/") => {
                depth -= 1;
                &sql[2..]
            }
            Some(c) if depth > 0 || c == '(' || c.is_whitespace() => characters.as_str(),
            _ if sql.starts_with("--") => sql.trim_start_matches(|c| !matches!(c, '\n' | '\r')),
            _ => return &sql[..sql.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(sql.len())],
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_do_not_hide_first_keyword() {
        for sql in ["SELECT 1", " (\nselect 1)", "-- begin\nUPDATE t SET n = 1", "/* é /* b */ begin */ DELETE FROM t"]
        {
            assert!(check(sql).is_ok(), "{sql}");
        }
        for sql in ["", "BEGIN", "/* /* */ select */ BEGIN", "-- select", "/* select", "SET ROLE ann", "selection"] {
            assert!(check(sql).is_err(), "{sql}");
        }
    }
}
