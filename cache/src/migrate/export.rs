//! Writes the keys and functions of a running cluster to an RDB file.
//!
//! It is an ordinary client: it scans each database, and fetches each key's deadline and its `DUMP`.

use std::collections::HashSet;
use std::io::{Seek, Write};
use std::time::Instant;

use super::connection::{Connection, Server};
use super::{Error, Event, Product, REPORT_INTERVAL};
use crate::model::databases::DATABASES;
use crate::model::rdb::FileWriter;
use crate::model::resp::{Reply, encode_request};

/// Writes all databases to an empty `file`, and returns the number of keys.
///
/// Each key is read at a different time, so the file is consistent only if no client writes meanwhile.
///
/// # Errors
/// [`Error::Write`], [`Error::Connection`] or [`Error::Rejected`]. The file is then incomplete.
pub fn export(
    triune: &Server,
    product: Product,
    mut file: impl Write + Seek,
    report: &mut dyn FnMut(Event<'_>),
) -> Result<u64, Error> {
    let mut triune = Connection::open_triune(triune)?;
    let mut writer = FileWriter::new(product);
    let mut keys = 0;
    let mut bytes = 0;
    let mut reported = Instant::now();
    // This also puts the export into the audit log.
    let functions = triune.call(&[b"FUNCTION", b"DUMP"])?.into_text().and_then(|dump| writer.functions(&dump));
    let functions = functions.ok_or_else(|| triune.unexpected())?;
    file.write_all(&[FileWriter::HEADER, &*functions].concat()).map_err(Error::Write)?;

    for database in 0..DATABASES {
        triune.select(database)?;
        // `SCAN` may repeat a key, and Redis rejects a file that does.
        let mut seen = HashSet::new();
        triune.scan(&[], |triune, mut page| {
            if seen.is_empty() && !page.is_empty() {
                file.write_all(&writer.database(database)).map_err(Error::Write)?;
            }
            page.retain(|key| seen.insert(key.clone()));

            let mut requests = Vec::new();
            for key in &page {
                // In this order, a key that expires in between is left out.
                encode_request(&[b"PEXPIRETIME", key], &mut requests);
                encode_request(&[b"DUMP", key], &mut requests);
            }
            triune.write(&requests)?;
            for key in &page {
                let deadline = triune.expect(key)?;
                let dump = triune.expect(key)?;
                // Any other replies mean that the key is gone.
                let (Reply::Int(deadline_ms @ -1..), Reply::Text(dump)) = (deadline, dump) else { continue };
                let record = writer.key(key, Some(deadline_ms).filter(|ms| *ms >= 0), &dump);
                let record = record.ok_or_else(|| triune.unexpected())?;
                file.write_all(&record).map_err(Error::Write)?;
                keys += 1;
                bytes += record.len() as u64;
            }
            if reported.elapsed() >= REPORT_INTERVAL {
                report(Event::Copying { keys, bytes, total_bytes: None });
                reported = Instant::now();
            }
            Ok(())
        })?;
    }
    // Only now is it known which version of the format the keys need.
    let (end, header) = writer.finish();
    file.write_all(&end).map_err(Error::Write)?;
    file.rewind().map_err(Error::Write)?;
    file.write_all(header).map_err(Error::Write)?;
    file.flush().map_err(Error::Write)?;
    Ok(keys)
}
