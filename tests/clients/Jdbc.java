// pgJDBC: metadata, types in text and (from the fifth execution on) binary, batches, generated keys, fetch size, savepoints.
// Arguments: the server's JDBC URL and the user.
import java.sql.*;
import java.util.*;

public class Jdbc {
    static void assertEqual(Object expected, Object found) {
        if (!Objects.equals(expected, found)) throw new AssertionError("expected " + expected + ", found " + found);
    }

    /** Returns the given columns of each row of a result. */
    static List<List<String>> rows(ResultSet result, String... columns) throws SQLException {
        List<List<String>> rows = new ArrayList<>();
        while (result.next()) {
            List<String> row = new ArrayList<>();
            for (String column : columns) row.add(result.getString(column));
            rows.add(row);
        }
        return rows;
    }

    static List<String> row(String... values) {
        return Arrays.asList(values);
    }

    public static void main(String[] args) throws Exception {
        Properties properties = new Properties();
        properties.put("user", args[1]);
        try (Connection c = DriverManager.getConnection(args[0], properties); Statement s = c.createStatement()) {
            s.execute("DROP TABLE IF EXISTS jd_child");
            s.execute("DROP TABLE IF EXISTS jd_parent");
            s.execute("CREATE TABLE jd_parent (id int PRIMARY KEY, name varchar(30) NOT NULL DEFAULT 'x', score numeric(6,2))");
            s.execute("CREATE TABLE jd_child (id serial PRIMARY KEY, parent int, big bigint UNIQUE, body jsonb, u uuid, f float8, "
                + "ok boolean, tags text[], at timestamptz, d date, UNIQUE (parent, big))");
            metadata(c.getMetaData());
            types(c);
            transactions(c, s);
            origins(s);
            calls(c, s);
            addedColumn(c, s);
            s.execute("DROP TABLE jd_child, jd_parent");
        }
        System.out.println("ok");
    }

    /** The driver looks up the table and column that a result column comes from. */
    static void origins(Statement s) throws SQLException {
        ResultSetMetaData m = s.executeQuery("WITH c AS (SELECT id, big FROM jd_child) "
            + "SELECT name AS label, c.*, score + 1 FROM jd_parent, c").getMetaData();
        assertEqual(row("jd_parent", "jd_child", ""), row(m.getTableName(1), m.getTableName(2), m.getTableName(4)));
        assertEqual("name", ((org.postgresql.PGResultSetMetaData) m).getBaseColumnName(1));
        assertEqual(30, m.getPrecision(1));
        assertEqual(List.of(true, false), List.of(m.isAutoIncrement(2), m.isAutoIncrement(3)));
        assertEqual(ResultSetMetaData.columnNoNulls, m.isNullable(1));
        assertEqual(ResultSetMetaData.columnNullable, m.isNullable(3));
    }

    static void calls(Connection c, Statement s) throws SQLException {
        s.execute("CREATE FUNCTION jd_next(n int) RETURNS int LANGUAGE sql AS 'SELECT n + 1'");
        s.execute("CREATE FUNCTION jd_split(OUT half int, n int, OUT rest int) LANGUAGE sql AS 'SELECT n / 2, n % 2'");
        try (CallableStatement next = c.prepareCall("{? = call jd_next(?)}");
                CallableStatement split = c.prepareCall("{call jd_split(?, ?, ?)}")) {
            for (int k = 0; k < 8; k++) {
                next.registerOutParameter(1, Types.INTEGER);
                next.setInt(2, k);
                next.execute();
                assertEqual(k + 1, next.getInt(1));
                split.registerOutParameter(1, Types.INTEGER);
                split.setInt(2, k);
                split.registerOutParameter(3, Types.INTEGER);
                split.execute();
                assertEqual(List.of(k / 2, k % 2), List.of(split.getInt(1), split.getInt(3)));
            }
        }
        s.execute("CREATE PROCEDURE jd_twice(n int, OUT d int) LANGUAGE plpgsql AS 'BEGIN d := 2 * n; END'");
        try (CallableStatement twice = c.prepareCall("CALL jd_twice(?, ?)")) {
            twice.setInt(1, 4);
            twice.registerOutParameter(2, Types.INTEGER);
            twice.execute();
            assertEqual(8, twice.getInt(2));
        }
        s.execute("DROP FUNCTION jd_next, jd_split");
        s.execute("DROP PROCEDURE jd_twice");
    }

    /** The driver prepares a named statement again when its columns have changed. */
    static void addedColumn(Connection c, Statement s) throws SQLException {
        try (PreparedStatement query = c.prepareStatement("SELECT * FROM jd_parent")) {
            for (int k = 0; k < 8; k++) assertEqual(3, query.executeQuery().getMetaData().getColumnCount());
            s.execute("ALTER TABLE jd_parent ADD COLUMN added int");
            assertEqual(4, query.executeQuery().getMetaData().getColumnCount());
        }
    }

    static void metadata(DatabaseMetaData m) throws SQLException {
        assertEqual("PostgreSQL", m.getDatabaseProductName());
        assertEqual(List.of(row("jd_child", "TABLE"), row("jd_parent", "TABLE")),
            rows(m.getTables(null, "public", "jd\\_%", new String[] {"TABLE"}), "TABLE_NAME", "TABLE_TYPE"));
        assertEqual(List.of(row("id", "int4", "10", "0"), row("name", "varchar", "30", "0"), row("score", "numeric", "6", "1")),
            rows(m.getColumns(null, "public", "jd\\_parent", "%"), "COLUMN_NAME", "TYPE_NAME", "COLUMN_SIZE", "NULLABLE"));
        assertEqual(List.of(row("id", "1", "jd_child_pkey")),
            rows(m.getPrimaryKeys(null, "public", "jd_child"), "COLUMN_NAME", "KEY_SEQ", "PK_NAME"));
        assertEqual(List.of(row("jd_child_big_key", "1", "big"), row("jd_child_parent_big_key", "1", "parent"),
                row("jd_child_parent_big_key", "2", "big"), row("jd_child_pkey", "1", "id")),
            rows(m.getIndexInfo(null, "public", "jd_child", false, true), "INDEX_NAME", "ORDINAL_POSITION", "COLUMN_NAME"));
        assertEqual(List.of(), rows(m.getImportedKeys(null, "public", "jd_child"), "FK_NAME"));
        assertEqual(true, rows(m.getTypeInfo(), "TYPE_NAME").contains(row("jsonb")));
        assertEqual(true, rows(m.getSchemas(), "TABLE_SCHEM").contains(row("public")));
        assertEqual(List.of(), rows(m.getProcedures(null, null, "nosuch%"), "PROCEDURE_NAME"));
        assertEqual(List.of(row("id")), rows(m.getBestRowIdentifier(null, "public", "jd_parent", 0, true), "COLUMN_NAME"));
        assertEqual(true, m.getSQLKeywords().length() > 0);
        assertEqual(63, m.getMaxTableNameLength());
    }

    static void types(Connection c) throws SQLException {
        try (PreparedStatement insert = c.prepareStatement(
                "INSERT INTO jd_child (parent, big, body, u, f, ok, tags, at, d) VALUES (?, ?, ?::jsonb, ?, ?, ?, ?, ?, ?)",
                Statement.RETURN_GENERATED_KEYS)) {
            for (int k = 0; k < 10; k++) {
                insert.setInt(1, 99);
                insert.setLong(2, 1000 + k);
                insert.setString(3, "{\"a\": 1}");
                insert.setObject(4, new UUID(0, k));
                insert.setDouble(5, k / 2.0);
                insert.setBoolean(6, k % 2 == 0);
                insert.setArray(7, c.createArrayOf("text", new String[] {"a", "b,c"}));
                insert.setTimestamp(8, Timestamp.from(java.time.Instant.parse("2024-01-02T03:04:05Z")));
                insert.setObject(9, java.time.LocalDate.of(2024, 2, 29));
                insert.addBatch();
            }
            insert.executeBatch();
            assertEqual(10, rows(insert.getGeneratedKeys(), "id").size());
        }
        try (PreparedStatement query = c.prepareStatement(
                "SELECT big, body, u, f, ok, tags, at, d FROM jd_child WHERE parent = ? AND big >= ? ORDER BY big")) {
            // pgJDBC switches to a named statement and binary results after several executions.
            for (int k = 0; k < 8; k++) {
                query.setInt(1, 99);
                query.setLong(2, 1005);
                try (ResultSet r = query.executeQuery()) {
                    assertEqual(true, r.next());
                    assertEqual(1005L, r.getLong(1));
                    assertEqual("{\"a\": 1}", r.getString(2));
                    assertEqual(new UUID(0, 5), r.getObject(3));
                    assertEqual(2.5, r.getDouble(4));
                    assertEqual(false, r.getBoolean(5));
                    assertEqual(List.of("a", "b,c"), Arrays.asList((String[]) r.getArray(6).getArray()));
                    assertEqual(java.time.Instant.parse("2024-01-02T03:04:05Z"), r.getTimestamp(7).toInstant());
                    assertEqual(java.time.LocalDate.of(2024, 2, 29), r.getObject(8, java.time.LocalDate.class));
                }
            }
        }
    }

    static void transactions(Connection c, Statement s) throws SQLException {
        c.setAutoCommit(false);
        s.executeUpdate("INSERT INTO jd_parent (id) VALUES (1)");
        Savepoint savepoint = c.setSavepoint("s1");
        try {
            s.executeUpdate("INSERT INTO jd_parent (id) VALUES (1)");
            throw new AssertionError("a duplicate was taken");
        } catch (SQLException e) {
            assertEqual("23505", e.getSQLState());
            c.rollback(savepoint);
        }
        try (PreparedStatement query = c.prepareStatement("SELECT big FROM jd_child ORDER BY big")) {
            // A portal, read three rows at a time.
            query.setFetchSize(3);
            assertEqual(10, rows(query.executeQuery(), "big").size());
        }
        c.rollback();
        c.setAutoCommit(true);
        assertEqual(List.of(), rows(s.executeQuery("SELECT id FROM jd_parent"), "id"));
        c.setReadOnly(true);
        assertEqual(true, c.isReadOnly());
        c.setReadOnly(false);
        c.setTransactionIsolation(Connection.TRANSACTION_SERIALIZABLE);
        assertEqual(Connection.TRANSACTION_SERIALIZABLE, c.getTransactionIsolation());
        assertEqual(true, c.isValid(5));
        assertEqual("public", c.getSchema());
    }
}
