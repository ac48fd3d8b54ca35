//! CREATE TOPIC, and CREATE and DROP CONSUMER.

use crate::catalog::apply::remove;
use crate::catalog::apply::tables::create;
use crate::catalog::objects::{limits, names};
use crate::{
    BrokerTopic, Catalog, Consumer, ConsumerDefinition, Error, ErrorKind, NewTable, RelationId, RelationName, Result,
    Table, Topic,
};
use std::collections::BTreeSet;
use std::sync::Arc;

pub(crate) fn create_topic(
    catalog: &mut Catalog,
    new: &NewTable,
    retention: Option<u64>,
    broker: Option<&BrokerTopic>,
) -> Result<()> {
    create::create_table(catalog, new)?;
    let id = catalog.table_named(&new.name)?.id;
    catalog.topics.insert(id, Topic { retention, queue_tables: vec![], broker: broker.cloned() });
    if new.auto_split { catalog.placement().check_may_be_split(&*catalog.table_named(&new.name)?) } else { Ok(()) }
}

pub(crate) fn set_retention(catalog: &mut Catalog, topic: &RelationName, retention: Option<u64>) -> Result<()> {
    let id = topic_named(catalog, topic)?.id;
    if catalog.topics.broker_topic(id).is_some() {
        return Err(Error::unsupported(format!(
            "cannot set the retention of topic \"{topic}\" because it is stored on a broker"
        ))
        .hint("Change retention.ms with the broker's administration tools."));
    }
    catalog.topics.entry(id).or_default().retention = retention;
    Ok(())
}

pub(crate) fn set_unknown_fields(catalog: &mut Catalog, topic: &RelationName, ignored: bool) -> Result<()> {
    let id = topic_named(catalog, topic)?.id;
    if let Some(broker_topic) = &mut catalog.topics.entry(id).or_default().broker {
        broker_topic.ignores_unknown_fields = ignored;
    }
    Ok(())
}

/// Rejects changes that a broker-backed topic cannot support, because its events are not stored in its table.
pub(crate) fn check_broker_topics(catalog: &Catalog, before: &Catalog) -> Result<()> {
    for (table, broker_topic) in
        catalog.topics.iter().filter_map(|(id, topic)| catalog.tables.get(id).zip(topic.broker.as_ref()))
    {
        let first = |table: &Table| table.fragments.first().map(|fragment| fragment.id);
        let is_truncated = |old: &Arc<Table>| {
            first(old) != first(table) && old.repartitioning.generation == table.repartitioning.generation
        };
        let action = if table.primary_key.is_some() || !table.indexes.is_empty() || !table.foreign_keys.is_empty() {
            "have keys or indexes"
        } else if broker_topic.key.iter().any(|column| table.position_of(column).is_none()) {
            "drop or rename a partition key column"
        } else if before.tables.get(&table.id).is_some_and(is_truncated) {
            "be truncated"
        } else if before.tables.get(&table.id).is_some_and(|old| !is_record_compatible(old, table, broker_topic)) {
            "be altered in a way that is incompatible with its existing records"
        } else if catalog.services.named(&broker_topic.site).is_none() {
            "exist without its site"
        } else {
            continue;
        };
        return Err(Error::unsupported(format!("topic \"{}\" is stored on a broker and cannot {action}", table.name)));
    }
    Ok(())
}

fn topic_named(catalog: &Catalog, name: &RelationName) -> Result<Arc<Table>> {
    let table = catalog.table_named(name)?;
    if catalog.topics.contains_key(&table.id) {
        return Ok(table);
    }
    Err(Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is not a topic"))
        .hint("Use CREATE TOPIC to create a topic."))
}

pub(crate) fn create_consumer(
    catalog: &mut Catalog,
    definition: &ConsumerDefinition,
    depends_on: &[RelationName],
    replace: bool,
) -> Result<()> {
    let name = &definition.name;
    names::check(name)?;
    if name.len() > ConsumerDefinition::MAX_NAME_BYTES {
        let max_len = ConsumerDefinition::MAX_NAME_BYTES;
        return Err(Error::new(
            ErrorKind::ProgramLimit,
            format!("consumer name cannot be longer than {max_len} bytes"),
        ));
    }
    let topic = topic_named(catalog, &definition.topic)?;
    let dependencies =
        depends_on.iter().map(|name| catalog.names.resolve_dependency(name)).collect::<Result<BTreeSet<_>>>()?;
    let depends_on = dependencies.into_iter().chain([topic.id]).collect::<BTreeSet<_>>().into_iter().collect();
    let (id, queue_table, dead_letter_table) = match catalog.consumers.named(name) {
        Some(old) if replace && old.topic == topic.id => (old.id, old.queue_table, old.dead_letter_table),
        Some(old) if replace => {
            return Err(Error::new(
                ErrorKind::InvalidObjectDefinition,
                format!("consumer {name} already consumes topic \"{}\"", old.definition.topic),
            )
            .hint("Drop the consumer first. Its pending events will be discarded."));
        }
        Some(_) => {
            return Err(Error::new(ErrorKind::DuplicateObject, format!("consumer {name} already exists")));
        }
        None => {
            limits::check("consumers", catalog.consumers.len(), limits::MAX_CONSUMERS)?;
            let mut created = vec![];
            let is_on_broker = catalog.topics.broker_topic(topic.id).is_some();
            for table in if is_on_broker { definition.broker_tables() } else { definition.tables() } {
                create::create_table(catalog, &table)?;
                created.push(catalog.table_named(&table.name)?.id);
            }
            if !is_on_broker {
                catalog.topics.entry(topic.id).or_default().queue_tables.push(created[0]);
            }
            (RelationId(catalog.fresh_id()?), created[0], created[1])
        }
    };
    let consumer =
        Consumer { id, definition: definition.clone(), topic: topic.id, queue_table, dead_letter_table, depends_on };
    catalog.consumers.insert(id, Arc::new(consumer));
    Ok(())
}

pub(crate) fn drop_consumer(catalog: &mut Catalog, name: &str) -> Result<()> {
    let consumer = catalog.consumers.named(name).cloned();
    let consumer =
        consumer.ok_or_else(|| Error::new(ErrorKind::UndefinedObject, format!("consumer {name} does not exist")))?;
    remove::remove_consumer(catalog, &consumer, false)
}

/// Returns true if records that match the `old` topic definition also match `new` and have the same meaning.
fn is_record_compatible(old: &Table, new: &Table, broker_topic: &BrokerTopic) -> bool {
    let keeps_columns = old.columns.iter().all(|column| match new.position(column.id) {
        Some(position) => new.columns[position].name == column.name,
        None => broker_topic.ignores_unknown_fields,
    });
    let mut added = new.columns.iter().filter(|column| old.position(column.id).is_none());
    keeps_columns && added.all(|column| !column.not_null && column.missing.is_null())
}
