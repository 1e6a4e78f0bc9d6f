//! The log cleaner: retention and compaction. A group's leader runs one pass after each cleanup interval.
//!
//! The queue skips outdated steps, so passes may run concurrently, even on followers.

use super::io::{TaskError, TaskIo, call_as_leader};
use crate::Cleaner;
use crate::store::requests;

/// Runs one pass of retention and compaction over all topics of the group, a page of topics at a time.
pub async fn clean(io: &impl TaskIo) {
    if let Err(error) = clean_pages(io).await {
        error.log("log cleanup");
    }
}

async fn clean_pages(io: &impl TaskIo) -> Result<(), TaskError> {
    let mut next_topic = Some(String::new());
    while let Some(first_topic) = next_topic {
        let time = io.time().ok_or(TaskError::NotLeading)?;
        let cleaner = call_as_leader(io, requests::cleaner_page(first_topic, time).local()).await?;
        next_topic = cleaner.next_topic().map(str::to_owned);
        // One failing page must not starve the later ones.
        if let Err(error) = clean_page(io, cleaner).await {
            error.log("log cleanup");
        }
    }
    Ok(())
}

/// Replicates the cleaner's steps. Each builds on the previous one, so the first unconfirmed step ends the page.
async fn clean_page(io: &impl TaskIo, mut cleaner: Box<Cleaner>) -> Result<(), TaskError> {
    while !cleaner.is_done() {
        let cleanups;
        (cleanups, cleaner) = io.run_blocking(move || (cleaner.step().unwrap_or_default(), cleaner)).await?;
        if cleanups.is_empty() {
            continue;
        }
        let is_applied = call_as_leader(io, requests::clean(cleanups)).await?;
        if !is_applied {
            return Err(TaskError::Outdated);
        }
    }
    Ok(())
}
