//! A deterministic simulator for processes, a network, disks, clocks and faults, all driven by one seed.
//!
//! The state machines of `atoll-protocol` do no I/O, so they can run here for thousands of virtual seconds per minute.
//! The simulator injects message loss, delay, duplication and reordering, one-way partitions, crashes that lose
//! unsynced writes, failed syncs, pauses and clock drift. This is the style of simulation testing popularized by
//! FoundationDB (Zhou et al., *FoundationDB: A Distributed Unbundled Transactional Key Value Store*, SIGMOD 2021).
//!
//! * A [`Process`] runs on a node. It starts from its disk, receives events and returns effects. [`timestamp`] contains
//!   an implementation.
//! * [`Simulation`] runs the processes one event at a time. [`Faults`] configures the kinds and frequency of faults,
//!   and [`Simulation::heal`] stops them.
//! * [`history`] checks the histories that clients observed.
//! * [`explore`] runs a test over many seeds: first the known regressions, then new seeds until the time budget is
//!   used. A failing seed is printed with a command that replays and traces it. The tests of `atoll-protocol` use it
//!   and [`Rng`] for their own small simulations.
//!
//! Invariant: a run depends only on its seed. The simulator never reads a real clock, takes all randomness from its own
//! generator, and never iterates over an unordered container. The only exception is [`explore`], which reads the clock
//! to stop in time and chooses its first seed at random.

mod clock;
mod disk;
mod faults;
pub mod history;
mod network;
mod process;
mod rng;
mod seeds;
mod sim_time;
mod simulation;
pub mod timestamp;

pub use disk::Disk;
pub use faults::{FaultSchedule, Faults};
pub use network::NetworkConditions;
pub use process::{Boot, Effect, EffectOf, Event, EventOf, Process};
pub use rng::Rng;
pub use seeds::{Campaign, ExplorationResult, Run, Trace, explore};
pub use sim_time::SimTime;
pub use simulation::{Observation, Simulation, SimulationStats};
