package shop;

import java.util.Map;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.cache.annotation.EnableCaching;
import org.springframework.context.annotation.Bean;
import org.springframework.kafka.listener.DefaultErrorHandler;
import org.springframework.util.backoff.FixedBackOff;

@SpringBootApplication
@EnableCaching
public class Shop {
    private static final Logger LOG = LoggerFactory.getLogger(Shop.class);

    public static void main(String[] args) {
        SpringApplication.run(Shop.class, args);
    }

    /** Retries a record until its listener succeeds. By default, Spring skips it after ten attempts. */
    @Bean
    DefaultErrorHandler errorHandler() {
        var handler = new DefaultErrorHandler(new FixedBackOff(1000, FixedBackOff.UNLIMITED_ATTEMPTS));
        // Otherwise Spring still skips the record after some exceptions, such as those of a conversion.
        handler.setClassifications(Map.of(), true);
        // Spring itself does not log the exception while it retries.
        handler.setRetryListeners((record, error, attempt) ->
                LOG.error("record {} of {}-{} failed", record.offset(), record.topic(), record.partition(), error));
        return handler;
    }
}
