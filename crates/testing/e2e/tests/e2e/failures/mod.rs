//! Tests that crash servers, damage their files or cut their links.

mod broken_state;
mod crash;
mod cuts;
mod damage;
mod damaged_nodes;
mod failover_times;
mod faults;
mod log_tails;
