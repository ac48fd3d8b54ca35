//! Keeps the checks that are NOT VALID out of the target while it receives rows, because old rows may violate them.
//! `pg_dump` also adds them after the data. Foreign keys can stay, because a subscription does not check them.
//!
//! Invariant: the target has all these checks again before the command announces the cutover.

use super::connection::Result;
use super::migration::Migration;

const CHECKS: &str = include_str!("unvalidated.sql");

impl Migration {
    pub(super) async fn drop_unvalidated_checks(&mut self) -> Result<()> {
        for [find, drop, _] in self.source.rows::<3>(CHECKS).await? {
            if self.target.has_rows(&find).await? {
                self.target.run(&drop).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn add_unvalidated_checks(&mut self) -> Result<()> {
        for [find, _, add] in self.source.rows::<3>(CHECKS).await? {
            if !self.target.has_rows(&find).await? {
                self.target.run(&add).await?;
            }
        }
        Ok(())
    }
}
