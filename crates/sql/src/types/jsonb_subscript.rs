//! Reads and assigns the subscripts of `jsonb` values.

use super::Datum;
use super::json::{Cursor, Jsonb, edit};
use atoll_model::{Error, ErrorKind, Result};

impl Jsonb {
    /// Returns `self[a][b]…`, or `None` for SQL's NULL. Each step is an integer, a string or NULL.
    ///
    /// # Errors
    /// XX000 if a step has another type.
    pub fn subscript(&self, path: &[Datum]) -> Result<Option<Jsonb>> {
        let Some(steps) = subscript_steps(path)? else { return Ok(None) };
        Cursor::new(self).follow(steps.iter().map(|step| Some(step.as_str())))?.map(Cursor::to_jsonb).transpose()
    }

    /// Returns `target` after `SET target[a][b]… = value`. Missing arrays and objects on the path are created.
    ///
    /// # Errors
    /// 22004 for a NULL step, 22P02 if an array's step is not an integer, 22023 if the path crosses a scalar or an
    /// index is before the first element, 54000 or 54001 if the result exceeds a limit.
    pub fn assign(target: Option<&Jsonb>, path: &[Datum], value: Option<&Jsonb>) -> Result<Jsonb> {
        let steps = subscript_steps(path)?.ok_or_else(|| {
            Error::new(ErrorKind::NullValueNotAllowed, "jsonb subscript in assignment must not be null")
        })?;
        let target = match (target, path.first()) {
            (Some(target), _) => target.clone(),
            (None, Some(Datum::Int4(_))) => Jsonb::array([])?,
            (None, _) => Jsonb::object(Vec::new())?,
        };
        let steps: Vec<Option<&str>> = steps.iter().map(|step| Some(step.as_str())).collect();
        let value = value.cloned().unwrap_or(Jsonb::Null);
        edit::apply(&target, &steps, edit::Edit::Assign(&value))
    }
}

/// Returns the subscripts as path elements, or `None` if one is NULL.
pub(crate) fn subscript_steps(path: &[Datum]) -> Result<Option<Vec<String>>> {
    let step = |datum: &Datum| match datum {
        Datum::Int4(index) => Ok(Some(index.to_string())),
        _ => datum.get::<Option<&str>>().map(|key| key.map(str::to_owned)),
    };
    path.iter().map(step).collect()
}
