//! An in-memory cluster for this module's tests. Fragments are sorted vectors, and transactions are read-only.

use crate::rows;
use atoll_macros::dyn_async;
use atoll_model::leaderless::Clock;
use atoll_model::{
    Catalog, CatalogCommand, Column, ColumnId, Error, ForeignKey, Fragment, FragmentBounds, FragmentId, Fragmentation,
    Index, IndexId, NamedObject, ReadBalance, ReferentialAction, RelationId, Replication, Result, Row, RowPlacement,
    Site, SiteEngine, SiteId, SqlType, Table, Timestamp, Value,
};
use atoll_ports::cluster::{
    AdvisoryLocks, ClusterViews, DataDirectory, FragmentVersion, Maintenance, NodeInfo, ReplicaAccess,
    SequenceAllocator, SiteInfo,
};
use atoll_ports::cluster::{Cluster, FragmentRef, TableLock, Transaction};
use atoll_ports::leaderless::SessionClock;
use atoll_ports::query::SiteExpr;
use atoll_ports::query::SiteQuery;
use atoll_ports::session::BatchStream;
use atoll_ports::site::SiteTable;
use atoll_ports::site::{
    BranchOptions, FragmentStatistics, KeyRange, LockMode, LockWait, LockedRow, RowChange, ScanRequest,
};
use atoll_ports::splits::Splitter;
use futures::StreamExt;
use std::cmp::Ordering;
use std::collections::HashMap;
use std::ops::Bound;
use std::sync::Arc;

/// A builder for a test table.
pub(super) struct TableBuilder {
    name: String,
    columns: Vec<(String, SqlType)>,
    fragmentation: Fragmentation,
    bounds: Vec<(String, FragmentBounds, Vec<u32>)>,
    indexes: Vec<Vec<usize>>,
    foreign_keys: Vec<ForeignKey>,
}

impl TableBuilder {
    /// Starts a table definition. The first column is the primary key.
    pub(super) fn new(name: &str, columns: &[(&str, SqlType)]) -> Self {
        TableBuilder {
            name: name.into(),
            columns: columns.iter().map(|(n, t)| ((*n).to_owned(), t.clone())).collect(),
            fragmentation: Fragmentation::None,
            bounds: vec![(format!("{name}_0"), FragmentBounds::All, vec![1])],
            indexes: vec![],
            foreign_keys: vec![],
        }
    }
    pub(super) fn fragments(mut self, fragmentation: Fragmentation, bounds: Vec<FragmentBounds>) -> Self {
        self.fragmentation = fragmentation;
        let sites_for = |i: usize| vec![(i % 3) as u32 + 1];
        self.bounds =
            bounds.into_iter().enumerate().map(|(i, b)| (format!("{}_{i}", self.name), b, sites_for(i))).collect();
        self
    }
    /// Adds a foreign key to another table's primary key.
    pub(super) fn foreign_key(mut self, position: usize, parent: RelationId) -> Self {
        self.foreign_keys.push(ForeignKey {
            name: format!("{}_{position}_fkey", self.name),
            columns: vec![column(position)],
            parent,
            parent_columns: vec![column(0)],
            on_delete: ReferentialAction::NoAction,
            on_update: ReferentialAction::NoAction,
            deferral: atoll_model::Deferral::Never,
        });
        self
    }
    pub(super) fn index(mut self, columns: &[usize]) -> Self {
        self.indexes.push(columns.to_vec());
        self
    }
}

pub(super) fn hash(modulus: u32) -> Vec<FragmentBounds> {
    (0..modulus).map(|remainder| FragmentBounds::Hash { modulus, remainder }).collect()
}

pub(super) fn column(n: usize) -> ColumnId {
    ColumnId(n as u16 + 1)
}

/// An in-memory implementation of `Cluster`.
#[derive(Default)]
pub(super) struct MemoryCluster {
    catalog: Option<Arc<Catalog>>,
    rows: HashMap<FragmentId, Vec<Row>>,
}

impl MemoryCluster {
    /// Adds a table and its rows. Parent tables must be added before their children.
    pub(super) fn add(&mut self, builder: TableBuilder, rows: Vec<Row>) -> RelationId {
        let mut catalog = self.catalog.take().map_or_else(Catalog::initial, |c| c.as_ref().clone());
        for (id, name) in [(1, "one"), (2, "two"), (3, "three")] {
            let site =
                Site { id: SiteId(id), name: name.into(), engine: SiteEngine::Embedded, options: Default::default() };
            catalog.sites.insert(SiteId(id), Arc::new(site));
        }
        let id = RelationId(catalog.next_id);
        catalog.next_id += 100;
        let columns = builder.columns.iter().enumerate().map(|(n, (name, ty))| Column {
            id: column(n),
            name: name.clone(),
            ty: ty.clone(),
            not_null: n == 0,
            default: None,
            missing: Value::Null,
            generated: None,
            hidden: false,
        });
        let fragments = builder.bounds.iter().enumerate().map(|(n, (name, bounds, sites))| Fragment {
            id: FragmentId(id.0 + 1 + n as u32),
            name: name.clone(),
            bounds: bounds.clone(),
            replicas: sites.iter().map(|s| SiteId(*s)).collect(),
            adopted: Default::default(),
            joining: Default::default(),
            stale_replicas: Default::default(),
            lost: false,
        });
        let table = Table {
            id,
            name: builder.name.clone(),
            columns: columns.collect(),
            next_column: 100,
            next_index: 100,
            key: vec![column(0)],
            primary_key: Some(format!("{}_pkey", builder.name)),
            indexes: builder
                .indexes
                .iter()
                .enumerate()
                .map(|(n, cs)| Index {
                    id: IndexId(n as u16 + 1),
                    name: format!("{}_index_{n}", builder.name),
                    columns: cs.iter().map(|c| column(*c)).collect(),
                    unique: false,
                    constraint: false,
                })
                .collect(),
            checks: vec![],
            foreign_keys: builder.foreign_keys.clone(),
            fragmentation: builder.fragmentation,
            fragments: fragments.collect(),
            replication: Replication::All,
            read_balance: ReadBalance::RoundRobin,
            on_replica_down: Default::default(),
            repartitioning: Default::default(),
        };
        for row in rows {
            let fragment_index = match table.place(&row) {
                RowPlacement::Fragment(fragment_index) => fragment_index,
                RowPlacement::WithParent => self.derived_fragment_position(&catalog, &table, &row),
                RowPlacement::Nowhere => panic!("no fragment for {row:?}"),
            };
            self.rows.entry(table.fragments[fragment_index].id).or_default().push(row);
        }
        for fragment in &table.fragments {
            let rows = self.rows.entry(fragment.id).or_default();
            rows.sort_by(|a, b| a[0].compare(&b[0]).unwrap());
        }
        catalog.names.insert(builder.name, NamedObject::Table(id));
        for fragment in &table.fragments {
            catalog.names.insert(fragment.name.clone(), NamedObject::Fragment(id));
        }
        catalog.tables.insert(id, Arc::new(table));
        self.catalog = Some(Arc::new(catalog));
        id
    }

    fn derived_fragment_position(&self, catalog: &Catalog, table: &Table, row: &[Value]) -> usize {
        let Fragmentation::Derived { parent, column, parent_column, .. } = &table.fragmentation else { panic!() };
        let parent = &catalog.tables[parent];
        let (c, p) = (table.position(*column).unwrap(), parent.position(*parent_column).unwrap());
        let parent_fragment =
            parent.fragments.iter().find(|f| self.rows[&f.id].iter().any(|r| r[p].matches(&row[c]))).unwrap();
        table.fragments.iter().position(|f| f.bounds == FragmentBounds::Derived(parent_fragment.id)).unwrap()
    }

    pub(super) fn id(&self, table: &str, fragment: usize) -> FragmentId {
        self.catalog().table(table).unwrap().fragments[fragment].id
    }
}

fn in_range(key: &[Value], range: &KeyRange) -> bool {
    let compare = |bound: &[Value]| {
        key.iter()
            .zip(bound)
            .map(|(k, b)| k.compare(b).unwrap_or(Ordering::Greater))
            .find(|o| o.is_ne())
            .unwrap_or(Ordering::Equal)
    };
    let lower = match &range.lower {
        Bound::Unbounded => true,
        Bound::Included(b) => compare(b).is_ge(),
        Bound::Excluded(b) => compare(b).is_gt(),
    };
    let upper = match &range.upper {
        Bound::Unbounded => true,
        Bound::Included(b) => compare(b).is_le(),
        Bound::Excluded(b) => compare(b).is_lt(),
    };
    lower && upper
}

impl Cluster for MemoryCluster {
    fn catalog(&self) -> Arc<Catalog> {
        self.catalog.clone().unwrap()
    }
    fn begin(&self, _: BranchOptions) -> Arc<dyn Transaction> {
        Arc::new(ReadOnlyTransaction { catalog: self.catalog(), rows: self.rows.clone() })
    }
    fn is_cluster_coordinator(&self) -> bool {
        true
    }
    fn term(&self) -> u64 {
        0
    }
    fn nodes(&self) -> Vec<NodeInfo> {
        vec![]
    }
    fn data_directory(&self) -> Option<DataDirectory> {
        None
    }
    fn is_fully_replicated(&self, _: FragmentId, _: &Clock) -> bool {
        true
    }
    fn sites(&self) -> Arc<dyn SiteInfo> {
        Arc::new(RowCounts(self.rows.iter().map(|(id, rows)| (*id, rows.len() as u64)).collect()))
    }
    fn sequences(&self) -> Arc<dyn SequenceAllocator> {
        panic!("not used by read tests")
    }
    fn advisory_locks(&self) -> Arc<dyn AdvisoryLocks> {
        panic!("not used by read tests")
    }
    fn maintenance(&self) -> Arc<dyn Maintenance> {
        panic!("not used by read tests")
    }
    fn views(&self) -> Arc<dyn ClusterViews> {
        panic!("not used by read tests")
    }
    fn splitter(&self) -> Arc<dyn Splitter> {
        panic!("not used by read tests")
    }
}

/// The number of rows in each fragment.
struct RowCounts(HashMap<FragmentId, u64>);

#[dyn_async]
impl SiteInfo for RowCounts {
    fn statistics(&self, _: &Table, fragment: FragmentId) -> FragmentStatistics {
        let rows = self.0[&fragment];
        FragmentStatistics { rows, bytes: rows * 32, change_version: 1 }
    }
    fn supports_query_pushdown(&self, _: SiteId) -> bool {
        false
    }
    fn statement(&self, _: SiteId, _: &SiteQuery) -> Result<String> {
        Err(Error::unsupported("queries"))
    }
    fn is_down(&self, _: SiteId) -> bool {
        false
    }
    async fn site_tables(&self, _: SiteId, _: &str) -> Result<Vec<SiteTable>> {
        Ok(vec![])
    }
}

struct ReadOnlyTransaction {
    catalog: Arc<Catalog>,
    rows: HashMap<FragmentId, Vec<Row>>,
}

#[dyn_async]
impl Transaction for ReadOnlyTransaction {
    fn id(&self) -> u64 {
        1
    }
    fn options(&self) -> BranchOptions {
        BranchOptions::default()
    }
    fn catalog(&self) -> Arc<Catalog> {
        self.catalog.clone()
    }
    async fn begin_statement(&self) -> Result<()> {
        Ok(())
    }
    async fn apply(&self, _: CatalogCommand) -> Result<()> {
        Err(Error::unsupported("writes"))
    }
    async fn lock_definitions(&self, _: &[Arc<Table>]) -> Result<()> {
        Ok(())
    }
    async fn lock_table(&self, _: &Arc<Table>, _: TableLock) -> Result<()> {
        Ok(())
    }
    async fn get(&self, _: &FragmentRef, _: &[Value]) -> Result<Option<Row>> {
        Err(Error::unsupported("get"))
    }
    fn query(&self, _: SiteId, _: SiteQuery) -> Result<BatchStream> {
        Err(Error::unsupported("queries"))
    }
    fn scan(&self, fragment: &FragmentRef, request: ScanRequest) -> Result<(SiteId, BatchStream)> {
        let table = &fragment.table;
        let key_columns = match request.index {
            Some(id) => table.index(id).unwrap().columns.clone(),
            None => table.key.clone(),
        };
        let key_columns: Vec<usize> = key_columns.iter().map(|c| table.position(*c).unwrap()).collect();
        let key = |r: &Row| key_columns.iter().map(|p| r[*p].clone()).collect::<Vec<_>>();
        let mut rows: Vec<Row> = self.rows[&table.fragments[fragment.position].id]
            .iter()
            .filter(|r| in_range(&key(r), &request.range))
            .cloned()
            .collect();
        let nulls_last =
            |a: &Value, b: &Value| a.is_null().cmp(&b.is_null()).then(a.compare(b).unwrap_or(Ordering::Equal));
        rows.sort_by(|a, b| {
            key(a).iter().zip(&key(b)).map(|(x, y)| nulls_last(x, y)).find(|o| o.is_ne()).unwrap_or(Ordering::Equal)
        });
        if request.reverse {
            rows.reverse();
        }
        rows.truncate(request.limit.unwrap_or(usize::MAX));
        let types: Vec<SqlType> = request.columns.iter().map(|c| table.columns[*c].ty.clone()).collect();
        let names: Vec<&str> = request.columns.iter().map(|c| table.columns[*c].name.as_str()).collect();
        let schema = rows::schema_of(names.into_iter().zip(&types));
        let batches: Vec<_> = rows
            .chunks(request.batch_size)
            .map(|chunk| {
                let projected: Vec<Row> =
                    chunk.iter().map(|r| request.columns.iter().map(|c| r[*c].clone()).collect()).collect();
                rows::to_batch(&schema, &types, &projected)
            })
            .collect();
        Ok((self.site_for_read(fragment), futures::stream::iter(batches).boxed()))
    }
    fn site_for_read(&self, fragment: &FragmentRef) -> SiteId {
        fragment.table.fragments[fragment.position].replicas[0]
    }
    async fn lock(&self, _: &FragmentRef, _: &[Vec<Value>], _: LockMode, _: LockWait) -> Result<Vec<LockedRow>> {
        Err(Error::unsupported("locks"))
    }
    async fn find_unique(&self, _: &Arc<Table>, _: Option<IndexId>, _: &[Value]) -> Result<Option<(usize, Row)>> {
        Err(Error::unsupported("locks"))
    }
    async fn place(&self, _: &Arc<Table>, _: &[Value]) -> Result<usize> {
        Err(Error::unsupported("place"))
    }
    async fn write(&self, _: &Arc<Table>, _: Vec<RowChange>) -> Result<()> {
        Err(Error::unsupported("writes"))
    }
    fn set_single_read(&self) {}
    fn attach_session(&self, _: &Arc<SessionClock>, _: Option<&str>) {}
    fn take_replica_accesses(&self) -> Vec<ReplicaAccess> {
        vec![]
    }
    fn start_recording_reads(&self) {}
    fn recorded_reads(&self) -> Vec<FragmentRef> {
        vec![]
    }
    async fn versions(&self, _: &[FragmentRef]) -> Result<Option<Vec<FragmentVersion>>> {
        Ok(None)
    }
    fn failed_replica_site(&self) -> Option<SiteId> {
        None
    }
    async fn update_row(&self, _: &FragmentRef, _: &[Value], _: &[(usize, SiteExpr)]) -> Result<Option<bool>> {
        Err(Error::unsupported("writes"))
    }
    async fn set_constraints(&self, _: Option<&[String]>, _: bool) -> Result<()> {
        Err(Error::unsupported("writes"))
    }
    fn has_events(&self) -> bool {
        false
    }
    fn take_broker_rows(&self) -> Option<(Arc<Table>, Vec<Row>)> {
        None
    }
    async fn get_single_row(&self, fragment: &FragmentRef, key: &[Value], _: &[usize]) -> Result<Option<Row>> {
        self.get(fragment, key).await
    }
    fn savepoint(&self) -> u64 {
        0
    }
    fn rollback_to(&self, _: u64) {}
    fn has_writes(&self) -> bool {
        false
    }
    async fn commit(&self) -> Result<Timestamp> {
        Ok(Timestamp(1))
    }
    fn rollback(&self) {}
}
