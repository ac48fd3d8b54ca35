//! Decodes the `key=value` folders of a [dataset](atoll_ports::dataset).

use atoll_model::{Error, ErrorKind, Result, text};
use percent_encoding::percent_decode_str;
use std::sync::Arc;

/// The value with which writers denote NULL.
const NULL_VALUE: &str = "__HIVE_DEFAULT_PARTITION__";

/// The value that a folder gives to a column in all rows below it.
#[derive(Clone, Debug)]
pub struct Partition {
    /// The name of the column.
    pub key: String,
    /// The text of the value, or `None` for NULL.
    pub value: Option<Arc<str>>,
}

impl Partition {
    /// Decodes the name of a folder. Both parts are percent-encoded.
    ///
    /// # Errors
    /// 22021 if the result is not valid text.
    pub fn parse(folder: &str) -> Result<Partition> {
        let decode = |part: &str| -> Result<String> {
            let invalid = || Error::new(ErrorKind::InvalidEncoding, format!("folder \"{folder}\" is not valid UTF-8"));
            let decoded = percent_decode_str(part).decode_utf8().map_err(|_| invalid())?;
            text::check_text(&decoded)?;
            Ok(decoded.into_owned())
        };
        let (key, value) = folder.split_once('=').unwrap_or((folder, ""));
        let value = if value == NULL_VALUE { None } else { Some(decode(value)?.into()) };
        Ok(Partition { key: decode(key)?, value })
    }
}
