//! Tests of the SQL and HTTP listeners against a fake database.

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

use atoll_defects as _;
