//! The node over real sites: embedded ones, PostgreSQL, MariaDB.

mod adoption;
mod atomic;
mod definitions;
mod groups;
mod leaderless;
mod money;
mod moves;
mod rig;
mod site_definitions;
mod transactions;
mod verify;
mod world;
mod writes;
