//! Tests of the application services: endpoints, blobs, topics, changefeeds, subscriptions and the result cache.

mod application;
mod blobs;
mod changefeeds;
mod consumer_batches;
mod consumers;
mod expiry;
mod job_roles;
pub(crate) mod kafka;
mod publishing;
mod redis;
mod s3;
mod slots;
mod subscriptions;
