//! Moves money between two PostgreSQL servers, and kills the coordinator while both have prepared. Two-phase commit
//! then keeps the accounts locked until the coordinator is back. Three-phase commit and Paxos Commit continue without
//! it.
//!
//! `cargo run -p triune-txn --features postgres,driver,examples --example bank -- two-phase|three-phase|paxos-commit URL URL`
//!
//! Both servers need `max_prepared_transactions` above 0. It creates the table `bank_example` in each database. All
//! sites run in this process with logs in memory; `recovery.rs` shows logs on disk.

#![allow(clippy::print_stdout, reason = "an example")]

use std::{error::Error, sync::Arc, time::Duration};

use triune_transport::{Nanos, NodeId, mem::MemConfig, mem::MemNetwork};
use triune_txn::commit::{Branch, Config, PaxosOptions, Protocol, Role};
use triune_txn::driver::{self, DriverConfig, DriverHandle, MemLog, Resource};
use triune_txn::postgres::{Connector, PostgresResource, Session};
use triune_txn::{paxos_commit::PaxosCommit, three_phase::ThreePhase, two_phase::TwoPhase};

type Done<T> = Result<T, Box<dyn Error>>;

/// Nodes 1 and 2 are the banks. Paxos Commit needs a third acceptor, which is node 3.
const COORDINATOR: u64 = 4;

async fn start<P>(net: &MemNetwork, id: u64, log: &MemLog, bank: Option<&Connector>) -> Done<DriverHandle>
where
    P: Protocol<Msg: Send> + Send + 'static,
{
    let paxos =
        PaxosOptions { acceptors: [1, 2, 3].map(NodeId).into(), leaders: vec![NodeId(3)], ..Default::default() };
    // The coordinator must die before the votes time out.
    let machine = Config { paxos, vote_attempts: 1000, inquire: Nanos::from_secs(1), ..Config::new(NodeId(id)) };
    let roles = P::ROLES.iter().copied().filter(|role| bank.is_some() || *role != Role::Participant).collect();
    let config = DriverConfig { roles, ..DriverConfig::new(machine) };
    let resource =
        bank.map(|bank| Arc::new(PostgresResource::new(bank.clone(), &format!("bank{id}"))) as Arc<dyn Resource>);
    let transport = Arc::new(net.join(NodeId(id)).ok_or("id taken")?);
    Ok(driver::spawn::<P>(config, Box::new(log.clone()), resource, transport).await?)
}

/// Another customer of the bank, who needs the row that the transfer has locked.
async fn balance(bank: &Session, account: &str) -> Done<String> {
    match bank.query_one(&format!("SELECT balance FROM bank_example WHERE account = '{account}' FOR UPDATE"), &[]).await
    {
        Ok(row) => Ok(format!("{account} has {}", row.get::<_, i32>(0))),
        Err(error) if error.code() == Some("55P03") => Ok(format!("{account} is locked")),
        Err(error) => Err(error.into()),
    }
}

async fn open_account(bank: &Connector, account: &str) -> Done<Session> {
    let session = bank.connect().await?;
    let table = "bank_example (account text PRIMARY KEY, balance int CHECK (balance >= 0))";
    let open =
        format!("INSERT INTO bank_example VALUES ('{account}', 100) ON CONFLICT (account) DO UPDATE SET balance = 100");
    session.execute(&format!("SET lock_timeout = '8s'; CREATE TABLE IF NOT EXISTS {table}; {open}")).await?;
    Ok(session)
}

async fn is_in_doubt(site: &DriverHandle) -> Done<bool> {
    let participant = site.view().await?.into_iter().filter(|view| view.role == Role::Participant);
    Ok(participant.flat_map(|view| view.txns).any(|txn| txn.phase.is_in_doubt()))
}

/// Calls `say` with each line of output.
pub(crate) async fn run<P>(banks: [Connector; 2], mut say: impl FnMut(String)) -> Done<()>
where
    P: Protocol<Msg: Send> + Send + 'static,
{
    let (net, log) = (MemNetwork::new(MemConfig::default()), MemLog::new());
    let one = start::<P>(&net, 1, &MemLog::new(), Some(&banks[0])).await?;
    let two = start::<P>(&net, 2, &MemLog::new(), Some(&banks[1])).await?;
    let _acceptor = start::<P>(&net, 3, &MemLog::new(), None).await?;
    let coordinator = start::<P>(&net, COORDINATOR, &log, None).await?;
    let (anna, ben) = (open_account(&banks[0], "anna").await?, open_account(&banks[1], "ben").await?);
    let balances =
        async || Done::Ok(<[_; 2]>::from(tokio::try_join!(balance(&anna, "anna"), balance(&ben, "ben"))?).join(", "));
    let transfer = |amount: i32| {
        let sql = |account, change| {
            format!("UPDATE bank_example SET balance = balance + {change} WHERE account = '{account}'")
        };
        [(1, sql("anna", -amount)), (2, sql("ben", amount))]
            .map(|(id, sql)| Branch { node: NodeId(id), body: sql.into() })
            .into()
    };
    for amount in [30, 500] {
        let outcome = coordinator.commit(coordinator.begin(), transfer(amount)).await?;
        say(format!("anna sends {amount}: {outcome:?}; {}", balances().await?));
    }

    // No vote reaches the coordinator, so it dies before it can decide.
    while is_in_doubt(&one).await? || is_in_doubt(&two).await? {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    (1..=3).for_each(|id| net.cut_one_way(NodeId(id), NodeId(COORDINATOR)));
    let txn = coordinator.begin();
    let both_prepared = async {
        while !(is_in_doubt(&one).await? && is_in_doubt(&two).await?) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Done::Ok(())
    };
    tokio::select! {
        prepared = both_prepared => prepared?,
        early = coordinator.commit_within(Duration::from_secs(10), txn, transfer(50)) => {
            return Err(format!("the banks did not both prepare: {early:?}").into());
        }
    }
    coordinator.stop().await;
    say("anna sends 50: both banks have prepared, and the coordinator dies".into());
    say(format!("without it: {}", balances().await?));

    (1..=3).for_each(|id| net.heal(NodeId(id), NodeId(COORDINATOR)));
    let coordinator = start::<P>(&net, COORDINATOR, &log, None).await?;
    let outcome = coordinator.commit(txn, transfer(50)).await?;
    say(format!("retried after its restart: {outcome:?}; {}", balances().await?));
    Ok(())
}

#[tokio::main]
async fn main() -> Done<()> {
    const USAGE: &str = "usage: bank two-phase|three-phase|paxos-commit URL URL";
    let args: Vec<_> = std::env::args().skip(1).collect();
    let [protocol, one, two] = args.as_slice() else { return Err(USAGE.into()) };
    let (banks, say) = ([one.parse()?, two.parse()?], |line| println!("{line}"));
    match protocol.as_str() {
        "two-phase" => run::<TwoPhase>(banks, say).await,
        "three-phase" => run::<ThreePhase>(banks, say).await,
        "paxos-commit" => run::<PaxosCommit>(banks, say).await,
        _ => Err(USAGE.into()),
    }
}
