//! Delayed messages, whose target is in another group.

use std::time::UNIX_EPOCH;

use triune_mq::{Batch, DELIVER_AT_HEADER, RawRecord};

use super::client::{produce, record};
use super::{command, connect};
use crate::harness::{Cluster, Server, until};

#[test]
fn delayed_records_survive_the_death_of_each_member() {
    let cluster = &mut Cluster::start_with_data_groups(Server::Triune { disk: "real" }, 1, &[]);
    let create = |arguments: &str| command(cluster, &format!("topic create {arguments}"), "");
    for target in ["now", ""] {
        assert!(
            create(&format!("later --set triune.delay.target={target}")).unwrap_err().contains("must name an existing")
        );
    }
    create("now --set triune.group=0").unwrap();
    create("later --set triune.delay.target=now --set triune.group=2000").unwrap();

    let start_ms = UNIX_EPOCH.elapsed().unwrap().as_millis() as i64;
    let due_ms = |number: i64| start_ms + 300 * (number * 7 % 10);
    let delayed = |number: i64, due_ms: i64| RawRecord {
        headers: vec![(DELIVER_AT_HEADER.into(), Some(due_ms.to_string().into()))],
        ..record(number.to_string())
    };
    let records: Vec<_> =
        (0..30).map(|number| delayed(number, due_ms(number))).chain([delayed(30, i64::MAX)]).collect();
    connect(cluster, 0).produce(&produce("later", Batch::build(&records, None).bytes().clone())).unwrap();
    for member in 0..3 {
        cluster.kill(member);
        cluster.launch(member);
        until("all groups serve again", || command(cluster, "consume now later", "").ok());
    }

    let mut numbers: Vec<_> = (0..30).collect();
    numbers.sort_by_key(|number| due_ms(*number));
    let expected = numbers.iter().map(i64::to_string).collect::<Vec<_>>().join(" ");
    assert_eq!(command(cluster, "consume now --follow --count 30", "").unwrap(), expected);
    assert!(command(cluster, "topic describe now", "").unwrap().ends_with(" 0 0 30"));
    until("only the last record waits", || (command(cluster, "consume later", "").unwrap() == "30").then_some(()));
}
