//! The typed clients against etcd-client, redis-rs and rskafka, on the same cluster.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result};
use etcd_client::KvClient;
use redis::AsyncCommands as _;
use redis::aio::MultiplexedConnection;
use rskafka::client::ClientBuilder;
use rskafka::client::partition::{Compression, PartitionClient, UnknownTopicHandling};
use rskafka::client::producer::aggregator::RecordAggregator;
use rskafka::client::producer::{BatchProducer, BatchProducerBuilder};
use rskafka::record::Record;

use crate::measure::{self, Order, operation};
use crate::triune::{self, Cluster};

pub async fn compare() -> Result<()> {
    let cluster = Cluster::start().await?;
    let leader = cluster.leader().await?;
    let db = leader.node.client();
    measure::print_header("the stock client");

    let kv = db.kv("order/");
    let etcd = etcd_client::Client::connect([leader.etcd.to_string()], None).await?.kv_client();
    measure::compare("put", operation(&kv, triune::kv_put), operation(&etcd, etcd_put)).await?;
    measure::compare("get", operation(&kv, triune::kv_get), operation(&etcd, etcd_get)).await?;

    let cache = db.cache("order:");
    let redis = redis::Client::open(format!("redis://{}", leader.redis))?.get_multiplexed_async_connection().await?;
    measure::compare("cache set", operation(&cache, triune::cache_set), operation(&redis, redis_set)).await?;
    measure::compare("cache get", operation(&cache, triune::cache_get), operation(&redis, redis_get)).await?;

    let topic = db.topic("orders");
    topic.create(1).await?;
    let partition = Arc::new(connect_to_partition(leader.kafka).await?);
    measure::compare("send", operation(&topic, triune::send), operation(&partition, produce)).await?;
    let builder = BatchProducerBuilder::new(partition).with_linger(Duration::ZERO);
    let producer = Arc::new(builder.build(RecordAggregator::new(1 << 20)));
    measure::compare("send, batched", operation(&topic, triune::send), operation(&producer, produce_batched)).await?;
    cluster.stop().await
}

async fn etcd_put(mut etcd: KvClient, key: usize) -> Result<()> {
    etcd.put(format!("order/{key}"), serde_json::to_vec(&Order::sample())?, None).await?;
    Ok(())
}

async fn etcd_get(mut etcd: KvClient, key: usize) -> Result<()> {
    let response = etcd.get(format!("order/{key}"), None).await?;
    serde_json::from_slice::<Order>(response.kvs().first().context("the key is missing")?.value())?;
    Ok(())
}

async fn redis_set(mut redis: MultiplexedConnection, key: usize) -> Result<()> {
    Ok(redis.set(format!("order:{key}"), serde_json::to_vec(&Order::sample())?).await?)
}

async fn redis_get(mut redis: MultiplexedConnection, key: usize) -> Result<()> {
    let value: Vec<u8> = redis.get(format!("order:{key}")).await?;
    serde_json::from_slice::<Order>(&value)?;
    Ok(())
}

async fn connect_to_partition(addr: SocketAddr) -> Result<PartitionClient> {
    let kafka = ClientBuilder::new(vec![addr.to_string()]).build().await?;
    Ok(kafka.partition_client("orders", 0, UnknownTopicHandling::Retry).await?)
}

async fn produce(partition: Arc<PartitionClient>, key: usize) -> Result<()> {
    partition.produce(vec![record(key)?], Compression::NoCompression).await?;
    Ok(())
}

async fn produce_batched(producer: Arc<BatchProducer<RecordAggregator>>, key: usize) -> Result<()> {
    producer.produce(record(key)?).await?;
    Ok(())
}

fn record(key: usize) -> Result<Record> {
    Ok(Record {
        key: Some(key.to_string().into()),
        value: Some(serde_json::to_vec(&Order::sample())?),
        headers: BTreeMap::new(),
        timestamp: SystemTime::now().into(),
    })
}
