package shop;

import org.springframework.jdbc.core.simple.JdbcClient;
import org.springframework.kafka.annotation.KafkaListener;
import org.springframework.kafka.support.Acknowledgment;
import org.springframework.stereotype.Component;

/** Runs the jobs, each at least once. */
@Component
class Shipping {
    private final JdbcClient jdbc;

    Shipping(JdbcClient jdbc) {
        this.jdbc = jdbc;
    }

    @KafkaListener(topics = "shipping", groupId = "shipping")
    void ship(String id, Acknowledgment job) {
        jdbc.sql("UPDATE orders SET shipped = true WHERE id = ?").param(Long.parseLong(id)).update();
        job.acknowledge();
    }
}
