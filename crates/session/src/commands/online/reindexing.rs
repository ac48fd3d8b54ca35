//! Prepares REINDEX. It completes invalid indexes and computes hidden columns in place, which changes no result of a
//! query. An index that needs another layout is built anew as a hidden part.

use super::index_build::{Target, publish_index};
use super::preparation::{self, Completed, Stages};
use super::task;
use crate::commands::{blocking, copy, index_fill, index_progress, locks, reindex};
use crate::ddl::{self, Upgrade};
use crate::statement::StatementContext;
use atoll_model::{Footprint, Index, IndexId, NewIndex, PreparedPart, RelationId, Result, Table, TableChange};
use atoll_ports::progress::{IndexCommand, Progress};
use atoll_ports::session::{Execution, Notice};
use atoll_sql::syntax::tree::Reindex;
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Runs REINDEX. With CONCURRENTLY, it also prepares small tables.
pub(in crate::commands) async fn reindex(cx: &StatementContext, statement: &Reindex) -> Result<Execution> {
    reindex::check_options(statement)?;
    let option = statement.options.iter().rfind(|option| option.name == "concurrently");
    let concurrently = option.is_some_and(|option| matches!(copy::boolean(option), Ok(true)));
    let mut names: BTreeMap<RelationId, Vec<String>> = BTreeMap::new();
    for (table, name) in cx.with_binder(|binder| ddl::reindex_targets(binder, statement))? {
        names.entry(table).or_default().push(name);
    }
    let mut prepared = vec![];
    for (id, names) in names {
        let table = reindex::current_table(&cx.catalog(), id)?;
        let rebuild = Rebuild { table: id, names, concurrently, may_hide: preparation::can_hide_parts(cx, &table) };
        if rebuild.can_prepare(cx, &table)
            && (concurrently || blocking::is_large(cx, &table, 0..table.fragments.len()).await)
        {
            prepared.extend(preparation::run(cx, id, &rebuild).await?);
        }
    }
    let targets = loop {
        let targets = cx.with_binder(|binder| ddl::reindex_targets(binder, statement))?;
        let tables: Vec<RelationId> = targets.iter().map(|(table, _)| *table).collect();
        let intact = intact(cx, &prepared);
        let others: Vec<RelationId> =
            tables.iter().copied().filter(|id| intact.iter().all(|own| own.table_id() != *id)).collect();
        let has_switched = locks::lock_for_change(cx, &others).await?;
        if !(locks::lock_relations(cx, &tables).await? || has_switched) {
            break targets;
        }
    };
    let prepared = intact(cx, &prepared);
    for (table, name) in targets {
        let own = prepared.iter().find(|own| own.table_id() == table);
        let rebuilt = own.and_then(|own| own.declared.iter().find(|rebuilt| rebuilt.name == name));
        let is_done = match rebuilt {
            Some(rebuilt) => rebuilt.switch(cx, table).await?,
            None => false,
        };
        reindex::run(cx, table, &name, is_done, concurrently).await?;
    }
    Ok(Execution::Done { tag: "REINDEX", rows: None })
}

fn intact<'p>(cx: &StatementContext, prepared: &'p [Completed<Vec<Rebuilt>>]) -> Vec<&'p Completed<Vec<Rebuilt>>> {
    let catalog = cx.txn.latest_catalog();
    prepared.iter().filter(|own| own.has_parts_in(&catalog)).collect()
}

/// The indexes of one table.
struct Rebuild {
    table: RelationId,
    names: Vec<String>,
    concurrently: bool,
    may_hide: bool,
}

/// One prepared index.
struct Rebuilt {
    name: String,
    /// The stored index, if its rows are brought up to date.
    current: Option<Index>,
    /// The hidden index or collated order that upgrades it.
    upgrade: Option<(IndexId, Upgrade)>,
}

impl Rebuild {
    /// Returns true if the statement has rows to read, and side transactions can do that.
    fn can_prepare(&self, cx: &StatementContext, table: &Arc<Table>) -> bool {
        let named: Vec<&Index> = table.indexes.iter().filter(|index| self.names.contains(&index.name)).collect();
        let needs_upgrade = |name: &String| matches!(reindex::find_upgrade(cx, self.table, name), Ok(Some(_)));
        let mut expressions = named.iter().flat_map(|index| index.expressions());
        (named.iter().any(|index| index.invalid || !index.hidden.is_empty()) || self.names.iter().any(needs_upgrade))
            && blocking::is_shared(cx, table)
            && !expressions.any(|text| preparation::depends_on_own_changes(cx, text))
            && preparation::can_delegate(cx, table, Footprint::default())
    }

    async fn declare_upgrades(&self, cx: &StatementContext) -> Result<(Vec<Rebuilt>, Vec<PreparedPart>)> {
        let mut all = vec![];
        for name in &self.names {
            let table = reindex::current_table(&cx.catalog(), self.table)?;
            // Old and new sort keys cannot be mixed in one index.
            if reindex::has_other_sort_keys(cx, &table, name) {
                continue;
            }
            let current = table.indexes.iter().find(|index| index.name == *name).cloned();
            let may_upgrade = self.may_hide && current.as_ref().is_none_or(|index| !index.invalid);
            let upgrade = match reindex::find_upgrade(cx, self.table, name)?.filter(|_| may_upgrade) {
                Some(upgrade) => Some((self.declare_upgrade(cx, &upgrade).await?, upgrade)),
                None => None,
            };
            all.push(Rebuilt { name: name.clone(), current, upgrade });
        }
        let parts = all.iter().filter_map(|own| Some(PreparedPart::Index(own.upgrade.as_ref()?.0))).collect();
        Ok((all, parts))
    }

    async fn declare_upgrade(&self, cx: &StatementContext, upgrade: &Upgrade) -> Result<IndexId> {
        match upgrade {
            Upgrade::Order(order) => reindex::set_order(cx, self.table, order.clone(), true).await,
            Upgrade::Layout(_, new) => task::declare_index(cx, self.table, new).await.map(|(id, _)| id),
        }
    }

    async fn fill(&self, cx: &StatementContext, rebuilt: &Rebuilt) -> Result<()> {
        let catalog = cx.shared.cluster.catalog();
        let table = reindex::current_table(&catalog, self.table)?;
        let command = if self.concurrently { IndexCommand::ReindexConcurrently } else { IndexCommand::Reindex };
        let progress = index_progress::start(cx, command, Some(&*table));
        index_progress::set_index(&progress, &catalog, &table, &rebuilt.name);
        if let Some(index) = &rebuilt.current {
            let target = Target { table: self.table, index: index.id };
            let result = if index.invalid {
                target.fill(cx, &progress).await
            } else if index.hidden.is_empty() {
                Ok(())
            } else {
                index_fill::update_rows(cx, self.table, index.id, &progress).await
            };
            result.or_else(|error| target.ignore_if_rebuilt(cx, &rebuilt.name, error))?;
        }
        let Some((index, _)) = &rebuilt.upgrade else { return Ok(()) };
        let target = Target { table: self.table, index: *index };
        target.fill(cx, &progress).await?;
        if table.index(*index).is_some_and(|index| index.vector_index().is_some()) {
            // Only a valid index gets a graph. Queries use the old one until the new one is complete.
            target.advance(cx, true).await?;
            let session = &cx.view.session;
            for message in session.new_graphs.wait(&*cx.shared.cluster, &session.commands).await? {
                cx.notice(Notice::new("WARNING", "01000", message));
            }
        }
        Ok(())
    }
}

impl Stages for Rebuild {
    type Declared = Vec<Rebuilt>;

    fn declare<'a>(&'a self, cx: &'a StatementContext) -> BoxFuture<'a, Result<(Vec<Rebuilt>, Vec<PreparedPart>)>> {
        Box::pin(self.declare_upgrades(cx))
    }

    fn work<'a>(&'a self, cx: &'a StatementContext, declared: &'a Vec<Rebuilt>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            for rebuilt in declared {
                self.fill(cx, rebuilt).await?;
            }
            Ok(())
        })
    }
}

impl Rebuilt {
    /// Publishes the work. Returns false if the index remains to be built.
    async fn switch(&self, cx: &StatementContext, id: RelationId) -> Result<bool> {
        let table = reindex::current_table(&cx.catalog(), id)?;
        let stored = table.indexes.iter().find(|index| index.name == self.name);
        // Another statement may have built the index anew, as a rewrite of the table does.
        if stored.map(|index| index.id) != self.current.as_ref().map(|index| index.id) {
            return Ok(stored.is_none_or(|index| !index.invalid));
        }
        let mut changes = Vec::from_iter(stored.filter(|own| own.invalid).map(|own| TableChange::AdvanceIndex(own.id)));
        match &self.upgrade {
            Some((new, Upgrade::Order(_))) => changes.extend(publish_index(*new, &NewIndex::new(vec![]))),
            Some((new, Upgrade::Layout(old, index))) => {
                changes.extend(publish_index(*new, index));
                changes.push(TableChange::ReplaceIndex { old: *old, new: *new });
            }
            None => {}
        }
        for change in changes {
            reindex::alter(cx, id, change).await?;
        }
        // An upgrade that could not be prepared remains to be done.
        if self.upgrade.is_none() {
            reindex::upgrade(cx, id, &self.name, &Progress::default()).await?;
        }
        Ok(true)
    }
}
