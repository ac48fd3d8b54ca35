//! CREATE and ALTER of statistics objects, event triggers and text search objects.

use super::option::storage_options;
use super::words::{self, eat};
use crate::syntax::Keyword;
use crate::syntax::parser::{Parser, expr, from, names};
use crate::syntax::tree::{
    AuxiliaryStatement, CreateEventTrigger, CreateStatistics, MappingChange, Name, ObjectKind, QualifiedName, Statement,
};
use atoll_model::Result;
use smol_str::SmolStr;

/// The kinds of objects of this module.
pub(super) const KINDS: &[ObjectKind] = &[
    ObjectKind::Statistics,
    ObjectKind::EventTrigger,
    ObjectKind::TextSearchConfiguration,
    ObjectKind::TextSearchDictionary,
];

/// Parses what follows CREATE and one of the [`KINDS`].
pub(super) fn create(p: &mut Parser, kind: ObjectKind) -> Result<Statement> {
    let statement = match kind {
        ObjectKind::Statistics => AuxiliaryStatement::CreateStatistics(create_statistics(p)?),
        ObjectKind::EventTrigger => AuxiliaryStatement::CreateEventTrigger(create_event_trigger(p)?),
        ObjectKind::TextSearchConfiguration => {
            AuxiliaryStatement::CreateConfiguration { name: names::any_name(p)?, options: storage_options(p)? }
        }
        _ => AuxiliaryStatement::CreateDictionary { name: names::any_name(p)?, options: storage_options(p)? },
    };
    Ok(Statement::Auxiliary(Box::new(statement)))
}

/// Parses what follows ALTER, one of the [`KINDS`] and a name.
pub(super) fn alter(p: &mut Parser, kind: ObjectKind, name: QualifiedName, if_exists: bool) -> Result<Statement> {
    let statement = match kind {
        ObjectKind::Statistics => {
            words::expect(p, "SET STATISTICS")?;
            let target = if p.eat(Keyword::Default) { -1 } else { words::signed_integer(p)? };
            AuxiliaryStatement::AlterStatistics { name, if_exists, target }
        }
        ObjectKind::EventTrigger => AuxiliaryStatement::AlterEventTrigger { name, mode: words::phrase(p)? },
        ObjectKind::TextSearchConfiguration => alter_configuration(p, name)?,
        _ => AuxiliaryStatement::AlterDictionary { name, options: storage_options(p)? },
    };
    Ok(Statement::Auxiliary(Box::new(statement)))
}

fn create_statistics(p: &mut Parser) -> Result<CreateStatistics> {
    let if_not_exists = words::if_not_exists(p)?;
    let is_unnamed = !if_not_exists && (p.at(Keyword::On) || p.at('('));
    let name = if is_unnamed { None } else { Some(names::any_name(p)?) };
    let kinds = names::optional_column_names(p)?;
    p.expect(Keyword::On)?;
    let keys = p.comma_list(expr::expr)?;
    p.expect(Keyword::From)?;
    let table = from::table_reference(p)?.name;
    if p.at(',') || p.at(Keyword::Join) {
        return Err(p.unsupported("CREATE STATISTICS on several relations"));
    }
    Ok(CreateStatistics { name, if_not_exists, kinds, keys, table })
}

fn create_event_trigger(p: &mut Parser) -> Result<CreateEventTrigger> {
    let name = p.col_id()?;
    p.expect(Keyword::On)?;
    let event = p.col_label()?;
    let mut filters = Vec::new();
    while eat(p, if filters.is_empty() { "WHEN" } else { "AND" }) {
        filters.push(filter(p)?);
    }
    words::one_of(p, [("EXECUTE FUNCTION", ()), ("EXECUTE PROCEDURE", ())])?;
    let function = names::function_name(p)?;
    p.parenthesized(|_| Ok(()))?;
    Ok(CreateEventTrigger { name, event, filters, function })
}

fn filter(p: &mut Parser) -> Result<(Name, Vec<SmolStr>)> {
    let variable = p.col_id()?;
    p.expect(Keyword::In)?;
    Ok((variable, p.parenthesized_list(Parser::string)?))
}

fn alter_configuration(p: &mut Parser, name: QualifiedName) -> Result<AuxiliaryStatement> {
    let verbs = [("ADD MAPPING", Keyword::Add), ("ALTER MAPPING", Keyword::Alter), ("DROP MAPPING", Keyword::Drop)];
    let verb = words::one_of(p, verbs)?;
    let if_exists = verb == Keyword::Drop && words::if_exists(p);
    let mut tokens = Vec::new();
    if verb != Keyword::Alter || !words::at(p, "REPLACE") {
        p.expect(Keyword::For)?;
        tokens = p.comma_list(Parser::col_id)?;
    }
    let change = if verb == Keyword::Drop {
        MappingChange::Drop { if_exists }
    } else if verb == Keyword::Alter && eat(p, "REPLACE") {
        let old = names::any_name(p)?;
        words::expect(p, "WITH")?;
        MappingChange::Replace(Box::new([old, names::any_name(p)?]))
    } else {
        words::expect(p, "WITH")?;
        let dictionaries = p.comma_list(names::any_name)?;
        if verb == Keyword::Add { MappingChange::Add(dictionaries) } else { MappingChange::Alter(dictionaries) }
    };
    Ok(AuxiliaryStatement::AlterConfiguration { name, tokens, change })
}
