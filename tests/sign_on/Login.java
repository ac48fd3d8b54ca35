// Logs in with pgJDBC, and prints the role. Arguments: the JDBC URL and the user. The password is in PGPASSWORD.
import java.sql.*;

public class Login {
    public static void main(String[] args) throws SQLException {
        try (Connection connection = DriverManager.getConnection(args[0], args[1], System.getenv("PGPASSWORD"))) {
            ResultSet result = connection.createStatement().executeQuery("SELECT current_user");
            result.next();
            System.out.println(result.getString(1));
        }
    }
}
