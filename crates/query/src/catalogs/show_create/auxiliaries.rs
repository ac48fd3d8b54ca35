//! The statements that restore statistics objects, event triggers and the objects of text search.

use crate::catalogs::rules;
use crate::catalogs::table::Context;
use crate::system::print::{clause, commas};
use crate::system::{auxiliaries, extended_statistics};
use atoll_model::{Auxiliary, AuxiliaryKind, DictionaryTemplate};
use atoll_sql::functions::token_types;
use atoll_sql::syntax::{build, quote_identifier};

/// Returns the objects that belong to no extension.
fn independent<'a>(cx: &Context<'a>) -> Vec<&'a Auxiliary> {
    auxiliaries::all(cx.reader).filter(|object| !cx.catalog.extension_members().contains_key(&object.id)).collect()
}

/// Returns the statements for the dictionaries, and then for the configurations that use them.
pub(super) fn text_search(cx: &Context<'_>) -> Vec<String> {
    let mut all: Vec<String> = independent(cx).into_iter().filter_map(|object| dictionary(cx, object)).collect();
    for object in independent(cx) {
        let Some(mappings) = object.mappings() else { continue };
        let name = auxiliaries::name(cx.reader, object);
        all.push(format!("CREATE TEXT SEARCH CONFIGURATION {name} (PARSER = pg_catalog.\"default\")"));
        for (number, token) in token_types() {
            let Some(oids) = mappings.get(&number) else { continue };
            let named = |oid: &u32| auxiliaries::search_object_name(cx.reader, AuxiliaryKind::Dictionary, *oid);
            let used = commas(oids.iter().filter_map(named));
            all.push(format!(
                "ALTER TEXT SEARCH CONFIGURATION {name} ADD MAPPING FOR {} WITH {used}",
                quote_identifier(token)
            ));
        }
    }
    all
}

fn dictionary(cx: &Context<'_>, object: &Auxiliary) -> Option<String> {
    let dictionary = object.dictionary()?;
    let template = match dictionary.template {
        DictionaryTemplate::Unaccent => cx.reader.qualified(&auxiliaries::unaccent_name(cx.reader)?),
        built_in => build::name(built_in.name()),
    };
    let name = auxiliaries::name(cx.reader, object);
    let options = clause(", ", auxiliaries::dictionary_options(dictionary), "");
    Some(format!("CREATE TEXT SEARCH DICTIONARY {name} (TEMPLATE = {template}{options})"))
}

pub(super) fn statistics(cx: &Context<'_>) -> Vec<String> {
    let mut all = vec![];
    for object in independent(cx) {
        all.extend(extended_statistics::definition(cx.reader, object));
        if let Some(own) = object.statistics().filter(|own| own.target >= 0) {
            all.push(format!(
                "ALTER STATISTICS {} SET STATISTICS {}",
                auxiliaries::name(cx.reader, object),
                own.target
            ));
        }
    }
    all
}

/// Returns the statements for event triggers. They must run last, so that no other statement fires a trigger.
pub(super) fn event_triggers(cx: &Context<'_>) -> Vec<String> {
    let mut all = vec![];
    for object in independent(cx) {
        let Some(trigger) = object.event_trigger() else { continue };
        let Some(function) = cx.reader.defined_function(trigger.function.0) else { continue };
        let name = quote_identifier(&object.name);
        let tags = clause(" WHEN TAG IN (", trigger.tags.iter().map(|tag| build::string(tag.as_str())), ")");
        all.push(format!(
            "CREATE EVENT TRIGGER {name} ON {}{tags} EXECUTE FUNCTION {function}()",
            trigger.event.name()
        ));
        let Some(mode) = rules::firing_action(trigger.firing) else { continue };
        all.push(format!("ALTER EVENT TRIGGER {name} {mode}"));
    }
    all
}
