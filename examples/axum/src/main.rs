//! An order service that needs no database, cache or broker. Each of its processes embeds a Triune member.
//!
//! ```text
//! PUT /orders/7 ─▶ row, invoice, cache entry and event ─┬─▶ any process ships the order
//!                  in one transaction                   └─▶ the elected leader adds it to the revenue
//! ```

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::LazyLock;
use std::time::{Duration, UNIX_EPOCH};

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::get;
use axum::{Json, Router};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use triune_node::{
    BoxError, Cache, Client, Config, Error, ErrorKind, FailedGuard, Kv, Lock, Node, PlainStore, Rows, Store, Topic,
};

/// `ORDERS_VERSION=2` stands for a later build of this program, so that you can try a rolling deployment.
static IS_VERSION_2: LazyLock<bool> = LazyLock::new(|| std::env::var("ORDERS_VERSION").is_ok_and(|it| it == "2"));

#[derive(Serialize, Deserialize)]
struct Order {
    cents: u32,
    #[serde(default)]
    shipped: bool,
    /// New in version 2.
    #[serde(skip_serializing_if = "Option::is_none")]
    tracking_code: Option<String>,
}

#[derive(Clone, Serialize, Deserialize)]
struct Placed {
    id: u64,
    cents: u32,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Invoice {
    number: u64,
    order: u64,
    /// Unix time. New in version 2.
    issued_at: Option<u64>,
}

/// A store of our own, which numbers the invoices without gaps. Its code runs only in the process that takes the order.
struct Invoices;

impl PlainStore for Invoices {
    type Op = Placed;
    type Query = ();
    type Reply = Vec<Invoice>;
    type Error = BoxError;

    fn apply(rows: &mut Rows, order: Placed) -> Result<Vec<Invoice>, BoxError> {
        if *IS_VERSION_2 && order.cents > 100_000 {
            return Err("an order may cost at most 100,000 cents".into());
        }
        let number = rows.get_json::<u64>("last")?.unwrap_or(0) + 1;
        let issued_at = IS_VERSION_2.then_some(UNIX_EPOCH.elapsed()?.as_secs());
        let invoice = Invoice { number, order: order.id, issued_at };
        rows.insert_json("last", &number)?;
        rows.insert_json(format!("invoice/{number:020}"), &invoice)?;
        Ok(vec![invoice])
    }

    fn read(rows: &Rows, (): ()) -> Result<Vec<Invoice>, BoxError> {
        rows.scan_json("invoice/").map(|row| Ok(row?.1)).collect()
    }
}

#[derive(Clone)]
struct Shop {
    db: Client,
    orders: Kv<Order>,
    /// Also remembers that an order does not exist.
    cached: Cache<Option<Order>>,
    events: Topic<Placed>,
    invoices: Store<Invoices>,
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt::init();
    let [_, config, addr] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err("usage: orders CONFIG HOST:PORT".into());
    };
    let listener = TcpListener::bind(addr).await?;
    let node = Node::builder(Config::from_file(config)?).store::<Invoices>().start().await?;
    let db = node.client();
    let shop = Shop {
        orders: db.kv("order/"),
        cached: db.cache("order:").ttl(Duration::from_secs(600)),
        events: db.topic("orders"),
        invoices: db.store(),
        db,
    };
    let app = Router::new()
        .route("/orders/{id}", get(show_order).put(place_order))
        .route("/invoices", get(list_invoices))
        .with_state(shop.clone())
        .nest("/triune", node.admin_routes());

    let mut terminate = signal(SignalKind::terminate())?;
    // It outlives the shutdown, which returns its job. Dropping the job before would count as a failure.
    let shipping = pin!(repeat(async || ship_orders(&shop).await));
    tokio::select! {
        served = axum::serve(listener, app.into_make_service_with_connect_info::<SocketAddr>()) => served?,
        () = shipping => {}
        () = repeat(async || lead(&shop, addr).await) => {}
        stopped = node.stopped() => stopped?,
        signal = tokio::signal::ctrl_c() => signal?,
        _ = terminate.recv() => {}
    }
    Ok(node.shutdown().await?)
}

/// A client that gets no answer can repeat the request, at any process.
async fn place_order(State(shop): State<Shop>, Path(id): Path<u64>, Json(order): Json<Order>) -> Reply<StatusCode> {
    let placed = Placed { id, cents: order.cents };
    let txn = shop
        .db
        .txn()
        .idempotency_key(format!("order/{id}/{}", order.cents))
        .if_absent(&shop.orders, id)
        .put(&shop.orders, id, &order)
        .send_keyed(&shop.events, id, &placed)
        .apply(&shop.invoices, placed)
        .set(&shop.cached, id, &Some(order));
    txn.commit().await.map_err(to_reply)?;
    Ok(StatusCode::CREATED)
}

async fn show_order(State(shop): State<Shop>, Path(id): Path<u64>) -> Reply<Json<Order>> {
    let load = async || shop.orders.get(id).await.map(|entry| entry.map(|entry| entry.value));
    match shop.cached.get_or_load(id, load).await.map_err(to_reply)? {
        Some(order) => Ok(Json(order)),
        None => Err((StatusCode::NOT_FOUND, format!("there is no order {id}"))),
    }
}

async fn list_invoices(State(shop): State<Shop>) -> Reply<Json<Vec<Invoice>>> {
    shop.invoices.read(()).await.map(Json).map_err(to_reply)
}

/// All processes share these jobs. A job that is not acknowledged is delivered again.
async fn ship_orders(shop: &Shop) -> Result<(), Error> {
    let mut jobs = shop.events.worker("shipping").await?;
    while let Some(job) = jobs.next().await {
        let job = job?;
        let id = job.value()?.id;
        if let Some(entry) = shop.orders.get(id).await? {
            let tracking_code = IS_VERSION_2.then(|| format!("T{id}"));
            let shipped = Order { shipped: true, tracking_code, ..entry.value };
            let txn = shop.db.txn().if_unchanged(&entry).put(&shop.orders, id, &shipped).remove(&shop.cached, id);
            txn.commit().await?;
        }
        job.ack().await?;
    }
    Ok(())
}

/// Waits until this process is the leader, and does the leader's work while it is.
async fn lead(shop: &Shop, addr: &str) -> Result<(), Error> {
    let leadership = shop.db.campaign("accountant", addr).await?;
    tracing::info!(token = leadership.token(), "elected as the accountant");
    tokio::select! {
        () = leadership.lost() => Ok(()),
        result = add_up_revenue(shop, &leadership) => result,
    }
}

/// Counts each order exactly once: the sum and the position in the topic change together.
async fn add_up_revenue(shop: &Shop, leadership: &Lock) -> Result<(), Error> {
    let totals = shop.db.kv::<u64>("total/");
    let mut events = shop.events.consumer("revenue").await?;
    while let Some(event) = events.next().await {
        let event = event?;
        // Another client may have written something else to the topic.
        let Ok(placed) = event.value() else { continue };
        let before = totals.get("revenue").await?.map_or(0, |entry| entry.value);
        let after = before + u64::from(placed.cents);
        match shop.db.txn().while_holding(leadership).consume(&event).put(&totals, "revenue", &after).commit().await {
            // The committed offset has moved, as in a reset. The stream continues there.
            Err(error) if matches!(error.downcast_ref(), Some(FailedGuard::Consume { .. })) => continue,
            result => result?,
        };
    }
    Ok(())
}

async fn repeat(task: impl AsyncFn() -> Result<(), Error>) {
    loop {
        if let Err(error) = task().await {
            tracing::warn!(%error, "a background task has failed; restarting it");
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

type Reply<T> = Result<T, (StatusCode, String)>;

fn to_reply(error: Error) -> (StatusCode, String) {
    let status = match error.kind() {
        ErrorKind::Conflict => StatusCode::CONFLICT,
        ErrorKind::Unavailable | ErrorKind::Exhausted | ErrorKind::Stopped => StatusCode::SERVICE_UNAVAILABLE,
        ErrorKind::OutcomeUnknown => StatusCode::GATEWAY_TIMEOUT,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    };
    (status, error.to_string())
}
