//! The pages of clients, slow requests and the audit log.

use super::{ESCAPED, MARKUP, add_user, column, page_of, status};
use crate::harness::until;
use crate::records::{command, secured_member};
use crate::redis::Redis;

#[test]
fn only_root_sees_clients_and_slow_requests_and_an_auditor_the_audit_log() {
    let cluster = secured_member(&["--slow-request-threshold=0"]);
    add_user(&cluster, "anna", &[".triune/mq/orders"]);
    add_user(&cluster, "monitor", &[]);
    add_user(&cluster, "auditor", &[]);
    command(&cluster, 0, "topic create orders --user=root:hunter2").unwrap();
    command(&cluster, 0, "topic delete orders --user=root:hunter2").unwrap();
    let mut redis = Redis::open(&cluster.redis_addrs()[0]).unwrap();
    redis.call(&format!("AUTH root hunter2;CLIENT SETNAME {MARKUP}"));
    until("the cache serves", || (redis.call(&format!("SET {MARKUP}key 1")) == "+OK").then_some(()));
    redis.call("FLUSHALL");

    let slow = page_of(&cluster, "root", "/slow?filter=%3EKEY");
    assert_eq!(column(&slow, "Key or topic")[0], format!("{ESCAPED}key"));
    assert!(column(&slow, "Request").iter().all(|request| request == "redis set"), "{slow}");
    redis.call("MULTI;KV.PUT row 1;MQ.PRODUCE events 1 new;EXEC");
    let transaction = until("the transaction is listed", || {
        column(&page_of(&cluster, "root", "/slow?filter=exec"), "Key or topic").pop()
    });
    assert_eq!(transaction, "row");
    until("the busy client comes first", || {
        redis.call(&["GET hot"; 500].join(";"));
        let clients = page_of(&cluster, "root", "/clients");
        (column(&clients, "Client")[0] == ESCAPED && column(&clients, "Key").contains(&"hot".into())).then_some(())
    });
    for user in ["root", "auditor"] {
        let read = |query, heading| column(&page_of(&cluster, user, &format!("/audit?{query}")), heading);
        until("the deletion is listed", || read("find=deletetopics", "Target").pop());
        assert_eq!([read("find=deletetopics", "User"), read("find=deletetopics", "Target")], [["root"], ["orders"]]);
        assert!(until("the flush is listed", || read("kind=deletion&find=flush", "Client").pop()).ends_with(ESCAPED));
    }

    for (user, path) in ["anna", "monitor"]
        .into_iter()
        .map(|user| (user, "/audit"))
        .chain(["anna", "monitor", "auditor"].into_iter().flat_map(|user| [(user, "/slow"), (user, "/clients")]))
    {
        let page = page_of(&cluster, user, path);
        assert!(status(&page) == "403" && !page.contains("<td"), "{user} {path}: {page}");
    }
}
