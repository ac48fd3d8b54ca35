//! Tests of external databases as sites.

mod dropped_sites;
mod imported_values;
mod pushdown;
mod site_deadlocks;
mod site_failover;
mod site_ownership;
mod site_servers;
mod sites;
