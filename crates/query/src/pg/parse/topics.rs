//! The productions about topics and their consumers.

use super::grammar::{Parsed, eat, expect, name, options, skip};
use super::statement::{Again, CreateConsumer, Statement};
use super::stored::{self, statements};
use super::{DIALECT, MAX_NESTING};
use crate::syntax::fold;
use atoll_model::{ConsumerDefinition, Error, ErrorKind, Result};
use datafusion::sql::sqlparser::ast::ColumnDef;
use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::parser::{Parser, ParserError};

/// The columns that every topic has, behind its own: an INSERT that names none fills those.
const EVENT: &str =
    "event_id uuid PRIMARY KEY DEFAULT uuidv7(), event_at timestamp with time zone NOT NULL DEFAULT now()";

/// As the syntax tree has them.
pub(super) fn event_columns() -> Parsed<Vec<ColumnDef>> {
    let parser = Parser::new(&DIALECT).with_recursion_limit(MAX_NESTING);
    parser.try_with_sql(EVENT)?.parse_comma_separated(Parser::parse_column_def)
}

/// `DROP TOPIC [IF EXISTS] name, … [CASCADE | RESTRICT]`
pub(super) fn drop(p: &mut Parser<'_>) -> Parsed<Statement> {
    skip(p, 2);
    let if_exists = p.parse_keywords(&[Keyword::IF, Keyword::EXISTS]);
    let names = p.parse_comma_separated(name)?;
    let cascade = p.parse_keyword(Keyword::CASCADE);
    let _ = !cascade && p.parse_keyword(Keyword::RESTRICT);
    Ok(Statement::DropTopic { names, if_exists, cascade })
}

/// `ALTER TOPIC name SET (retention = …)`
pub(super) fn alter(p: &mut Parser<'_>) -> Parsed<Statement> {
    skip(p, 2);
    let name = name(p)?;
    expect(p, "SET")?;
    Ok(Statement::AlterTopic { name, options: options(p)? })
}

/// `CREATE [OR REPLACE] CONSUMER name ON topic AS statement | $$statement; …$$`
pub(super) fn create_consumer(p: &mut Parser<'_>) -> Parsed<Statement> {
    skip(p, 1);
    let replace = p.parse_keywords(&[Keyword::OR, Keyword::REPLACE]);
    expect(p, "CONSUMER")?;
    let consumer = fold(&p.parse_identifier()?);
    expect(p, "ON")?;
    let topic = name(p)?;
    expect(p, "AS")?;
    let body = stored::body(p)?;
    Ok(Statement::CreateConsumer(Box::new(CreateConsumer { name: consumer, topic, body, replace })))
}

/// `ALTER CONSUMER name RETRY | RESTART | SEEK PARTITION number TO offset, …`
pub(super) fn alter_consumer(p: &mut Parser<'_>) -> Parsed<Statement> {
    skip(p, 2);
    let name = fold(&p.parse_identifier()?);
    let again = if eat(p, "RETRY") {
        Again::Rejected
    } else if eat(p, "RESTART") {
        Again::All
    } else if eat(p, "SEEK") {
        Again::From(p.parse_comma_separated(|p| {
            expect(p, "PARTITION")?;
            let partition = p.parse_literal_uint()?;
            expect(p, "TO")?;
            Ok((partition, p.parse_literal_uint()?))
        })?)
    } else {
        return p.expected("RETRY, RESTART or SEEK", p.peek_token());
    };
    Ok(Statement::AlterConsumer { name, again })
}

/// `DROP CONSUMER [IF EXISTS] name`
pub(super) fn drop_consumer(p: &mut Parser<'_>) -> Parsed<Statement> {
    skip(p, 2);
    let if_exists = p.parse_keywords(&[Keyword::IF, Keyword::EXISTS]);
    Ok(Statement::DropConsumer { name: fold(&p.parse_identifier()?), if_exists })
}

/// `SHOW CREATE CONSUMER name`: a query like any other.
pub(super) fn show_consumer(p: &mut Parser<'_>) -> Parsed<Statement> {
    skip(p, 3);
    definition_in("consumers", &fold(&p.parse_identifier()?))
}

/// `SHOW CREATE TOPIC name`
pub(super) fn show(p: &mut Parser<'_>) -> Parsed<Statement> {
    skip(p, 3);
    definition_in("topics", &name(p)?)
}

/// The query that asks a view of the schema `atoll` for an object's definition.
pub(super) fn definition_in(view: &str, name: &str) -> Parsed<Statement> {
    let query = format!("SELECT definition FROM atoll.{view} WHERE name = '{}'", name.replace('\'', "''"));
    let statement = Parser::parse_sql(&DIALECT, &query)?.pop();
    statement.map(|statement| Statement::Sql(Box::new(statement))).ok_or(ParserError::RecursionLimitExceeded)
}

impl CreateConsumer {
    /// What the catalog keeps of it.
    ///
    /// # Errors
    /// 42601: no statement, or what is no SQL; 42P02: parameters, which nobody would give.
    pub fn definition(&self) -> Result<ConsumerDefinition> {
        let body = &self.body.text;
        let statements = statements(body).map_err(Error::without_position)?;
        if statements.is_empty() {
            return Err(Error::new(ErrorKind::Syntax, "a consumer needs a statement"));
        }
        if let Some(name) = statements.iter().find_map(|statement| statement.parameters.first()) {
            return Err(Error::new(
                ErrorKind::UndefinedParameter,
                format!("a consumer has no parameters: there is nobody to say what :{name} is"),
            ));
        }
        Ok(ConsumerDefinition {
            name: self.name.clone(),
            topic: self.topic.clone(),
            body: body.clone(),
            statements: statements.into_iter().map(|statement| statement.sql).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pg::parse::parse;

    #[test]
    fn consumers_are_kept_as_they_were_written() -> Result<()> {
        let text = "CREATE CONSUMER \"Posts\" ON public.events AS INSERT  INTO posts SELECT * FROM events;\
                    CREATE OR REPLACE CONSUMER c ON events AS $$ DELETE FROM a; DELETE FROM b $$";
        let mut made = vec![];
        for item in parse(text)? {
            if let Statement::CreateConsumer(consumer) = item.statement {
                made.push((consumer.definition()?, consumer.replace));
            }
        }
        assert_eq!(made.len(), 2);
        let (first, second) = (&made[0], &made[1]);
        assert_eq!((first.0.name.as_str(), first.0.topic.as_str(), first.1), ("Posts", "events", false));
        assert_eq!(first.0.statements, ["INSERT  INTO posts SELECT * FROM events"]);
        assert_eq!(
            (second.0.statements.as_slice(), second.1),
            (&["DELETE FROM a".into(), "DELETE FROM b".into()][..], true)
        );
        for (wrong, kind) in [
            ("CREATE CONSUMER c ON events AS $$ $$", ErrorKind::Syntax),
            ("CREATE CONSUMER c ON events AS DELETE FROM a WHERE b = :b", ErrorKind::UndefinedParameter),
        ] {
            let parsed = parse(wrong)?.pop().map(|item| item.statement);
            let Some(Statement::CreateConsumer(consumer)) = parsed else { panic!("{wrong}: {parsed:?}") };
            assert_eq!(consumer.definition().map_err(|e| e.kind()).err(), Some(kind), "{wrong}");
        }
        for wrong in ["CREATE CONSUMER c AS DELETE FROM a", "ALTER CONSUMER c PAUSE", "ALTER TOPIC t"] {
            assert_eq!(parse(wrong).map(|_| ()).map_err(|e| e.kind()), Err(ErrorKind::Syntax), "{wrong}");
        }
        Ok(())
    }
}
