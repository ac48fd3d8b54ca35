//! Binds the DDL of application services: endpoints, consumers, changefeeds, publications and subscriptions.

pub(crate) mod changefeed;
pub(super) mod consumer;
pub(super) mod endpoint;
pub(crate) mod publication;
pub(crate) mod subscription;
