//! Bounds on what the recursive parser, planner and destructors are given.
//!
//! Invariant: a token stream that passes makes trees whose depth is at most the parser's nesting limit times [`MAX_CHAIN`],
//! and in practice (one long chain) a little over [`MAX_CHAIN`].

use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::tokenizer::{Location, Token, TokenWithSpan};

/// Longest chain of binary operators at one level: `a + b + c …` is a tree as deep as the chain is long.
pub const MAX_CHAIN: usize = 1200;

/// Longest chain of set operations: each is a plan node, planned and optimised recursively.
const MAX_SET_OPERATIONS: usize = 500;

/// Most times that the parser may have to read one subquery. In `FROM ((SELECT …) a JOIN b …)` it starts again at each
/// opening parenthesis, and the attempts of nested subqueries multiply.
const MAX_ATTEMPTS: usize = 4096;

/// Counts operators level by level.
///
/// # Errors
/// The place where a limit is passed.
pub fn check(tokens: &[TokenWithSpan]) -> Result<(), Location> {
    check_attempts(tokens)?;
    // One counter pair per open parenthesis: operators since the last comma, set operations.
    let mut levels = vec![(0usize, 0usize)];
    for token in tokens {
        let Some(level) = levels.last_mut() else { return Ok(()) };
        match &token.token {
            Token::LParen | Token::LBracket => levels.push((0, 0)),
            Token::RParen | Token::RBracket => {
                if levels.len() > 1 {
                    levels.pop();
                }
                if token.token == Token::RBracket
                    && let Some(level) = levels.last_mut()
                {
                    level.0 += 1;
                }
            }
            Token::Comma => level.0 = 0,
            Token::SemiColon => *level = (0, 0),
            Token::Word(word) => match word.keyword {
                Keyword::AND
                | Keyword::OR
                | Keyword::NOT
                | Keyword::IS
                | Keyword::LIKE
                | Keyword::ILIKE
                | Keyword::COLLATE => {
                    level.0 += 1;
                }
                Keyword::JOIN => level.0 += 1,
                Keyword::UNION | Keyword::INTERSECT | Keyword::EXCEPT => {
                    level.0 = 0;
                    level.1 += 1;
                }
                Keyword::SELECT | Keyword::FROM | Keyword::WHERE => level.0 = 0,
                _ => {}
            },
            Token::Whitespace(_)
            | Token::Number(..)
            | Token::SingleQuotedString(_)
            | Token::Placeholder(_)
            | Token::Period
            | Token::EOF => {}
            _ => level.0 += 1,
        }
        if levels.last().is_some_and(|(chain, sets)| *chain > MAX_CHAIN || *sets > MAX_SET_OPERATIONS)
            || levels.len() > 2000
        {
            return Err(token.span.start);
        }
    }
    Ok(())
}

fn check_attempts(tokens: &[TokenWithSpan]) -> Result<(), Location> {
    // For each open parenthesis, how often its content may be read.
    let mut levels: Vec<usize> = vec![];
    // Opening parentheses directly before the current token.
    let mut opened = 0;
    for token in tokens {
        match &token.token {
            Token::Whitespace(_) => continue,
            Token::LParen => {
                levels.push(levels.last().copied().unwrap_or(1));
                opened += 1;
                continue;
            }
            Token::RParen => {
                levels.pop();
            }
            Token::Word(word) if opened > 1 && matches!(word.keyword, Keyword::SELECT | Keyword::WITH) => {
                if let Some(attempts) = levels.last_mut() {
                    *attempts *= opened;
                    if *attempts > MAX_ATTEMPTS {
                        return Err(token.span.start);
                    }
                }
            }
            _ => {}
        }
        opened = 0;
    }
    Ok(())
}
