//! An order service without a state of its own. Any number of processes can run it, and each can be killed at any time.
//!
//! `PUT /items/ITEM/orders/ID` sells one unit. The client chooses the id, so it can repeat the request after an error.

use std::env;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::put;
use redis::aio::ConnectionManager;
use redis::{RedisResult, Value};
use tokio::net::TcpListener;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let addr = env::args().nth(1).ok_or("usage: shop HOST:PORT")?;
    let url = env::var("REDIS_URL").unwrap_or_else(|_| "redis://127.0.0.1:6379".to_owned());
    // All requests share this connection. It reconnects after a failure.
    let triune = ConnectionManager::new(redis::Client::open(url)?).await?;
    let routes = Router::new().route("/items/{item}/orders/{id}", put(order)).with_state(triune);
    Ok(axum::serve(TcpListener::bind(addr).await?, routes).await?)
}

async fn order(
    State(mut triune): State<ConnectionManager>,
    Path((item, id)): Path<(String, u64)>,
) -> (StatusCode, &'static str) {
    match place(&mut triune, &item, id).await {
        Ok(Outcome::Placed) => (StatusCode::OK, "placed\n"),
        Ok(Outcome::SoldOut) => (StatusCode::CONFLICT, "sold out\n"),
        Err(error) => {
            eprintln!("order {id} may or may not be placed: {error}");
            (StatusCode::SERVICE_UNAVAILABLE, "retry with the same id\n")
        }
    }
}

enum Outcome {
    Placed,
    SoldOut,
}

/// Sells one unit, unless an order with this id exists. It is safe to retry, even after a lost reply.
async fn place(triune: &mut ConnectionManager, item: &str, id: u64) -> RedisResult<Outcome> {
    let order_key = format!("order/{id}");
    let stock_key = format!("stock/{item}");
    loop {
        let mut read = redis::pipe();
        read.atomic();
        read.cmd("KV.GET").arg(&order_key);
        read.cmd("KV.GET").arg(&stock_key).arg("WITHREVISION");
        let (order, (stock, revision)): (Option<String>, (Option<u64>, i64)) = read.query_async(triune).await?;
        if order.is_some() {
            return Ok(Outcome::Placed);
        }
        let Some(remaining) = stock.unwrap_or(0).checked_sub(1) else {
            return Ok(Outcome::SoldOut);
        };

        let mut txn = redis::pipe();
        txn.atomic();
        txn.cmd("KV.CHECK").arg(&order_key).arg("CREATE").arg(0);
        txn.cmd("KV.CHECK").arg(&stock_key).arg("MOD").arg(revision);
        txn.cmd("KV.PUT").arg(&order_key).arg(item);
        txn.cmd("KV.PUT").arg(&stock_key).arg(remaining);
        txn.zincr("bestsellers", item, 1);
        txn.cmd("MQ.PRODUCE").arg("orders").arg(id).arg(item);
        // Null means that a guard has failed, because another request was faster. Nothing has changed then.
        if txn.query_async::<Value>(triune).await? != Value::Nil {
            return Ok(Outcome::Placed);
        }
    }
}
