//! The date and time types of [`atoll_model::datetime`], and the templates of `to_char` and `to_timestamp`.

pub(crate) mod template;
#[cfg(test)]
mod tests;

pub use atoll_model::datetime::*;
pub use template::parse_with_template;
