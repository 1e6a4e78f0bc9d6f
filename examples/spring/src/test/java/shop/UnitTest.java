package shop;

import static org.assertj.core.api.Assertions.assertThat;

import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.test.context.SpringBootTest;
import org.springframework.jdbc.core.simple.JdbcClient;
import org.springframework.transaction.annotation.Transactional;

@SpringBootTest(properties = "spring.kafka.listener.auto-startup=false")
class UnitTest extends DatabaseTest {
    @Autowired Orders orders;
    @Autowired JdbcClient jdbc;

    @Test
    @Transactional
    void paymentMakesItsCalls() {
        jdbc.sql("INSERT INTO orders (id, amount) VALUES (1, 30)").update();
        orders.pay(1);
        var calls = jdbc.sql("SELECT array_to_string(command || args, ' ') FROM triune.pending ORDER BY n");
        assertThat(calls.query(String.class).list()).containsExactly(
                "INVALIDATE order::1", "MQ.PRODUCE shipping 1 1", "MQ.PRODUCE orders 1 {\"amount\":30}");
    }
}
