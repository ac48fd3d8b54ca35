//! Fuzz tests: no text causes a panic, and each text that parses survives deparsing.

use super::{ACCEPTED, round_trips};
use crate::syntax::Keyword;
use crate::syntax::lexer::tokenize;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::{Config, RngSeed};
use std::sync::LazyLock;

/// The tokens of each valid statement.
static STATEMENTS: LazyLock<Vec<Vec<&str>>> = LazyLock::new(|| ACCEPTED.lines().map(split).collect());

/// Pieces of tokens, for texts that exercise the lexer.
const FRAGMENTS: &[&str] = &[
    "'",
    "\"",
    "E'",
    "U&'",
    "U&\"",
    "B'",
    "N'",
    "\\",
    "\\u",
    "\\x",
    "d800",
    "dc00",
    "0",
    "1",
    "e",
    "é",
    ".",
    "$",
    "$a$",
    "/*",
    "*/",
    "--",
    "\n",
    " ",
    " UESCAPE ",
    "+",
    "-",
    "<",
    "=",
    "@",
    ":",
    "(",
    ")",
    "[",
    "]",
];

fn split(text: &str) -> Vec<&str> {
    tokenize(text).unwrap().list.iter().map(|token| &text[token.range()]).collect()
}

/// Changes one token. New tokens come from any valid statement or from the keywords.
fn mutate(tokens: &mut Vec<&'static str>, operation: u8, [place, statement, token]: [Index; 3]) {
    let place = place.index(tokens.len());
    let donor = &STATEMENTS[statement.index(STATEMENTS.len())];
    let replacement = donor[token.index(donor.len())];
    match operation {
        0 => tokens[place] = "",
        1 => tokens.insert(place, replacement),
        2 => tokens[place] = Keyword::ALL[token.index(Keyword::ALL.len())].as_str(),
        _ => tokens[place] = replacement,
    }
}

fn config() -> Config {
    Config { cases: 5000, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn mutated_statements_round_trip(
        statement in any::<Index>(),
        mutations in prop::collection::vec((0..4_u8, any::<[Index; 3]>()), 1..3),
    ) {
        let mut tokens = STATEMENTS[statement.index(STATEMENTS.len())].clone();
        for (operation, choices) in mutations {
            mutate(&mut tokens, operation, choices);
        }
        round_trips(&tokens.join(" "));
    }

    #[test]
    fn arbitrary_tokens_round_trip(fragments in prop::collection::vec(select(FRAGMENTS), 1..8)) {
        round_trips(&format!("SELECT {}", fragments.concat()));
    }
}
