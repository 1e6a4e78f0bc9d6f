import java.net.URI;
import java.util.Arrays;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.function.Function;
import org.redisson.Redisson;
import org.redisson.api.RBucket;
import org.redisson.api.RLock;
import org.redisson.api.RedissonClient;
import org.redisson.config.Config;

/** Redisson: plain, fair and read-write locks under contention, reentry, a lease, and a semaphore. */
public class WithRedisson {
    public static void main(String[] urls) throws Exception {
        List<RedissonClient> clients = Arrays.stream(urls).map(WithRedisson::connect).toList();
        try {
            contend(clients, client -> client.getLock("plain"));
            contend(clients, client -> client.getFairLock("fair"));
            contend(clients, client -> client.getReadWriteLock("shared").writeLock());

            RedissonClient first = clients.get(0), second = clients.get(1);
            require(first.getLock("held").tryLock() && first.getLock("held").tryLock(), "a lock is reentrant");
            require(!second.getLock("held").tryLock(), "a held lock is refused");
            first.getLock("leased").lock(200, TimeUnit.MILLISECONDS);
            require(second.getLock("leased").tryLock(60, TimeUnit.SECONDS), "a lease ends");
            require(clients.stream().allMatch(c -> c.getReadWriteLock("shared").readLock().tryLock()), "readers share");
            require(!first.getReadWriteLock("shared").writeLock().tryLock(), "readers keep a writer out");
            first.getSemaphore("permits").trySetPermits(2);
            require(clients.stream().filter(c -> c.getSemaphore("permits").tryAcquire()).count() == 2, "two permits");
        } finally {
            clients.forEach(RedissonClient::shutdown);
        }
    }

    /** Increments a counter in two steps, which loses updates unless the lock works. */
    static void contend(List<RedissonClient> clients, Function<RedissonClient, RLock> lockOf) {
        clients.get(0).getBucket("counter").set(0);
        clients.stream().map(client -> CompletableFuture.runAsync(() -> {
            RBucket<Integer> counter = client.getBucket("counter");
            for (int round = 0; round < 20; round++) {
                lockOf.apply(client).lock();
                counter.set(counter.get() + 1);
                lockOf.apply(client).unlock();
            }
        }, task -> new Thread(task).start())).toList().forEach(CompletableFuture::join);
        require(clients.get(0).getBucket("counter").get().equals(20 * clients.size()), "no update is lost");
    }

    static RedissonClient connect(String url) {
        URI uri = URI.create(url);
        Config config = new Config();
        config.useSingleServer().setAddress("redis://" + uri.getAuthority()).setDatabase(Integer.parseInt(uri.getPath().substring(1)));
        return Redisson.create(config);
    }

    static void require(boolean condition, String expectation) {
        if (!condition) throw new AssertionError(expectation);
    }
}
