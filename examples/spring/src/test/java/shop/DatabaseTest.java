package shop;

import java.sql.DriverManager;
import java.sql.SQLException;
import org.springframework.test.context.DynamicPropertyRegistry;
import org.springframework.test.context.DynamicPropertySource;

/** Gives each run a new database, which Flyway migrates. Triune does not read one that an earlier cluster has read. */
abstract class DatabaseTest {
    private static final String SERVER = "jdbc:postgresql://%s:%s/".formatted(
            System.getenv().getOrDefault("PGHOST", "localhost"), System.getenv().getOrDefault("PGPORT", "5432"));

    static {
        onServer("DROP DATABASE IF EXISTS test_shop");
        onServer("CREATE DATABASE test_shop");
        Runtime.getRuntime().addShutdownHook(new Thread(() -> onServer("DROP DATABASE test_shop WITH (FORCE)")));
    }

    @DynamicPropertySource
    static void useDatabase(DynamicPropertyRegistry properties) {
        properties.add("spring.datasource.url", () -> SERVER + "test_shop");
    }

    private static void onServer(String statement) {
        try (var server = DriverManager.getConnection(SERVER + "postgres", System.getenv("PGUSER"), System.getenv("PGPASSWORD"))) {
            server.createStatement().execute(statement);
        } catch (SQLException error) {
            throw new IllegalStateException(statement, error);
        }
    }
}
