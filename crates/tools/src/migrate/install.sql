-- The objects of a migration in the source. Its state is in views, because a publication FOR ALL TABLES would send the
-- rows of a table to subscribers that lack it.
CREATE SCHEMA atoll_migration;
CREATE VIEW atoll_migration.slot AS SELECT text '' AS slot;
-- It has a value after the cutover. Unlike a row, the value is visible to transactions with older snapshots.
CREATE SEQUENCE atoll_migration.closed;
