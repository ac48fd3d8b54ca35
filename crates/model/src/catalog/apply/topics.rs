//! CREATE TOPIC, and CREATE and DROP CONSUMER.

use super::dependencies::dependent_objects_error;
use super::{limits, names};
use crate::catalog::{BrokerTopic, Catalog, Consumer, ConsumerDefinition, NewTable, Table, Topic};
use crate::{Error, ErrorKind, RelationId, RelationName, Result};
use std::collections::BTreeSet;
use std::sync::Arc;

impl Catalog {
    pub(super) fn create_topic(
        &mut self,
        new: &NewTable,
        retention: Option<u64>,
        broker: Option<&BrokerTopic>,
    ) -> Result<()> {
        self.create_table(new)?;
        let id = self.table_named(&new.name)?.id;
        self.topics.insert(id, Topic { retention, queue_tables: vec![], broker: broker.cloned() });
        if new.auto_split { self.check_may_be_split(&*self.table_named(&new.name)?) } else { Ok(()) }
    }

    pub(super) fn set_retention(&mut self, topic: &RelationName, retention: Option<u64>) -> Result<()> {
        let id = self.topic_named(topic)?.id;
        if self.broker_topic(id).is_some() {
            return Err(Error::unsupported(format!(
                "cannot set the retention of topic \"{topic}\" because it is stored on a broker"
            ))
            .hint("Change retention.ms with the broker's administration tools."));
        }
        self.topics.entry(id).or_default().retention = retention;
        Ok(())
    }

    pub(super) fn set_unknown_fields(&mut self, topic: &RelationName, ignored: bool) -> Result<()> {
        let id = self.topic_named(topic)?.id;
        if let Some(broker_topic) = &mut self.topics.entry(id).or_default().broker {
            broker_topic.ignores_unknown_fields = ignored;
        }
        Ok(())
    }

    /// Rejects changes that a broker-backed topic cannot support, because its events are not stored in its table.
    pub(super) fn check_broker_topics(&self, before: &Catalog) -> Result<()> {
        for (table, broker_topic) in
            self.topics.iter().filter_map(|(id, topic)| self.tables.get(id).zip(topic.broker.as_ref()))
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
            } else if self.service(&broker_topic.site).is_none() {
                "exist without its site"
            } else {
                continue;
            };
            return Err(Error::unsupported(format!(
                "topic \"{}\" is stored on a broker and cannot {action}",
                table.name
            )));
        }
        Ok(())
    }

    pub(super) fn check_no_topics_on(&self, site: &str) -> Result<()> {
        let on_site = self
            .tables
            .values()
            .filter(|table| self.broker_topic(table.id).is_some_and(|broker_topic| broker_topic.site == site));
        let lines: Vec<String> = on_site.map(|table| format!("topic {} depends on site {site}", table.name)).collect();
        if lines.is_empty() {
            Ok(())
        } else {
            Err(dependent_objects_error(&format!("site {site}"), &lines).hint("Drop these topics first."))
        }
    }

    fn topic_named(&self, name: &RelationName) -> Result<Arc<Table>> {
        let table = self.table_named(name)?;
        if self.topics.contains_key(&table.id) {
            return Ok(table);
        }
        Err(Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is not a topic"))
            .hint("Use CREATE TOPIC to create a topic."))
    }

    pub(super) fn create_consumer(
        &mut self,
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
        let topic = self.topic_named(&definition.topic)?;
        let dependencies =
            depends_on.iter().map(|name| self.resolve_dependency(name)).collect::<Result<BTreeSet<_>>>()?;
        let depends_on = dependencies.into_iter().chain([topic.id]).collect::<BTreeSet<_>>().into_iter().collect();
        let (id, queue_table, dead_letter_table) = match self.consumer(name) {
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
                limits::check("consumers", self.consumers.len(), limits::MAX_CONSUMERS)?;
                let mut created = vec![];
                let is_on_broker = self.broker_topic(topic.id).is_some();
                for table in if is_on_broker { definition.broker_tables() } else { definition.tables() } {
                    self.create_table(&table)?;
                    created.push(self.table_named(&table.name)?.id);
                }
                if !is_on_broker {
                    self.topics.entry(topic.id).or_default().queue_tables.push(created[0]);
                }
                (RelationId(self.fresh_id()?), created[0], created[1])
            }
        };
        let consumer = Consumer {
            id,
            definition: definition.clone(),
            topic: topic.id,
            queue_table,
            dead_letter_table,
            depends_on,
        };
        self.consumers.insert(id, Arc::new(consumer));
        Ok(())
    }

    pub(super) fn drop_consumer(&mut self, name: &str) -> Result<()> {
        let consumer = self.consumer(name).cloned();
        let consumer = consumer
            .ok_or_else(|| Error::new(ErrorKind::UndefinedObject, format!("consumer {name} does not exist")))?;
        self.remove_consumer(&consumer, false)
    }

    /// Drops a consumer and its tables. Objects that depend on those tables are dropped with `cascade` and cause an
    /// error otherwise.
    pub(super) fn remove_consumer(&mut self, consumer: &Consumer, cascade: bool) -> Result<()> {
        for table in [consumer.queue_table, consumer.dead_letter_table] {
            self.drop_dependents(&format!("consumer {}", consumer.definition.name), table, cascade)?;
        }
        if let Some(topic) = self.topics.get_mut(&consumer.topic) {
            topic.queue_tables.retain(|table| *table != consumer.queue_table);
        }
        for table in [consumer.queue_table, consumer.dead_letter_table] {
            if let Some(table) = self.tables.get(&table).cloned() {
                self.remove_table_entries(&table);
            }
        }
        self.consumers.remove(&consumer.id);
        Ok(())
    }

    /// Drops the consumers of a topic that is being dropped. Without `cascade`, fails if there are any.
    pub(super) fn drop_topic_consumers(&mut self, topic: &Table, cascade: bool) -> Result<()> {
        let consumers: Vec<Arc<Consumer>> = self.consumers_of(topic.id).cloned().collect();
        if !cascade && !consumers.is_empty() {
            let object = format!("topic {}", topic.name);
            let lines = consumers.iter().map(|c| format!("consumer {} depends on {object}", c.definition.name));
            return Err(dependent_objects_error(&object, &lines.collect::<Vec<_>>()));
        }
        consumers.iter().try_for_each(|consumer| self.remove_consumer(consumer, true))
    }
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
