// Adds columns while one client on each node reads and writes. Any error fails the test. The arguments are the ports.

import java.sql.*;
import java.util.*;
import java.util.concurrent.*;

public class PgJdbc {
    static final int ADDED_COLUMNS = 5;
    /** pgJDBC prepares a statement on the server at its fifth execution. */
    static final int ROUNDS_PER_COLUMN = 10;

    public static void main(String[] ports) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            System.exit(1);
        });
        try (Connection connection = connect(ports[0], "never"); Statement ddl = connection.createStatement()) {
            ddl.execute("CREATE TABLE pages (id int PRIMARY KEY, visits int NOT NULL DEFAULT 0)");
            ddl.execute("CREATE TABLE log (id bigserial PRIMARY KEY, page int REFERENCES pages)");
            List<Semaphore> progress = new ArrayList<>();
            for (String port : ports) {
                int page = progress.size();
                Semaphore rounds = new Semaphore(0);
                progress.add(rounds);
                ddl.execute("INSERT INTO pages VALUES (" + page + ")");
                new Thread(() -> visit(port, page, rounds)).start();
            }
            for (int column = 1; column <= ADDED_COLUMNS; column++) {
                progress.forEach(Semaphore::drainPermits);
                progress.forEach(rounds -> rounds.acquireUninterruptibly(ROUNDS_PER_COLUMN));
                ddl.execute("ALTER TABLE log ADD COLUMN added" + column + " text");
                ddl.execute("ALTER TABLE pages ADD COLUMN added" + column + " int DEFAULT " + column);
            }
        }
    }

    static Connection connect(String port, String autosave) throws SQLException {
        String url = "jdbc:postgresql://" + System.getenv("PGHOST") + ":" + port + "/" + System.getenv("PGDATABASE");
        return DriverManager.getConnection(url + "?autosave=" + autosave, System.getenv("PGUSER"), "");
    }

    /** Visits a page until it has all columns. In a transaction, pgJDBC needs `autosave` to prepare again. */
    static void visit(String port, int page, Semaphore rounds) {
        boolean inTransaction = page == 1;
        try (Connection connection = connect(port, inTransaction ? "conservative" : "never")) {
            connection.setAutoCommit(!inTransaction);
            for (int visits = 1, columns = 0; columns < 2 + ADDED_COLUMNS; visits++) {
                check(connection, "UPDATE pages SET visits = visits + 1 WHERE id = ? RETURNING *", page, visits);
                check(connection, "INSERT INTO log (page) VALUES (?) RETURNING *", page, page);
                columns = check(connection, "SELECT * FROM pages WHERE id = ?", page, visits);
                if (inTransaction) connection.commit();
                rounds.release();
            }
        } catch (SQLException error) {
            throw new AssertionError("client " + page, error);
        }
    }

    /** Checks the second column of a statement's result, and returns the number of columns. */
    static int check(Connection connection, String sql, int page, int expected) throws SQLException {
        try (PreparedStatement statement = connection.prepareStatement(sql)) {
            statement.setInt(1, page);
            ResultSet row = statement.executeQuery();
            if (!row.next() || row.getInt(2) != expected) throw new AssertionError(sql + " did not return " + expected);
            return row.getMetaData().getColumnCount();
        }
    }
}
