//! Extensions to Kafka: delayed messages and a total order.

use std::time::UNIX_EPOCH;

use triune_mq::{Batch, DELIVER_AT_HEADER, RawRecord};

use super::client::{produce, record};
use super::{command, connect};
use crate::harness::{Cluster, Server, until};

#[test]
fn delayed_records_and_the_total_order_survive_the_death_of_each_member() {
    let cluster = &mut Cluster::start_with_data_groups(Server::Triune { disk: "real" }, 1, &[]);
    let create = |arguments: &str| command(cluster, &format!("topic create {arguments}"), "");
    for target in ["now", ""] {
        assert!(
            create(&format!("later --set triune.delay.target={target}")).unwrap_err().contains("must name an existing")
        );
    }
    create("now --set triune.group=0").unwrap();
    create("later --set triune.delay.target=now --set triune.group=2000").unwrap();
    create("a --partitions 3 --set triune.group=2000").unwrap();
    create("b --partitions 2 --set triune.group=2000").unwrap();
    let error = command(cluster, "consume now b --total-order --follow", "").unwrap_err();
    assert!(error.contains("different groups"), "{error}");

    let (mut lines, start_ms) = (Vec::new(), UNIX_EPOCH.elapsed().unwrap().as_millis() as i64);
    let due_ms = |number: i64| start_ms + 300 * (number * 7 % 10);
    let delayed = |number: i64, due_ms: i64| RawRecord {
        headers: vec![(DELIVER_AT_HEADER.into(), Some(due_ms.to_string().into()))],
        ..record(number.to_string())
    };
    let records: Vec<_> =
        (0..30).map(|number| delayed(number, due_ms(number))).chain([delayed(30, i64::MAX)]).collect();
    connect(cluster, 0).produce(&produce("later", Batch::build(&records, None).bytes().clone())).unwrap();
    for member in 0..3 {
        for (topic, index) in [("b", 1), ("a", 2), ("a", 0), ("b", 1), ("b", 0), ("a", 2)] {
            lines.push(lines.len().to_string());
            let arguments = format!("produce {topic} --partition {index}");
            command(cluster, &arguments, lines.last().unwrap()).unwrap();
        }
        cluster.kill(member);
        cluster.launch(member);
        until("all groups serve again", || command(cluster, "consume now b", "").ok());
    }

    assert_eq!(command(cluster, "consume a b --total-order", "").unwrap(), lines.join(" "));
    assert_eq!(command(cluster, "consume b --total-order --follow --count 4", "").unwrap(), "0 3 4 6");

    let mut numbers: Vec<_> = (0..30).collect();
    numbers.sort_by_key(|number| due_ms(*number));
    let expected = numbers.iter().map(i64::to_string).collect::<Vec<_>>().join(" ");
    assert_eq!(command(cluster, "consume now --follow --count 30", "").unwrap(), expected);
    assert!(command(cluster, "topic describe now", "").unwrap().ends_with(" 0 0 30"));
    until("only the last record waits", || (command(cluster, "consume later", "").unwrap() == "30").then_some(()));
}
