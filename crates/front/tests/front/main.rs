//! The entrances against a made-up database.

mod access;
mod fake;
mod groups;
mod http;
#[path = "fake/raw.rs"]
mod raw;
#[path = "fake/request.rs"]
mod request;
mod tls;
mod wire;
