//! Tests of the node with real sites: embedded, PostgreSQL and MariaDB.

mod adoption;
mod atomic;
mod change_log;
mod ddl;
mod fixture;
mod groups;
mod ingestion;
mod leaderless;
mod money;
mod moves;
mod private;
mod rig;
mod scrub;
mod short_path;
mod site_ddl;
mod slots;
mod transactions;
mod upgrade;
mod verify;
mod writes;

use atoll_defects as _;
