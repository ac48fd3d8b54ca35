//! The statements that create consumers and endpoints.
//!
//! Their bodies are stored as the owner wrote them. Outside quotes, psql would replace `:name` in them with its
//! variables, and a semicolon or a comment would change where the statement ends.

use super::access;
use crate::catalogs::table::Context;
use crate::system::print::clause;
use atoll_model::{ConsumerDefinition, EndpointDefinition, ObjectId, Returns, quote};
use atoll_sql::syntax::quote_identifier;

/// Returns the statements that create all consumers and endpoints, and give them their owners.
pub(super) fn statements(cx: &Context<'_>) -> Vec<String> {
    let mut all = vec![];
    for consumer in cx.catalog.consumers().values() {
        let definition = &consumer.definition;
        let create = format!("{} AS {}", consumer_head(definition), quoted_body(&definition.body, "consumer"));
        all.push(match access::owner(cx, &ObjectId::Consumer(consumer.id)) {
            // A consumer starts when it is committed, and must never run as the role that restores it.
            Some(owner) => in_one_transaction(&[create, owner]),
            None => create,
        });
    }
    for endpoint in cx.catalog.endpoints().values() {
        let definition = &endpoint.definition;
        all.push(format!("{} AS {}", endpoint_head(definition), quoted_body(&definition.body, "endpoint")));
        all.extend(access::owner(cx, &ObjectId::Relation(endpoint.id)));
    }
    all
}

/// Returns CREATE CONSUMER for display.
pub(in crate::catalogs) fn consumer_ddl(definition: &ConsumerDefinition) -> String {
    format!("{} AS {}", consumer_head(definition), displayed_body(&definition.body, "consumer"))
}

/// Returns CREATE ENDPOINT for display.
pub(in crate::catalogs) fn endpoint_ddl(definition: &EndpointDefinition) -> String {
    format!("{} AS {}", endpoint_head(definition), displayed_body(&definition.body, "endpoint"))
}

fn consumer_head(definition: &ConsumerDefinition) -> String {
    format!("CREATE CONSUMER {} ON {}", quote_identifier(&definition.name), quote_identifier(&definition.topic))
}

fn endpoint_head(definition: &EndpointDefinition) -> String {
    let path = quote::string(&definition.path);
    let status = clause(" STATUS ", definition.status, "");
    let returns = match definition.returns {
        Returns::Rows => "",
        Returns::Row => " RETURNS ROW",
        Returns::Blob => " RETURNS BLOB",
    };
    format!("CREATE ENDPOINT {} {path}{status}{returns}", definition.method)
}

fn quoted_body(body: &str, word: &str) -> String {
    quote::dollar_string(body, if body.contains('$') { word } else { "" })
}

/// Omits the quotes if nothing in the body can end the statement or hide its end.
fn displayed_body(body: &str, word: &str) -> String {
    let needs_quotes = [";", "--", "/*", "\\", "$"].into_iter().any(|mark| body.contains(mark));
    if needs_quotes { quoted_body(body, word) } else { body.trim().to_owned() }
}

/// Combines statements into one. Unlike BEGIN and COMMIT, it can be part of a larger transaction.
fn in_one_transaction(statements: &[String]) -> String {
    let mut block = "\nBEGIN\n".to_owned();
    for statement in statements {
        block.push_str(&format!("    EXECUTE {};\n", quote::dollar_string(statement, "statement")));
    }
    block.push_str("END\n");
    format!("DO {}", quote::dollar_string(&block, "do"))
}
