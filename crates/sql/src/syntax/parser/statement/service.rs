//! Atoll's statements about HTTP endpoints and the consumers of topics.
//!
//! Invariant: a body is tokenized but not parsed, because it may contain named parameters such as `:id`.

use super::words::{self, eat};
use crate::syntax::Keyword;
use crate::syntax::lexer::TokenKind;
use crate::syntax::parser::Parser;
use crate::syntax::tree::{ConsumerAction, CreateConsumer, CreateEndpoint, EndpointName, EndpointResult, Statement};
use atoll_model::Result;

pub(super) fn create_endpoint(p: &mut Parser, or_replace: bool) -> Result<Statement> {
    let name = endpoint_name(p)?;
    let mut status = None;
    let mut returns = EndpointResult::Rows;
    loop {
        if eat(p, "STATUS") {
            status = Some(success_status(p)?);
        } else if p.eat(Keyword::Returns) {
            returns = words::phrase(p)?;
        } else {
            let endpoint = CreateEndpoint { name, or_replace, status, returns, body: body(p)? };
            return Ok(Statement::CreateEndpoint(Box::new(endpoint)));
        }
    }
}

pub(super) fn endpoint_name(p: &mut Parser) -> Result<EndpointName> {
    Ok(EndpointName { method: words::phrase(p)?, path: words::text(p)? })
}

fn success_status(p: &mut Parser) -> Result<u16> {
    match p.token_text().parse::<u16>() {
        Ok(status @ 200..=299) => {
            p.advance();
            Ok(status)
        }
        _ => Err(p.unexpected().hint("The status must be between 200 and 299.")),
    }
}

pub(super) fn create_consumer(p: &mut Parser, or_replace: bool) -> Result<Statement> {
    let name = words::label(p)?;
    p.expect(Keyword::On)?;
    let topic = words::qualified_label(p)?;
    Ok(Statement::CreateConsumer(Box::new(CreateConsumer { name, or_replace, topic, body: body(p)? })))
}

/// Parses `AS statement` or `AS $$statement; …$$`.
fn body(p: &mut Parser) -> Result<String> {
    p.expect(Keyword::As)?;
    if p.at_string() && p.token_text().starts_with('$') {
        return Ok(p.string()?.to_string());
    }
    let start = p.offset();
    if p.at_statement_end() {
        return Err(p.unexpected());
    }
    while !p.at_statement_end() {
        if p.at(TokenKind::Invalid) {
            return Err(p.unexpected());
        }
        p.advance();
    }
    Ok(p.text()[start..p.previous_end()].to_owned())
}

pub(super) fn consumer_action(p: &mut Parser) -> Result<ConsumerAction> {
    if !eat(p, "SEEK") {
        return words::one_of(p, [("RETRY", ConsumerAction::Retry), ("RESTART", ConsumerAction::Restart)]);
    }
    let offsets = p.comma_list(|p| {
        p.expect(Keyword::Partition)?;
        let partition = words::unsigned(p)?;
        p.expect(Keyword::To)?;
        Ok((partition, words::unsigned(p)?))
    })?;
    Ok(ConsumerAction::Seek(offsets))
}
