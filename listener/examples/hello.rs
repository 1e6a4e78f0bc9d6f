//! A protocol of your own on a member: it greets each client and closes the connection.
//!
//! ```text
//! cargo run -p triune-listener --features examples --example hello
//! ```

#![allow(clippy::print_stdout, reason = "an example")]

use tokio::io::AsyncWriteExt as _;
use triune_listener::{Client, Listeners, Protocol};
use triune_member::host::{Host, Settings};
use triune_member::transport::tcp::TcpNetwork;

const HELLO: Protocol = Protocol { rejection: b"too many clients\n", ..Protocol::binary("hello") };

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut host = Host::open(Settings::new("a", "hello-data", &[("a", "127.0.0.1:7401")])).await?;
    let listeners = Listeners::new(&mut host, triune_listener::Settings::default());
    let port = listeners.bind("127.0.0.1:7400".parse()?, HELLO, listeners.fixed_limit(100, HELLO)).await?;
    host.serve(port.serve(host.closing(), async |mut stream, client: Client| {
        let _gone = stream.write_all(format!("hello, {}\n", client.remote).as_bytes()).await;
    }));
    let member = host.start(TcpNetwork::new("127.0.0.1:7401".parse()?)).ready().await?;
    println!("ready; try: nc 127.0.0.1 7400");

    tokio::signal::ctrl_c().await?;
    member.stop().await;
    Ok(())
}
