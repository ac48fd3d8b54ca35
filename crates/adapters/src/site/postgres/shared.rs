//! The state that all branches of a PostgreSQL site share.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use atoll_model::{ClusterId, FragmentId, Result, Timestamp};
use atoll_ports::site::Replica;
use parking_lot::RwLock;
use tokio_postgres::types::Type;

use super::connection::SiteConnection;
use super::layout::{Layout, quote, table_name};
use super::options::PostgresOptions;
use super::pool::Pool;
use crate::site::clock::Clock;
use crate::site::name::SiteName;
use crate::site::owner::Owner;
use crate::site::rollbacks::PendingRollbacks;
use crate::site::statistics::StatisticsCache;

/// The lock timeout of a statistics query in milliseconds.
const STATISTICS_LOCK_TIMEOUT_MS: u32 = 10;

/// The state that all branches of a site share.
pub(super) struct SharedSite {
    pub(super) name: SiteName,
    pub(super) pool: Arc<Pool>,
    pub(super) control: Arc<Pool>,
    pub(super) rollbacks: PendingRollbacks,
    pub(super) options: PostgresOptions,
    pub(super) owner: Option<Owner>,
    pub(super) cluster: OnceLock<ClusterId>,
    pub(super) clock: Clock,
    /// The layout of each replica at the site, for the latest definition seen.
    pub(super) layouts: RwLock<HashMap<FragmentId, Arc<Layout>>>,
    pub(super) statistics: StatisticsCache,
}

impl SharedSite {
    /// Returns a unique timestamp. The server does not provide commit timestamps.
    pub(super) fn clock(&self) -> Timestamp {
        self.clock.now()
    }

    /// Returns the layout of a replica.
    pub(super) fn layout(&self, replica: &Replica) -> Result<Arc<Layout>> {
        if let Some(layout) = self.layouts.read().get(&replica.fragment)
            && Arc::ptr_eq(&layout.table, &replica.table)
        {
            return Ok(layout.clone());
        }
        let layout = Arc::new(Layout::new(replica, &self.options.schema)?);
        self.layouts.write().insert(replica.fragment, layout.clone());
        Ok(layout)
    }

    /// Returns the schema in which Atoll creates its tables.
    pub(super) fn own_schema(&self) -> &str {
        &self.options.schema
    }

    /// Begins a transaction on a control connection.
    pub(super) async fn control(&self, begin: &str) -> Result<SiteConnection> {
        SiteConnection::begin(&self.control, begin).await
    }

    pub(super) async fn fetch_statistics(&self, fragment: FragmentId) -> Result<()> {
        let relation = match self.layouts.read().get(&fragment) {
            Some(layout) => layout.relation.clone(),
            None => format!("{}.{}", quote(&self.options.schema), quote(&table_name(fragment))),
        };
        // Use the larger of the ANALYZE estimate and the statistics collector's count.
        let sql = "SELECT GREATEST(c.reltuples::bigint, COALESCE(s.n_live_tup, 0), 0), pg_relation_size(c.oid) \
                   FROM pg_class c LEFT JOIN pg_stat_user_tables s ON s.relid = c.oid WHERE c.oid = to_regclass($1)";
        // `pg_relation_size` waits for DDL on the table, and finishing that DDL's transaction may need this connection.
        // Time out quickly.
        let conn =
            self.control(&format!("BEGIN READ ONLY; SET LOCAL lock_timeout = {STATISTICS_LOCK_TIMEOUT_MS}")).await?;
        let rows = conn.query(sql, &[(&relation, Type::TEXT)]).await?;
        let read = |column: usize| {
            let number: i64 = rows.first().and_then(|row| row.try_get(column).ok()).unwrap_or_default();
            u64::try_from(number).unwrap_or_default()
        };
        let rows = read(0);
        let bytes = read(1);
        self.statistics.update(fragment, rows, bytes);
        Ok(())
    }
}
