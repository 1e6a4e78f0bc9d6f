import static java.nio.charset.StandardCharsets.UTF_8;

import io.lettuce.core.RedisClient;
import io.lettuce.core.codec.StringCodec;
import io.lettuce.core.output.ArrayOutput;
import io.lettuce.core.protocol.CommandArgs;
import io.lettuce.core.protocol.ProtocolKeyword;
import jakarta.persistence.EntityManager;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.file.Path;
import java.sql.DriverManager;
import java.util.Arrays;
import java.util.HexFormat;
import java.util.List;
import java.util.UUID;
import java.util.function.IntFunction;
import liquibase.Scope;
import liquibase.command.CommandScope;
import liquibase.resource.DirectoryResourceAccessor;
import org.apache.ibatis.annotations.Param;
import org.apache.ibatis.annotations.Select;
import org.apache.ibatis.annotations.Update;
import org.apache.ibatis.datasource.unpooled.UnpooledDataSource;
import org.apache.ibatis.mapping.Environment;
import org.apache.ibatis.session.Configuration;
import org.apache.ibatis.session.SqlSessionFactoryBuilder;
import org.apache.ibatis.transaction.jdbc.JdbcTransactionFactory;
import org.flywaydb.core.Flyway;
import redis.clients.jedis.HostAndPort;
import redis.clients.jedis.JedisCluster;

/** The Java drivers and tools. See test_clients.py. */
public class WithJava {
    interface Driver {
        void execute(String sql, List<Object> values) throws Exception;
    }

    interface Mapper {
        @Select("${sql}")
        boolean select(@Param("sql") String sql, @Param("values") List<Object> values);

        @Update("${sql}")
        void update(@Param("sql") String sql, @Param("values") List<Object> values);
    }

    public static void main(String[] args) throws Exception {
        String address = args[1], option = args[2];
        String url = "jdbc:postgresql://" + address + "?user=postgres" + (option.equals("pooled") ? "&prepareThreshold=0" : "");
        switch (args[0]) {
            case "jdbc" -> jdbc(url);
            case "hibernate" -> hibernate(url);
            case "mybatis" -> mybatis(url);
            case "flyway" -> flyway(url, Path.of(option));
            case "liquibase" -> liquibase(url, Path.of(option));
            case "jedis" -> jedis(address);
            case "lettuce" -> lettuce(address);
        }
        System.exit(0);
    }

    static void jdbc(String url) throws Exception {
        var connection = DriverManager.getConnection(url);
        serve((sql, values) -> {
            try (var statement = connection.prepareStatement(sql)) {
                for (int index = 0; index < values.size(); index++) statement.setObject(index + 1, values.get(index));
                if (sql.startsWith("CALL")) statement.executeUpdate();
                else statement.executeQuery();
            }
        });
    }

    static void hibernate(String url) {
        var configuration = new org.hibernate.cfg.Configuration().setProperty("jakarta.persistence.jdbc.url", url);
        var sessions = configuration.buildSessionFactory();
        serve((sql, values) -> sessions.inTransaction(session -> {
            var query = ((EntityManager) session).createNativeQuery(numbered(sql, index -> "?" + (index + 1)));
            for (int index = 0; index < values.size(); index++) query.setParameter(index + 1, values.get(index));
            if (sql.startsWith("CALL")) query.executeUpdate();
            else query.getSingleResult();
        }));
    }

    /** All calls share a session, and so its cache of query results. */
    static void mybatis(String url) {
        var source = new UnpooledDataSource("org.postgresql.Driver", url, null);
        var configuration = new Configuration(new Environment("test", new JdbcTransactionFactory(), source));
        configuration.addMapper(Mapper.class);
        var mapper = new SqlSessionFactoryBuilder().build(configuration).openSession(true).getMapper(Mapper.class);
        serve((sql, values) -> {
            String statement = numbered(sql, index -> "#{values[" + index + "]}");
            // MyBatis has no handler for UUID.
            var plain = values.stream().map(value -> value instanceof UUID ? value.toString() : value).toList();
            if (sql.startsWith("CALL")) mapper.update(statement, plain);
            else mapper.select(statement, plain);
        });
    }

    static void flyway(String url, Path file) {
        Flyway.configure().dataSource(url, "postgres", "").locations("filesystem:" + file.getParent()).load().migrate();
    }

    static void liquibase(String url, Path file) throws Exception {
        var update = new CommandScope("update").addArgumentValue("url", url);
        update.addArgumentValue("changelogFile", file.getFileName().toString());
        Scope.child(Scope.Attr.resourceAccessor, new DirectoryResourceAccessor(file.getParent()), update::execute);
    }

    @SuppressWarnings("deprecation")
    static void jedis(String address) {
        var cluster = new JedisCluster(HostAndPort.from(address));
        for (String line : lines()) {
            // Each sample key chooses a member.
            var reply = cluster.sendCommand(line, () -> "TXN.EXEC".getBytes(UTF_8), line.split(" "));
            System.out.println(reply == null ? "null" : "ok");
        }
    }

    static void lettuce(String address) {
        var commands = RedisClient.create("redis://" + address).connect().sync();
        ProtocolKeyword name = () -> "TXN.EXEC".getBytes(UTF_8);
        for (String line : lines()) {
            var words = new CommandArgs<>(StringCodec.UTF8).addValues(line.split(" "));
            var replies = commands.dispatch(name, new ArrayOutput<>(StringCodec.UTF8), words);
            System.out.println(replies.isEmpty() || replies.get(0) == null ? "null" : "ok");
        }
    }

    static void serve(Driver driver) {
        for (String line : lines()) {
            String[] fields = line.split("\t");
            try {
                driver.execute(fields[0], Arrays.stream(fields).skip(1).map(WithJava::decode).toList());
                System.out.println("ok");
            } catch (Exception error) {
                System.out.println("error " + error.toString().replaceAll("\\s+", " "));
            }
        }
    }

    static Object decode(String field) {
        String[] parts = field.split(":", -1);
        byte[] raw = HexFormat.of().parseHex(parts[1]);
        String text = new String(raw, UTF_8);
        return switch (parts[0]) {
            case "bytes" -> raw;
            case "null" -> null;
            case "int" -> Long.valueOf(text);
            case "float" -> Double.valueOf(text);
            case "uuid" -> UUID.fromString(text);
            default -> text;
        };
    }

    static String numbered(String sql, IntFunction<String> placeholder) {
        String[] parts = sql.split("\\?");
        var result = new StringBuilder(parts[0]);
        for (int index = 1; index < parts.length; index++) result.append(placeholder.apply(index - 1)).append(parts[index]);
        return result.toString();
    }

    static List<String> lines() {
        return new BufferedReader(new InputStreamReader(System.in)).lines().toList();
    }
}
