#!/usr/bin/env bash
# redis-rs 1.8.6 with Redis 8.8.0: `aio::transaction_async` on a `ConnectionManager` can lose an update without an error.
# With RESP3 the manager reconnects in the background. If that happens between WATCH and EXEC, the new connection watches
# nothing, and EXEC overwrites another client's write. With RESP2 the transaction fails. Here it adds 1 to a counter while
# another client adds 100.
# Seen: "RESP3: ok, 101 | RESP2 with a disconnect: error, 100 | RESP3 with a disconnect: ok, 1".
# Needs Rust and micromamba. Fails if the behaviour changes.
set -euo pipefail
dir=$(mktemp -d)
trap '[[ -z ${pid:-} ]] || { kill "$pid"; wait "$pid" || true; }; rm -rf "$dir"' EXIT
micromamba create -qy -p "$dir/redis" -c conda-forge redis-server=8.8.0 >/dev/null
"$dir/redis/bin/redis-server" --port 0 --unixsocket "$dir/socket" --dir "$dir" --save '' >/dev/null &
pid=$!
for _ in $(seq 300); do "$dir/redis/bin/redis-cli" -s "$dir/socket" ping >/dev/null 2>&1 && break; sleep 0.1; done

cd "$dir"
mkdir src
cat >Cargo.toml <<'TOML'
[workspace]

[package]
name = "finding"
edition = "2024"

[dependencies]
redis = { version = "=1.8.6", default-features = false, features = ["connection-manager", "tokio-comp"] }
tokio = { version = "1", features = ["macros", "rt", "time"] }
TOML
cat >src/main.rs <<'RUST'
use std::time::Duration;

use redis::aio::{ConnectionManager, MultiplexedConnection, transaction_async};
use redis::{AsyncCommands, Client, RedisResult, cmd};

#[tokio::main(flavor = "current_thread")]
async fn main() -> RedisResult<()> {
    let url = std::env::args().nth(1).unwrap();
    let other = Client::open(url.as_str())?.get_multiplexed_async_connection().await?;
    let seen = [run(&url, &other, 3, false).await?, run(&url, &other, 2, true).await?, run(&url, &other, 3, true).await?];
    println!("{}", seen.join(" | "));
    Ok(())
}

async fn run(url: &str, other: &MultiplexedConnection, resp: u8, disconnects: bool) -> RedisResult<String> {
    let mut observer = other.clone();
    let () = observer.set("counter", 0).await?;
    let manager = ConnectionManager::new(Client::open(format!("{url}?protocol=resp{resp}"))?).await?;
    let result: RedisResult<()> = transaction_async(manager, &["counter"], |mut manager, mut pipe| {
        let mut other = other.clone();
        async move {
            let counter: i64 = manager.get("counter").await?;
            if counter == 0 {
                let () = other.incr("counter", 100).await?;
                if disconnects {
                    let id: u64 = cmd("CLIENT").arg("ID").query_async(&mut manager).await?;
                    cmd("CLIENT").arg("KILL").arg("ID").arg(id).exec_async(&mut other).await?;
                    if resp == 3 {
                        await_reconnect(&mut other).await?;
                    }
                }
            }
            pipe.set("counter", counter + 1).ignore().query_async(&mut manager).await
        }
    })
    .await;
    let counter: i64 = observer.get("counter").await?;
    let case = if disconnects { " with a disconnect" } else { "" };
    Ok(format!("RESP{resp}{case}: {}, {counter}", if result.is_ok() { "ok" } else { "error" }))
}

// It sends nothing through the manager, which could get an error.
async fn await_reconnect(other: &mut MultiplexedConnection) -> RedisResult<()> {
    for _ in 0..300 {
        let clients: String = cmd("CLIENT").arg("LIST").query_async(other).await?;
        if clients.contains("resp=3") {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    panic!("the manager does not reconnect");
}
RUST
seen=$(cargo run --quiet -- "redis+unix://$dir/socket")
echo "$seen"
[ "$seen" = "RESP3: ok, 101 | RESP2 with a disconnect: error, 100 | RESP3 with a disconnect: ok, 1" ]
