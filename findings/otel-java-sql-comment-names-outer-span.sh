#!/usr/bin/env bash
# OpenTelemetry's Java agent 2.34.0 with pgJDBC 42.7.15: which span the SQL commenter names for a plain Statement depends on the
# caller. Outside any span, it names the statement's own span. Inside one, it names the span AROUND the statement, although the
# statement has a span there too. Whatever continues the trace from the comment then stands beside the statement, not below it.
# Seen: "inside a span, the comment names Main.work; outside, SELECT postgres; spans of statements: 2".
# Needs micromamba, mvn and a JDK. Fails if the behaviour changes.
set -euo pipefail
dir=$(mktemp -d)
chmod 777 "$dir"
cd "$dir"
as_owner=()
((EUID != 0)) || as_owner=(setpriv --reuid=nobody --regid=nogroup --clear-groups)
trap '"${as_owner[@]}" pg/bin/pg_ctl -s -D data -m immediate stop || true; rm -rf "$dir"' EXIT
micromamba create -qy --always-copy -p "$dir/pg" -c conda-forge postgresql=18 >/dev/null
for jar in org.postgresql:postgresql:42.7.15 io.opentelemetry.javaagent:opentelemetry-javaagent:2.34.0; do
    mvn -q -B dependency:copy -Dartifact=$jar -DoutputDirectory=. -Dmdep.stripVersion
done
port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
"${as_owner[@]}" pg/bin/initdb --no-sync --auth=trust --username=postgres data >/dev/null
"${as_owner[@]}" pg/bin/pg_ctl -s -D data -l data/log -o "-p $port -h 127.0.0.1 -k ''" start

cat >Main.java <<'END'
import java.sql.*;

public class Main {
    static String query(Connection connection) throws SQLException {
        var result = connection.createStatement().executeQuery("SELECT current_query()");
        result.next();
        return result.getString(1);
    }

    static String work(Connection connection) throws SQLException {
        return query(connection);
    }

    public static void main(String[] arguments) throws SQLException {
        var connection = DriverManager.getConnection(arguments[0]);
        System.out.println("inside " + work(connection));
        System.out.println("outside " + query(connection));
    }
}
END
javac Main.java
java -javaagent:opentelemetry-javaagent.jar -Dotel.traces.exporter=console -Dotel.{metrics,logs}.exporter=none \
    '-Dotel.instrumentation.methods.include=Main[work]' -Dotel.instrumentation.jdbc.experimental.sqlcommenter.enabled=true \
    -cp .:postgresql.jar Main "jdbc:postgresql://127.0.0.1:$port/postgres?user=postgres" >queries 2>spans

span_named() {
    local id
    id=$(grep "^$1" queries | grep -oP "traceparent='00-\w{32}-\K\w{16}")
    grep -oP "'\K[^']+(?=' : \w{32} $id)" spans
}
seen="inside a span, the comment names $(span_named inside); outside, $(span_named outside); spans of statements: $(grep -c ' CLIENT ' spans)"
echo "$seen"
[ "$seen" = "inside a span, the comment names Main.work; outside, SELECT postgres; spans of statements: 2" ]
