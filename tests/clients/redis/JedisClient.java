import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import redis.clients.jedis.HostAndPort;
import redis.clients.jedis.JedisPubSub;
import redis.clients.jedis.RedisClient;
import redis.clients.jedis.RedisClusterClient;
import redis.clients.jedis.UnifiedJedis;

/** Jedis with default settings. See test_clients.py. */
public class JedisClient {
    // The program is started twice and must not meet what its first run left behind.
    static final String KEY = "java:" + ProcessHandle.current().pid();

    public static void main(String[] args) throws Exception {
        try (var cluster = RedisClusterClient.create(HostAndPort.from("127.0.0.1:" + args[1]))) {
            check(keepsValues(cluster, "cluster"));
        }
        var client = RedisClient.create("redis://127.0.0.1:" + args[0]);
        var other = RedisClient.create("redis://127.0.0.1:" + args[0] + "/8");
        var messages = subscribe(client);
        for (int round = 0; ; round++) {
            String value = String.valueOf(round);
            check(keepsValues(other, value));
            check(client.publish(KEY, value) == 1);
            while (!messages.take().equals(value)) {}
            check(keepsValues(client, value));
            System.out.println("ok");
        }
    }

    static boolean keepsValues(UnifiedJedis client, String value) {
        client.set(KEY, value);
        return value.equals(client.get(KEY))
                && client.expire(KEY, 100) == 1
                && client.rpush(KEY + ":list", value) == 1
                && value.equals(client.lpop(KEY + ":list"));
    }

    static BlockingQueue<String> subscribe(UnifiedJedis client) throws InterruptedException {
        var messages = new LinkedBlockingQueue<String>();
        var listener = new JedisPubSub() {
            @Override
            public void onSubscribe(String channel, int count) {
                messages.add("subscribed");
            }

            @Override
            public void onMessage(String channel, String message) {
                messages.add(message);
            }
        };
        var thread = new Thread(() -> client.subscribe(listener, KEY));
        thread.setDaemon(true);
        thread.start();
        messages.take();
        return messages;
    }

    static void check(boolean holds) {
        if (!holds) throw new AssertionError("wrong reply");
    }
}
