//! The arguments of the SQL/JSON functions, and IS JSON.
//!
//! Invariant: a function accepts only its own clauses. The binder checks the number of arguments and the behaviors.

use super::expr::expr;
use super::statement::words::{choose, eat};
use super::{Parser, call, clauses, query, types};
use crate::syntax::Keyword as K;
use crate::syntax::tree::{
    Expr, ExprKind, FunctionCall, IsTest, JsonBehavior, JsonClauses, JsonColumn, JsonFunction as F, JsonHandling,
    JsonShape, JsonVariable, JsonWrapper,
};
use atoll_model::Result;

/// Parses what follows IS JSON.
pub(super) fn test(p: &mut Parser) -> IsTest {
    let shapes = [JsonShape::Value, JsonShape::Scalar, JsonShape::Array, JsonShape::Object];
    let shape = shapes.into_iter().find(|shape| p.eat_word(shape.keyword())).unwrap_or(JsonShape::Value);
    IsTest::Json { shape, unique_keys: unique_keys(p) }
}

/// Parses everything between the parentheses of a call.
pub(super) fn arguments(p: &mut Parser, function: F, call: &mut FunctionCall) -> Result<()> {
    let mut json = JsonClauses::default();
    if function == F::Array
        && (matches!(p.keyword(), Some(K::Select | K::With | K::Table)) || (p.at(K::Values) && p.at_nth(1, '(')))
    {
        let position = p.position();
        let kind = ExprKind::ArraySubquery(Box::new(p.nested(query::query)?));
        call.arguments.push(call::positional(Expr { kind, position }));
        json.has_query = true;
    } else if !p.at(K::Returning) {
        values(p, function, call, &mut json)?;
        call.order_by = clauses::order_by(p)?;
        input_clauses(p, function, &mut json)?;
    }
    if !matches!(function, F::Parse | F::Scalar | F::Exists | F::Table) && p.eat(K::Returning) {
        json.returning = Some(types::type_name(p)?);
        if function != F::Value {
            format(p)?;
        }
    }
    if matches!(function, F::Exists | F::Value | F::Query | F::Table) {
        json.handling = handling(p, function)?;
    }
    if json != JsonClauses::default() {
        if call.variadic || call.arguments.iter().any(|argument| argument.name.is_some()) {
            return Err(p.unexpected());
        }
        call.json = Some(Box::new(json));
    }
    Ok(())
}

fn values(p: &mut Parser, function: F, call: &mut FunctionCall, json: &mut JsonClauses) -> Result<()> {
    loop {
        call.variadic = p.eat(K::Variadic);
        call.arguments.push(call::argument(p)?);
        if call.arguments.len() == 1 {
            json.has_pairs = matches!(function, F::Object | F::ObjectAgg) && (p.at(':') || p.at(K::Value));
        }
        if json.has_pairs {
            if !p.eat(K::Value) {
                p.expect(':')?;
            }
            call.arguments.push(call::positional(expr(p)?));
        }
        if format(p)? {
            json.formatted.push(call.arguments.len() - 1);
        }
        if call.variadic || !p.eat(',') {
            return Ok(());
        }
    }
}

/// Parses the clauses between the arguments and RETURNING.
fn input_clauses(p: &mut Parser, function: F, json: &mut JsonClauses) -> Result<()> {
    if function == F::Table {
        json.path_name = p.optional(K::As, Parser::col_id)?;
    }
    if matches!(function, F::Exists | F::Value | F::Query | F::Table) && p.eat_word("passing") {
        json.passing = p.comma_list(|p| {
            let value = expr(p)?;
            let is_formatted = format(p)?;
            p.expect(K::As)?;
            Ok(JsonVariable { value, is_formatted, name: p.col_label()? })
        })?;
    }
    if function == F::Table && p.at_word("columns") {
        json.columns = columns(p)?;
    }
    if json.has_pairs || matches!(function, F::Array | F::ArrayAgg) {
        json.absent_on_null = choose(p, [("NULL ON NULL", false), ("ABSENT ON NULL", true)])?;
    }
    json.unique_keys = (json.has_pairs || function == F::Parse) && unique_keys(p);
    Ok(())
}

/// Parses `[FORMAT JSON [ENCODING UTF8]]`.
fn format(p: &mut Parser) -> Result<bool> {
    let found = eat(p, "FORMAT JSON");
    if found && p.eat_word("encoding") && !p.eat_word("utf8") {
        return Err(p.unsupported("a JSON encoding other than UTF8"));
    }
    Ok(found)
}

fn unique_keys(p: &mut Parser) -> bool {
    let is_unique = eat(p, "WITH UNIQUE");
    if is_unique || eat(p, "WITHOUT UNIQUE") {
        p.eat_word("keys");
    }
    is_unique
}

fn handling(p: &mut Parser, function: F) -> Result<JsonHandling> {
    use JsonWrapper::{Conditional, Unconditional, Without};
    let mut handling = JsonHandling::default();
    if function == F::Query {
        let wrappers = [
            ("WITHOUT", Without),
            ("WITH", Unconditional),
            ("WITH UNCONDITIONAL", Unconditional),
            ("WITH CONDITIONAL", Conditional),
        ];
        handling.wrapper = choose(p, wrappers)?;
        if handling.wrapper.is_some() {
            p.eat(K::Array);
            p.expect_word("wrapper")?;
        }
        handling.omits_quotes = choose(p, [("KEEP QUOTES", false), ("OMIT QUOTES", true)])?;
        if handling.omits_quotes.is_some() {
            eat(p, "ON SCALAR STRING");
        }
    }
    handling.on_error = behavior(p)?;
    if handling.on_error.is_some() && matches!(function, F::Value | F::Query) && eat(p, "ON EMPTY") {
        handling.on_empty = std::mem::replace(&mut handling.on_error, behavior(p)?);
    }
    if handling.on_error.is_some() {
        p.expect(K::On)?;
        p.expect_word("error")?;
    }
    Ok(handling)
}

fn behavior(p: &mut Parser) -> Result<Option<JsonBehavior>> {
    use JsonBehavior as B;
    if p.eat(K::Default) {
        return Ok(Some(B::Default(Box::new(expr(p)?))));
    }
    let behaviors = [
        ("ERROR", B::Error),
        ("NULL", B::Null),
        ("TRUE", B::True),
        ("FALSE", B::False),
        ("UNKNOWN", B::Unknown),
        ("EMPTY", B::EmptyArray),
        ("EMPTY ARRAY", B::EmptyArray),
        ("EMPTY OBJECT", B::EmptyObject),
    ];
    choose(p, behaviors)
}

fn columns(p: &mut Parser) -> Result<Vec<JsonColumn>> {
    p.expect_word("columns")?;
    p.nested(|p| p.parenthesized_list(column))
}

fn column(p: &mut Parser) -> Result<JsonColumn> {
    let may_nest = p.at_word("nested");
    let name = p.col_id()?;
    if may_nest && (p.eat_word("path") || p.at_string()) {
        return Ok(JsonColumn::Nested {
            path: p.string()?,
            name: p.optional(K::As, Parser::col_id)?,
            columns: columns(p)?,
        });
    }
    if p.eat_phrase(&[K::For, K::Ordinality])? {
        return Ok(JsonColumn::Ordinality(name));
    }
    let ty = Box::new(types::type_name(p)?);
    let function = if p.eat(K::Exists) {
        F::Exists
    } else if format(p)? {
        F::Query
    } else {
        F::Value
    };
    let path = if p.eat_word("path") { Some(p.string()?) } else { None };
    let handling = handling(p, if function == F::Exists { F::Exists } else { F::Query })?;
    Ok(JsonColumn::Typed { name, ty, function, path, handling })
}
