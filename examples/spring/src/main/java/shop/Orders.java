package shop;

import org.springframework.cache.annotation.Cacheable;
import org.springframework.http.HttpStatus;
import org.springframework.jdbc.core.simple.JdbcClient;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.server.ResponseStatusException;
import tools.jackson.databind.json.JsonMapper;

@RestController
class Orders {
    private static final int CARD_LIMIT = 1000;

    private final JdbcClient jdbc;
    private final JsonMapper json;

    Orders(JdbcClient jdbc, JsonMapper json) {
        this.jdbc = jdbc;
        this.json = json;
    }

    @GetMapping("/orders/{id}")
    @Cacheable("order")
    public String show(@PathVariable long id) {
        boolean paid = jdbc.sql("SELECT paid FROM orders WHERE id = ?")
                .param(id).query(Boolean.class).optional()
                .orElseThrow(() -> new ResponseStatusException(HttpStatus.NOT_FOUND));
        return paid ? "paid" : "new";
    }

    @PostMapping("/orders/{id}/pay")
    @Transactional
    public String pay(@PathVariable long id) {
        OrderPaid event = jdbc.sql("UPDATE orders SET paid = true WHERE id = ? AND NOT paid RETURNING amount")
                .param(id).query(OrderPaid.class).optional()
                .orElseThrow(() -> new ResponseStatusException(HttpStatus.NOT_FOUND));
        jdbc.sql("""
                CALL triune.run(
                    triune.invalidate(0, 'order::' || :id),
                    triune.publish('shipping', :id, :id),
                    triune.publish('orders', :id, :event))""")
                .param("id", id).param("event", json.writeValueAsString(event)).update();

        if (event.amount() > CARD_LIMIT) {
            throw new ResponseStatusException(HttpStatus.PAYMENT_REQUIRED); // This rolls back all four.
        }
        return "paid";
    }
}
