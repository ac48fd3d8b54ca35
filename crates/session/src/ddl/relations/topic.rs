//! Binds ALTER TOPIC, DROP TOPIC, and the parts of CREATE TOPIC that concern a broker.
//!
//! Invariant: a topic is stored at a broker if, and only if, its only site is a Kafka site.

use crate::ddl::clauses::options;
use crate::ddl::table_parts::placement;
use crate::ddl::{Binder, BoundDdl, own_name};
use atoll_model::table_options::{Alteration, Scope, TableOptions};
use atoll_model::{BrokerTopic, CatalogCommand, Error, NewTable, Result, SiteEngine};
use atoll_sql::syntax::tree::{AlterTable, CreateTable, ObjectKind, PartitionStrategy, Statement, TableAction};

/// Binds ALTER TOPIC … SET. Returns `None` for any other statement.
pub(crate) fn bind(statement: &Statement, binder: &Binder<'_>) -> Result<Option<BoundDdl>> {
    match statement {
        Statement::AlterTable(alter) if matches!(alter.actions[..], [TableAction::OwnerTo(_)]) => Ok(None),
        Statement::AlterTable(alter) if alter.kind == ObjectKind::Topic => alter_topic(binder, alter).map(Some),
        _ => Ok(None),
    }
}

/// Binds CREATE TOPIC for a Kafka topic. The topic's table stores no rows, so it has no primary key.
pub(super) fn create_broker_topic(table: NewTable, broker: BrokerTopic, retention: Option<u64>) -> BoundDdl {
    let table = Box::new(NewTable { primary_key: None, fragments: Some(1), ..table });
    BoundDdl::single("CREATE TOPIC", CatalogCommand::CreateTopic { table, retention, broker: Some(Box::new(broker)) })
}

/// Returns the Kafka topic definition if the new table is a topic on a Kafka site. Topics on other sites accept the
/// same options, so that one schema file works with or without Kafka.
pub(super) fn broker_topic_definition(
    binder: &Binder<'_>,
    create: &CreateTable,
    options: &TableOptions,
) -> Result<Option<BrokerTopic>> {
    let invalid = |message: String| Err(Error::invalid_value(message));
    let is_broker = |site| binder.catalog.services().named(site).is_some_and(|site| site.engine == SiteEngine::Kafka);
    let site = match (create.kind, options.sites()) {
        (ObjectKind::Topic, [site]) if is_broker(site) => site.clone(),
        (ObjectKind::Topic, _) => return Ok(None),
        _ if options.topic.is_none() && options.unknown_fields.is_none() => return Ok(None),
        _ => return invalid("options \"topic\" and \"unknown_fields\" are valid only for topics".into()),
    };
    let mut valid = options::names(|option| option.is_valid_for(Scope::KafkaTopic));
    valid.sort_unstable();
    if let Some((other, _)) = options::pairs(&create.options).iter().find(|(name, _)| !valid.contains(&name.as_str())) {
        let valid = valid.join(", ");
        return invalid(format!("option \"{other}\" is not valid for a Kafka topic; valid options are {valid}"));
    }
    let key = match &create.partition_by {
        Some(by) if by.strategy == PartitionStrategy::Hash => placement::partition_columns(by)?,
        Some(_) => return Err(Error::unsupported("Kafka topics support only HASH partitioning")),
        None => vec![],
    };
    let name = options.topic.clone().unwrap_or_else(|| create.name.name.to_string());
    let is_legal = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    if !(1..250).contains(&name.len()) || !name.chars().all(is_legal) {
        return invalid(format!(
            "invalid Kafka topic name \"{name}\": must be 1 to 249 ASCII letters, digits, '.', '_' or '-'"
        ));
    }
    let partitions = options.fragments.unwrap_or(1);
    let ignores_unknown_fields = options.unknown_fields == Some(true);
    Ok(Some(BrokerTopic { site, name, partitions, key, ignores_unknown_fields }))
}

fn alter_topic(binder: &Binder<'_>, alter: &AlterTable) -> Result<BoundDdl> {
    let [TableAction::SetOptions(changes)] = alter.actions.as_slice() else {
        return Err(Error::unsupported("ALTER TOPIC supports only SET (...) or OWNER TO")
            .hint("Use ALTER TABLE for other changes."));
    };
    if alter.if_exists {
        return Err(Error::unsupported("ALTER TOPIC IF EXISTS ... SET is not supported"));
    }
    let name = own_name(binder, &alter.table.name)?;
    let changes = options::pairs(changes);
    let mut bound = BoundDdl::empty("ALTER TOPIC");
    let valid = options::names(|option| option.alteration == Alteration::Topic);
    if let Some((other, _)) = changes.iter().find(|(name, _)| !valid.contains(&name.as_str())) {
        let valid = options::enumerate(&valid);
        return Err(options::unrecognized(other)
            .hint(format!("ALTER TOPIC … SET accepts {valid}. Use ALTER TABLE for other changes.")));
    }
    let options = options::parse_table_options(binder.catalog, Scope::Topic, &changes, None)?;
    options.commands(&name).into_iter().for_each(|command| bound.apply(command));
    Ok(bound)
}
