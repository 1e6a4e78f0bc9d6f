//! Authentication and permissions on the Kafka port. `tests/clients/kafka/test_authentication.py` adds unmodified
//! clients and certificates.

use std::io::Write as _;

use bytes::Bytes;
use tokio::runtime::Runtime;
use tonic::transport::Channel;
use triune_kv::pb::etcdserverpb as pb;
use triune_kv::pb::etcdserverpb::auth_client::AuthClient;
use triune_listener::login::Mechanism;
use triune_mq::OFFSETS_TOPIC;
use triune_mq::testing::wire::*;
use triune_mq::wire::*;

use super::admin::{set_quota, subscribe, use_by_id};
use super::client::{Client, batch, fetch, frame, produce, values};
use super::share;
use super::tools::{commits, find_commit};
use crate::harness::until;

const DENIED: ErrorCode = ErrorCode::TOPIC_AUTHORIZATION_FAILED;
const GROUP_DENIED: ErrorCode = ErrorCode::GROUP_AUTHORIZATION_FAILED;
const CLUSTER_DENIED: ErrorCode = ErrorCode::CLUSTER_AUTHORIZATION_FAILED;

/// The user `root` on the etcd port.
struct Operator {
    runtime: Runtime,
    endpoint: String,
    token: Option<String>,
}

impl Operator {
    /// Enables authentication. `alice` gets the role `app`.
    fn enable(endpoint: &str) -> Self {
        let mut this = Self { runtime: crate::runtime(), endpoint: endpoint.into(), token: None };
        this.call(AuthClient::role_add, pb::AuthNameRequest { name: "app".into() });
        for (perm_type, key) in [
            (0, "mq/in"),
            (0, "mq/absent"),
            (1, "mq/out"),
            (2, "mq/own"),
            (0, "group/mine"),
            (2, "group/own"),
            (1, "transaction/mine"),
        ] {
            let perm = pb::Permission { perm_type, key: format!(".triune/{key}").into(), ..Default::default() };
            this.call(
                AuthClient::role_grant_permission,
                pb::AuthRoleGrantPermissionRequest { name: "app".into(), perm: Some(perm) },
            );
        }
        for (user, role) in [("root", "root"), ("alice", "app")] {
            this.call(
                AuthClient::user_grant_role,
                pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() },
            );
        }
        this.call(AuthClient::auth_enable, Default::default());
        let login = pb::AuthenticateRequest { name: "root".into(), password: "secret".into() };
        this.token = Some(this.call(AuthClient::authenticate, login).token);
        this
    }

    fn call<T, R>(
        &mut self,
        method: impl AsyncFn(&mut AuthClient<Channel>, tonic::Request<T>) -> tonic::Result<tonic::Response<R>>,
        message: T,
    ) -> R {
        let mut request = tonic::Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.parse().unwrap());
        }
        // The runtime is not polled between calls, so a persistent connection would not respond to the server's pings.
        let call = async { method(&mut AuthClient::new(crate::channel(&self.endpoint)), request).await };
        self.runtime.block_on(call).unwrap().into_inner()
    }
}

#[test]
fn logins_and_permissions_are_enforced() {
    let (cluster, leader) = super::start();
    let addr = &cluster.kafka_addrs()[leader];
    let mut anonymous = Client::connect(addr);
    anonymous.create("in");
    for (user, group) in [("root", "g"), ("alice", "mine")] {
        assert_eq!(set_password(&mut anonymous, user, "secret", 4096), ErrorCode::NONE);
        assert_eq!(commit(&mut anonymous, group, "t"), ErrorCode::NONE);
    }
    let operator = &mut Operator::enable(&cluster.endpoints()[leader]);
    anonymous.send(&MetadataRequest::default());
    assert!(anonymous.is_closed());

    without_a_login_no_api_reveals_anything(addr);
    a_failed_login_does_not_tell_whether_the_user_exists(&cluster.kafka_addrs());
    a_version_0_handshake_is_followed_by_raw_tokens(addr);
    let (root, alice) = (&mut log_in(addr, "root", "secret"), &mut log_in(addr, "alice", "secret"));
    topics_need_permissions(alice, root);
    ids_patterns_and_tools_need_permissions(alice, root);
    groups_need_permissions(alice, root);
    share_groups_need_permissions(addr, alice, root);
    transactions_need_permissions(alice, root);
    only_root_manages_credentials(alice, root, addr);
    an_acl_allows_its_operation_and_no_other(alice, root, addr);
    the_offsets_topic_shows_what_the_reader_may_describe(alice, root, operator);
    a_revocation_reaches_open_connections(alice, root, operator);
}

fn the_offsets_topic_shows_what_the_reader_may_describe(
    alice: &mut Client,
    root: &mut Client,
    operator: &mut Operator,
) {
    assert_eq!(commits(alice, 0, 0), Err(DENIED));
    for key in ["group/seen", "mq/__consumer_offsets"] {
        let perm = Some(pb::Permission { perm_type: 0, key: format!(".triune/{key}").into(), ..Default::default() });
        operator
            .call(AuthClient::role_grant_permission, pb::AuthRoleGrantPermissionRequest { name: "app".into(), perm });
    }
    let end = commits(root, 0, 0).unwrap().last().unwrap().end_offset();
    for (group, topic) in [("hidden", "in"), ("seen", "in"), ("seen", "t")] {
        assert_eq!(commit(root, group, topic), ErrorCode::NONE);
    }
    assert_eq!(commits(root, 0, end).unwrap().len(), 3);
    // An empty batch takes the reader past the last hidden commit.
    let seen = until("the permission applies", || commits(alice, 0, end).ok());
    let seen: Vec<_> = seen.iter().map(|batch| (batch.base_offset(), batch.records().unwrap().len())).collect();
    assert_eq!(seen, [(end + 1, 1), (end + 2, 0)]);
    // A search for a time, or for the newest record, would reveal when a hidden commit was made.
    assert_eq!([0, -3, -1].map(|time| find_commit(alice, 0, time)), [Err(DENIED), Err(DENIED), Ok(end + 3)]);
    assert!(find_commit(root, 0, 0).unwrap() >= 0);
}

fn without_a_login_no_api_reveals_anything(addr: &str) {
    for (key, version) in ApiKey::ALL.iter().flat_map(|key| key.versions().map(move |version| (*key, version))) {
        let header = [&(key as i16).to_be_bytes()[..], &version.to_be_bytes(), &[0; 6]].concat();
        // An empty value is 0 in classic versions and 1 in flexible ones.
        let mut blank = [0, 1].into_iter().map(|filler| Bytes::from([&header[..], &[filler; 64]].concat()));
        let mut client = Client::connect(addr);
        send_raw(&mut client, &blank.find(|request| Request::decode(request.clone()).is_ok()).unwrap());
        // The responses of these three have no field for a topic, an address or a count.
        if matches!(key, ApiKey::ApiVersions | ApiKey::SaslHandshake | ApiKey::SaslAuthenticate) {
            client.receive_frame();
        }
        assert!(key == ApiKey::ApiVersions || client.is_closed(), "{key:?} {version}");
    }
    let (mut unproven, _) = begin(addr, "SCRAM-SHA-512", "n,,n=root,r=x");
    unproven.send(&MetadataRequest::default());
    let mut large = Client::connect(addr);
    large
        .0
        .write_all(&frame(0, &ApiVersionsRequest { client_software_name: "n".repeat(17_000), ..Default::default() }))
        .unwrap();
    assert!(unproven.is_closed() && large.is_closed());
}

fn a_failed_login_does_not_tell_whether_the_user_exists(addrs: &[String]) {
    let attempt = |addr, name: &str| {
        let (mut client, first) = begin(addr, "SCRAM-SHA-512", &format!("n,,n={name},r=x"));
        let (nonce, salt) = str::from_utf8(&first.auth_bytes).unwrap().split_once(',').unwrap();
        let last = client.call(&SaslAuthenticateRequest { auth_bytes: format!("c=biws,{nonce},p=AAAA").into() });
        assert!(salt.ends_with(",i=4096") && client.is_closed());
        (salt.to_owned(), [last, begin(addr, "PLAIN", &format!("\0{name}\0wrong")).1])
    };
    let [known, unknown, other] = ["alice", "nobody", "other"].map(|name| attempt(&addrs[0], name));
    assert_eq!(known.1, unknown.1);
    assert_eq!(known.1.map(|response| response.error_code), [ErrorCode::SASL_AUTHENTICATION_FAILED; 2]);
    assert!(unknown == attempt(&addrs[1], "nobody") && unknown != other);
    assert_eq!(begin(&addrs[0], "PLAIN", "root\0alice\0secret").1.error_code, ErrorCode::SASL_AUTHENTICATION_FAILED);
}

fn a_version_0_handshake_is_followed_by_raw_tokens(addr: &str) {
    let mut client = Client::connect(addr);
    send_raw(&mut client, b"\0\x11\0\0\0\0\0\0\0\0\0\x05PLAIN");
    client.receive_frame();
    send_raw(&mut client, b"\0alice\0secret");
    assert_eq!((client.receive_frame(), client.fetch("in", 0, 0)), (Bytes::new(), Ok(vec![])));
    assert_eq!(
        client.call(&SaslHandshakeRequest { mechanism: "PLAIN".into() }).error_code,
        ErrorCode::ILLEGAL_SASL_STATE
    );
}

fn topics_need_permissions(alice: &mut Client, root: &mut Client) {
    alice.create("own");
    alice.create("out");
    let listed = alice.call(&MetadataRequest::default()).topics;
    assert!(listed.into_iter().flat_map(|topic| topic.name).eq(["in", "out", "own"]));
    let topics =
        Some(vec![MetadataRequestTopic { topic_id: root.metadata("t", false).topics[0].topic_id, name: None }]);
    assert_eq!(alice.call(&MetadataRequest { topics, ..Default::default() }).topics[0].name, None);
    assert_eq!(alice.metadata("absent", true).topics[0].error_code, DENIED);

    for (name, read, write) in
        [("t", false, false), ("missing", false, false), ("in", true, false), ("out", false, true), ("own", true, true)]
    {
        let expect = |allowed: bool, api: &str, code| assert_eq!(code != DENIED, allowed, "{api} of {name}: {code}");
        expect(read || write, "Metadata", alice.metadata(name, false).topics[0].error_code);
        let topics = vec![ListOffsetsTopic { name: name.into(), partitions: vec![Default::default()] }];
        let offsets = alice.call(&ListOffsetsRequest { topics, ..Default::default() });
        expect(read || write, "ListOffsets", offsets.topics[0].partitions[0].error_code);
        expect(read || write, "DescribeConfigs", describe_configs(alice, 2, name));
        let topics = Some(vec![OffsetFetchRequestTopic { topic_id: 0, name: name.into(), partition_indexes: vec![0] }]);
        let offsets = alice.call(&OffsetFetchRequest { group_id: "mine".into(), topics, ..Default::default() });
        expect(read || write, "OffsetFetch", offsets.topics[0].partitions[0].error_code);
        expect(read, "Fetch", alice.fetch(name, 0, 0).map(drop).into());
        expect(read, "OffsetCommit", commit(alice, "mine", name));
        expect(write, "Produce", alice.produce(&produce(name, batch("x"))).map(drop).into());
        let topics = vec![CreatableTopic { name: name.into(), ..Default::default() }];
        expect(
            write,
            "CreateTopics",
            alice.call(&CreateTopicsRequest { topics, ..Default::default() }).topics[0].error_code,
        );
        let topics = vec![OffsetForLeaderTopic { topic: name.into(), partitions: vec![Default::default()] }];
        let ends = alice.call(&OffsetForLeaderEpochRequest { replica_id: -1, topics });
        expect(read || write, "OffsetForLeaderEpoch", ends.topics[0].partitions[0].error_code);
        change_topic(alice, name).into_iter().for_each(|code| expect(read && write, "a change", code));
        let deleted =
            alice.call(&DeleteTopicsRequest { topics: Vec::new(), topic_names: vec![name.into()], timeout_ms: 0 });
        expect(read && write, "DeleteTopics", deleted.responses[0].error_code);
    }
    assert!(root.call(&MetadataRequest::default()).topics.into_iter().flat_map(|topic| topic.name).eq([
        "in",
        "out",
        "t",
        OFFSETS_TOPIC
    ]));
    assert_eq!(alice.call(&InitProducerIdRequest::default()).error_code, ErrorCode::NONE);
    assert_eq!(describe_configs(alice, 4, "1"), CLUSTER_DENIED);
}

fn change_topic(client: &mut Client, name: &str) -> [ErrorCode; 4] {
    let (resource_type, validate_only) = (RESOURCE_TOPIC, false);
    let resources = vec![AlterConfigsResource { resource_type, resource_name: name.into(), configs: vec![] }];
    let replaced = client.call(&AlterConfigsRequest { resources, validate_only }).responses[0].error_code;
    let resources =
        vec![IncrementalAlterConfigsResource { resource_type, resource_name: name.into(), configs: vec![] }];
    let altered = client.call(&IncrementalAlterConfigsRequest { resources, validate_only }).responses[0].error_code;
    let topics = vec![CreatePartitionsTopic { name: name.into(), count: 2, assignments: None }];
    let grown = client.call(&CreatePartitionsRequest { topics, timeout_ms: 0, validate_only }).results[0].error_code;
    let topics = vec![DeleteRecordsTopic { name: name.into(), partitions: vec![Default::default()] }];
    let trimmed = client.call(&DeleteRecordsRequest { topics, timeout_ms: 0 }).topics[0].partitions[0].error_code;
    [replaced, altered, grown, trimmed]
}

fn ids_patterns_and_tools_need_permissions(alice: &mut Client, root: &mut Client) {
    assert_eq!(use_by_id(alice, root.metadata("t", false).topics[0].topic_id), [DENIED; 5]);
    assert_eq!(alice.call(&subscribe("in|t")).assignment.unwrap().topic_partitions.len(), 1);
    alice.call(&ConsumerGroupHeartbeatRequest { member_epoch: -1, ..subscribe("") });
    let described = alice.call(&DescribeTopicPartitionsRequest::default()).topics;
    assert!(described.iter().map(|topic| topic.topic_authorized_operations).eq([0x508, 0x530]));
    assert_eq!(alice.call(&OffsetDeleteRequest { group_id: "mine".into(), topics: vec![] }).error_code, GROUP_DENIED);
    let codes = [
        set_quota(alice, "producer_byte_rate", 1.0),
        alice.call(&DescribeClientQuotasRequest::default()).error_code,
        alice.call(&DescribeLogDirsRequest::default()).error_code,
        alice.call(&ElectLeadersRequest::default()).error_code,
        alice.call(&ListConfigResourcesRequest::default()).error_code,
        alice.call(&ListPartitionReassignmentsRequest::default()).error_code,
        alice.call(&AlterPartitionReassignmentsRequest::default()).error_code,
    ];
    assert_eq!(codes, [CLUSTER_DENIED; 7]);
}

fn groups_need_permissions(alice: &mut Client, root: &mut Client) {
    for (name, allowed) in [("g", false), ("mine", true)] {
        let id = || name.to_owned();
        let codes = [
            alice.call(&FindCoordinatorRequest { coordinator_keys: vec![id()], ..Default::default() }).coordinators[0]
                .error_code,
            alice.call(&JoinGroupRequest { group_id: id(), ..Default::default() }).error_code,
            alice.call(&SyncGroupRequest { group_id: id(), ..Default::default() }).error_code,
            alice.call(&HeartbeatRequest { group_id: id(), ..Default::default() }).error_code,
            alice.call(&LeaveGroupRequest { group_id: id(), ..Default::default() }).error_code,
            alice.call(&OffsetFetchRequest { group_id: id(), ..Default::default() }).error_code,
            alice.call(&DescribeGroupsRequest { groups: vec![id()], ..Default::default() }).groups[0].error_code,
            commit(alice, name, "in"),
            alice.call(&ConsumerGroupHeartbeatRequest { group_id: id(), ..Default::default() }).error_code,
            alice.call(&ConsumerGroupDescribeRequest { group_ids: vec![id()], ..Default::default() }).groups[0]
                .error_code,
        ];
        assert!(codes.iter().all(|code| (*code != GROUP_DENIED) == allowed), "{name}: {codes:?}");
        assert_eq!(alice.call(&DeleteGroupsRequest { groups_names: vec![id()] }).results[0].error_code, GROUP_DENIED);
    }
    let mut listed = || Some(alice.call(&ListGroupsRequest::default()).groups).filter(|groups| !groups.is_empty());
    assert!(until("groups are listed", &mut listed).iter().map(|group| &group.group_id).eq(["mine"]));
    let offsets = alice.call(&OffsetFetchRequest { group_id: "mine".into(), ..Default::default() });
    assert!(offsets.topics.iter().map(|topic| &topic.name).eq(["in"]));
    let join = ConsumerGroupHeartbeatRequest {
        group_id: "mine".into(),
        rebalance_timeout_ms: 1,
        subscribed_topic_names: Some(vec!["t".into()]),
        topic_partitions: Some(vec![]),
        ..Default::default()
    };
    assert_eq!([alice.call(&join).error_code, root.call(&join).error_code], [DENIED, ErrorCode::NONE]);
    let describe = ConsumerGroupDescribeRequest { group_ids: vec!["mine".into()], ..Default::default() };
    assert_eq!([alice, root].map(|client| client.call(&describe).groups[0].members.len()), [0, 1]);
}

fn share_groups_need_permissions(addr: &str, alice: &mut Client, root: &mut Client) {
    let (id, named) = (|| "g".to_owned(), || Some("g".to_owned()));
    let groups = vec![ShareOffsetsOfGroup { group_id: id(), topics: None }];
    let codes = [
        alice.call(&ShareGroupHeartbeatRequest { group_id: id(), ..Default::default() }).error_code,
        alice.call(&ShareGroupDescribeRequest { group_ids: vec![id()], ..Default::default() }).groups[0].error_code,
        alice.call(&ShareFetchRequest { group_id: named(), member_id: named(), ..Default::default() }).error_code,
        alice.call(&ShareAcknowledgeRequest { group_id: named(), member_id: named(), ..Default::default() }).error_code,
        alice.call(&DescribeShareGroupOffsetsRequest { groups }).groups[0].error_code,
        alice.call(&AlterShareGroupOffsetsRequest { group_id: id(), topics: vec![] }).error_code,
        alice.call(&DeleteShareGroupOffsetsRequest { group_id: "mine".into(), topics: vec![] }).error_code,
        share::configure(alice, "mine", "share.auto.offset.reset", "earliest"),
    ];
    assert_eq!(codes, [GROUP_DENIED; 8]);
    let codes = ["in", "out"].map(|topic| share::configure(alice, "own", "errors.deadletterqueue.topic.name", topic));
    assert_eq!(codes, [DENIED, ErrorCode::NONE]);
    assert_eq!(alice.call(&share::heartbeat("own", "a", 0, "t")).error_code, DENIED);
    // A consumer group has this id.
    assert_eq!(alice.call(&share::heartbeat("mine", "a", 0, "in")).error_code, ErrorCode::GROUP_ID_NOT_FOUND);
    root.create("out");
    for (topic, expected) in [("in", Ok(vec![])), ("out", Err(DENIED))] {
        assert_eq!(share::Consumer::join(log_in(addr, "alice", "secret"), topic, topic).fetch(1, 0), expected);
    }
}

fn transactions_need_permissions(alice: &mut Client, root: &mut Client) {
    let add_partition = |client: &mut Client, id: &str, topic: &str| {
        let topics = vec![TopicPartitions { name: topic.into(), partitions: vec![0] }];
        client.call(&AddPartitionsToTxnRequest { transactional_id: id.into(), topics, ..Default::default() }).topics[0]
            .partitions[0]
            .error_code
    };
    let send_offset = |client: &mut Client, id: &str, group: &str, topic: &str| {
        let topics =
            vec![TxnOffsetCommitRequestTopic { topic_id: 0, name: topic.into(), partitions: vec![Default::default()] }];
        let request = TxnOffsetCommitRequest {
            transactional_id: id.into(),
            group_id: group.into(),
            topics,
            ..Default::default()
        };
        client.call(&request).topics[0].partitions[0].error_code
    };
    for (name, allowed) in [("other", false), ("mine", true)] {
        let id = || name.to_owned();
        let init =
            InitProducerIdRequest { transactional_id: Some(id()), transaction_timeout_ms: 1, ..Default::default() };
        let find = FindCoordinatorRequest { key_type: 1, coordinator_keys: vec![id()], ..Default::default() };
        assert_eq!(root.call(&init).error_code, ErrorCode::NONE);
        let codes = [
            alice.call(&find).coordinators[0].error_code,
            alice.call(&init).error_code,
            add_partition(alice, name, "out"),
            send_offset(alice, name, "mine", "in"),
            alice
                .produce(&ProduceRequest { transactional_id: Some(id()), ..produce("out", batch("x")) })
                .map(drop)
                .into(),
            alice.call(&AddOffsetsToTxnRequest { transactional_id: id(), ..Default::default() }).error_code,
            alice.call(&EndTxnRequest { transactional_id: id(), ..Default::default() }).error_code,
            alice.call(&DescribeTransactionsRequest { transactional_ids: vec![id()] }).transaction_states[0].error_code,
        ];
        assert_eq!(codes.map(|code| code != ErrorCode::TRANSACTIONAL_ID_AUTHORIZATION_FAILED), [allowed; 8]);
    }
    assert_eq!([add_partition(alice, "mine", "in"), send_offset(alice, "mine", "mine", "out")], [DENIED; 2]);
    assert_eq!(send_offset(alice, "mine", "g", "in"), GROUP_DENIED);
    let topics = vec![TopicPartitions { name: "out".into(), partitions: vec![0] }];
    assert_eq!(alice.call(&DescribeProducersRequest { topics }).topics[0].partitions[0].error_code, DENIED);
    let listed = alice.call(&ListTransactionsRequest::default()).transaction_states;
    assert!(listed.iter().map(|state| &state.transactional_id).eq(["mine"]));
}

fn only_root_manages_credentials(alice: &mut Client, root: &mut Client, addr: &str) {
    let all = DescribeUserScramCredentialsRequest::default();
    assert_eq!([alice.call(&all).error_code, set_password(alice, "root", "mine", 4096)], [CLUSTER_DENIED; 2]);
    assert_eq!(set_password(root, "bob", "weak", 1), ErrorCode::UNACCEPTABLE_CREDENTIAL);
    assert_eq!(["old", "new"].map(|password| set_password(root, "bob", password, 5000)), [ErrorCode::NONE; 2]);
    assert_eq!(begin(addr, "PLAIN", "\0bob\0old").1.error_code, ErrorCode::SASL_AUTHENTICATION_FAILED);
    assert_eq!(root.call(&all).results[1].credential_infos, [CredentialInfo { mechanism: 2, iterations: 5000 }]);
    let mut bob = log_in(addr, "bob", "new");
    let deletions = vec![ScramCredentialDeletion { name: "bob".into(), mechanism: 2 }];
    let delete = AlterUserScramCredentialsRequest { deletions, upsertions: vec![] };
    assert_eq!(
        [(); 2].map(|()| root.call(&delete).results[0].error_code),
        [ErrorCode::NONE, ErrorCode::RESOURCE_NOT_FOUND]
    );
    bob.send(&MetadataRequest::default());
    assert!(bob.is_closed());
}

fn an_acl_allows_its_operation_and_no_other(alice: &mut Client, root: &mut Client, addr: &str) {
    let (read, write, create, alter) = (3, 4, 5, 7);
    let acl = |operation| AclBinding {
        resource_type: 2,
        resource_name: "shop.".into(),
        pattern_type: 4,
        principal: "User:carol".into(),
        host: "*".into(),
        operation,
        permission_type: 3,
    };
    let cluster = AclBinding { resource_type: 4, resource_name: "kafka-cluster".into(), pattern_type: 3, ..acl(alter) };
    let any_group = AclBinding { resource_type: 3, resource_name: "*".into(), pattern_type: 3, ..acl(read) };
    let rejected = [
        AclBinding { permission_type: 2, ..acl(read) },
        AclBinding { host: "10.0.0.1".into(), ..acl(read) },
        AclBinding { principal: "User:*".into(), ..acl(read) },
        AclBinding { principal: "carol".into(), ..acl(read) },
        cluster,
    ];
    let creations = [&[acl(read), acl(write), acl(create), acl(read), any_group][..], &rejected].concat();
    let request = CreateAclsRequest { creations };
    assert!(alice.call(&request).results.iter().all(|result| result.error_code == CLUSTER_DENIED));
    let codes: Vec<_> = root.call(&request).results.iter().map(|result| result.error_code).collect();
    assert_eq!(codes, [[ErrorCode::NONE; 5], [ErrorCode::INVALID_REQUEST; 5]].concat());

    set_password(root, "carol", "secret", 4096);
    let carol = &mut log_in(addr, "carol", "secret");
    carol.create("shop.orders");
    assert_eq!(carol.produce(&produce("shop.orders", batch("x"))), Ok(0));
    assert_eq!([commit(carol, "any", "shop.orders"), commit(carol, "any", "in")], [ErrorCode::NONE, DENIED]);
    assert_eq!(carol.call(&InitProducerIdRequest::default()).error_code, ErrorCode::NONE);
    assert_eq!((change_topic(carol, "shop.orders"), describe_configs(carol, 2, "shop.orders")), ([DENIED; 4], DENIED));
    assert_eq!(carol.call(&AclFilter::default()).error_code, CLUSTER_DENIED);

    let matching = |name: &str| AclFilter { resource_name: Some(name.into()), pattern_type: 2, ..Default::default() };
    let listed = root.call(&matching("shop.orders")).resources;
    assert!(listed.iter().map(|it| (it.resource_name.as_str(), it.acls.len())).eq([("shop.", 3), ("*", 1)]));
    let of_a_role = AclFilter { resource_type: 2, operation: read, ..matching("in") };
    let filters = vec![AclFilter { operation: write, ..matching("shop.orders") }, of_a_role];
    assert_eq!(
        alice.call(&DeleteAclsRequest { filters: filters.clone() }).filter_results[0].error_code,
        CLUSTER_DENIED
    );
    let deleted = root.call(&DeleteAclsRequest { filters }).filter_results.into_iter().flat_map(|it| it.matching_acls);
    let expected = [("User:carol".into(), ErrorCode::NONE), ("User:alice".into(), ErrorCode::INVALID_REQUEST)];
    assert_eq!(Vec::from_iter(deleted.map(|it| (it.principal, it.error_code))), expected);
    assert_eq!(carol.produce(&produce("shop.orders", batch("x"))), Err(DENIED));
    assert_eq!(carol.fetch("shop.orders", 0, 0).unwrap(), ["x"]);
}

fn a_revocation_reaches_open_connections(alice: &mut Client, root: &mut Client, operator: &mut Operator) {
    alice.send(&fetch("in", 0, 300_000));
    operator.call(AuthClient::role_delete, pb::AuthRoleRequest { role: "app".into() });
    assert_eq!(root.produce(&produce("in", batch("private"))), Ok(0));
    assert_eq!(values(alice.receive::<FetchRequest>().1), Err(DENIED));
    assert_eq!(alice.produce(&produce("out", batch("x"))), Err(DENIED));
    assert_eq!(alice.call(&InitProducerIdRequest::default()).error_code, CLUSTER_DENIED);
    operator.call(AuthClient::user_delete, pb::AuthNameRequest { name: "alice".into() });
    alice.send(&MetadataRequest::default());
    assert!(alice.is_closed());
}

/// Connects, selects a mechanism and sends the first token.
fn begin(addr: &str, mechanism: &str, token: &str) -> (Client, SaslAuthenticateResponse) {
    let mut client = Client::connect(addr);
    assert_eq!(client.call(&SaslHandshakeRequest { mechanism: mechanism.into() }).error_code, ErrorCode::NONE);
    let response = client.call(&SaslAuthenticateRequest { auth_bytes: token.to_owned().into() });
    (client, response)
}

fn log_in(addr: &str, name: &str, password: &str) -> Client {
    let (client, response) = begin(addr, "PLAIN", &format!("\0{name}\0{password}"));
    assert_eq!(response.error_code, ErrorCode::NONE);
    client
}

fn send_raw(client: &mut Client, frame: &[u8]) {
    client.0.write_all(&[&(frame.len() as u32).to_be_bytes(), frame].concat()).unwrap();
}

fn set_password(client: &mut Client, name: &str, password: &str, iterations: i32) -> ErrorCode {
    let salted_password = Mechanism::Sha512.salted_password(password.as_bytes(), b"salt", iterations as u32).into();
    let new =
        ScramCredentialUpsertion { name: name.into(), mechanism: 2, iterations, salt: "salt".into(), salted_password };
    client.call(&AlterUserScramCredentialsRequest { deletions: vec![], upsertions: vec![new] }).results[0].error_code
}

fn commit(client: &mut Client, group: &str, topic: &str) -> ErrorCode {
    let topics =
        vec![OffsetCommitRequestTopic { topic_id: 0, name: topic.into(), partitions: vec![Default::default()] }];
    client.call(&OffsetCommitRequest { group_id: group.into(), topics, ..Default::default() }).topics[0].partitions[0]
        .error_code
}

fn describe_configs(client: &mut Client, resource_type: i8, name: &str) -> ErrorCode {
    let resources =
        vec![DescribeConfigsResource { resource_type, resource_name: name.into(), configuration_keys: None }];
    client.call(&DescribeConfigsRequest { resources, ..Default::default() }).results[0].error_code
}
