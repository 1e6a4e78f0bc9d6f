package shop;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.SECONDS;
import static org.assertj.core.api.Assertions.assertThat;
import static org.awaitility.Awaitility.await;

import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.test.context.SpringBootTest;
import org.springframework.data.redis.core.RedisCallback;
import org.springframework.data.redis.core.StringRedisTemplate;
import org.springframework.jdbc.core.simple.JdbcClient;

/** Triune sees only what is committed, so this test is not {@code @Transactional}. */
@SpringBootTest
@EnabledIfEnvironmentVariable(named = "REDIS_URL", matches = ".+", disabledReason = "needs `triune dev --`")
class IntegrationTest extends DatabaseTest {
    @Autowired Orders orders;
    @Autowired JdbcClient jdbc;
    @Autowired StringRedisTemplate redis;

    @Test
    void paymentTakesEffect() {
        jdbc.sql("INSERT INTO orders (id, amount) VALUES (2, 30)").update();
        assertThat(orders.show(2)).isEqualTo("new");
        // Spring stores a cache entry asynchronously.
        await().until(() -> redis.hasKey("order::2"));

        orders.pay(2);
        awaitSource();
        assertThat(orders.show(2)).isEqualTo("paid");

        await("the order is shipped").atMost(30, SECONDS)
                .until(() -> jdbc.sql("SELECT shipped FROM orders WHERE id = 2").query(Boolean.class).single());
        await("the order is billed").atMost(30, SECONDS).until(() -> "30".equals(redis.opsForValue().get("revenue")));
    }

    /** Its timeout is below that of the Redis client. */
    private void awaitSource() {
        redis.execute((RedisCallback<?>) connection ->
                connection.execute("SOURCE.WAIT", "shop".getBytes(UTF_8), "9000".getBytes(UTF_8)));
    }
}
