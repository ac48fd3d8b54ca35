//! Object stores: local files and S3-compatible buckets.

pub mod files;
pub mod s3;
