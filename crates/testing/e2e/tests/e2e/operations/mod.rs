//! Tests of installing, upgrading and monitoring a server.

mod activity;
mod conversion;
mod data_directory;
mod deployment;
mod index_usage;
mod monitoring;
mod packaging;
mod progress;
mod releases;
mod sessions;
mod statement_history;
mod unreplicated;
