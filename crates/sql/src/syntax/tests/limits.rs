//! Tests of the depth limit and of large statements.

use super::round_trips;
use crate::syntax::limits::MAX_DEPTH;
use crate::syntax::parse;
use atoll_model::ErrorKind;

/// Each shape is a prefix, and the texts that are repeated before and after a core.
const SHAPES: [(&str, &str, &str, &str); 16] = [
    ("SELECT ", "", "1", " + 1"),
    ("SELECT ", "", "a", "::t"),
    ("SELECT ", "", "a", " IS NULL"),
    ("SELECT ", "NOT ", "a", ""),
    ("SELECT ", "- ", "a", ""),
    ("SELECT ", "(", "a", ")"),
    ("SELECT ", "(", "a", ", 1)"),
    ("SELECT ", "f(", "a", ")"),
    ("SELECT ", "a[", "1", "]"),
    ("SELECT ARRAY", "[", "1", "]"),
    ("SELECT GROUP BY ", "GROUPING SETS (", "a", ")"),
    ("SELECT FROM ", "", "t", " CROSS JOIN t"),
    ("SELECT FROM ", "t JOIN ", "t", " ON a"),
    ("", "", "SELECT", " UNION SELECT"),
    ("", "(", "SELECT", " UNION SELECT)"),
    ("", "WITH a AS (", "SELECT", ") SELECT"),
];

/// Runs `test` with enough stack to compare and drop the deepest trees in an unoptimized build.
fn with_large_stack(test: impl FnOnce()) {
    stacker::grow(64 << 20, test);
}

fn assert_too_deep(text: &str) {
    assert_eq!(parse(text).err().map(|error| error.kind()), Some(ErrorKind::StatementTooComplex));
}

#[test]
fn depth_is_limited_in_every_shape() {
    with_large_stack(|| {
        for (prefix, before, core, after) in SHAPES {
            let text = |depth: usize| format!("{prefix}{}{core}{}", before.repeat(depth), after.repeat(depth));
            assert!(round_trips(&text(MAX_DEPTH - 10)), "{}", text(2));
            assert_too_deep(&text(MAX_DEPTH + 1));
        }
    });
}

#[test]
fn nested_chains_add_up() {
    with_large_stack(|| {
        let chain = " + 1".repeat(MAX_DEPTH * 2 / 3);
        assert!(round_trips(&format!("SELECT 1{chain}, (1{chain}) * (1{chain})")));
        assert_too_deep(&format!("SELECT f(1{chain}){chain}"));
        assert_too_deep(&format!("SELECT 1 + (1{chain}){chain}"));
        assert_too_deep(&format!("SELECT 1{chain}{}", " UNION SELECT".repeat(MAX_DEPTH / 2)));
    });
}

#[test]
fn long_lists_add_no_depth() {
    assert!(round_trips(&format!("SELECT a IN (0{})", ", 1".repeat(100_000))));
    assert!(round_trips(&format!("SELECT a{}", " OR a AND b".repeat(10_000))));
}

#[test]
fn a_long_run_of_signs_is_scanned_once() {
    assert_too_deep(&format!("SELECT {}1", "+-".repeat(200_000)));
}
