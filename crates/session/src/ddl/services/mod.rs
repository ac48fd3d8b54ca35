//! Binds the DDL of application services: endpoints, consumers, changefeeds and subscriptions.

pub(crate) mod changefeed;
pub(super) mod consumer;
pub(super) mod endpoint;
pub(crate) mod subscription;
