import io.etcd.jetcd.*;
import io.etcd.jetcd.auth.Permission;
import io.etcd.jetcd.election.*;
import java.util.List;
import java.util.concurrent.*;

/** Takes the members' URLs. Leaves authentication enabled, with a user `app` that may use the keys under /app/. */
public class Jetcd {
    public static void main(String[] urls) throws Exception {
        try (var anonymous = Client.builder().endpoints(urls).build()) {
            createUsers(anonymous.getAuthClient());
            fails("user name is empty", anonymous.getLockClient().lock(bytes("/app/lock"), 0));
            try (var root = login(urls, "root"); var app = login(urls, "app")) {
                locks(app);
                elections(app);
                fails("permission denied", app.getAuthClient().userList());
                changeUsers(root.getAuthClient());
                root.getAuthClient().authDisable().get();
            }
            anonymous.getAuthClient().authEnable().get();
        }
    }

    static void createUsers(Auth auth) throws Exception {
        for (var name : List.of("root", "app", "other")) {
            auth.userAdd(bytes(name), bytes("first")).get();
            auth.userChangePassword(bytes(name), bytes(name + "-secret")).get();
            auth.roleAdd(bytes(name)).get();
            auth.roleGrantPermission(bytes(name), bytes("/app/"), bytes("/app0"), Permission.Type.READWRITE).get();
            auth.userGrantRole(bytes(name), bytes(name)).get();
        }
        auth.authEnable().get();
    }

    static void changeUsers(Auth auth) throws Exception {
        var other = bytes("other");
        equal(List.of("other"), auth.userGet(other).get().getRoles());
        equal(bytes("/app0"), auth.roleGet(other).get().getPermissions().get(0).getRangeEnd());
        auth.roleRevokePermission(other, bytes("/app/"), bytes("/app0")).get();
        equal(List.of(), auth.roleGet(other).get().getPermissions());
        auth.userRevokeRole(other, other).get();
        equal(List.of(), auth.userGet(other).get().getRoles());
        auth.userDelete(other).get();
        auth.roleDelete(other).get();
        equal(List.of("app", "root"), auth.userList().get().getUsers());
        equal(List.of("app", "root"), auth.roleList().get().getRoles());
    }

    static void locks(Client client) throws Exception {
        var locks = client.getLockClient();
        var name = bytes("/app/lock");
        fails("permission denied", locks.lock(bytes("/elsewhere"), lease(client)));
        fails("requested lease not found", locks.lock(name, 1));
        var held = locks.lock(name, lease(client)).get();
        long lease = lease(client);
        var waiting = locks.lock(name, lease);
        awaitKey(client, name, lease);
        long released = locks.unlock(held.getKey()).get().getHeader().getRevision();
        equal(released, waiting.get().getHeader().getRevision());
        var last = locks.lock(name, lease(client));
        client.getLeaseClient().revoke(lease).get();
        locks.unlock(last.get().getKey()).get();
    }

    static void elections(Client client) throws Exception {
        var election = client.getElectionClient();
        var name = bytes("/app/election");
        fails("NoLeaderException", election.leader(name));
        var seen = new LinkedBlockingQueue<Object>();
        election.observe(name, new Election.Listener() {
            public void onNext(LeaderResponse response) { seen.add(response.getKv().getValue()); }
            public void onError(Throwable error) { seen.add(error); }
            public void onCompleted() { seen.add("the end of the stream"); }
        });
        var first = election.campaign(name, lease(client), bytes("first")).get().getLeader();
        equal(bytes("first"), seen.take());
        long lease = lease(client);
        var second = election.campaign(name, lease, bytes("second"));
        awaitKey(client, name, lease);
        election.proclaim(first, bytes("news")).get();
        equal(bytes("news"), seen.take());
        equal(false, second.isDone());
        election.resign(first).get();
        equal(bytes("second"), seen.take());
        equal(second.get().getLeader().getKey(), election.leader(name).get().getKv().getKey());
        fails("NotLeaderException", election.proclaim(first, bytes("late")));
    }

    static Client login(String[] urls, String name) {
        return Client.builder().endpoints(urls).user(bytes(name)).password(bytes(name + "-secret")).build();
    }

    static long lease(Client client) throws Exception {
        return client.getLeaseClient().grant(600).get().getID();
    }

    static void awaitKey(Client client, ByteSequence name, long lease) throws Exception {
        var key = name.concat(bytes("/" + Long.toHexString(lease)));
        while (client.getKVClient().get(key).get().getCount() == 0) Thread.sleep(10);
    }

    static ByteSequence bytes(String text) {
        return ByteSequence.from(text.getBytes());
    }

    static void equal(Object expected, Object actual) {
        if (!expected.equals(actual)) throw new AssertionError("expected " + expected + ", got " + actual);
    }

    static void fails(String text, CompletableFuture<?> call) throws Exception {
        var outcome = call.handle((result, error) -> String.valueOf(error)).get();
        if (!outcome.contains(text)) throw new AssertionError("expected the error " + text + ", got " + outcome);
    }
}
