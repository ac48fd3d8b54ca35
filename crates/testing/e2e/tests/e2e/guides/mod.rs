//! Tests that follow the manual and the examples.

mod documents;
mod examples;
mod failover_example;
mod flights;
mod leaderless_example;
mod tutorial;
