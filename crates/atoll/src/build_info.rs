//! Build information from the build script.

/// `VERSION (COMMIT)`, or the version alone if the commit is unknown.
pub const VERSION: &str = env!("VERSION_WITH_COMMIT");

/// True if the profile is `release` or inherits from it.
pub const IS_OPTIMIZED: bool = cfg!(optimized);
