//! The steps of a succession, in all tables that lie together.
//!
//! Invariant: heirs are made by the definitions that their tables have at the beginning: any other change of one of these tables gives the succession up.

use super::heirs::{Plan, state};
use super::limits;
use crate::catalog::{Catalog, Fragment, NamedObject, Succession, SuccessionStep, Table};
use crate::{Error, FragmentBounds, FragmentId, Fragmentation, RelationId, Result, SYSTEM_SCHEMA};
use std::sync::Arc;

impl Catalog {
    /// The table that decides where a table's rows lie: the one that it is derived from in the end, or itself.
    pub fn root_of<'a>(&'a self, mut table: &'a Arc<Table>) -> &'a Arc<Table> {
        while let Fragmentation::Derived { parent, .. } = &table.fragmentation
            && let Some(parent) = self.tables.get(parent)
        {
            table = parent;
        }
        table
    }

    /// The tables of [`Catalog::co_located`]: each comes after its parent.
    pub fn co_located_tables(&self, table: RelationId) -> Vec<Arc<Table>> {
        self.co_located(table).iter().filter_map(|id| self.tables.get(id)).cloned().collect()
    }

    /// Whether a version that knows of no successions would misread it.
    pub fn has_successions(&self) -> bool {
        self.tables.values().any(|t| t.splitting.auto || t.splitting.succession.is_some() || t.fragments.are_salted())
    }

    pub(super) fn step_succession(&mut self, table: &str, step: &SuccessionStep) -> Result<()> {
        let named = self.table_named(table)?;
        let root = self.root_of(&named).clone();
        match (step, &root.splitting.succession) {
            (SuccessionStep::Begin { reshape, by_load, down }, None) => {
                self.check_may_be_split(&root)?;
                if root.fragments.iter().any(|f| !f.joining.is_empty() || !f.behind.is_empty()) {
                    return Err(state(format!("copies of table \"{table}\" are being built, or set aside"))
                        .hint("Its fragments can change when all copies serve: see atoll.moves."));
                }
                let plan = self.plan_heirs(&root, reshape, down)?;
                self.begin_succession(root.id, &plan, *by_load)
            }
            (SuccessionStep::Begin { .. }, Some(_)) => {
                Err(state(format!("fragments of table \"{table}\" are being split or merged already"))
                    .hint("SELECT * FROM atoll.moves shows it; wait for it, or CANCEL MOVE."))
            }
            (_, None) => Err(state(format!("no fragment of table \"{table}\" is being split or merged"))),
            (SuccessionStep::Switch, Some(_)) => {
                self.co_located(root.id).into_iter().try_for_each(|id| self.switch(id))
            }
            (SuccessionStep::GiveUp, Some(_)) => {
                self.give_up(&self.co_located(root.id));
                Ok(())
            }
        }
    }

    /// Makes sure that a table, and those that lie with it, are of a kind whose fragments can change.
    ///
    /// # Errors
    /// `NotSupported`.
    pub fn check_may_be_split(&self, root: &Table) -> Result<()> {
        let is_special = |t: &Arc<Table>| self.topics.contains_key(&t.id) || t.name.starts_with(SYSTEM_SCHEMA);
        match self.co_located_tables(root.id).into_iter().find(is_special) {
            Some(table) => Err(Error::unsupported(format!("the fragments of \"{}\" cannot change", table.name))
                .detail("Topics, and tables that the system keeps, have the fragments that they were made with.")),
            None => Ok(()),
        }
    }

    fn begin_succession(&mut self, root: RelationId, plan: &Plan, by_load: bool) -> Result<()> {
        for table in self.co_located_tables(root) {
            let parents: Vec<FragmentId> = match table.fragmentation {
                Fragmentation::Derived { parent, direct: false, .. } => {
                    self.tables.get(&parent).iter().flat_map(|parent| parent.heirs()).map(|heir| heir.id).collect()
                }
                _ => vec![],
            };
            let (mut heirs, mut names) = (vec![], vec![]);
            for (at, heir) in plan.heirs.iter().enumerate() {
                let name = self.name_heir(&table, &plan.sources, heir.name, &names);
                names.push(name.clone());
                heirs.push(Fragment {
                    id: FragmentId(self.fresh_id()?),
                    name,
                    bounds: parents.get(at).map_or_else(|| heir.bounds.clone(), |id| FragmentBounds::Derived(*id)),
                    replicas: heir.sites.clone(),
                    adopted: Default::default(),
                    joining: Default::default(),
                    behind: Default::default(),
                    lost: false,
                });
            }
            let sources = plan.sources.iter().map(|at| table.fragments[*at].id).collect();
            let mut table = Arc::unwrap_or_clone(table);
            table.splitting.succession = Some(Succession { sources, heirs: heirs.into(), by_load });
            self.tables.insert(table.id, Arc::new(table));
        }
        Ok(())
    }

    fn switch(&mut self, id: RelationId) -> Result<()> {
        let Some(old) = self.tables.get(&id).cloned() else { return Ok(()) };
        let mut table = (*old).clone();
        let (Some(Succession { sources, heirs, by_load }), Some(&first)) =
            (table.splitting.succession.take(), old.sources().first())
        else {
            return Err(Error::internal(format!("table \"{}\" has no heirs, and its parent has", table.name)));
        };
        if self.declares(&old, &old.fragments[first].name) {
            for source in old.fragments.partitions().filter(|f| sources.contains(&f.id)) {
                self.names.remove(&source.name);
            }
            for heir in heirs.partitions() {
                self.check_free(&heir.name)?;
                self.names.insert(heir.name.clone(), NamedObject::Fragment(id));
            }
        }
        table.fragments[first] = heirs[0].clone();
        table.fragments.retain(|f| !sources.contains(&f.id));
        table.fragments.extend_from_slice(&heirs[1..]);
        table.splitting.generation += 1;
        let undoable = &mut table.splitting.by_load;
        undoable.retain(|bounds| heirs.iter().all(|heir| heir.bounds != *bounds));
        if by_load && sources.len() == 1 && !matches!(table.fragmentation, Fragmentation::Derived { .. }) {
            undoable.push(old.fragments[first].bounds.clone());
            undoable.drain(..undoable.len().saturating_sub(limits::FRAGMENTS));
        }
        self.tables.insert(id, Arc::new(table));
        Ok(())
    }

    pub(super) fn give_up(&mut self, tables: &[RelationId]) {
        for id in tables {
            if let Some(table) = self.tables.get_mut(id).filter(|table| table.splitting.succession.is_some()) {
                Arc::make_mut(table).splitting.succession = None;
            }
        }
    }

    /// Gives up the successions of tables that another command has changed, or of whose company.
    pub(super) fn give_up_disturbed(&mut self, before: &Catalog) {
        for table in before.tables.values().filter(|table| table.splitting.succession.is_some()) {
            let together = before.co_located(table.id);
            let is_same = |id| self.tables.get(id).zip(before.tables.get(id)).is_some_and(|(a, b)| Arc::ptr_eq(a, b));
            if !together.iter().all(is_same) || self.co_located(table.id) != together {
                self.give_up(&together);
            }
        }
    }

    /// `auto_split`
    pub(super) fn set_auto_split(&self, table: &mut Table, auto: bool) -> Result<()> {
        match table.fragmentation {
            _ if !auto => {}
            Fragmentation::Hash(_) | Fragmentation::Range(_) => self.check_may_be_split(table)?,
            Fragmentation::Derived { .. } => {
                return Err(Error::unsupported(format!("table \"{}\" is split as its parent is", table.name))
                    .hint("Set auto_split there: it is for all tables that lie together."));
            }
            Fragmentation::None | Fragmentation::List(_) => {
                return Err(Error::unsupported("auto_split is for tables that are fragmented by hash or by range"));
            }
        }
        table.splitting.auto = auto;
        Ok(())
    }
}
