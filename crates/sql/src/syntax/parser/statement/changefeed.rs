//! CREATE, ALTER and DROP CHANGEFEED.
//!
//! Invariant: CHANGEFEED is not a keyword, so it remains usable as a name.

use super::option::with_options;
use super::words::{self, eat, label};
use crate::syntax::Keyword;
use crate::syntax::parser::{Parser, names};
use crate::syntax::tree::{ChangefeedAction, CreateChangefeed, Name, QualifiedName, Statement};
use atoll_model::Result;

pub(super) fn statement(p: &mut Parser) -> Result<Statement> {
    let (name, action) = if eat(p, "CREATE CHANGEFEED") {
        create(p)?
    } else if eat(p, "DROP CHANGEFEED") {
        let if_exists = words::if_exists(p);
        (label(p)?, ChangefeedAction::Drop { if_exists })
    } else {
        words::expect(p, "ALTER CHANGEFEED")?;
        (label(p)?, alteration(p)?)
    };
    Ok(Statement::Changefeed(name, Box::new(action)))
}

fn create(p: &mut Parser) -> Result<(Name, ChangefeedAction)> {
    let if_not_exists = words::if_not_exists(p)?;
    let name = label(p)?;
    let tables = tables(p)?;
    p.expect(Keyword::Into)?;
    let topic = label(p)?;
    let options = with_options(p)?;
    let tablespace = p.optional(Keyword::Tablespace, label)?;
    Ok((name, ChangefeedAction::Create(CreateChangefeed { if_not_exists, tables, topic, options, tablespace })))
}

fn alteration(p: &mut Parser) -> Result<ChangefeedAction> {
    use ChangefeedAction as A;
    if p.at(Keyword::For) {
        return tables(p).map(A::SetTables);
    }
    if eat(p, "RESTART") {
        return with_options(p).map(A::Restart);
    }
    words::one_of(p, [("PAUSE", A::Pause), ("RESUME", A::Resume), ("SKIP GAP", A::SkipGap)])
}

fn tables(p: &mut Parser) -> Result<Vec<QualifiedName>> {
    p.expect(Keyword::For)?;
    p.eat(Keyword::Table);
    p.comma_list(names::qualified_name)
}

#[cfg(test)]
mod tests {
    use crate::syntax::parse;

    const STATEMENTS: [&str; 8] = [
        "CREATE CHANGEFEED IF NOT EXISTS f FOR TABLE s.a , b INTO t WITH ( initial , retention = '1d' ) TABLESPACE bus",
        "ALTER CHANGEFEED \"F\" FOR a , b",
        "ALTER CHANGEFEED f PAUSE",
        "ALTER CHANGEFEED f RESUME",
        "ALTER CHANGEFEED f SKIP GAP",
        "ALTER CHANGEFEED f RESTART WITH ( initial = false )",
        "DROP CHANGEFEED IF EXISTS f",
        "REOPEN SITE g FROM m ACCEPT DATA LOSS",
    ];

    fn printed(text: &str) -> Option<String> {
        Some(parse(text).ok()?.pop()?.statement.to_string())
    }

    #[test]
    fn statements_with_one_replaced_word_are_rejected_or_round_trip() {
        let vocabulary: Vec<&str> = STATEMENTS.iter().flat_map(|text| text.split(' ')).chain([""]).collect();
        for text in STATEMENTS {
            assert!(printed(text).is_some(), "{text}");
            let words: Vec<&str> = text.split(' ').collect();
            for (position, word) in (0..words.len()).flat_map(|at| vocabulary.iter().map(move |word| (at, *word))) {
                let mutated = [&words[..position], &[word], &words[position + 1..]].concat().join(" ");
                if let Some(first) = printed(&mutated) {
                    assert_eq!(printed(&first).as_ref(), Some(&first), "{mutated}");
                }
            }
        }
    }
}
