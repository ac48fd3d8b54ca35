//! Applies the steps of a repartition (a split or merge) to all co-located tables.
//!
//! Invariant: the target fragments (the new fragments that will replace the source fragments) are built from the table
//! definitions as of the start of the repartition. Any other change to one of these tables aborts the repartition.

use super::repartition_plan::{RepartitionPlan, prerequisite_error};
use super::{layout, limits};
use crate::catalog::{Catalog, Fragment, NamedObject, Repartition, RepartitionOp, RepartitionStep, Table};
use crate::{Error, FragmentBounds, FragmentId, Fragmentation, RelationId, RelationName, Result, SYSTEM_SCHEMA, Tag};
use std::sync::Arc;

impl Catalog {
    /// Returns the table that determines the placement of `table`: the root of its derivation chain, which may be
    /// `table` itself.
    pub fn root_of<'a>(&'a self, mut table: &'a Arc<Table>) -> &'a Arc<Table> {
        while let Fragmentation::Derived { parent, .. } = &table.fragmentation
            && let Some(parent) = self.tables.get(parent)
        {
            table = parent;
        }
        table
    }

    /// Returns the tables identified by [`Catalog::co_located`], with each parent before its children.
    pub fn co_located_tables(&self, table: RelationId) -> Vec<Arc<Table>> {
        self.co_located(table).iter().filter_map(|id| self.tables.get(id)).cloned().collect()
    }

    pub(super) fn apply_repartition_step(&mut self, table: &RelationName, step: &RepartitionStep) -> Result<()> {
        let named_table = self.table_named(table)?;
        let root = self.root_of(&named_table).clone();
        let changing = self.changing_tables(root.id);
        match (step, changing.first().and_then(|head| head.repartitioning.in_progress.as_ref())) {
            (RepartitionStep::Begin { operation, by_load, down_sites }, _) => {
                layout::check_idle(self, &root)?;
                if !matches!(operation, RepartitionOp::Move { .. }) {
                    self.check_may_be_split(&root)?;
                }
                layout::check_all_serve(&root)?;
                let plan = self.plan_repartition(&root, operation, down_sites)?;
                self.begin_repartition(root.id, &plan, *by_load)
            }
            (_, None) => Err(prerequisite_error(format!("no fragment of table \"{table}\" is being split or merged"))),
            (RepartitionStep::Switch, Some(_)) => changing.iter().try_for_each(|table| match table.target_layout() {
                Some(target) => layout::switch(self, table, target),
                None => self.switch_to_targets(table.id),
            }),
            (RepartitionStep::Abort, Some(_)) => {
                self.abort_repartition(&self.co_located(root.id));
                Ok(())
            }
        }
    }

    /// Checks that a table and the tables co-located with it can be repartitioned.
    ///
    /// # Errors
    /// `NotSupported` if one of them is a topic or a system table.
    pub fn check_may_be_split(&self, root: &Table) -> Result<()> {
        if let Some(member) = root.partition_members.first() {
            return Err(Error::unsupported(format!("cannot repartition \"{}\"", root.name))
                .detail(format!("\"{}\" applies only to its fragment \"{}\".", member.name, member.fragment)));
        }
        if root.has_subpartitions() {
            return Err(
                Error::unsupported(format!("cannot repartition \"{}\"", root.name)).detail("It has subpartitions.")
            );
        }
        if let Some(fragment) = self.triggers_of(root.id).iter().find_map(|trigger| trigger.fragment()) {
            return Err(Error::unsupported(format!("cannot repartition \"{}\"", root.name))
                .detail(format!("Its fragment \"{fragment}\" has triggers.")));
        }
        let is_special = |t: &Arc<Table>| self.topics.contains_key(&t.id) || t.name.starts_with(SYSTEM_SCHEMA);
        match self.co_located_tables(root.id).into_iter().find(is_special) {
            Some(table) => Err(Error::unsupported(format!("cannot repartition \"{}\"", table.name))
                .detail("Topics and system tables keep the fragments that they were created with.")),
            None => Ok(()),
        }
    }

    fn begin_repartition(&mut self, root: RelationId, plan: &RepartitionPlan, by_load: bool) -> Result<()> {
        for table in self.co_located_tables(root) {
            let parents: Vec<FragmentId> = match table.fragmentation {
                Fragmentation::Derived { parent, direct: false, .. } => self
                    .tables
                    .get(&parent)
                    .iter()
                    .flat_map(|parent| parent.target_fragments())
                    .map(|target| target.id)
                    .collect(),
                _ => vec![],
            };
            let (mut targets, mut names) = (vec![], vec![]);
            for (position, target) in plan.targets.iter().enumerate() {
                let name = self.choose_target_name(&table, &plan.sources, target.name, &names);
                names.push(name.clone());
                targets.push(Fragment {
                    id: FragmentId(self.fresh_id()?),
                    name,
                    bounds: parents
                        .get(position)
                        .map_or_else(|| target.bounds.clone(), |id| FragmentBounds::Derived(*id)),
                    replicas: target.sites.clone(),
                    adopted: Default::default(),
                    joining: Default::default(),
                    stale_replicas: Default::default(),
                    lost: false,
                    original_id: None,
                });
            }
            let sources = plan.sources.iter().map(|position| table.fragments[*position].id).collect();
            let mut table = Arc::unwrap_or_clone(table);
            table.repartitioning.in_progress =
                Some(Repartition { sources, targets: targets.into(), by_load, layout: None });
            self.tables.insert(table.id, Arc::new(table));
        }
        Ok(())
    }

    fn switch_to_targets(&mut self, id: RelationId) -> Result<()> {
        let Some(old) = self.tables.get(&id).cloned() else { return Ok(()) };
        let mut table = (*old).clone();
        let (Some(Repartition { sources, targets, by_load, .. }), Some(&first)) =
            (table.repartitioning.in_progress.take(), old.source_positions().first())
        else {
            return Err(Error::internal(format!(
                "table \"{}\" has no target fragments although its parent is being repartitioned",
                table.name
            )));
        };
        if self.is_declared_fragment(&old, &old.fragments[first].name) {
            for source in old.fragments.partitions().filter(|f| sources.contains(&f.id)) {
                self.names.remove(&old.name.sibling(&source.name));
            }
            for target in targets.partitions() {
                self.check_name_unused(&old.name.sibling(&target.name))?;
                self.names.insert(old.name.sibling(&target.name), NamedObject::Fragment(id));
            }
        }
        table.fragments[first] = targets[0].clone();
        table.fragments.retain(|f| !sources.contains(&f.id));
        table.fragments.extend_from_slice(&targets[1..]);
        table.repartitioning.generation += 1;
        let undoable = &mut table.repartitioning.by_load;
        undoable.retain(|bounds| targets.iter().all(|target| target.bounds != *bounds));
        if by_load && sources.len() == 1 && !matches!(table.fragmentation, Fragmentation::Derived { .. }) {
            undoable.push(old.fragments[first].bounds.clone());
            undoable.drain(..undoable.len().saturating_sub(limits::MAX_FRAGMENTS));
        }
        self.tables.insert(id, Arc::new(table));
        Ok(())
    }

    pub(super) fn abort_repartition(&mut self, tables: &[RelationId]) {
        for id in tables {
            if let Some(table) = self.tables.get_mut(id).filter(|table| table.repartitioning.in_progress.is_some()) {
                Arc::make_mut(table).repartitioning.in_progress = None;
            }
        }
    }

    /// Aborts every repartition whose tables, or whose set of co-located tables, have changed since `before`, and
    /// every move whose target site was dropped.
    pub(super) fn abort_invalidated_repartitions(&mut self, before: &Catalog) {
        for table in before.tables_tagged(Tag::Changing).filter(|table| table.repartitioning.in_progress.is_some()) {
            let co_located = before.co_located(table.id);
            let is_same = |id| self.tables.get(id).zip(before.tables.get(id)).is_some_and(|(a, b)| Arc::ptr_eq(a, b));
            let mut sites = table.target_fragments().iter().flat_map(|target| &target.replicas);
            let lacks_site = table.is_moving_by_repartition() && sites.any(|site| !self.sites.contains_key(site));
            if lacks_site || !co_located.iter().all(is_same) || self.co_located(table.id) != co_located {
                self.abort_repartition(&co_located);
            }
        }
    }

    /// Validates and sets the `auto_split` option.
    pub(super) fn set_auto_split(&self, table: &mut Table, auto: bool) -> Result<()> {
        match table.fragmentation {
            _ if !auto => {}
            Fragmentation::Hash(_) | Fragmentation::Range(_) | Fragmentation::Nested { .. } => {
                self.check_may_be_split(table)?
            }
            Fragmentation::Derived { .. } => {
                return Err(Error::unsupported(format!("cannot set auto_split on derived table \"{}\"", table.name))
                    .hint("Set auto_split on the parent table. It applies to all co-located tables."));
            }
            Fragmentation::None | Fragmentation::List(_) => {
                return Err(Error::unsupported(
                    "auto_split is only supported for tables that are fragmented by hash or range",
                ));
            }
        }
        table.repartitioning.auto = auto;
        Ok(())
    }
}
