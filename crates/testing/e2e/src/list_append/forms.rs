//! The table of lists, and the forms of the statements that append to it and read it.
//!
//! Every form that returns rows returns the key and the text of each list.

const ROUTINES: &str = "
    CREATE FUNCTION lists_read(key int) RETURNS text STABLE LANGUAGE sql AS 'SELECT v FROM lists WHERE k = key';
    CREATE FUNCTION lists_append(key int, element text) RETURNS SETOF lists LANGUAGE plpgsql AS $$
    DECLARE rows CURSOR FOR SELECT v FROM lists WHERE k = key FOR UPDATE;
    BEGIN
        FOR old IN rows LOOP
            UPDATE lists SET v = old.v || element WHERE CURRENT OF rows;
            RETURN QUERY SELECT * FROM lists WHERE k = key;
        END LOOP;
    END $$";

/// Statements that append `:e` to the list `:k`. Their row count is zero if they have found no list.
pub const APPENDS: [&str; 12] = [
    "UPDATE lists SET v = v || :e WHERE k = :k",
    "UPDATE lists SET v = v || :e WHERE k = :k RETURNING k, v",
    "UPDATE lists SET v = v || :e WHERE unique_k = :k",
    "UPDATE lists SET v = v || :e WHERE indexed_k = :k RETURNING k, v",
    "UPDATE lists SET v = v || :e WHERE k >= :k AND k < :k + 1",
    "UPDATE lists SET v = v || s.e FROM (VALUES (:k, :e)) s (key, e) WHERE k = s.key",
    "WITH changed AS (UPDATE lists SET v = v || :e WHERE k = :k RETURNING k, v) TABLE changed",
    "INSERT INTO lists VALUES (:k, :k, :k, :e) ON CONFLICT (k) DO UPDATE SET v = lists.v || excluded.v",
    "INSERT INTO lists VALUES (:k, :k, :k, :e) ON CONFLICT (k) DO UPDATE SET v = lists.v || :e RETURNING k, v",
    "INSERT INTO lists VALUES (:k, :k, :k, :e) ON CONFLICT (unique_k) DO UPDATE SET v = lists.v || :e",
    "MERGE INTO lists USING (VALUES (:k)) s (key) ON k = s.key \
     WHEN MATCHED THEN UPDATE SET v = v || :e WHEN NOT MATCHED THEN INSERT VALUES (:k, :k, :k, :e)",
    "SELECT k, v FROM lists_append(:k, :e)",
];

/// Queries, each with the number of consecutive lists that it reads. Only the first locks a row.
pub const READS: [(&str, usize); 11] = [
    ("SELECT k, v FROM lists WHERE k = :k FOR SHARE", 1),
    ("SELECT k, v FROM lists WHERE k = :k", 1),
    ("SELECT k, v FROM lists WHERE unique_k = :k", 1),
    ("SELECT k, v FROM lists WHERE indexed_k = :k", 1),
    ("SELECT k, v FROM lists WHERE k IN (:k, :k + 1)", 2),
    ("SELECT k, v FROM lists WHERE unique_k IN (:k, :k + 1)", 2),
    ("SELECT k, v FROM generate_series(:k, :k + 1) key JOIN lists ON unique_k = key", 2),
    ("SELECT k, v FROM lists WHERE k BETWEEN :k AND :k + 3", 4),
    ("SELECT k, max(v) FROM lists WHERE k - :k IN (0, 1, 2) GROUP BY k", 3),
    ("SELECT k, v FROM generate_series(:k, :k + 1) key JOIN lists ON k = key", 2),
    ("SELECT key, lists_read(key) FROM generate_series(:k, :k + 1) key", 2),
];

/// Returns the statements that create the table with the given placement clause, and its routines.
pub fn setup(placement: &str) -> [String; 2] {
    let columns = "k int PRIMARY KEY, unique_k int UNIQUE, indexed_k int, v text";
    [format!("CREATE TABLE lists ({columns}) {placement}; CREATE INDEX ON lists (indexed_k)"), ROUTINES.to_owned()]
}

/// Fills in one of [`READS`].
pub fn read(form: &str, key: usize) -> String {
    form.replace(":k", &key.to_string())
}

/// Fills in one of [`APPENDS`].
pub fn append(form: &str, key: usize, element: usize) -> String {
    read(form, key).replace(":e", &format!("' {element}'"))
}

/// Returns the elements in the text of a list, or `None` if it is not one.
pub fn parse_list(text: &str) -> Option<Vec<usize>> {
    text.split_whitespace().map(|element| element.parse().ok()).collect()
}
