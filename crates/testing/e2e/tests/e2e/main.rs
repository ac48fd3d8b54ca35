//! The black-box tests. They form a single test binary to avoid linking each file separately.

mod cluster;
mod commands;
mod external;
mod failures;
mod guides;
mod interfaces;
mod language;
mod leaderless;
mod limits;
mod operations;
mod privileges;
mod queries;
mod quorum;
mod recovery;
mod services;
mod source;
mod splits;
mod transactions;
