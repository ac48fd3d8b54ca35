//! How the publications of a subscriber together send the changes of one leaf.
//!
//! As in PostgreSQL, an action is sent if any publication has it. It is sent under the name of the topmost relation
//! that any of them asks for, and only the publications that ask for that relation contribute columns and row filters.

use super::messages::Definition;
use crate::access::Identity;
use crate::decoding::plugin::LeafChange;
use crate::decoding::relations::{self, Layout};
use crate::interrupt::Interrupt;
use crate::row::RowFilter;
use crate::schema::Definitions;
use atoll_model::{ColumnId, Error, Publication, PublicationMember, PublishedAction, Result, Table, Value};
use atoll_ports::slots::ChangedTable;
use std::sync::Arc;

pub(super) struct Route {
    pub(super) actions: Vec<PublishedAction>,
    pub(super) layout: Layout,
    /// The partition under whose name the changes are sent, or `None` for the table.
    pub(super) position: Option<usize>,
    /// The relation under whose name the changes are sent, and then the leaf if that is another one.
    pub(super) definitions: Vec<Arc<Definition>>,
    filters: Vec<Filter>,
}

/// The rows for which one publication sends its actions.
struct Filter {
    actions: Vec<PublishedAction>,
    /// `None` for all rows.
    condition: Option<RowFilter>,
}

impl Route {
    /// Returns the route of a leaf, unless none of the publications had it at the time of the change.
    pub(super) fn find(
        definitions: &Arc<Definitions>,
        identity: &Identity,
        publications: &[String],
        changed: &ChangedTable,
        leaf: Option<usize>,
    ) -> Result<Option<Arc<Route>>> {
        let catalog = &*changed.catalog;
        let table = &*changed.table;
        let mut covering = Vec::new();
        for publication in publications.iter().filter_map(|name| catalog.publications().named(identity.database, name))
        {
            covering.extend(catalog.publishing().coverage(publication, table, leaf).map(|own| (publication, own)));
        }
        let depth =
            |relation: &Option<usize>| relation.map_or(0, |position| table.fragments.ancestors(position).count());
        let Some(relation) = covering.iter().map(|(_, coverage)| coverage.relation).min_by_key(depth) else {
            return Ok(None);
        };
        let actions = covering.iter().flat_map(|(publication, _)| publication.options.actions.clone()).collect();
        covering.retain(|(_, coverage)| coverage.relation == relation);

        let columns = published_columns(covering[0].0, covering[0].1.member, table);
        let mut filters = Vec::new();
        for (publication, coverage) in covering {
            if published_columns(publication, coverage.member, table) != columns {
                let (schema, name) = relations::name_of(changed, relation);
                return Err(Error::unsupported(format!(
                    "cannot use different column lists for table \"{schema}.{name}\" in different publications"
                )));
            }
            // The text of a filter has the names of the catalog's columns.
            let current = catalog.tables().get(&table.id).map_or(table, |current| &**current);
            let condition = coverage.member.and_then(|member| {
                Some(RowFilter::bind(definitions, current, member.filter.as_ref()?, &member.filter_columns))
            });
            filters.push(Filter { actions: publication.options.actions.clone(), condition: condition.transpose()? });
        }

        let mut described = vec![relation, leaf];
        described.dedup();
        let layout = Layout::new(definitions, identity, table, &columns, &described)?;
        let reader = relations::reader(definitions, identity);
        let definitions =
            described.iter().map(|own| Arc::new(Definition::new(&reader, changed, *own, &layout))).collect();
        Ok(Some(Arc::new(Route { actions, layout, position: relation, definitions, filters })))
    }

    /// Returns the relation under whose name the changes are sent.
    pub(super) fn relation(&self) -> &Definition {
        &self.definitions[0]
    }

    /// Returns what is sent for a change. An update of a row that enters or leaves the filter inserts or deletes it.
    pub(super) fn filter<'a>(
        &self,
        table: &Table,
        change: LeafChange<'a>,
        interrupt: &Interrupt,
    ) -> Result<Option<LeafChange<'a>>> {
        Ok(match change {
            LeafChange::Insert(new) => self.sends(PublishedAction::Insert, table, new, interrupt)?.then_some(change),
            LeafChange::Delete(old) => self.sends(PublishedAction::Delete, table, old, interrupt)?.then_some(change),
            LeafChange::Update { old, new } => {
                let was_sent = self.sends(PublishedAction::Update, table, old, interrupt)?;
                match (was_sent, self.sends(PublishedAction::Update, table, new, interrupt)?) {
                    (true, true) => Some(change),
                    (true, false) => Some(LeafChange::Delete(old)),
                    (false, true) => Some(LeafChange::Insert(new)),
                    (false, false) => None,
                }
            }
        })
    }

    fn sends(&self, action: PublishedAction, table: &Table, row: &[Value], interrupt: &Interrupt) -> Result<bool> {
        let filters = self.filters.iter().filter(|filter| filter.actions.contains(&action));
        if filters.clone().next().is_none() || filters.clone().any(|filter| filter.condition.is_none()) {
            return Ok(self.actions.contains(&action));
        }
        for condition in filters.filter_map(|filter| filter.condition.as_ref()) {
            if condition.accepts(table, row, interrupt)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

fn published_columns(publication: &Publication, member: Option<&PublicationMember>, table: &Table) -> Vec<ColumnId> {
    let listed = member.and_then(|member| member.columns.as_ref());
    let columns = table.columns.iter().filter(|column| match listed {
        Some(listed) => listed.contains(&column.id),
        None => !column.hidden && (column.expression.is_none() || publication.options.generated_columns),
    });
    columns.map(|column| column.id).collect()
}
