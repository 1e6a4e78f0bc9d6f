//! Compares the typed clients with stock Rust clients over loopback, and the cache and the lock with hiqlite's.
//!
//! ```text
//! cargo run --release --manifest-path node/peers/Cargo.toml [-- clients | hiqlite]
//! ```
//!
//! Each cluster has three members in this process, which replicate over TCP. So the CPU time is that of the client and
//! all servers together. Clients call the leader, and encode and decode the same value.

mod clients;
mod measure;
mod triune;
mod with_hiqlite;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    match std::env::args().nth(1).as_deref() {
        Some("clients") => clients::compare().await,
        Some("hiqlite") => with_hiqlite::compare().await,
        Some(other) => anyhow::bail!("expected clients or hiqlite, not {other}"),
        None => {
            clients::compare().await?;
            with_hiqlite::compare().await
        }
    }
}
