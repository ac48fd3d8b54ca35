//! Where rows belong and where they are.
//!
//! A derived table's row lies where its parent's row lies. When a row is *written*, the parent's row is locked (shared), so it can
//! neither go nor move before this transaction ends, and what was found may be kept ([`Known`]). To *find* a row that is there already,
//! the transaction's view is enough: whoever then locks the row learns whether the view is still true.

use super::branches::Branches;
use super::catalog::CatalogView;
use super::constraints::missing_parent;
use crate::route;
use crate::rows::Describe;
use atoll_model::{Error, ErrorKind, Fragmentation, IndexId, Place, RelationId, Result, Table, Value, hash_values};
use atoll_ports::site::LockMode;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;

/// Parents' rows kept in mind at most; beyond, all are forgotten (their locks stay) and looked up anew.
const MAX_KNOWN: usize = 100_000;

/// Table, unique order, and a hash of the values.
type KnownKey = (RelationId, Option<IndexId>, u64);

/// Parents' rows that this transaction has found and locked: the values, and the fragment that they are in.
#[derive(Default)]
pub(super) struct Known {
    rows: HashMap<KnownKey, Vec<(Vec<Value>, usize)>>,
}

impl Known {
    fn get(&self, table: RelationId, index: Option<IndexId>, values: &[&Value]) -> Option<usize> {
        let bucket = self.rows.get(&(table, index, hash_values(values)))?;
        bucket.iter().find(|(v, _)| v.iter().zip(values).all(|(a, b)| a.matches(b))).map(|(_, at)| *at)
    }

    pub(super) fn put(&mut self, table: RelationId, index: Option<IndexId>, values: &[&Value], at: usize) {
        if self.rows.len() >= MAX_KNOWN {
            self.rows.clear();
        }
        let key = (table, index, hash_values(values));
        self.rows.entry(key).or_default().push((values.iter().map(|v| (*v).clone()).collect(), at));
    }

    pub(super) fn clear(&mut self) {
        self.rows.clear();
    }

    /// Forgets a table's rows, because some of them are about to change.
    pub(super) fn forget(&mut self, table: RelationId) {
        if !self.rows.is_empty() {
            self.rows.retain(|(t, _, _), _| *t != table);
        }
    }
}

/// Finds the fragment of a row.
pub(super) struct Placement<'a> {
    pub(super) parent_cache: &'a Mutex<Known>,
    pub(super) catalog: CatalogView<'a>,
    pub(super) branches: Branches<'a>,
}

impl Placement<'_> {
    /// The fragment of a row that is there, or that would be written, as this transaction sees it; locks nothing.
    pub(super) async fn place_seen(&self, table: &Arc<Table>, row: &[Value]) -> Result<usize> {
        match table.place(row) {
            Place::Fragment(at) => Ok(at),
            Place::Nowhere => Err(no_fragment_for(table, row)),
            Place::WithParent => {
                let (parent, value) = self.parent_of(table, row)?;
                if let Some(at) = self.parent_cache.lock().get(parent.id, None, &[value]) {
                    return Ok(at);
                }
                for at in 0..parent.fragments.len() {
                    let replica = route::first_replica(&parent, at)?;
                    let branch = self.branches.branch_at(replica.site).await?;
                    if branch.get(&replica, std::slice::from_ref(value)).await?.is_some() {
                        return Ok(at);
                    }
                }
                Err(no_parent(table, row, &parent))
            }
        }
    }

    /// The fragment into which a row is to be written; a parent that decides it is locked.
    pub(super) async fn place_for_write(&self, table: &Arc<Table>, row: &[Value]) -> Result<usize> {
        match table.place(row) {
            Place::Fragment(at) => Ok(at),
            Place::Nowhere => Err(no_fragment_for(table, row)),
            Place::WithParent => {
                let (parent, value) = self.parent_of(table, row)?;
                let fragments = 0..parent.fragments.len();
                self.locked_parent(&parent, None, &[value], fragments)
                    .await?
                    .ok_or_else(|| no_parent(table, row, &parent))
            }
        }
    }

    /// The parent of a derived table, and the value by which a row refers to it.
    pub(super) fn parent_of<'a>(&self, table: &Table, row: &'a [Value]) -> Result<(Arc<Table>, &'a Value)> {
        let Fragmentation::Derived { parent, column, .. } = &table.fragmentation else {
            return Err(Error::internal("only rows of derived tables lie with a parent"));
        };
        let parent = self
            .catalog
            .definitions()
            .tables
            .get(parent)
            .cloned()
            .ok_or_else(|| Error::internal(format!("the parent of table \"{}\" is missing", table.name)))?;
        let value = table.position(*column).map_or(&Value::Null, |p| &row[p]);
        if value.is_null() {
            return Err(no_fragment_for(table, row));
        }
        Ok((parent, value))
    }

    /// The fragment, of these, where a parent's row with these unique values is, the row being locked (shared).
    pub(super) async fn locked_parent(
        &self,
        parent: &Arc<Table>,
        index: Option<IndexId>,
        values: &[&Value],
        fragments: impl Iterator<Item = usize>,
    ) -> Result<Option<usize>> {
        if let Some(at) = self.parent_cache.lock().get(parent.id, index, values) {
            return Ok(Some(at));
        }
        let owned: Vec<Value> = values.iter().map(|v| (*v).clone()).collect();
        let mut found = None;
        for at in fragments {
            let replica = route::first_replica(parent, at)?;
            let branch = self.branches.branch_at(replica.site).await?;
            if branch.find_unique(&replica, index, &owned, LockMode::Shared).await?.is_some() {
                found = Some(at);
                break;
            }
        }
        // Its rows may have gone elsewhere since the statement began. The lock on the child's table, which the caller has, keeps them from now on.
        if !self.catalog.sees_newest_catalog() {
            self.catalog.check_current(parent)?;
        }
        if let Some(at) = found {
            self.parent_cache.lock().put(parent.id, index, values, at);
        }
        Ok(found)
    }

    /// The fragments in which a row with these unique values can be, the likeliest first.
    pub(super) async fn fragments_of_unique(
        &self,
        table: &Arc<Table>,
        index: Option<IndexId>,
        values: &[Value],
    ) -> Result<Vec<usize>> {
        let columns = match index {
            None => &table.key,
            Some(id) => match table.index(id) {
                Some(index) => &index.columns,
                None => return Err(Error::internal(format!("table \"{}\" has no such index", table.name))),
            },
        };
        if table.fragments.len() > 1 && table.confines_to_fragment(columns) {
            // Only the columns of the unique order are known, which are enough to place the row.
            let mut row = vec![Value::Null; table.columns.len()];
            for (column, value) in columns.iter().zip(values) {
                if let Some(at) = table.position(*column) {
                    row[at] = value.clone();
                }
            }
            let seen = match self.place_seen(table, &row).await {
                Ok(at) => Some(at),
                Err(e) if matches!(e.kind(), ErrorKind::CheckViolation | ErrorKind::ForeignKeyViolation) => None,
                Err(e) => return Err(e),
            };
            // A row that lies with its parent may have moved with it since the statement began.
            let follows = matches!(table.place(&row), Place::WithParent);
            let others = (0..table.fragments.len()).filter(|at| follows && Some(*at) != seen);
            return Ok(seen.into_iter().chain(others).collect());
        }
        Ok((0..table.fragments.len()).collect())
    }
}

fn no_fragment_for(table: &Table, row: &[Value]) -> Error {
    let (columns, values): (Vec<_>, Vec<_>) =
        table.fragmentation_positions().into_iter().map(|p| (table.columns[p].id, row[p].clone())).unzip();
    let described = table.describe(&columns, &values).replacen(")=(", ") = (", 1);
    Error::new(ErrorKind::CheckViolation, format!("no partition of relation \"{}\" found for row", table.name))
        .detail(format!("Partition key of the failing row contains {described}."))
        .table(&table.name)
}

fn no_parent(table: &Table, row: &[Value], parent: &Table) -> Error {
    let Fragmentation::Derived { column, .. } = &table.fragmentation else { return no_fragment_for(table, row) };
    let key = table.foreign_keys.iter().find(|k| k.parent == parent.id && k.columns == [*column]);
    let name = key.map_or("", |k| k.name.as_str());
    let value: Vec<Value> = table.position(*column).map(|p| row[p].clone()).into_iter().collect();
    missing_parent(table, name, &[*column], &value, parent)
}
